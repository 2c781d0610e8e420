//! The heartbeat: the authenticated UDP datagram that monitors nodes and paths.
//!
//! UDP to port [`crate::abi::HEARTBEAT_PORT`], 128 bytes of payload, all numbers little endian:
//!
//! | bytes | field |
//! |---|---|
//! | 0..2 | magic `RB` |
//! | 2 | version, 1 |
//! | 3 | kind: 1 request, 2 reply; 3 and 4 the same between a node and the far end of a path, see below; 5 and 6 link echo |
//! | 4 | id of the sender |
//! | 5 | id of the receiver |
//! | 6 | id of the key, 1 to 255 |
//! | 7 | the sender's state, see [`crate::tables::liveness::state`] |
//! | 8..12 | cluster id |
//! | 12..16 | the sender's incarnation |
//! | 16..24 | the sender's boot id |
//! | 24..32 | request: its number on the link; reply: number of the replying node's own last request on the link |
//! | 32..40 | nonce of the request; the reply repeats it |
//! | 40..48 | reply: boot id of the node that sent the request; request: 0 |
//! | 48..56 | request: nonce of the receiver's last request, or 0; reply: time of sending, monotonic nanoseconds |
//! | 56..64 | the sender's applied log index |
//! | 64..72 | digest of its slot table |
//! | 72..80 | digest of its pools' tables |
//! | 80 | its health score, 0 to 100 |
//! | 81 | its load in per cent, 0 to 100 |
//! | 82 | its shed level, 0 to 3; plus 128 if its tables may be outdated |
//! | 83 | the grade of its links; only agents interpret it |
//! | 84..88 | age of its agent's last update, in milliseconds |
//! | 88..120 | nodes that the sender sees alive, one bit for each id, lowest id first |
//! | 120..128 | SipHash-2-4 of bytes 0..120 under the key |
//!
//! A request acknowledges the request whose nonce it contains, as a reply does.
//!
//! Heartbeats between a node and the far end of a path have the same format and a key of their own. The far end has no
//! id: bytes 4 and 5 hold 0 for it. Bytes 48..56 always hold the time. Bytes 56..60 hold the number of the path
//! monitor, which the reply repeats. Bytes 12..16 and 60..120 are 0.

use crate::reason::{Reason, StageResult};
use crate::siphash;
use crate::tables::liveness::{NodeStatus, state};
use crate::tables::{HeartbeatConfig, NodeSet};

/// Words in a heartbeat.
pub const WORDS: usize = 16;
/// Bytes in a heartbeat.
pub const BYTES: usize = WORDS * 8;
/// Version of the wire format.
pub const VERSION: u8 = 2;

const MAGIC: u16 = u16::from_le_bytes(*b"RB");
const TAG: usize = WORDS - 1;

/// Kinds of heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum HeartbeatKind {
    /// Request to a peer.
    Request = 1,
    /// Reply to a peer.
    Reply = 2,
    /// Request to the far end of a path.
    PathRequest = 3,
    /// Reply from the far end of a path.
    PathReply = 4,
    /// A [link echo](crate::pipeline::link_echo).
    EchoRequest = 5,
    /// The same on its way back.
    EchoReply = 6,
}

/// The words of a heartbeat, in host order. Do not use them before [`Heartbeat::check`] has accepted the heartbeat.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Heartbeat {
    /// The encoded fields. The methods decode them.
    pub words: [u64; WORDS],
}

impl Heartbeat {
    /// Returns whether the first word has the heartbeat's magic number.
    #[inline(always)]
    pub fn is_magic(first: u64) -> bool {
        first as u16 == MAGIC
    }

    /// Checks that the heartbeat is complete, authentic and sent to this node.
    ///
    /// # Errors
    /// Fails if the heartbeat is for another version, cluster or node, has an unknown key or a wrong tag, or has a
    /// field out of range. It must be dropped.
    #[inline(always)]
    pub fn check(&self, config: &HeartbeatConfig, cluster: u32, me: u8) -> StageResult<()> {
        if self.version() != VERSION {
            return Err(Reason::HeartbeatBadVersion);
        }
        // A valid heartbeat for another node could be replayed here, and keep a dead peer alive.
        if self.cluster() != cluster || self.target() != me {
            return Err(Reason::HeartbeatUnknownSender);
        }

        let id = (self.words[0] >> 48) as u8;
        let key = if id != 0 && id == config.key_ids[0] {
            &config.keys[0]
        } else if id != 0 && id == config.key_ids[1] {
            &config.keys[1]
        } else {
            return Err(Reason::HeartbeatBadAuth);
        };
        if self.words[TAG] != self.tag(key) {
            return Err(Reason::HeartbeatBadAuth);
        }

        let node_status = self.node_status();
        // A request must have a number (word 3), and no requester's boot id (word 5).
        let is_valid = self.source() != 0
            && self.source() != me
            && self.source() != 255
            && node_status.state <= state::DRAINING
            && node_status.health <= 100
            && node_status.load <= 100
            && node_status.shed <= 3
            && self.incarnation() != 0
            && (self.is_request() && self.words[3] != 0 && self.words[5] == 0 || self.is_reply());
        if is_valid { Ok(()) } else { Err(Reason::HeartbeatMalformed) }
    }

