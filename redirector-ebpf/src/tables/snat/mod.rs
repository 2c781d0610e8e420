//! The tables of [source NAT](crate::pipeline::snat).
//!
//! ```text
//! request: flow entry ─► its record ─► binding ─► reply tuple ─► claim, which must name the flow
//! reply:   reply tuple ─► claim ─► flow record, whose tuple must have the claim's fingerprint
//! ```
//!
//! The [`Claim`] alone decides who has a port, and for how long. It outlives the flow entry, so an eviction cannot hand
//! the port to another client.
//!
//! An established flow takes these steps once a second. In between, each direction uses one cache line of its own: the
//! [`RequestLine`], and the [`ReplyLine`] with the claim.

mod binding;
mod claim;
mod lines;
mod ports;
mod saved_syn;
mod sources;

pub use binding::{ADDRESSES, Binding};
pub use claim::{Claim, ClaimState, Phase, PortClaims, REST_S, SequenceNumbers};
pub use lines::{CachedReply, Lease, ReplyLine, RequestLine};
pub use ports::{
    BOOT_RANGES, CHECK_MAC_PREFIX, CHECK_PORTS, ONE_WAY_PORTS, PORT_TABLE_SIZE, Places, PortRange, PortShare, ReplyKey,
};
pub use saved_syn::{SAVED_SYNS, SavedSyn};
pub use sources::{SOURCES, SnatSource, SnatSources, address_index};
