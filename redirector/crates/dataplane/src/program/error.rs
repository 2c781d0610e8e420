//! Why the data plane cannot be loaded.

use std::io;
use std::path::PathBuf;

use aya::EbpfError;
use aya::maps::MapError;
use aya::programs::ProgramError;
use redirector_base::bpf::link::Mode;
use redirector_policy::version::MAP_LAYOUT;

/// The data plane cannot be loaded, attached or adopted.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error(
        "{path} holds the data plane of another version of redirector ({found}, this one is v{MAP_LAYOUT}): use that \
         version, or stop its forwarding with `redirector unload --pins {parent}` and start again"
    )]
    OtherVersion { path: PathBuf, parent: String, found: String },
    #[error("{doing} {path} failed{}", hint(source))]
    Directory { doing: &'static str, path: PathBuf, source: io::Error },
    /// Another user has made a directory of the pins, or can write to it.
    #[error("another user can replace the pins in {path}: remove it if it is not yours, and run `chmod 700 {shared}`")]
    Exposed { path: PathBuf, shared: PathBuf },
    #[error(
        "this kernel is built with PREEMPT_RT, where one packet can interrupt another on the same CPU, and XDP would mix \
         them up: boot a kernel without PREEMPT_RT"
    )]
    RealTimeKernel,
    #[error("cannot load the BPF object")]
    Object(#[from] EbpfError),
    #[error("cannot use the pinned map {path}; `redirector unload` removes all pins")]
    Pinned { path: PathBuf, source: MapError },
    #[error("Linux {kernel} rejects the BPF program `{program}` ({reason}). Verifier log:\n{log}")]
    Rejected { program: &'static str, kernel: String, log: String, reason: io::Error },
    #[error("cannot load the BPF program `{program}`")]
    Program { program: &'static str, source: ProgramError },
    #[error("cannot start the timer for failure detection: {reason}")]
    Timer { reason: String },
    #[error("cannot load the program that tests whether interfaces support XDP")]
    Passing(#[source] io::Error),
    #[error("cannot attach to {interface} in {mode} mode: {reason}; {fix}")]
    Attach { interface: String, mode: Mode, reason: io::Error, fix: String },
    #[error(
        "{native} uses native XDP and {generic} generic: packets redirected from {native} to {generic} are lost; {fix}"
    )]
    MixedModes { native: String, generic: String, fix: &'static str },
    #[error("cannot use the pinned link {path}: {reason}")]
    Link { path: PathBuf, reason: io::Error },
}

fn hint(source: &io::Error) -> &'static str {
    match source.kind() {
        io::ErrorKind::PermissionDenied => ": run as root, or with CAP_DAC_OVERRIDE",
        io::ErrorKind::NotFound => ": is bpffs mounted? `mount -t bpf -o mode=700 bpf /sys/fs/bpf`",
        _ => "",
    }
}
