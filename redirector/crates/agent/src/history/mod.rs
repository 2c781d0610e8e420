//! The fault history of a node. The views of incidents and availability merge the histories of all nodes.
//!
//! ```text
//! peers, backends, services, VIPs ─► observer ─┬─► event log: events with facts ─► incidents
//!                                              ├─► outage log ─► DATA/availability.json ─► availability
//!                                              └─► hooks
//! ```
//!
//! A [`Fact`](redirector_base::event_log::Fact) is the machine-readable part of an event: what happened, and to which objects.

mod failover_times;
#[cfg(test)]
mod golden;
pub(crate) mod log;
mod node_history;
mod observer;
mod off_time;
mod outage_log;
mod reader;
mod store;
mod takeovers;

pub use failover_times::{FailoverTimes, TimeHistogram};
pub use node_history::{NodeHistory, PastEvent};
pub(super) use observer::{Observer, services_of_node};
pub use off_time::note_data_plane;
pub(super) use off_time::record_off_time;
pub use outage_log::{ObservedSpan, OffTime, OutageCause, OutageLog, RecordedOutage};
