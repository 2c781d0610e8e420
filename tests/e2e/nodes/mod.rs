//! Nodes fail, in whole or in part.

mod drain;
pub(crate) mod failures;
pub(crate) mod half_failures;
mod links;
mod liveness;
mod partition;
mod unhealthy;
