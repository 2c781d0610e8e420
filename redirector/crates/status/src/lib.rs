//! What the operator is told: problems, redundancy, and the states of nodes and backends.
//!
//! Nothing here reads a clock, a socket or a disk. The agent and the simulation pass the same facts, so each seed checks
//! these rules. Commands, metrics and the console only print the results.
//!
//! ```text
//! Node, facts of its host ─► local ─┬─► MemberReport, of all nodes ─► threats ─► ConsensusStatus ─┐
//!                                   └─► NodeSnapshot, of all nodes ─────────────────► diagnose ◄──┘
//!                                                                                        └─► problems ─► Verdict
//! ```
//!
//! Agents exchange the small [`MemberReport`](redundancy::MemberReport) regularly, since drills and upgrades wait for
//! redundancy. They send a [`NodeSnapshot`](snapshot::NodeSnapshot) only when an operator asks.
#![deny(unsafe_code)]

pub mod backend_state;
pub mod consensus;
pub mod diagnosis;
pub mod history;
pub mod invalid_input;
pub mod local;
pub mod node_state;
pub mod problem;
pub mod rates;
pub mod redundancy;
pub mod service_state;
pub mod snapshot;
pub mod upgrade;
pub mod verdict;
