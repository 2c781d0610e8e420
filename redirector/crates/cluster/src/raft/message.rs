//! Messages between Raft nodes, and the encoding of Raft's types in messages and in the log.
//!
//! These types replace raft-rs's protobuf encoding. So everything stored or sent uses one codec, and the frame limits
//! the size of its input.

use raft::eraftpb::{self, EntryType, MessageType};
use redirector_policy::codec;
use redirector_policy::codec::{FrameError, Kind};
use redirector_policy::state::ClusterState;
use redirector_policy::version::{ClusterVersion, SupportedVersions};
use redirector_types::node::NodeId;
use serde::{Deserialize, Serialize};

/// A message with its sender's disk.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Envelope {
    /// UUID of the sender's disk.
    pub disk: u128,
    pub body: Body,
}

/// Message types. The wire format numbers the variants, so new ones go last.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Body {
    /// A message of the Raft protocol.
    Raft(RaftMessage),
    /// The node's disk is neither voter nor learner, and asks to join.
    Hello { incarnation: u64, address: String, weight: u32, versions: SupportedVersions },
    /// The sender's log has damaged records and asks for them.
    Fetch {
        entries: Vec<u64>,
        /// Asks for a snapshot of this index or newer.
        snapshot: Option<u64>,
    },
    /// Reply to [`Body::Fetch`], with the records that the sender has.
    Fetched {
        entries: Vec<Entry>,
        /// The sender's commit index.
        commit: u64,
        /// A snapshot, if it was requested or if requested entries are compacted.
        snapshot: Option<Vec<u8>>,
    },
    /// The sender is a member of a cluster. Sent to join candidates, and to configured nodes that are not members.
    Begun,
    /// Like [`Body::Hello`], from a witness.
    Witness { address: String, versions: SupportedVersions },
    /// Asks members whether they are reachable, and how long their log is.
    Survey,
    /// Reply to [`Body::Survey`].
    Surveyed { term: u64, last: u64 },
    /// An operator has removed the receiver's disk.
    Removed(u128),
    /// The receiver is refused, since it does not support this version of the cluster.
    Unsupported(ClusterVersion),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub term: u64,
    pub index: u64,
    /// Whether it changes voters or learners. Then `context` holds the command, and `data` Raft's own encoding.
    pub is_conf_change: bool,
    pub data: Vec<u8>,
    pub context: Vec<u8>,
}

/// A message of the Raft protocol, with the fields of raft-rs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RaftMessage {
    pub kind: u8,
    pub to: u64,
    pub from: u64,
    pub term: u64,
    pub log_term: u64,
    pub index: u64,
    pub entries: Vec<Entry>,
    pub commit: u64,
    pub commit_term: u64,
    pub snapshot: Option<Vec<u8>>,
    pub reject: bool,
    pub reject_hint: u64,
    pub context: Vec<u8>,
}

/// A state with its term and its voters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// Term of the last entry it contains. That entry's index is the state's version.
    pub term: u64,
    /// Raft ids of the voters.
    pub voters: Vec<u64>,
    /// Raft ids of the learners.
    pub learners: Vec<u64>,
    /// The committed state after that entry.
    pub state: ClusterState,
}

/// The Raft messages that nodes exchange. All others are internal to a node and are rejected from a peer.
const KINDS: [(u8, MessageType); 10] = [
    (1, MessageType::MsgAppend),
    (2, MessageType::MsgAppendResponse),
    (3, MessageType::MsgRequestVote),
    (4, MessageType::MsgRequestVoteResponse),
    (5, MessageType::MsgSnapshot),
    (6, MessageType::MsgHeartbeat),
    (7, MessageType::MsgHeartbeatResponse),
    (8, MessageType::MsgTimeoutNow),
    (9, MessageType::MsgRequestPreVote),
    (10, MessageType::MsgRequestPreVoteResponse),
];

/// Returns the Raft id of a node's disk: the node's id and 56 bits of the disk's UUID.
pub(crate) fn raft_id(node: NodeId, disk: u128) -> u64 {
    u64::from(node.0) << 56 | (disk as u64 & ((1 << 56) - 1))
}

/// Returns the node of a Raft id.
pub(crate) fn node_of(raft_id: u64) -> NodeId {
    NodeId((raft_id >> 56) as u8)
}

impl Envelope {
    pub(crate) fn seal(&self, cluster: u32) -> Vec<u8> {
        codec::seal_packed(Kind::Message, cluster.into(), self)
    }

    /// Decodes a message. One of another cluster fails with [`FrameError::Foreign`].
    pub(crate) fn open(cluster: u32, bytes: &[u8]) -> Result<Self, FrameError> {
        codec::open_packed(Kind::Message, cluster.into(), bytes)
    }
}

