//! The VIPs for which this node answers ARP and neighbour discovery.
//!
//! Without its agent, the holder of a floating VIP runs no local check. So a peer that passes its own check *evicts*
//! the holder, by an ARP or ND probe with a mark. XDP stops replying, and the peer takes over as after any failure.

use super::liveness::AGENT_TIMEOUT;

/// Turns a probe into an eviction. It is the target MAC address of ARP, or the nonce of a solicitation.
pub const EVICTION_MARK: [u8; 6] = *b"\x02evict";

/// How long the agent may be inactive if a new one starts, in ns. Loading the programs takes long on a busy host.
const RESTART_TIMEOUT_NS: u64 = 30_000_000_000;

/// The index of the interface on which this node holds a VIP, and flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeldVip(pub u32);

impl HeldVip {
    /// Written by XDP. The entry stays until an agent has removed the VIP from the host.
    pub const EVICTED: Self = Self(0);
    /// Flag: a new agent is starting.
    pub const RESTARTING: u32 = 1 << 31;
    /// Flag: the interface forwards IPv6, so advertisements have the router flag.
    pub const ROUTER: u32 = 1 << 30;

    /// The index of the interface.
    #[inline(always)]
    pub fn ifindex(self) -> u32 {
        self.0 & !(Self::RESTARTING | Self::ROUTER)
    }

    /// Whether an eviction succeeds when the agent has been inactive for this long.
    #[inline(always)]
    pub fn can_be_evicted(self, agent_age_ns: u64) -> bool {
        agent_age_ns > if self.0 & Self::RESTARTING == 0 { AGENT_TIMEOUT } else { RESTART_TIMEOUT_NS }
    }
}
