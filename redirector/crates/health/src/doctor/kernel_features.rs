//! Probes the kernel for the features that a node needs. Its version is no evidence: distributions backport them.

use std::io;

use aya::programs::ProgramType;
use aya::sys::{BpfHelper, is_helper_supported};
use redirector_base::bpf::link::{load_program, passing_program};
use serde::Serialize;

/// A feature that a node needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct KernelFeature {
    /// What it is, as the user reads it.
    pub name: &'static str,
    /// `None` if the probe could not run, mostly for lack of privileges.
    pub is_present: Option<bool>,
}

/// Probes all features. This changes nothing on the host.
pub(super) fn probe() -> Vec<KernelFeature> {
    let has_multi_buffer = is_accepted(passing_program());
    // The program that tests atomics is multi-buffer too, so without that feature its rejection proves nothing.
    let has_atomics = if has_multi_buffer == Some(true) { has_compare_and_swap() } else { None };
    vec![
        KernelFeature { name: "multi-buffer XDP", is_present: has_multi_buffer },
        KernelFeature { name: "atomic operations in BPF", is_present: has_atomics },
        KernelFeature { name: "timers in BPF", is_present: has_helper(BpfHelper::BPF_FUNC_timer_init) },
        KernelFeature { name: "bpf_loop", is_present: has_helper(BpfHelper::BPF_FUNC_loop) },
    ]
}

fn has_helper(helper: BpfHelper) -> Option<bool> {
    is_helper_supported(ProgramType::Xdp, helper).ok()
}

fn is_accepted<T>(load: io::Result<T>) -> Option<bool> {
    match load {
        Ok(_) => Some(true),
        Err(error) if error.raw_os_error() == Some(libc::EPERM) => None,
        Err(_) => Some(false),
    }
}

fn has_compare_and_swap() -> Option<bool> {
    const PROGRAM: [u64; 5] = [
        0x0000_0000_fff8_0a7a, // *(u64 *)(r10 - 8) = 0
        0x0000_0000_0000_00b7, // r0 = 0
        0x0000_0001_0000_01b7, // r1 = 1
        0x0000_00f1_fff8_1adb, // r0 = cmpxchg_64(r10 - 8, r0, r1)
        0x0000_0000_0000_0095, // exit
    ];
    is_accepted(load_program(*b"redirector_test\0", &PROGRAM))
}
