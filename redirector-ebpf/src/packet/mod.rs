//! A packet: its bytes ([`Frame`]), its headers, and the result of the parser ([`Packet`]).

pub mod checksum;
pub mod headers;

use core::marker::PhantomData;

pub use headers::Wire;

/// The bytes of one packet. The XDP programs implement it over `(data, data_end)`, tests over a vector.
///
/// Every access is checked against the packet's end. `None` means that the packet is too short.
pub trait Frame {
    /// Length in bytes, including the fragments of a jumbo frame that are not in linear memory.
    fn length(&self) -> usize;

    /// Length of the part in linear memory. Only that part can be read and written.
    fn linear_length(&self) -> usize;

    /// Whether it has at least `len` bytes. Cheaper than [`Frame::length`].
    fn has_length(&self, len: usize) -> bool;

    /// Reads the header at `offset`.
    fn read<T: Wire>(&self, offset: usize) -> Option<T>;

    /// Writes the header at `offset`.
    fn write<T: Wire>(&mut self, offset: usize, header: T) -> Option<()>;

    /// Changes the header at `offset`.
    #[inline(always)]
    fn update<T: Wire>(&mut self, offset: usize, change: impl FnOnce(&mut T)) -> Option<()> {
        let mut header = self.read(offset)?;
        change(&mut header);
        self.write(offset, header)
    }

    /// The first `N` bytes behind `skipped` ones, if they are in linear memory. Allows many reads after one check.
    /// Skipping the length of a VLAN tag gives the IP packet the offset that it has without one.
    fn head<const N: usize>(&self, skipped: u8) -> Option<Head<'_, N>>;

    /// As [`Frame::head`], for many writes after one check.
    fn head_mut<const N: usize>(&mut self, skipped: u8) -> Option<HeadMut<'_, N>>;

    /// Moves the packet's start. A positive number removes bytes; a negative one adds bytes with undefined content.
    fn adjust_head(&mut self, by: i32) -> Option<()>;

    /// Truncates the packet to `len` bytes.
    fn truncate(&mut self, len: usize) -> Option<()>;
}

/// The first `N` bytes of a frame.
#[derive(Clone, Copy)]
pub struct Head<'a, const N: usize> {
    start: *const u8,
    frame: PhantomData<&'a [u8; N]>,
}

impl<const N: usize> Head<'_, N> {
    /// Creates the head at this address.
    ///
    /// # Safety
    /// `N` bytes must be readable there as long as the head exists.
    #[inline(always)]
    pub unsafe fn new(start: *const u8) -> Self {
        Self { start, frame: PhantomData }
    }

    /// Reads the header at offset `AT`.
    #[inline(always)]
    pub fn get<const AT: usize, T: Wire>(&self) -> T {
        const { assert!(AT + size_of::<T>() <= N, "beyond the head") };
        // SAFETY: within the head, and any bytes are a `T`. Where BPF loads, the kernel allows unaligned access to
        // packets.
        unsafe {
            let target = self.start.add(AT).cast::<T>();
            if cfg!(target_arch = "bpf") { target.read() } else { target.read_unaligned() }
        }
    }

    /// Reads the four bytes at offset `AT` as one word, in two halves.
    ///
    /// Use this for a word that crosses a multiple of eight bytes from the frame's start. A packet may just have been
    /// written eight bytes at a time. A load that overlaps two such stores waits until both have left the store buffer.
    #[inline(always)]
    pub fn word<const AT: usize>(&self) -> u32 {
        const { assert!(AT + size_of::<u32>() <= N, "beyond the head") };
        let half = |at: usize| {
            // SAFETY: as in `get`.
            unsafe {
                let target = self.start.add(at).cast::<u16>();
                if cfg!(target_arch = "bpf") { target.read() } else { target.read_unaligned() }
            }
        };
        let first = u32::from(half(AT).to_le());
        let second = u32::from(half(AT + 2).to_le());
        u32::from_le(first | second << 16)
    }
}

