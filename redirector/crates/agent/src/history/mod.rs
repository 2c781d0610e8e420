//! The fault history of a node. The views of incidents and availability merge the histories of all nodes.
//!
//! ```text
//! events ─► recorder ─┬─► event log ─► incidents
//!                     ├─► outage log ─► DATA/availability.json ─► availability
//!                     └─► hooks
//! ```

mod failover_times;
#[cfg(test)]
mod golden;
mod node_history;
mod off_time;
mod outage_log;
mod reader;
mod recorder;
mod store;
mod takeovers;

pub use failover_times::{FailoverTimes, TimeHistogram};
pub use node_history::NodeHistory;
pub use off_time::note_data_plane;
pub(super) use off_time::record_off_time;
pub use outage_log::{ObservedSpan, OffTime, OutageCause, OutageLog, RecordedOutage};
pub(super) use recorder::HistoryRecorder;
