//! Both ends of the connection between the active instance and a standby: one QUIC stream.
//!
//! ```text
//! standby ─ hello ─► active ─ welcome ─► sections, listing, comparisons and live changes ─► … ─► in sync
//!         ◄──────────────────────────────────────────────────────────────── acknowledgements ┘
//! ```
//!
//! Each connection begins with a full comparison. So no log of missed changes is needed, and no case is rare.

pub(crate) mod follow;
pub(crate) mod serve;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::Mutex;
use quinn::{TransportConfig, VarInt};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::checkpoints::Checkpoints;
use crate::files::Files;
use crate::files::identity::Identity;
use crate::lease::{CopyId, Token};
use crate::network::Credentials;
use crate::stream::Writer;

/// A standby acknowledges at least this often, also while its disk is busy.
const KEEPALIVE: Duration = Duration::from_millis(100);

/// Most bytes on their way to a standby.
const WINDOW: u32 = 8 << 20;

/// The state of this host, and what its replication needs.
pub(crate) struct Replica {
    pub(crate) copy: CopyId,
    pub(crate) writer: Arc<Writer>,
    pub(crate) checkpoints: Arc<Checkpoints>,
    pub(crate) directory: Option<Directory>,
    pub(crate) credentials: Arc<dyn Credentials>,
    /// Whether this instance could be promoted.
    pub(crate) is_fit: AtomicBool,
    /// Why the last connection failed, until one works.
    pub(crate) problem: Mutex<Option<String>>,
    /// Wakes the supervisor when a standby comes or goes.
    pub(crate) news: Notify,
}

/// The replicated directory of this host.
pub(crate) struct Directory {
    pub(crate) files: Arc<Files>,
    pub(crate) storage: PathBuf,
    pub(crate) identity: Mutex<Identity>,
}

/// What an instance replicates. All instances of a group must agree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Contents {
    has_checkpoints: bool,
    has_files: bool,
}

impl Replica {
    fn contents(&self) -> Contents {
        Contents { has_checkpoints: self.checkpoints.is_enabled, has_files: self.directory.is_some() }
    }
}

/// The first frame of a standby.
#[derive(Debug, Serialize, Deserialize)]
struct Hello {
    /// The token of the holder that it wants.
    token: Token,
    copy: CopyId,
}

/// The answer of that holder. Any other instance closes the connection.
#[derive(Debug, Serialize, Deserialize)]
struct Welcome {
    contents: Contents,
    lineage: Option<u64>,
}

/// The later frames of a standby. The frame's number is that of the last change that it has applied.
#[derive(Debug, Serialize, Deserialize)]
enum Reply {
    /// The standby accepts the welcome, or has applied changes.
    Acknowledge { is_fit: bool },
    /// The blocks that differ in a comparison.
    Differences(Vec<u32>),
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