/// The first `N` bytes of a frame, writable.
pub struct HeadMut<'a, const N: usize> {
    start: *mut u8,
    frame: PhantomData<&'a mut [u8; N]>,
}

impl<const N: usize> HeadMut<'_, N> {
    /// Creates the head at this address.
    ///
    /// # Safety
    /// `N` bytes must be writable there as long as the head exists, and nothing else may access them.
    #[inline(always)]
    pub unsafe fn new(start: *mut u8) -> Self {
        Self { start, frame: PhantomData }
    }

    /// Writes the header at offset `AT`.
    #[inline(always)]
    pub fn put<const AT: usize, T: Wire>(&mut self, header: T) {
        const { assert!(AT + size_of::<T>() <= N, "beyond the head") };
        // SAFETY: as in `Head::get`.
        unsafe {
            let target = self.start.add(AT).cast::<T>();
            if cfg!(target_arch = "bpf") { target.write(header) } else { target.write_unaligned(header) }
        }
    }
}

/// The headers of a frame, as a frame of their own. Their length has been checked once, so an access at a constant offset
/// needs no check. They cannot be resized.
pub struct Headers<'a> {
    start: *mut u8,
    len: usize,
    frame: PhantomData<&'a mut [u8]>,
}

impl<'a, const N: usize> From<HeadMut<'a, N>> for Headers<'a> {
    #[inline(always)]
    fn from(head: HeadMut<'a, N>) -> Self {
        Self { start: head.start, len: N, frame: PhantomData }
    }
}

impl Headers<'_> {
    #[inline(always)]
    fn at(&self, offset: usize, len: usize) -> Option<*mut u8> {
        (offset + len <= self.len).then(|| self.start.wrapping_add(offset))
    }
}

impl Frame for Headers<'_> {
    #[inline(always)]
    fn length(&self) -> usize {
        self.len
    }

    #[inline(always)]
    fn linear_length(&self) -> usize {
        self.len
    }

    #[inline(always)]
    fn has_length(&self, len: usize) -> bool {
        self.len >= len
    }

    #[inline(always)]
    fn read<T: Wire>(&self, offset: usize) -> Option<T> {
        let source = self.at(offset, size_of::<T>())?.cast::<T>();
        // SAFETY: as in `Head::get`.
        Some(unsafe { if cfg!(target_arch = "bpf") { source.read() } else { source.read_unaligned() } })
    }

    #[inline(always)]
    fn write<T: Wire>(&mut self, offset: usize, header: T) -> Option<()> {
        let target = self.at(offset, size_of::<T>())?.cast::<T>();
        // SAFETY: as in `Head::get`.
        unsafe { if cfg!(target_arch = "bpf") { target.write(header) } else { target.write_unaligned(header) } };
        Some(())
    }

    #[inline(always)]
    fn head<const N: usize>(&self, skipped: u8) -> Option<Head<'_, N>> {
        // SAFETY: within the headers.
        self.at(skipped.into(), N).map(|start| unsafe { Head::new(start) })
    }

    #[inline(always)]
    fn head_mut<const N: usize>(&mut self, skipped: u8) -> Option<HeadMut<'_, N>> {
        // SAFETY: within the headers.
        self.at(skipped.into(), N).map(|start| unsafe { HeadMut::new(start) })
    }

    #[inline(always)]
    fn adjust_head(&mut self, _: i32) -> Option<()> {
        None
    }

    #[inline(always)]
    fn truncate(&mut self, _: usize) -> Option<()> {
        None
    }
}

/// Removes the outer headers before the IP packet at offset `inner`. The link-layer addresses stay.
#[inline(always)]
pub fn unwrap_to<F: Frame>(frame: &mut F, inner: usize, v6: bool) -> Option<()> {
    use headers::{Ethernet, ethertype};
    let mut ethernet: Ethernet = frame.read(0)?;
    ethernet.ethertype = if v6 { ethertype::IPV6 } else { ethertype::IPV4 }.to_be();
    frame.adjust_head((inner - 14) as i32)?;
    frame.write(0, ethernet)
}

