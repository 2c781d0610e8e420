//! Commands of `bpf(2)` that `aya` does not offer.

pub mod inject;
pub mod link;

use std::io;
use std::os::fd::{FromRawFd, OwnedFd};

const PROG_LOAD: libc::c_long = 5;

/// The start of `union bpf_attr` for [`PROG_LOAD`].
#[derive(Default)]
#[repr(C)]
struct ProgramAttributes {
    kind: u32,
    instruction_count: u32,
    instructions: u64,
    license: u64,
    log: [u32; 4],
    kernel_version: u32,
    flags: u32,
    name: [u8; 16],
    interface: u32,
    attach_type: u32,
}

/// Loads a program without maps. It sets the instructions and the license in `attributes`.
fn load(instructions: &[u64], mut attributes: ProgramAttributes) -> io::Result<OwnedFd> {
    attributes.instruction_count = instructions.len() as u32;
    attributes.instructions = instructions.as_ptr() as u64;
    attributes.license = c"GPL".as_ptr() as u64;
    // SAFETY: both pointers outlive the call, no caller sets a log buffer, and the command returns a file descriptor.
    unsafe { bpf_fd(PROG_LOAD, &mut attributes) }
}

/// Executes a command. `attributes` is the start of the kernel's `union bpf_attr`; the kernel treats the rest as zero.
///
/// # Safety
/// The attributes' pointers must be valid, and their targets as large as the command needs.
pub unsafe fn bpf<T>(command: libc::c_long, attributes: &mut T) -> io::Result<i32> {
    // SAFETY: the size passed is the attributes'; the caller guarantees their pointers.
    let result = unsafe { libc::syscall(libc::SYS_bpf, command, std::ptr::from_mut(attributes), size_of::<T>()) };
    crate::checked(result as i32)
}

/// Executes a command that returns a new file descriptor.
///
/// # Safety
/// As for [`bpf`], and the command must return one.
pub unsafe fn bpf_fd<T>(command: libc::c_long, attributes: &mut T) -> io::Result<OwnedFd> {
    // SAFETY: the caller guarantees it, and nothing else owns the new file descriptor.
    unsafe { bpf(command, attributes).map(|fd| OwnedFd::from_raw_fd(fd)) }
}
