//! The forward header, which carries a packet between nodes across routers. It is sent over UDP, before the inner IP
//! packet.
//!
//! | bytes | field |
//! |---|---|
//! | 0..2 | magic `RD` |
//! | 2 | version, 1 |
//! | 3 | the packet's [mark](crate::pipeline::mark) |
//! | 4 | id of the sender |
//! | 5 | id of the heartbeat key; 0 if no agent has set one |
//! | 6..8 | zero |
//! | 8..12 | cluster id, big endian |
//! | 12..16 | zero |
//! | 16..24 | tag: SipHash-2-4 of bytes 0..16 and of the inner flow's hash, little endian |
//!
//! Within a network segment there is no header: the source MAC address identifies the sender, and the mark is in the frame.

use crate::abi::FORWARD_PORT;
use crate::flow_hash::FlowHash;
use crate::packet::headers::{Ipv4, Udp, Wire};
use crate::packet::{Frame, Packet, protocol};
use crate::pipeline::mark::Mark;
use crate::reason::{Reason, StageResult};
use crate::siphash;
use crate::tables::{ForwardedBy, HeartbeatConfig, LocalNode, Tables};

/// The header as integers.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default)]
pub struct ForwardHeader {
    /// Magic, version, mark, sender, key id and zeros.
    pub start: u64,
    /// Cluster id and zeros.
    pub middle: u64,
    /// The authentication tag.
    pub tag: u64,
}

// SAFETY: three integers, 24 bytes, no padding.
unsafe impl Wire for ForwardHeader {}

const MAGIC: u64 = u16::from_ne_bytes(*b"RD") as u64;
const VERSION: u64 = 1;

/// Length of the UDP header and the forward header.
pub const OVERHEAD: usize = 8 + core::mem::size_of::<ForwardHeader>();

/// Creates the header for a packet that `node` forwards.
#[inline(always)]
pub fn header(node: &LocalNode, keys: &HeartbeatConfig, mark: Mark, hash: FlowHash) -> ForwardHeader {
    let mark = u64::from(mark.0);
    let start =
        (MAGIC | VERSION << 16 | mark << 24 | u64::from(node.id) << 32 | u64::from(keys.key_ids[0]) << 40).to_le();
    let middle = (u64::from(node.cluster) << 32).to_be();
    ForwardHeader { start, middle, tag: tag(node, &keys.keys[0], &[start, middle, hash.position_bits()]).to_le() }
}

/// Computes a tag. Its key includes the heartbeat key, so one rotation replaces both.
#[inline(always)]
fn tag(node: &LocalNode, heartbeat_key: &[u64; 2], words: &[u64; 3]) -> u64 {
    siphash::tag(&[node.forward_auth_key[0] ^ heartbeat_key[0], node.forward_auth_key[1] ^ heartbeat_key[1]], words)
}

/// A forward header that was removed from its packet. Its tag must still be verified with the inner flow.
#[derive(Clone, Copy, Debug)]
pub struct UnverifiedForward {
    forwarded_by: ForwardedBy,
    header: ForwardHeader,
}

impl UnverifiedForward {
    /// Returns who forwarded the packet, if the tag matches the inner flow.
    ///
    /// # Errors
    /// [`Reason::ForwardBadAuth`] if the tag does not match: the header is forged, or the sender uses another key.
    #[inline(always)]
    pub fn verify(&self, node: &LocalNode, keys: &HeartbeatConfig, hash: FlowHash) -> StageResult<ForwardedBy> {
        let id = (u64::from_le(self.header.start) >> 40) as u8;
        // During a key rotation, the sender may use the other key. Its packets must not be dropped.
        let key = if id != 0 && id == keys.key_ids[1] { &keys.keys[1] } else { &keys.keys[0] };
        let expected = tag(node, key, &[self.header.start, self.header.middle, hash.position_bits()]);
        if u64::from_le(self.header.tag) == expected { Ok(self.forwarded_by) } else { Err(Reason::ForwardBadAuth) }
    }
}

/// Whether the packet is UDP to this node's address and port for forwarded packets.
#[inline(always)]
pub fn is_forwarded<F: Frame>(frame: &F, packet: &Packet, node: &LocalNode) -> bool {
    let own_address = if packet.v6 { &node.hop6 } else { &node.hop4 };
    packet.tuple.protocol == protocol::UDP
        && !packet.is_fragment()
        && packet.tuple.dst.same(own_address)
        && match frame.read::<Udp>(usize::from(packet.l4)) {
            Some(udp) => udp.ports.dst == FORWARD_PORT.to_be(),
            None => false,
        }
}

/// Removes the outer headers of a packet for which [`is_forwarded`] is true. The frame then starts with the link-layer
/// addresses of the outer frame.
///
/// # Errors
/// Fails if the header is malformed, of another version or cluster, or from an unknown node, or if the frame cannot be
/// resized. The packet must be dropped.
#[inline(always)]
pub fn unwrap<F: Frame, T: Tables>(
    frame: &mut F,
    packet: &Packet,
    node: &LocalNode,
    tables: &T,
) -> StageResult<UnverifiedForward> {
    let at = usize::from(packet.l4) + 8;
    let header: ForwardHeader = frame.read(at).ok_or(Reason::ForwardMalformed)?;
    let start = u64::from_le(header.start);
    let middle = u64::from_be(header.middle);
    let sender = (start >> 32) as u8;
    let mark = Mark((start >> 24) as u8);
    if mark == Mark::NONE || mark > Mark::FINAL {
        return Err(Reason::ForwardMalformed);
    }
    if start & 0xff_ffff != MAGIC | VERSION << 16 || start >> 48 != 0 || (middle >> 32) as u32 != node.cluster {
        return Err(Reason::ForwardMalformed);
    }

    let known = match tables.peer(sender) {
        // Neighbour numbers start at 1: 0 means that the node is not a member.
        Some(path) => path.neighbour != 0 && path.remote.same(&packet.tuple.src) && sender != node.id && sender != 0,
        None => false,
    };
    if !known {
        return Err(Reason::ForwardUnknownNode);
    }

    let inner = at + core::mem::size_of::<ForwardHeader>();
    // Only the version is needed, which IPv4 and IPv6 have in the same place.
    let first: Ipv4 = frame.read(inner).ok_or(Reason::ForwardMalformed)?;
    let v6 = match first.version_ihl >> 4 {
        4 => false,
        6 => true,
        _ => return Err(Reason::ForwardMalformed),
    };
    crate::packet::unwrap_to(frame, inner, v6).ok_or(Reason::ResizeFailed)?;
    Ok(UnverifiedForward { forwarded_by: ForwardedBy::new(sender, mark), header })
}
