//! Probes: active checks of a path's end, where no agent runs.
//!
//! [`ProbeStateMachine`] makes the decisions, without sockets and clock. [`Prober`] runs the probes on its own thread.
//! [`runner`] repeats the probe of one target, and [`dispatch`] sends it once, by the module of its kind. Replies are
//! limited in size and time, and each failure has a short reason.
//!
//! A probe goes to the address where the path ends: the far end of the tunnel, or the next hop if there is no tunnel.
//! Its sockets are bound to the path's interface, so that routes do not matter. Sockets cannot be bound to a VLAN, so
//! there the kernel's routes decide.
//!
//! With `target = "vip"`, it goes to the VIP through the path instead; see [`via_vip`].

mod attempt;
mod backoff;
mod command;
mod connect;
mod datagram;
mod dialogue;
mod dispatch;
mod early_reply;
pub mod files;
mod http;
mod icmp;
mod ldap;
mod limited;
mod mysql;
mod neighbour;
mod postgres;
mod prober;
mod redis;
mod runner;
mod scram;
mod steps;
#[cfg(test)]
mod tests;
mod tls;
pub mod trust;
mod via_vip;

pub use mysql::account_advice;
pub use prober::Prober;
pub(crate) use redirector_node::path_health::rise_fall::{ProbeStateMachine, Rules};
use redirector_tables::desired::checks::Target;
pub(crate) use via_vip::StartError;

pub use super::results::ProbeResults;
pub(crate) use super::results::{ProbeStatus, changes};