/// Returns the length of the IP headers in the quote of an ICMP error, which starts at offset `quote`.
#[inline(always)]
pub fn quoted_header_length<F: Frame>(frame: &F, quote: usize, v6: bool) -> Option<usize> {
    if !v6 {
        return Some(usize::from(frame.read::<u8>(quote)? & 0xf) * 4);
    }
    Some(if frame.read::<u8>(quote + 6)? == protocol::FRAGMENT { 48 } else { 40 })
}

/// An IPv4 or IPv6 address as in the packet, in four words. An IPv4 address is the first word; the others are zero.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Address {
    /// The words in network byte order.
    pub words: [u32; 4],
}

impl Address {
    /// Creates the address from the word in an IPv4 header.
    #[inline(always)]
    pub const fn v4(word: u32) -> Self {
        Self { words: [word, 0, 0, 0] }
    }

    /// Creates the IPv4-mapped IPv6 address (RFC 4291, section 2.5.5.2), for keys that must distinguish both families.
    #[inline(always)]
    pub const fn mapped(word: u32) -> Self {
        Self { words: [0, 0, 0xffff_u32.to_be(), word] }
    }

    /// Returns the same address of this family. For IPv4, the compiler then knows that three words are zero.
    #[inline(always)]
    pub(crate) const fn in_family(&self, v6: bool) -> Self {
        if v6 { *self } else { Self::v4(self.words[0]) }
    }

    /// Returns two neighbouring words as one.
    #[inline(always)]
    pub(crate) const fn pair(&self, index: usize) -> u64 {
        self.words[index * 2] as u64 | (self.words[index * 2 + 1] as u64) << 32
    }

    /// Whether both are the same address.
    #[inline(always)]
    pub fn same(&self, other: &Self) -> bool {
        self.pair(0) == other.pair(0) && self.pair(1) == other.pair(1)
    }
}

/// Identifies a flow. For an ICMP error it is the tuple of the quoted packet, with source and destination swapped. So
/// the error gets the same slot, Maglev entry and flow entry as the flow's packets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Tuple {
    /// The client.
    pub src: Address,
    /// The VIP.
    pub dst: Address,
    /// The client's port in network order; for an ICMP echo its identifier.
    pub sport: u16,
    /// The service's port in network order; 0 for ICMP.
    pub dport: u16,
    /// IP protocol number of the transport.
    pub protocol: u8,
}

impl Tuple {
    /// As `==`, which would be a call to `memcmp`.
    #[inline(always)]
    pub fn same(&self, other: &Self) -> bool {
        self.src.same(&other.src)
            && self.dst.same(&other.dst)
            && self.sport == other.sport
            && self.dport == other.dport
            && self.protocol == other.protocol
    }

    /// Returns the tuple of the other direction.
    #[inline(always)]
    pub fn reversed(&self) -> Self {
        Self { src: self.dst, dst: self.src, sport: self.dport, dport: self.sport, protocol: self.protocol }
    }
}

/// IP protocol numbers (IANA).
pub mod protocol {
    /// IPv6 hop-by-hop options (RFC 8200).
    pub const HOP_BY_HOP: u8 = 0;
    /// ICMP for IPv4 (RFC 792).
    pub const ICMP: u8 = 1;
    /// IPv4 within IP (RFC 2003).
    pub const IPIP: u8 = 4;
    /// TCP (RFC 9293).
    pub const TCP: u8 = 6;
    /// UDP (RFC 768).
    pub const UDP: u8 = 17;
    /// IPv6 within IP (RFC 2473, RFC 4213).
    pub const IPV6: u8 = 41;
    /// IPv6 routing header.
    pub const ROUTING: u8 = 43;
    /// IPv6 fragment header.
    pub const FRAGMENT: u8 = 44;
    /// IP authentication header (RFC 4302).
    pub const AUTHENTICATION: u8 = 51;
    /// ICMP for IPv6 (RFC 4443).
    pub const ICMPV6: u8 = 58;
    /// IPv6 destination options.
    pub const DESTINATION: u8 = 60;
}

