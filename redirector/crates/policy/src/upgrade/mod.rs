//! A member's own steps in a rolling upgrade. The [planner](crate::planner) decides whose turn it is.

#[cfg(test)]
mod tests;
pub mod trial;
pub mod turn;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Why a member without a quorum is not ready.
pub const NO_QUORUM: &str = "it has no quorum";

/// What a member knows about itself and its peers during its turn.
#[derive(Debug, Default)]
pub struct Condition {
    /// Why the member is not ready, for example because it is still syncing.
    pub not_ready: Option<String>,
    /// Why the other nodes cannot carry its load now.
    pub capacity_shortfall: Option<String>,
    /// Why a drain would break connections.
    pub drain_impact: Option<String>,
    /// Why packets would be lost while the drained node has no data plane.
    pub unload_impact: Option<String>,
    /// Whether another node could get its slots.
    pub can_drain: bool,
    /// False for a witness.
    pub has_data_plane: bool,
    /// Packet counts since the member's maps were created.
    pub packets: PacketCounts,
}

impl Condition {
    /// Returns the condition of a witness.
    pub fn of_witness(has_quorum: bool) -> Self {
        Self { not_ready: (!has_quorum).then(|| NO_QUORUM.to_owned()), ..Self::default() }
    }
}

/// Counters of clients' packets.
#[derive(Clone, Copy, Debug, Default)]
pub struct PacketCounts {
    /// Packets that XDP has forwarded.
    pub forwarded: u64,
    /// Packets that it has dropped for a reason that no configuration asks for.
    pub dropped: u64,
}

/// How far a test packet got, from the worst result to the best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Reach {
    /// XDP dropped or rejected it.
    Dropped,
    /// XDP passed it to the kernel.
    Passed,
    /// XDP sent it to a backend. This is the best result for UDP, since no request is answered by every UDP service.
    Sent,
    Answered,
}

/// The worst result of each service's packets, by its name.
pub type Reaches = BTreeMap<String, Reach>;

/// Returns whether nodes with these `loads` stay below `limit` when they share `extra_load`. All are in per cent.
pub fn can_carry(loads: &[u8], extra_load: u8, limit: u8) -> bool {
    let extra_per_node = usize::from(extra_load).div_ceil(loads.len().max(1));
    !loads.is_empty() && loads.iter().all(|load| usize::from(*load) + extra_per_node < usize::from(limit))
}
