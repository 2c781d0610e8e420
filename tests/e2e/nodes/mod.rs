//! Nodes fail, in whole or in part.

mod drain;
mod failures;
mod faulty_links;
mod links;
mod liveness;
mod long;
mod partial_failures;
mod shutdown;
mod sweep;
mod unhealthy;
