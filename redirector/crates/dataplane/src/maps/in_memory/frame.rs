//! An Ethernet frame in ordinary memory, for running the packet pipeline without a kernel.

use redirector_ebpf::packet::{Frame, Head, HeadMut, Wire};

/// A packet in a vector, with headroom as a driver provides it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemoryFrame {
    bytes: Vec<u8>,
    start: usize,
}

/// Headroom before a packet (the kernel's `XDP_PACKET_HEADROOM`).
const HEADROOM: usize = 256;

impl MemoryFrame {
    /// Creates a frame with this content.
    pub fn new(packet: &[u8]) -> Self {
        let mut bytes = vec![0; HEADROOM];
        bytes.extend_from_slice(packet);
        Self { bytes, start: HEADROOM }
    }

    /// Returns the packet's bytes.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes[self.start..]
    }
}

impl Frame for MemoryFrame {
    fn length(&self) -> usize {
        self.bytes().len()
    }

    fn linear_length(&self) -> usize {
        self.length()
    }

    fn has_length(&self, len: usize) -> bool {
        self.length() >= len
    }

    fn read<T: Wire>(&self, offset: usize) -> Option<T> {
        let bytes = self.bytes().get(offset..offset.checked_add(size_of::<T>())?)?;
        // SAFETY: the slice is as long as a `T`, and any bytes are a valid `T`.
        Some(unsafe { bytes.as_ptr().cast::<T>().read_unaligned() })
    }

    fn write<T: Wire>(&mut self, offset: usize, header: T) -> Option<()> {
        let start = self.start;
        let bytes = self.bytes[start..].get_mut(offset..offset.checked_add(size_of::<T>())?)?;
        // SAFETY: the slice is as long as a `T`, which has no padding.
        unsafe { bytes.as_mut_ptr().cast::<T>().write_unaligned(header) };
        Some(())
    }

    fn head<const N: usize>(&self, skipped: u8) -> Option<Head<'_, N>> {
        // SAFETY: the slice has `N` bytes.
        self.bytes().get(skipped.into()..)?.get(..N).map(|bytes| unsafe { Head::new(bytes.as_ptr()) })
    }

    fn head_mut<const N: usize>(&mut self, skipped: u8) -> Option<HeadMut<'_, N>> {
        // SAFETY: as above.
        self.bytes
            .get_mut(self.start + usize::from(skipped)..)?
            .get_mut(..N)
            .map(|bytes| unsafe { HeadMut::new(bytes.as_mut_ptr()) })
    }

    fn adjust_head(&mut self, by: i32) -> Option<()> {
        let start = self.start.checked_add_signed(by as isize)?;
        // The kernel reserves 40 bytes of headroom, and an Ethernet header must remain.
        if start < 40 || start + 14 > self.bytes.len() {
            return None;
        }
        self.start = start;
        Some(())
    }

    fn truncate(&mut self, len: usize) -> Option<()> {
        if len < 14 || len > self.length() {
            return None;
        }
        self.bytes.truncate(self.start + len);
        Some(())
    }
}
