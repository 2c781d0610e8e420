//! BFD sessions with routers.

use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;
use std::time::Duration;

use serde::Serialize;

use super::text_form;
use crate::parse::reader::Reader;
use crate::parse::values;
use crate::parse::values::InvalidValue;

/// Range of intervals. Below 10 ms no agent on a busy host keeps time. Above a minute, detection is too slow to help.
const INTERVAL: RangeInclusive<Duration> = Duration::from_millis(10)..=Duration::from_secs(60);

/// The settings of a `[[bfd]]`.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct BfdConfig {
    /// Address of the router.
    pub peer: IpAddr,
    /// The interface on which the router is the next hop. `None`: it is further away (multihop).
    pub interface: Option<String>,
    /// This node's address in the session. `None`: the one that the kernel's routes select.
    pub local: Option<IpAddr>,
    /// Shortest interval between packets, in both directions. The router may ask for a longer one.
    #[serde(with = "text_form::duration")]
    pub interval: Duration,
    /// Lost packets after which the session is down.
    pub multiplier: u8,
    /// Authentication of the packets.
    pub key: Option<BfdKey>,
}

/// Reads a `[[bfd]]`.
pub(crate) fn bfd(mut r: Reader<'_>) -> BfdConfig {
    let peer = r.parsed("peer", values::address);
    let peer = r.must("peer", peer, Ipv4Addr::UNSPECIFIED.into(), "add the router's address");
    let interface = r.parsed("interface", values::interface);
    let multihop = r.flag("multihop").unwrap_or(false);
    let local = r.parsed("local", values::address);
    let fix = "write the interface if the router is the next hop, or multihop = true if it is further away";
    match (r.has("interface"), multihop) {
        (true, true) => r.wrong("multihop", InvalidValue::new("a session with an interface spans a single hop", fix)),
        (false, false) => r.must("interface", None, (), fix),
        _ => {}
    }
    if local.is_some_and(|local| local.is_ipv4() != peer.is_ipv4()) && !peer.is_unspecified() {
        r.wrong(
            "local",
            InvalidValue::new(format!("{peer} has another address family"), "write both addresses in one family"),
        );
    }
    let bfd = BfdConfig {
        peer,
        interface,
        local,
        interval: r.duration("interval", INTERVAL).unwrap_or(Duration::from_millis(300)),
        multiplier: r.number("multiplier", 1..=255).unwrap_or(3),
        key: key(&mut r),
    };
    r.done();
    bfd
}

/// Reads `auth`, `key_id` and `password`. They are all set, or none of them is.
fn key(r: &mut Reader<'_>) -> Option<BfdKey> {
    let kind: Option<BfdAuthKind> = r.choice("auth");
    let id = r.number("key_id", 0..=255).unwrap_or(1);
    let most = if kind == Some(BfdAuthKind::Simple) { PASSWORD_MAX } else { KEY_MAX };
    let secret = r.parsed("password", |text| match text.len() {
        length if (1..=most).contains(&length) => Ok(text.as_bytes().to_vec()),
        length => {
            Err(InvalidValue::new(format!("the password has {length} bytes"), format!("write 1 to {most} bytes")))
        }
    });
    if !["auth", "key_id", "password"].iter().any(|name| r.has(name)) {
        return None;
    }
    let fix = "add auth = \"simple\", \"sha1\" or \"meticulous-sha1\" and a password, as on the router, or neither";
    let kind = r.must("auth", kind, BfdAuthKind::Simple, fix);
    Some(BfdKey { kind, id, secret: r.must("password", secret, Vec::new(), fix) })
}

/// Longest password in bytes.
pub(crate) const PASSWORD_MAX: usize = 16;

/// Longest SHA-1 key in bytes.
pub const KEY_MAX: usize = 20;

/// Authentication method.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum BfdAuthKind {
    /// Plain-text password.
    Simple,
    /// SHA-1 of packet and key. A packet may be repeated while its sequence number is the latest.
    Sha1,
    /// SHA-1 of packet and key. The sequence number rises with each packet.
    MeticulousSha1,
}

/// A secret shared with the peer.
#[derive(Clone, PartialEq, Eq)]
pub struct BfdKey {
    /// Authentication method.
    pub kind: BfdAuthKind,
    /// Key id, the same on the peer.
    pub id: u8,
    /// The secret: a password of 1 to 16 bytes, or a key of 1 to 20 bytes.
    pub secret: Vec<u8>,
}

impl std::fmt::Debug for BfdKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "BfdKey({:?} {})", self.kind, self.id)
    }
}

/// Serializes a fingerprint instead of the secret.
impl Serialize for BfdKey {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let sum = siphasher::sip::SipHasher24::new().hash(&self.secret);
        serializer.collect_str(&format!("{:?} {} fingerprint {:08x}", self.kind, self.id, sum >> 32))
    }
}
