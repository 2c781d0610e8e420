//! Both ends of the connection between the active instance and a standby: one QUIC stream.
//!
//! ```text
//! standby ─ hello ─► active ─ welcome ─► standby ─ summary ─► active
//! active ─ sections, listing, blocks that differ, and live changes ─► standby ─ acknowledgements ─► active
//! ```
//!
//! Each connection begins with a resync. So it needs no log of missed changes, and no rarely used recovery path.
//! A [`repair`] has a connection of its own, between any two hosts.

pub(crate) mod follow;
pub(crate) mod repair;
pub(crate) mod serve;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::Mutex;
use quinn::{TransportConfig, VarInt};
use redirector_policy::lease::{CopyId, FileState, Token};
use redirector_transport::quic::SupervisorCredentials;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::checkpoints::Checkpoints;
use crate::files::Files;
use crate::stream::Writer;
use crate::stream::operation::Differences;

/// A standby acknowledges at least this often, also while its disk is busy.
const KEEPALIVE: Duration = Duration::from_millis(100);

/// Most bytes on their way to a standby.
const WINDOW: u32 = 8 << 20;

/// The state of this host, and what its replication needs.
pub(crate) struct Replica {
    pub(crate) copy: CopyId,
    pub(crate) writer: Arc<Writer>,
    pub(crate) checkpoints: Arc<Checkpoints>,
    pub(crate) files: Option<Arc<Files>>,
    pub(crate) credentials: Arc<SupervisorCredentials>,
    /// Whether this instance could be promoted.
    pub(crate) is_eligible: AtomicBool,
    /// Why the last connection failed, until one works.
    pub(crate) problem: Mutex<Option<String>>,
    /// Wakes the supervisor when a standby comes or goes.
    pub(crate) wake_supervisor: Notify,
}

/// What an instance replicates. All instances of a group must agree. The active instance sends it as its welcome. An
/// instance without the expected fencing token closes the connection instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Contents {
    has_checkpoints: bool,
    has_files: bool,
}

impl Replica {
    fn contents(&self) -> Contents {
        Contents { has_checkpoints: self.checkpoints.is_enabled, has_files: self.files.is_some() }
    }

    /// Returns the state of the replicated directory, without blocking.
    pub(crate) fn file_state(&self) -> Option<FileState> {
        let files = self.files.as_ref()?.status().files;
        Some(FileState { has_checkpoints: self.checkpoints.is_enabled, ..files })
    }

    /// Returns what is damaged or skipped in the replicated directory, without blocking.
    pub(crate) fn file_problem(&self) -> Option<String> {
        self.files.as_ref()?.status().problem
    }
}

/// The first frame of a connection.
#[derive(Debug, Serialize, Deserialize)]
enum Hello {
    /// From a standby, with the fencing token that it expects the active instance to have.
    Follow { token: Token, copy: CopyId },
    /// From a host with damaged files.
    Repair,
}

/// The frames of a standby after its summary. The frame's number is that of the last change that it has applied.
#[derive(Debug, Serialize, Deserialize)]
enum Reply {
    /// The standby has applied changes, or is still there.
    Acknowledge { is_eligible: bool },
    /// The response to the listing.
    Differences(Differences),
}

fn transport() -> TransportConfig {
    let mut transport = TransportConfig::default();
    transport
        .max_idle_timeout(Some(VarInt::from_u32(5_000).into()))
        .max_concurrent_bidi_streams(VarInt::from_u32(1))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .stream_receive_window(VarInt::from_u32(WINDOW))
        .send_window(WINDOW.into());
    transport
}
