//! Turns Services into bundles of the agents.

pub(crate) mod commit;
pub(crate) mod plan;
pub(crate) mod report;
pub(crate) mod watch;