impl Snapshot {
    /// Returns the index of the last entry it contains.
    pub(crate) fn index(&self) -> u64 {
        self.state.index.0
    }

    /// Returns whether a Raft id is a voter or learner in it.
    pub(crate) fn has_member(&self, raft_id: u64) -> bool {
        self.voters.contains(&raft_id) || self.learners.contains(&raft_id)
    }

    /// Encodes it for wire and disk.
    pub(crate) fn seal(&self) -> Vec<u8> {
        codec::seal_for(self.state.cluster_version, Kind::Snapshot, self.index(), self)
    }

    pub(crate) fn open(index: u64, bytes: &[u8]) -> Result<Self, FrameError> {
        let snapshot: Self = codec::open(Kind::Snapshot, index, bytes)?;
        if snapshot.index() == index && snapshot.is_valid() { Ok(snapshot) } else { Err(FrameError::Foreign) }
    }

    /// Returns whether Raft can load it: there is a voter, and no id appears twice.
    fn is_valid(&self) -> bool {
        let mut ids: Vec<u64> = self.voters.iter().chain(&self.learners).copied().collect();
        let count = ids.len();
        ids.sort_unstable();
        ids.dedup();
        !self.voters.is_empty() && ids.len() == count && !ids.contains(&0) && self.index() > 0 && self.term > 0
    }

    /// Converts it for Raft. `sealed` is its encoded form.
    pub(crate) fn to_raft(&self, sealed: &[u8]) -> eraftpb::Snapshot {
        let mut snapshot = eraftpb::Snapshot { data: sealed.to_vec().into(), ..Default::default() };
        let metadata = snapshot.mut_metadata();
        metadata.index = self.index();
        metadata.term = self.term;
        *metadata.mut_conf_state() = (self.voters.clone(), self.learners.clone()).into();
        snapshot
    }
}

impl From<&eraftpb::Entry> for Entry {
    fn from(entry: &eraftpb::Entry) -> Self {
        Self {
            term: entry.term,
            index: entry.index,
            is_conf_change: entry.entry_type != EntryType::EntryNormal,
            data: entry.data.to_vec(),
            context: entry.context.to_vec(),
        }
    }
}

impl From<Entry> for eraftpb::Entry {
    fn from(entry: Entry) -> Self {
        Self {
            term: entry.term,
            index: entry.index,
            entry_type: if entry.is_conf_change { EntryType::EntryConfChangeV2 } else { EntryType::EntryNormal },
            data: entry.data.into(),
            context: entry.context.into(),
            ..Self::default()
        }
    }
}

impl RaftMessage {
    /// Converts a message from Raft. Returns `None` if it is internal to this node.
    pub(crate) fn of(message: &eraftpb::Message) -> Option<Self> {
        let (kind, _) = *KINDS.iter().find(|(_, kind)| *kind == message.msg_type)?;
        Some(Self {
            kind,
            to: message.to,
            from: message.from,
            term: message.term,
            log_term: message.log_term,
            index: message.index,
            entries: message.entries.iter().map(Entry::from).collect(),
            commit: message.commit,
            commit_term: message.commit_term,
            snapshot: message.snapshot.as_ref().map(|snapshot| snapshot.data.to_vec()),
            reject: message.reject,
            reject_hint: message.reject_hint,
            context: message.context.to_vec(),
        })
    }

    /// Converts the message for Raft. Returns `None` if its kind is unknown or internal, or if its snapshot is damaged.
    pub(crate) fn into_raft(self) -> Option<eraftpb::Message> {
        let (_, msg_type) = *KINDS.iter().find(|(kind, _)| *kind == self.kind)?;
        let snapshot = match &self.snapshot {
            Some(sealed) => {
                let snapshot: Snapshot = codec::open(Kind::Snapshot, codec::key(sealed)?, sealed).ok()?;
                if !snapshot.is_valid() {
                    return None;
                }
                Some(snapshot.to_raft(sealed))
            }
            None => None,
        };
        if (msg_type == MessageType::MsgSnapshot) != snapshot.is_some() {
            return None;
        }
        Some(eraftpb::Message {
            msg_type,
            to: self.to,
            from: self.from,
            term: self.term,
            log_term: self.log_term,
            index: self.index,
            entries: self.entries.into_iter().map(eraftpb::Entry::from).collect::<Vec<_>>().into(),
            commit: self.commit,
            commit_term: self.commit_term,
            snapshot: snapshot.into(),
            reject: self.reject,
            reject_hint: self.reject_hint,
            context: self.context.into(),
            ..eraftpb::Message::default()
        })
    }
}