    /// Checks that the heartbeat is complete, authentic and of this kind, between a node and the far end of a path.
    ///
    /// # Errors
    /// Fails if the heartbeat is of another version, cluster or kind, has an unknown key or a wrong tag, or is
    /// malformed. It must be dropped.
    #[inline(always)]
    pub fn check_path(&self, key: &[u64; 2], key_id: u8, cluster: u32, kind: HeartbeatKind) -> StageResult<()> {
        if self.version() != VERSION {
            return Err(Reason::HeartbeatBadVersion);
        }
        if self.cluster() != cluster {
            return Err(Reason::HeartbeatUnknownSender);
        }
        if key_id == 0 || (self.words[0] >> 48) as u8 != key_id || self.words[TAG] != self.tag(key) {
            return Err(Reason::HeartbeatBadAuth);
        }
        // A reflected request has a valid tag too, and must not count as a reply.
        if (self.words[0] >> 24) as u8 != kind as u8 || self.words[7] >> 32 != 0 {
            return Err(Reason::HeartbeatMalformed);
        }
        Ok(())
    }

    #[inline(always)]
    fn tag(&self, key: &[u64; 2]) -> u64 {
        match self.words.first_chunk::<TAG>() {
            Some(words) => siphash::tag(key, words),
            None => 0,
        }
    }

    /// Version of the wire format.
    #[inline(always)]
    pub fn version(&self) -> u8 {
        (self.words[0] >> 16) as u8
    }

    /// Returns whether it is a request from a peer.
    #[inline(always)]
    pub fn is_request(&self) -> bool {
        (self.words[0] >> 24) as u8 == HeartbeatKind::Request as u8
    }

    /// Returns whether it is a reply from a peer.
    #[inline(always)]
    pub fn is_reply(&self) -> bool {
        (self.words[0] >> 24) as u8 == HeartbeatKind::Reply as u8
    }

    /// Returns whether it is a reply from the far end of a path.
    #[inline(always)]
    pub fn is_path_reply(&self) -> bool {
        (self.words[0] >> 24) as u8 == HeartbeatKind::PathReply as u8
    }

    /// Number of the path monitor. Only in heartbeats to and from the far end of a path.
    #[inline(always)]
    pub fn monitor(&self) -> u32 {
        self.words[7] as u32
    }

    /// Id of the sender.
    #[inline(always)]
    pub fn source(&self) -> u8 {
        (self.words[0] >> 32) as u8
    }

    /// Id of the receiver.
    #[inline(always)]
    pub fn target(&self) -> u8 {
        (self.words[0] >> 40) as u8
    }

    /// The cluster id.
    #[inline(always)]
    pub fn cluster(&self) -> u32 {
        self.words[1] as u32
    }

    /// The sender's incarnation.
    #[inline(always)]
    pub fn incarnation(&self) -> u32 {
        (self.words[1] >> 32) as u32
    }

    /// The sender's boot id.
    #[inline(always)]
    pub fn boot_id(&self) -> u64 {
        self.words[2]
    }

    /// Number of the request. In a peer's reply: number of that peer's own last request.
    #[inline(always)]
    pub fn sequence(&self) -> u64 {
        self.words[3]
    }

    /// The number by which a response is matched to its request.
    #[inline(always)]
    pub fn nonce(&self) -> u64 {
        self.words[4]
    }

    /// Nonce of the receiver's last request, which this request acknowledges too. Only in requests. 0: none.
    #[inline(always)]
    pub fn answered_nonce(&self) -> u64 {
        self.words[6]
    }

    /// Boot id of the node that sent the request. Only in replies.
    #[inline(always)]
    pub fn requester_boot_id(&self) -> u64 {
        self.words[5]
    }

