//! Types that the benchmark and its BPF programs share.

/// Length of the template at the start of each packet, in bytes.
pub const TEMPLATE: usize = 96;

/// One run of the wrapper.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Run {
    /// The packet's first bytes.
    pub template: [u64; TEMPLATE / 8],
    /// Number of flows. Each has its own source.
    pub flows: u64,
    /// Source of the first flow. The others are consecutive.
    pub first_source: u64,
    /// Start of the counter that selects the sources.
    pub base: u64,
    /// Number of packets in this run.
    pub packets: u64,
    /// Number of packets so far.
    pub counter: u64,
    /// Number of packets with the expected action.
    pub as_expected: u64,
    /// Monotonic nanoseconds before the first packet.
    pub started: u64,
    /// Monotonic nanoseconds after the last packet.
    pub ended: u64,
    /// Offset of the source address's lowest four bytes.
    pub source_at: u32,
    /// The packet's length.
    pub len: u32,
    /// The expected action.
    pub expected: u32,
    /// Zero.
    pub pad: u32,
}

/// Frames in one poll of the model's NIC. They must fit into one UDP datagram, also at full size.
pub const POLL_FRAMES: usize = 40;

/// Length of the headers of the model's frames: Ethernet, IPv4, and TCP with timestamps.
pub const FRAME_HEADERS: usize = 14 + 20 + 32;

/// The TCP timestamp that distinguishes the model's frames from the other traffic of a lab.
pub const FRAME_MARK: u32 = 0x5aa5_c33c;

/// A packet that has reached the sink.
#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub struct Captured {
    /// Its headers, with room for those of IPIP.
    pub headers: [u8; FRAME_HEADERS + 20],
    /// Number of frames that TSO would make of it.
    pub frames: u16,
    /// Its length in bytes.
    pub len: u32,
}

/// What became of the frames of one poll.
#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub struct Poll {
    /// Monotonic nanoseconds when the last frame was in the node's receive ring.
    pub started: u64,
    /// Number of frames that a node has forwarded to another node.
    pub hops: u32,
    /// Number of packets that have reached the sink.
    pub packets: u32,
    /// The first of these packets.
    pub captured: [Captured; POLL_FRAMES],
}

crate::tables::no_padding! {
    Run = 96 + 64 + 16,
    Captured = 86 + 2 + 4,
    Poll = 16 + POLL_FRAMES * size_of::<Captured>(),
}
