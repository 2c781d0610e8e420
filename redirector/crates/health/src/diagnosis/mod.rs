//! Finds the problems of this host that `status` reports: harmful settings, dropped frames and full tables.
//!
//! [`HostWatch`] samples counters continuously. [`HostDiagnosis`] reads everything else on request.

mod drops;
mod flow_table;
mod host;
mod host_policy;
mod own_drops;
mod redirects;
mod rejections;
mod replies;
mod snat;
mod veths;

pub use host::{HostDiagnosis, HostWatch};
