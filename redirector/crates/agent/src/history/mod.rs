//! The fault history of a node. The views of incidents and availability merge the histories of all nodes.
//!
//! ```text
//! events ─► recorder ─┬─► event log ─► incident log ─► DATA/incidents.json ─► incidents
//!                     ├─► outage log ─► DATA/availability.json ─► availability
//!                     └─► hooks
//! ```

mod cluster;
#[cfg(test)]
mod golden;
mod incident_log;
mod off_time;
mod reader;
mod recorder;
mod store;
mod takeovers;

pub use cluster::cluster_history;
pub(super) use incident_log::HistoryProgress;
pub use off_time::note_data_plane;
pub(super) use off_time::record_off_time;
pub(super) use recorder::HistoryRecorder;
