//! Versions and limits that the XDP programs and the agent share.

/// Version of the layout and meaning of the pinned maps. It is part of the pin path: maps of another version are not
/// reused.
pub const ABI_VERSION: u32 = 1;

/// Maximum number of attached interfaces. Each has an instance of the fast path.
pub const INTERFACES_MAX: usize = 16;

/// Maximum number of VLAN interfaces above the attached ones.
pub const VLANS_MAX: usize = 4096;

/// Stands in for the interface number in the programs that all interfaces share.
pub const EVERY_INTERFACE: u32 = u32::MAX;

/// Indices of the shared programs in the array for tail calls.
pub mod program {
    /// The slow path, which fast paths call.
    pub const SLOW_PATH: u32 = 0;
    /// The program that sends packets, which the slow path calls.
    pub const TRANSMIT: u32 = 1;
    /// The program that translates a packet for its backend, after it was made ready to send.
    pub const NAT: u32 = 2;
    /// The program that translates replies. On a node with NAT, fast paths call it, and it calls the slow path.
    pub const NAT_REPLY: u32 = 3;
    /// The program that finds the binding for source NAT, which the slow path calls.
    pub const SNAT: u32 = 4;
    /// The program that schedules and counts connections, which the slow path calls.
    pub const SCHEDULE: u32 = 5;
    /// The fast path for requests with source NAT, which the fast paths of the interfaces call.
    pub const SNAT_REQUEST: u32 = 6;
    /// The same for replies.
    pub const SNAT_REPLY: u32 = 7;
    /// Length of the array.
    pub const COUNT: usize = 8;
}

/// Node ids are 1..=254; 0 means none.
pub const NODES: usize = 256;

/// Owner candidates of a slot, by rank: primary, secondary, two more.
pub const RANKS: usize = 4;

/// Maximum number of paths to one backend.
pub const PATHS: usize = 3;

/// Maximum backend id. Ids start at 1, and flow entries and Maglev entries store them in 16 bits. 0 means none, and
/// [`u16::MAX`] marks a migrating Maglev entry.
pub const BACKENDS_MAX: u32 = u16::MAX as u32 - 1;

/// Maximum number of allowed client prefixes of all services.
pub const CLIENT_PREFIXES: usize = 1 << 16;

/// Cells of the per-source rate limits.
pub const SOURCE_CELLS: usize = 1 << 16;

/// UDP port of the forward header, which carries packets between nodes across routers.
pub const FORWARD_PORT: u16 = 4199;

/// UDP port of heartbeats.
pub const HEARTBEAT_PORT: u16 = 4200;

/// UDP port of Generic UDP Encapsulation, as assigned by IANA.
pub const GUE_PORT: u16 = 6080;

/// Maximum number of IPv6 extension headers. Packets with more are dropped.
pub const EXTENSION_HEADERS_MAX: usize = 6;

/// Maximum length of a frame in `UNSENT_REPLIES`. Each record there is the monotonic time as a `u64`, and a frame.
pub const UNSENT_REPLY_BYTES: usize = 1 << 14;
