//! Passes frames to this host's kernel as if an interface had received them.
//!
//! No socket can do that, but a TC program can. `BPF_PROG_TEST_RUN` runs the program without attaching it.

use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};

use super::{ProgramAttributes, bpf, load};

const PROG_TEST_RUN: libc::c_long = 10;
const BPF_PROG_TYPE_SCHED_CLS: u32 = 3;

/// Injects frames at one interface. Native XDP does not see them, but generic XDP does.
#[derive(Debug)]
pub struct Injector(OwnedFd);

impl Injector {
    /// Loads the program for the interface with this index.
    pub fn load(interface: u32) -> io::Result<Self> {
        // r2 = interface; r3 = BPF_F_INGRESS; call bpf_clone_redirect; exit
        let instructions = [u64::from(interface) << 32 | 0x02b7, 0x0000_0001_0000_03b7, 0x0000_000d_0000_0085, 0x95];
        let attributes = ProgramAttributes { kind: BPF_PROG_TYPE_SCHED_CLS, ..ProgramAttributes::default() };
        load(&instructions, attributes).map(Self)
    }

    /// Injects a frame. It is lost if the interface is down or gone.
    pub fn inject(&self, frame: &[u8]) -> io::Result<()> {
        #[repr(C)]
        #[derive(Default)]
        struct Attributes {
            program: u32,
            result: u32,
            input_length: u32,
            output_length: u32,
            input: u64,
            /// The kernel writes results into these fields, whatever size the caller passes.
            rest: [u64; 7],
        }
        let mut attributes = Attributes {
            program: self.0.as_raw_fd() as u32,
            input_length: frame.len() as u32,
            input: frame.as_ptr() as u64,
            ..Attributes::default()
        };
        // SAFETY: the frame outlives the call, and the other pointers are null.
        unsafe { bpf(PROG_TEST_RUN, &mut attributes) }.map(drop)
    }
}