/// TCP flags (RFC 9293, section 3.1).
pub mod tcp {
    /// The sender has no more data.
    pub const FIN: u8 = 0x01;
    /// Opens a connection.
    pub const SYN: u8 = 0x02;
    /// Resets a connection.
    pub const RST: u8 = 0x04;
    /// Ends the data of a write.
    pub const PSH: u8 = 0x08;
    /// The acknowledgement number is valid.
    pub const ACK: u8 = 0x10;
}

/// Kinds of packets, as far as the stages treat them differently.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PacketKind {
    /// An unfragmented packet.
    #[default]
    Unfragmented,
    /// An ICMP echo request.
    Echo,
    /// An ICMP error about a packet that a backend sent.
    Error,
    /// The first fragment, which has the ports.
    FirstFragment,
    /// A later fragment, without ports.
    LaterFragment,
}

/// Result of the parser. Offsets start at the frame's first byte.
#[derive(Clone, Copy, Debug, Default)]
pub struct Packet {
    /// Whether it is IPv6.
    pub v6: bool,
    /// Its kind.
    pub kind: PacketKind,
    /// TCP flags; 0 for other protocols.
    pub tcp_flags: u8,
    /// TTL or hop limit.
    pub ttl: u8,
    /// The IPv4 type of service or IPv6 traffic class: DSCP and ECN.
    pub tos: u8,
    /// Offset of the IP header: 14, 18 or 22.
    pub l3: u16,
    /// Offset of the transport header.
    pub l4: u16,
    /// Length of the IP packet, header included.
    pub l3_len: u16,
    /// Position of a fragment in its packet, in units of eight bytes.
    pub fragment_offset: u16,
    /// Identification of a fragmented packet.
    pub fragment_id: u32,
    /// TCP sequence number, in network order; 0 for other protocols.
    pub sequence: u32,
    /// Source MAC address, as [`headers::Mac::word`].
    pub source_mac: u64,
    /// The flow's tuple.
    pub tuple: Tuple,
}

impl Packet {
    /// Whether it is the SYN of a new TCP connection.
    #[inline(always)]
    pub fn is_syn(&self) -> bool {
        self.tcp_flags & (tcp::SYN | tcp::ACK) == tcp::SYN && !matches!(self.kind, PacketKind::Error)
    }

    /// Whether it resets a TCP connection.
    #[inline(always)]
    pub fn is_rst(&self) -> bool {
        self.tcp_flags & tcp::RST != 0
    }

    /// Returns the number that acknowledges this TCP segment, in host order.
    #[inline(always)]
    pub fn next_sequence(&self, segment: &headers::Tcp) -> u32 {
        let data_start = u32::from(self.l4) + u32::from(segment.data_offset >> 4) * 4;
        let data = (u32::from(self.l3) + u32::from(self.l3_len)).saturating_sub(data_start);
        let controls = u32::from(segment.flags & tcp::SYN != 0) + u32::from(segment.flags & tcp::FIN != 0);
        u32::from_be(segment.seq).wrapping_add(data + controls)
    }

    /// Whether it is an echo request, or the first fragment of one. The parser drops other ICMP in fragments.
    #[inline(always)]
    pub fn is_echo(&self) -> bool {
        let icmp = if self.v6 { protocol::ICMPV6 } else { protocol::ICMP };
        matches!(self.kind, PacketKind::Echo | PacketKind::FirstFragment) && self.tuple.protocol == icmp
    }

    /// Whether it is a fragment.
    #[inline(always)]
    pub fn is_fragment(&self) -> bool {
        matches!(self.kind, PacketKind::FirstFragment | PacketKind::LaterFragment)
    }
}
