//! The headers of recent SYNs with source NAT. If a backend refuses one, XDP rebuilds it for another backend.

use crate::atomic::SharedU64;

/// Number of cells; a power of two. A SYN needs its cell for one round trip to the backend.
pub const SAVED_SYNS: usize = 1 << 10;

/// A SYN. Connections share cells, and the last one wins.
#[repr(C)]
#[derive(Default)]
pub struct SavedSyn {
    /// Identifies the connection, by its tuple and its sequence number.
    pub connection: SharedU64,
    /// The backends that have refused it, 16 bits each.
    pub refused_by: SharedU64,
    /// Its TCP header with the options, as the client has sent it.
    pub header: [SharedU64; 8],
}
