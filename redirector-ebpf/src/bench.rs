//! Types that the benchmark and its BPF programs share. Both include this file, so that it is no part of the product.

/// Frames in one run of the wrapper.
pub(crate) const SLICE_FRAMES: usize = 250;

/// The longest frame that the wrapper takes or returns, in bytes.
pub(crate) const FRAME_MAX: usize = 184;

/// A frame as it arrives. The wrapper replaces it by the one that leaves.
#[repr(C)]
#[derive(Clone, Copy)]
pub(crate) struct SliceFrame {
    pub(crate) bytes: [u8; FRAME_MAX],
    pub(crate) len: u32,
    /// The program's XDP action.
    pub(crate) action: u32,
}

/// One run of the wrapper.
#[repr(C)]
#[derive(Clone, Copy)]
pub(crate) struct Slice {
    pub(crate) frames: [SliceFrame; SLICE_FRAMES],
    /// Monotonic nanoseconds before the first frame.
    pub(crate) started: u64,
    /// Monotonic nanoseconds after the last frame.
    pub(crate) ended: u64,
    /// Index of the program to call.
    pub(crate) program: u32,
    /// Number of frames.
    pub(crate) count: u32,
    /// Number of frames so far.
    pub(crate) done: u64,
}

/// Frames in one poll of the model's NIC. They must fit into one UDP datagram, also at full size.
pub(crate) const POLL_FRAMES: usize = 40;

/// Length of the headers of the model's frames: Ethernet, IPv4, and TCP with timestamps.
pub(crate) const FRAME_HEADERS: usize = 14 + 20 + 32;

/// The TCP timestamp that distinguishes the model's frames from the other traffic of a lab.
pub(crate) const FRAME_MARK: u32 = 0x5aa5_c33c;

/// A packet that has reached the sink.
#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub(crate) struct Captured {
    /// Its headers, with room for those of IPIP.
    pub(crate) headers: [u8; FRAME_HEADERS + 20],
    /// Number of frames that TSO would make of it.
    pub(crate) frames: u16,
    /// Its length in bytes.
    pub(crate) len: u32,
}

/// What became of the frames of one poll.
#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub(crate) struct Poll {
    /// Monotonic nanoseconds when the last frame was in the node's receive ring.
    pub(crate) started: u64,
    /// Number of frames that a node has forwarded to another node.
    pub(crate) hops: u32,
    /// Number of packets that have reached the sink.
    pub(crate) packets: u32,
    /// The first of these packets.
    pub(crate) captured: [Captured; POLL_FRAMES],
}

// None has padding.
const _: () = assert!(size_of::<Slice>() == SLICE_FRAMES * (FRAME_MAX + 8) + 32);
const _: () = assert!(size_of::<Poll>() == 16 + POLL_FRAMES * (86 + 2 + 4));
