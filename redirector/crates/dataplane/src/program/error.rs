//! Why the data plane cannot be loaded.

use std::io;
use std::path::PathBuf;

use aya::EbpfError;
use aya::maps::MapError;
use aya::programs::ProgramError;
use redirector_base::bpf::link::Mode;
use redirector_ebpf::abi::ABI_VERSION;

/// The data plane cannot be loaded, attached or adopted.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The pins belong to another version.
    #[error(
        "{path} holds the data plane of another version of redirector ({found}, this one is v{ABI_VERSION}): use that \
         version, or stop its forwarding with `redirector unload --pins {parent}` and start again"
    )]
    OtherVersion {
        /// The pins.
        path: PathBuf,
        /// The directory above them.
        parent: String,
        /// Their version.
        found: String,
    },
    /// A directory cannot be created, read or removed.
    #[error("{doing} {path} failed{}", hint(source))]
    Directory {
        /// The failed operation.
        doing: &'static str,
        /// The directory.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// Another user has made a directory of the pins, or can write to it.
    #[error("another user can replace the pins in {path}: remove it if it is not yours, and run `chmod 700 {shared}`")]
    Exposed {
        /// The directory of the pins, or the one above it that the other user controls.
        path: PathBuf,
        /// The directory to which other users can write.
        shared: PathBuf,
    },
    /// The BPF object cannot be loaded.
    #[error("cannot load the BPF object")]
    Object(#[from] EbpfError),
    /// A pinned map cannot be used.
    #[error("cannot use the pinned map {path}; `redirector unload` removes all pins")]
    Pinned {
        /// The pin.
        path: PathBuf,
        /// The cause.
        #[source]
        source: MapError,
    },
    /// The kernel's verifier rejected a program.
    #[error("Linux {kernel} rejects the BPF program `{program}` ({reason}). Verifier log:\n{log}")]
    Rejected {
        /// Its name.
        program: &'static str,
        /// The kernel's release.
        kernel: String,
        /// The last lines of the verifier's log.
        log: String,
        /// The system call's error.
        reason: io::Error,
    },
    /// A program could not be loaded for another reason.
    #[error("cannot load the BPF program `{program}`")]
    Program {
        /// Its name.
        program: &'static str,
        /// The cause.
        #[source]
        source: ProgramError,
    },
    /// The timer cannot be started.
    #[error("cannot start the timer for failure detection: {reason}")]
    Timer {
        /// The cause.
        reason: String,
    },
    /// The program that tests interfaces cannot be loaded.
    #[error("cannot load the program that tests whether interfaces support XDP")]
    Passing(#[source] io::Error),
    /// The program cannot be attached.
    #[error("cannot attach to {interface} in {mode} mode: {reason}; {fix}")]
    Attach {
        /// The interface.
        interface: String,
        /// The XDP mode.
        mode: Mode,
        /// The cause.
        reason: io::Error,
        /// How to fix it.
        fix: String,
    },
    /// Interfaces with different XDP modes cannot redirect to each other.
    #[error(
        "{native} uses native XDP and {generic} generic: packets redirected from {native} to {generic} are lost; {fix}"
    )]
    MixedModes {
        /// An interface with native XDP.
        native: String,
        /// An interface with generic XDP.
        generic: String,
        /// How to fix it.
        fix: &'static str,
    },
    /// A BPF link cannot be pinned or opened.
    #[error("cannot use the pinned link {path}: {reason}")]
    Link {
        /// The pin.
        path: PathBuf,
        /// The cause.
        reason: io::Error,
    },
}

fn hint(source: &io::Error) -> &'static str {
    match source.kind() {
        io::ErrorKind::PermissionDenied => ": run as root, or with CAP_DAC_OVERRIDE",
        io::ErrorKind::NotFound => ": is bpffs mounted? `mount -t bpf -o mode=700 bpf /sys/fs/bpf`",
        _ => "",
    }
}
