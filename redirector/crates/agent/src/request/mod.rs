//! Requests of clients to an agent or a witness, and their responses.
//!
//! Each method of [`Handle`] sends one [`Message`], which carries a channel for the type of its response.

pub(crate) mod applied;
pub(crate) mod clocks;
pub(crate) mod config;
pub(crate) mod drill;
pub mod floating;
mod handle;
pub mod inspect;
pub(crate) mod liveness_status;
pub mod managed;
mod operation;
pub mod peer;
mod reply;
mod status;
mod survey;

pub use handle::{Handle, Message};
pub use operation::Operation;
pub(crate) use reply::send;
pub use reply::{Changed, Rejection, Reply};
pub use status::{
    BackendsStatus, Configuration, ConfiguredBackend, HealthStatus, NodesStatus, RatesStatus, ServicesStatus, Status,
    StatusCache, StatusPart, StatusReply, StatusResponse, Version,
};
pub use survey::PeerResponse;
pub(crate) use survey::{ask_all, ask_some};
