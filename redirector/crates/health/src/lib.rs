//! Observes peers, backends, routers and this host: heartbeats, health checks and load.
//!
//! It also sheds load, and has the checks of `redirector doctor`. [`redirector_node`] has the rules that turn the
//! results into states.
#![deny(unsafe_code)]

pub mod backend;
pub mod diagnosis;
pub mod doctor;
pub mod heartbeat;
pub mod host;
mod icmp_echo;
pub mod link_watch;
pub mod next_hop_verifier;
pub mod path_frame;
pub mod port_usage;
pub mod rates;
pub mod shedding;