    /// State, health, load, shed level and the agent's age.
    #[inline(always)]
    pub fn node_status(&self) -> NodeStatus {
        let detail = self.words[10];
        NodeStatus {
            state: (self.words[0] >> 56) as u8,
            health: detail as u8,
            load: (detail >> 8) as u8,
            shed: (detail >> 16) as u8 & 0x7f,
            is_behind: detail >> 23 & 1 == 1,
            link_grade: (detail >> 24) as u8,
            agent_age: (detail >> 32) as u32,
        }
    }

    /// Applied log index, digest of the slot table, digest of the pools' tables.
    #[inline(always)]
    pub fn tables(&self) -> [u64; 3] {
        [self.words[7], self.words[8], self.words[9]]
    }

    /// Nodes that the sender sees alive.
    #[inline(always)]
    pub fn view(&self) -> [u64; 4] {
        [self.words[11], self.words[12], self.words[13], self.words[14]]
    }

    /// Writes bytes 0..24: kind, sender and receiver. It clears the state, so call it before [`Self::set_status`].
    #[inline(always)]
    pub fn set_head(&mut self, config: &HeartbeatConfig, cluster: u32, kind: HeartbeatKind, source: u8, target: u8) {
        self.words[0] = MAGIC as u64
            | (VERSION as u64) << 16
            | (kind as u64) << 24
            | (source as u64) << 32
            | (target as u64) << 40
            | (config.key_ids[0] as u64) << 48;
        self.words[1] = cluster as u64 | (config.incarnation as u64) << 32;
        self.words[2] = config.boot_id;
    }

    /// Writes the fields that match a reply to its request.
    #[inline(always)]
    pub fn set_sequence(&mut self, sequence: u64, nonce: u64, requester_boot_id: u64, now: u64) {
        self.words[3] = sequence;
        self.words[4] = nonce;
        self.words[5] = requester_boot_id;
        self.words[6] = now;
    }

    /// Lets a request acknowledge the receiver's request with this nonce.
    #[inline(always)]
    pub fn set_answered_nonce(&mut self, nonce: u64) {
        self.words[6] = nonce;
    }

    /// Writes the sender's status.
    #[inline(always)]
    pub fn set_status(&mut self, node_status: NodeStatus, tables: [u64; 3], view: &NodeSet) {
        self.words[0] |= (node_status.state as u64) << 56;
        self.words[7] = tables[0];
        self.words[8] = tables[1];
        self.words[9] = tables[2];
        self.words[10] = node_status.health as u64
            | (node_status.load as u64) << 8
            | (node_status.shed as u64) << 16
            | (node_status.is_behind as u64) << 23
            | (node_status.link_grade as u64) << 24
            | (node_status.agent_age as u64) << 32;
        self.words[11] = view.words[0];
        self.words[12] = view.words[1];
        self.words[13] = view.words[2];
        self.words[14] = view.words[3];
    }

    /// Writes the authentication tag. Call this last.
    #[inline(always)]
    pub fn seal(&mut self, config: &HeartbeatConfig) {
        self.seal_with(&config.keys[0]);
    }

    /// Writes the authentication tag with this key.
    #[inline(always)]
    pub fn seal_with(&mut self, key: &[u64; 2]) {
        self.words[TAG] = self.tag(key);
    }

    /// Creates a request to the far end of a path, without its tag. `sequence` holds number, nonce and time.
    #[inline(always)]
    pub fn path_request(key_id: u8, cluster: u32, node: u8, boot_id: u64, monitor: u32, sequence: [u64; 3]) -> Self {
        let mut heartbeat = Self::default();
        heartbeat.set_path_head(key_id, cluster, HeartbeatKind::PathRequest, node, 0);
        heartbeat.words[2] = boot_id;
        heartbeat.set_sequence(sequence[0], sequence[1], 0, sequence[2]);
        heartbeat.words[7] = monitor as u64;
        heartbeat
    }

    /// Turns a request to this far end into the reply, without its tag.
    #[inline(always)]
    pub fn make_path_reply(&mut self, boot_id: u64, now: u64) {
        let key_id = (self.words[0] >> 48) as u8;
        let requester_boot_id = self.words[2];
        self.set_path_head(key_id, self.cluster(), HeartbeatKind::PathReply, 0, self.source());
        self.words[2] = boot_id;
        self.words[5] = requester_boot_id;
        self.words[6] = now;
    }

    #[inline(always)]
    fn set_path_head(&mut self, key_id: u8, cluster: u32, kind: HeartbeatKind, source: u8, target: u8) {
        self.words[0] = MAGIC as u64
            | (VERSION as u64) << 16
            | (kind as u64) << 24
            | (source as u64) << 32
            | (target as u64) << 40
            | (key_id as u64) << 48;
        self.words[1] = cluster as u64;
    }
}
