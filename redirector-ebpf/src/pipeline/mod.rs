//! The pipeline: one file per stage. [`slow_path`] shows their order. A packet leaves at the first stage that decides.
//!
//! Two paths run the stages: [`fast_path`] handles most packets, and [`slow_path`] all others. They differ in how they
//! parse a packet, and share all later stages.
//!
//! The `barrier_*` calls in the stages do not change the logic. They keep the BPF programs within the limits of the
//! [verifier](crate::verifier).

pub mod admission;
pub mod backend_search;
pub mod canary;
pub mod client_sequence;
mod connection_count;
mod context;
mod decide;
mod destination;
pub mod drill;
mod established;
pub mod fast_path;
pub mod flow;
pub mod fragment;
pub mod hash_fallback;
pub mod heartbeat;
pub mod link_echo;
pub mod maglev;
pub mod mark;
pub mod nat;
pub mod neighbour;
pub mod old_flow;
pub mod owner;
pub mod parse;
pub mod passive_check;
pub mod path;
pub mod path_heartbeat;
mod queue;
pub mod redispatch;
pub mod reply;
pub mod route;
pub mod schedule;
mod schedule_context;
pub mod service;
pub mod slow_path;
pub mod snat;
mod snat_context;
pub mod subprograms;
mod summation;
mod syn_data;
pub mod transmit;
mod verdict;

pub use context::PacketContext;
pub use slow_path::{process_packet, transmit_packet};
