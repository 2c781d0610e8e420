//! Nodes fail, in whole or in part.

mod drain;
mod failures;
mod half_failures;
mod links;
mod liveness;
mod partition;
mod unhealthy;
