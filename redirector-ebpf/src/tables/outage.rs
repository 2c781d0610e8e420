//! Services that have no backend for new connections. The pipeline's `queue` stage lets their clients wait.

use super::no_padding;

/// Number of cells for the times of refused connections; a power of two.
pub const REFUSAL_CELLS: usize = 1 << 13;

/// A TCP service that no backend serves, by this node's checks.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Outage {
    /// Clients wait until this monotonic time in nanoseconds. XDP compares it, so the wait also ends without an agent.
    pub queue_until: u64,
    /// A constant of [`cause`].
    pub cause: u64,
}

/// Values of [`Outage::cause`]. If the backends differ, the greatest one counts.
pub mod cause {
    /// The backends fail their checks, but refuse no connections.
    pub const NOT_READY: u64 = 0;
    /// The service's port is closed.
    pub const REFUSING: u64 = 1;
    /// The backends accept connections, and then report that they are at their limit.
    pub const BUSY: u64 = 2;
}

no_padding! { Outage = 16 }
