//! What a node remembers about faults. The views of incidents and availability put that of all nodes together.
//!
//! ```text
//! peers, backends, services, VIPs ─► observer ─┬─► event log: events with facts ─► incidents
//!                                              ├─► ledger ─► DATA/availability.json ─► availability
//!                                              └─► hooks
//! ```

mod failover_times;
#[cfg(test)]
mod golden;
mod ledger;
pub(crate) mod log;
mod observer;
mod reader;
mod store;
mod takeovers;

use std::collections::BTreeSet;

pub use failover_times::{FailoverTimes, TimeHistogram};
pub use ledger::{Ledger, ObservedSpan, OutageCause, RecordedOutage};
pub(super) use observer::{Observer, services_of_node};
use redirector_base::event_log::{Fact, Kind};
use redirector_base::moment::Moment;
use serde::{Deserialize, Serialize};

/// What one node remembers. It holds no secret.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeHistory {
    /// Name of the node.
    pub node: String,
    /// Its clocks when it answered.
    pub now: Moment,
    /// Its events that are about faults or may explain them, the oldest first.
    pub events: Vec<PastEvent>,
    /// Names of the nodes, backends, services and VIPs that it finds failed now.
    pub failing: BTreeSet<String>,
    /// Whether it reaches a majority now.
    pub has_majority: bool,
    /// When it observed the services, and when they were down.
    pub ledger: Ledger,
}

/// An event, as other nodes get it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "as in the event log")]
pub struct PastEvent {
    pub at: Moment,
    pub kind: Kind,
    pub message: String,
    pub fact: Option<Fact>,
}
