//! BPF links that attach an XDP program to an interface.
//!
//! The links of `aya` do not report their interface, and cannot be detached while they are pinned.

use std::ffi::CString;
use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use super::{ProgramAttributes, bpf, bpf_fd, load};

const OBJ_PIN: libc::c_long = 6;
const OBJ_GET: libc::c_long = 7;
const OBJ_GET_INFO_BY_FD: libc::c_long = 15;
const LINK_CREATE: libc::c_long = 28;
const LINK_UPDATE: libc::c_long = 29;
const LINK_DETACH: libc::c_long = 34;

const BPF_PROG_TYPE_XDP: u32 = 6;
const BPF_XDP: u32 = 37;
const BPF_F_XDP_HAS_FRAGS: u32 = 1 << 5;

/// The XDP mode of a program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// The program runs in the driver, before the kernel allocates an skb.
    Native,
    /// The program runs in the kernel's stack. This works with any driver, but is slower.
    Generic,
}

impl Mode {
    /// The kernel's flag, `XDP_FLAGS_…_MODE`.
    fn flag(self) -> u32 {
        match self {
            Self::Generic => 1 << 1,
            Self::Native => 1 << 2,
        }
    }
}

impl std::fmt::Display for Mode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Native => "native",
            Self::Generic => "generic",
        })
    }
}

/// The start of `struct bpf_link_info`, for an XDP link.
#[derive(Default)]
#[repr(C)]
struct LinkInfo {
    kind: u32,
    id: u32,
    program: u32,
    padding: u32,
    interface: u32,
}

/// A BPF link. Unless it is pinned, the program is detached when this is dropped.
#[derive(Debug)]
pub struct Link(OwnedFd);

impl Link {
    /// Attaches a program to the interface with this index.
    pub fn attach(program: BorrowedFd<'_>, index: u32, mode: Mode) -> io::Result<Self> {
        let mut attributes = [program.as_raw_fd() as u32, index, BPF_XDP, mode.flag()];
        // SAFETY: the attributes point to nothing, and the command returns a file descriptor.
        unsafe { bpf_fd(LINK_CREATE, &mut attributes) }.map(Self)
    }

    /// Opens a pinned link.
    pub fn open(pin: &Path) -> io::Result<Self> {
        let path = CString::new(pin.as_os_str().as_bytes())?;
        let mut attributes = [path.as_ptr() as u64, 0];
        // SAFETY: the path outlives the call, and the command returns a file descriptor.
        unsafe { bpf_fd(OBJ_GET, &mut attributes) }.map(Self)
    }

    /// Pins the link, so that the program stays attached when this process ends.
    pub fn pin(&self, pin: &Path) -> io::Result<()> {
        #[repr(C)]
        struct Attributes {
            path: u64,
            fd: u32,
            flags: u32,
        }
        let path = CString::new(pin.as_os_str().as_bytes())?;
        let mut attributes = Attributes { path: path.as_ptr() as u64, fd: self.fd(), flags: 0 };
        // SAFETY: the path outlives the call.
        unsafe { bpf(OBJ_PIN, &mut attributes) }.map(drop)
    }

    /// Replaces the link's program atomically: each packet sees either the old program or the new one.
    pub fn replace(&self, program: BorrowedFd<'_>) -> io::Result<()> {
        let mut attributes = [self.fd(), program.as_raw_fd() as u32, 0, 0];
        // SAFETY: the attributes point to nothing.
        unsafe { bpf(LINK_UPDATE, &mut attributes) }.map(drop)
    }

    /// Detaches the program immediately, even if other processes hold this link. Dropping a pinned link does so a
    /// little later.
    pub fn detach(&self) -> io::Result<()> {
        // SAFETY: the attributes point to nothing.
        unsafe { bpf(LINK_DETACH, &mut [self.fd()]) }.map(drop)
    }

    /// Returns the index of the link's interface. `None` if the interface is gone, or the program was detached.
    pub fn interface(&self) -> io::Result<Option<u32>> {
        Ok(Some(self.info()?.interface).filter(|&index| index != 0))
    }

    /// Returns the kernel's id of the attached program.
    ///
    /// # Errors
    /// The kernel rejects the request for the link's information.
    pub fn program(&self) -> io::Result<u32> {
        Ok(self.info()?.program)
    }

    fn info(&self) -> io::Result<LinkInfo> {
        #[repr(C)]
        struct Attributes {
            fd: u32,
            length: u32,
            info: u64,
        }
        let mut info = LinkInfo::default();
        let mut attributes =
            Attributes { fd: self.fd(), length: size_of_val(&info) as u32, info: (&raw mut info) as u64 };
        // SAFETY: the kernel writes at most the length in the attributes.
        unsafe { bpf(OBJ_GET_INFO_BY_FD, &mut attributes) }?;
        Ok(info)
    }

    fn fd(&self) -> u32 {
        self.0.as_raw_fd() as u32
    }
}

/// Loads a program that passes everything. It has two instructions and no map, so it needs no BPF object.
pub fn passing_program() -> io::Result<OwnedFd> {
    // r0 = XDP_PASS; exit
    load_program(*b"redirector_pass\0", &[0x0000_0002_0000_00b7, 0x95])
}

/// Loads an XDP program without maps. `name` is padded with NUL bytes.
pub fn load_program(name: [u8; 16], instructions: &[u64]) -> io::Result<OwnedFd> {
    let attributes = ProgramAttributes {
        kind: BPF_PROG_TYPE_XDP,
        // With a large MTU, some drivers reject programs without multi-buffer support.
        flags: BPF_F_XDP_HAS_FRAGS,
        name,
        // A link can replace its program only by one with the same attach type.
        attach_type: BPF_XDP,
        ..ProgramAttributes::default()
    };
    load(instructions, attributes)
}
