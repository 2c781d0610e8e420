//! The tables of [source NAT](crate::pipeline::snat).
//!
//! ```text
//! request: flow entry ─► its record ─► binding ─► reply tuple ─► claim, which must name the flow
//! reply:   reply tuple ─► claim ─► flow record, whose tuple must have the claim's fingerprint
//! ```
//!
//! The [`Claim`] alone decides who has a port, and for how long. It outlives the flow entry, so an eviction cannot hand
//! the port to another client.

mod binding;
mod claim;
mod ports;
mod sources;

pub use binding::Binding;
pub use claim::{Claim, ClaimState, Phase, PortClaims, REST_S, SequenceNumbers};
pub use ports::{CHECK_PORTS, PORT_TABLE_SIZE, Places, PortRange, ReplyKey};
pub use sources::{ADDRESSES, SnatSource, SnatSources, address_index};

/// Greatest number of members with a source address.
pub const SOURCES: usize = 4;

/// Returns the first element that matches. Without a loop, which would cost the verifier more.
#[inline(always)]
fn find<T>(elements: &[T; SOURCES], matches: impl Fn(&T) -> bool) -> Option<&T> {
    match elements {
        [it, _, _, _] | [_, it, _, _] | [_, _, it, _] | [_, _, _, it] if matches(it) => Some(it),
        _ => None,
    }
}
