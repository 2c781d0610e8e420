//! Encodes netlink requests, and splits replies into messages and attributes.

use std::net::IpAddr;

use netlink_packet_core::{
    DecodeError, DefaultNla, Emitable, NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, NLM_F_REPLACE, NLM_F_REQUEST,
    NetlinkBuffer, NetlinkHeader, NlaBuffer, NlasIterator,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

/// Bytes of `struct nlmsghdr`.
pub(super) const HEADER: usize = size_of::<libc::nlmsghdr>();

/// A request. The kernel replies with messages, if any, and an acknowledgement.
pub(super) struct Request {
    /// Its purpose, for errors such as "the kernel cannot ...".
    pub(super) what: &'static str,
    kind: u16,
    flags: u16,
    /// Whether the kernel must apply the fields of a dump as a filter. It ignores them otherwise.
    pub(super) is_filtered: bool,
    body: Vec<u8>,
}

impl Request {
    /// Creates a request about one entry.
    pub(super) fn new(what: &'static str, message: RouteNetlinkMessage) -> Self {
        Self { what, kind: message.message_type(), flags: 0, is_filtered: false, body: encode(&message) }
    }

    /// Creates a request for all entries.
    pub(super) fn dump(what: &'static str, message: RouteNetlinkMessage) -> Self {
        Self { flags: NLM_F_DUMP, ..Self::new(what, message) }
    }

    /// Creates a request for the entries that match the message.
    pub(super) fn filtered_dump(what: &'static str, message: RouteNetlinkMessage) -> Self {
        Self { is_filtered: true, ..Self::dump(what, message) }
    }

    /// Creates a request that adds an entry. The kernel rejects it with `EEXIST` if there is one.
    pub(super) fn add(what: &'static str, message: RouteNetlinkMessage) -> Self {
        Self { flags: NLM_F_CREATE | NLM_F_EXCL, ..Self::new(what, message) }
    }

    /// Creates a request that adds an entry, or replaces it.
    pub(super) fn put(what: &'static str, message: RouteNetlinkMessage) -> Self {
        Self { flags: NLM_F_CREATE | NLM_F_REPLACE, ..Self::new(what, message) }
    }

    /// Creates a request to a family of generic netlink.
    pub(super) fn generic(what: &'static str, family: u16, command: u8, attribute: &DefaultNla) -> Self {
        // struct genlmsghdr: the command, the version, padding.
        let body = [vec![command, 1, 0, 0], encode(attribute)].concat();
        Self { what, kind: family, flags: 0, is_filtered: false, body }
    }

    /// Creates a request with an encoded body.
    pub(super) fn raw(what: &'static str, kind: u16, flags: u16, body: Vec<u8>) -> Self {
        Self { what, kind, flags, is_filtered: false, body }
    }

    pub(super) fn encode(&self, sequence: u32) -> Vec<u8> {
        self.encode_with(NLM_F_ACK, sequence)
    }

    /// Encodes the request so that the kernel replies only if it fails.
    pub(super) fn encode_unacknowledged(&self, sequence: u32) -> Vec<u8> {
        self.encode_with(0, sequence)
    }

    fn encode_with(&self, flags: u16, sequence: u32) -> Vec<u8> {
        let mut header = NetlinkHeader::default();
        header.length = (HEADER + self.body.len()) as u32;
        header.message_type = self.kind;
        header.flags = NLM_F_REQUEST | flags | self.flags;
        header.sequence_number = sequence;
        [&encode(&header)[..], &self.body].concat()
    }
}

pub(super) fn encode(part: &impl Emitable) -> Vec<u8> {
    let mut bytes = vec![0; part.buffer_len()];
    part.emit(&mut bytes);
    bytes
}

/// A message from the kernel.
#[derive(Clone, Copy)]
pub(super) struct Message<'a> {
    pub(super) kind: u16,
    pub(super) flags: u16,
    pub(super) sequence: u32,
    pub(super) body: &'a [u8],
}

impl<'a> Message<'a> {
    /// Returns the fixed part of the body, and the attributes behind it.
    pub(super) fn split<H: Emitable>(
        self,
        parse: fn(&[u8]) -> Result<H, DecodeError>,
    ) -> Option<(H, impl Iterator<Item = Attribute<'a>>)> {
        let header = parse(self.body).ok()?;
        let rest = self.body.get(header.buffer_len()..)?;
        Some((header, attributes(rest)))
    }
}

/// Returns the messages of a datagram, up to the first incomplete one.
pub(super) fn messages(mut bytes: &[u8]) -> impl Iterator<Item = Message<'_>> {
    std::iter::from_fn(move || {
        let first = NetlinkBuffer::new_checked(bytes).ok()?;
        let length = first.length() as usize;
        let body = bytes.get(HEADER..length)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(Message { kind: first.message_type(), flags: first.flags(), sequence: first.sequence_number(), body })
    })
}

/// An attribute that is not yet decoded.
pub(super) type Attribute<'a> = NlaBuffer<&'a [u8]>;

/// Returns the attributes in some bytes, up to the first incomplete one.
pub(super) fn attributes(bytes: &[u8]) -> impl Iterator<Item = Attribute<'_>> {
    NlasIterator::new(bytes).map_while(Result::ok)
}

/// Returns the first attribute of a kind.
pub(super) fn attribute(bytes: &[u8], kind: u16) -> Option<Attribute<'_>> {
    attributes(bytes).find(|attribute| attribute.kind() == kind)
}

/// Decodes a text, which ends with NUL. Unlike `netlink-packet-route`, it accepts names that are not UTF-8.
pub(super) fn text(attribute: &Attribute<'_>) -> String {
    String::from_utf8_lossy(attribute.value().split(|&byte| byte == 0).next().unwrap_or_default()).into_owned()
}

pub(super) fn family(address: IpAddr) -> AddressFamily {
    if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 }
}
