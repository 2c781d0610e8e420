//! The messages of the [lease protocol](super). Each is one QUIC datagram of `postcard`, so the layout is frozen within
//! a cluster version. Lost, late and duplicated messages do no harm.

use std::collections::BTreeMap;
use std::time::Duration;

use redirector_types::node::NodeId;
use serde::{Deserialize, Serialize};

use super::record::{Change, CopyId};
use super::recovery::{Copies, FileState};
use super::token::Token;
use super::view::View;

/// What an instance sends to all voters, ten times within a lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// Name of its group.
    pub group: String,
    /// Set by the holder.
    pub renewal: Option<Renewal>,
    /// What the leader should propose.
    pub change: Option<Change>,
    /// The state of the instance.
    pub report: Report,
}

/// The holder's request for the lease. A voter returns it as its grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Renewal {
    /// The holder's fencing token.
    pub token: Token,
    /// Length of the lease.
    pub lease: Duration,
    /// When it was sent, in ns of the holder's clock.
    pub sent_at_ns: u64,
    /// Whether a quorum has granted this token before. Then all earlier leases have ended.
    pub is_established: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Response {
    /// Log index of the voter's state.
    pub index: u64,
    /// `None` if that state has no such group.
    pub view: Option<View>,
    /// The renewal, if the voter grants it.
    pub grant: Option<Renewal>,
    /// Whether the voter has not heard the holder for a whole lease.
    pub is_holder_unreachable: bool,
    /// Whether the voter has caught up with a leader since its start. Until then, it grants nothing.
    pub is_current: bool,
    /// While the lease is free: the copies that instances with this view have reported.
    pub copies: Copies,
}

/// What an instance says about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    pub copy: CopyId,
    /// Its replicated directory, if it has one.
    pub files: Option<FileState>,
    /// The revision of the record that it knows.
    pub revision: u64,
    /// How often damaged files were repaired since its start.
    pub repairs: u32,
    /// Whether it keeps files that a resync has replaced.
    pub has_set_aside: bool,
    /// What is wrong with it. At most [`Report::PROBLEM_BYTES_MAX`] bytes.
    pub problem: Option<String>,
    /// Size of its checkpoints.
    pub checkpoint_bytes: u64,
    /// The instances to which it replicates.
    pub standbys: BTreeMap<NodeId, Progress>,
}

impl Report {
    /// With a longer text, the request might not fit into a datagram.
    pub const PROBLEM_BYTES_MAX: usize = 400;
}

/// The replication progress of a standby.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// Size of the changes that it has not acknowledged.
    pub lag_bytes: u64,
    /// Age of the oldest of them.
    pub lag_ms: u64,
    /// Size of the files that differed when it connected.
    pub total_bytes: u64,
    /// How much of that has been compared.
    pub compared_bytes: u64,
    /// How much of that has differed, and was copied.
    pub copied_bytes: u64,
}

impl Request {
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_stdvec(self).expect("all its parts have known lengths")
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes).ok()
    }
}

impl Response {
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_stdvec(self).expect("all its parts have known lengths")
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes).ok()
    }
}
