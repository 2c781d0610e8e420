//! Flow replication: each node on a slot's list has a copy of its flows, so that a node failure breaks no connection.
//! Short connections that follow their hash [need none](redirector_ebpf::tables::deferred_flows).
//!
//! ```text
//! XDP ─ ring ─► events ─ bounded queue ─► sender ─ batch ─► transport ═══► receiver ─► flow tables, ready for packets
//!                                          │   ▲                              │
//!                         flow tables ─────┘   └───────── response ◄══════════┘
//!                          (scanned for missing and outdated copies)
//! ```
//!
//! [`replicated_flows`] records per flow what each peer has acknowledged. Everything else is sent again. So replication
//! tolerates lost events, full queues, damaged batches and reconnecting peers: a *full sync* scans the flow table for
//! what a peer lacks. Until it is done, the sender does not report the peer as in sync.
//!
//! - [`placement`] decides which node needs a copy, and `merge` which of two entries of a flow stays.
//! - `pace` decides how long events gather in the ring.
//! - [`sender`] sends and [`receiver`] receives, both without I/O.
//! - `threads` connects them with the maps and the transport.
//!
//! The agent calls [`start`] after it has installed the maps, with the transport and the
//! transport's inbox for flows. Later it calls:
//!
//! - [`Replication::set_view`] when it applies a slot table or when alive bits change,
//! - [`Replication::names_changed`] after each configuration change,
//! - [`Replication::receiver_status`] before it lets this node own slots again.
//!
//! XDP emits flow events only if [`redirector_ebpf::tables::LocalNode::emit_flow_events`] is set.

mod counters;
mod events;
pub mod identity;
pub mod key;
mod merge;
mod pace;
mod peer;
mod placement;
pub mod receiver;
pub mod replicated_flows;
pub mod sender;
mod sender_thread;
mod shared;
pub mod store;
pub mod targets;
#[cfg(test)]
mod tests;
mod threads;
pub mod wire;

pub use counters::{Counters, FlowBytes, Lag, PeerCounters, Received, SyncState, outdate};
pub use placement::View;
pub use shared::{FLUSH_INTERVAL, RESYNC_RATE};
pub use threads::{Replication, StartError, start};
