//! Finds the problems that only a real host has: its settings, drops and certificates. Only the counters of drops and
//! of replies are read without a request.

mod drops;
mod flow_table;
mod host;
mod host_policy;
mod rejections;
mod replies;
mod snat;
mod transport;
mod veths;

pub(super) use drops::DropWatch;
pub(super) use host::HostDiagnosis;
pub(super) use host_policy::PolicyWatch;
pub(super) use replies::ReplyWatch;
pub(crate) use transport::add_transport;
pub(super) use veths::VethWatch;
