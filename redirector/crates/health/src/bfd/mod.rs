//! Bidirectional Forwarding Detection (RFC 5880, asynchronous mode), for single hops (RFC 5881) and multiple hops (RFC
//! 5883).
//!
//! ```text
//! [[bfd]] ─► Speaker (real-time thread) ◄─ UDP 3784, 4784 ─► routers
//!               └─ Session, one per peer: states, timers ─► CheckResult ─► paths whose next hop or end is the peer
//! ```
//!
//! - [`packet`] is the wire format, [`auth`] the authentication.
//! - [`session`] is the state machine, without clock and socket.
//! - [`Speaker`] runs the sessions on its own thread.
//!
//! So a router quickly notices a failure of this node, and this node a failure of the router. The agent sends the
//! packets: without it, sessions go down. Therefore the control-plane-independent bit is never set. Demand mode is
//! supported if a peer asks for it, but not requested. There is no echo mode.
//!
//! This is our own implementation, because published crates have only a codec, or a daemon with tokio timers, which
//! fire late on a busy CPU. The one in holo is part of its routing suite.

pub(crate) mod auth;
mod packet;
mod session;
mod socket;
mod speaker;
#[cfg(test)]
mod tests;

pub use packet::BfdState;
pub use speaker::{BfdStatus, Speaker};
