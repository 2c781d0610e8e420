//! Small native XDP programs that pass, drop or corrupt frames.
//!
//! A veth accepts frames of XDP_REDIRECT and XDP_TX from its peer only while it runs NAPI, which a native program
//! ensures. So the other side needs at least a program that passes all frames. Programs are attached over netlink, and
//! so stay as long as the interface.

use std::io::{self, Read as _};
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, OwnedFd};

use anyhow::{Context, Result};
use redirector_base::bpf::link::load_program;
use redirector_base::net::interface::index;
use socket2::{Domain, Socket, Type};

use super::bpf;

const IFLA_XDP: u16 = 43;
const IFLA_XDP_FD: u16 = 1;
const IFLA_XDP_FLAGS: u16 = 3;
const XDP_FLAGS_DRV_MODE: u32 = 1 << 2;
/// Instead of a program's descriptor: detach.
const DETACH: i32 = -1;
const NLA_F_NESTED: u16 = 1 << 15;
const NLMSG_HEADER: usize = 16;

pub(super) struct Stub(OwnedFd);

impl Stub {
    pub(super) fn load(instructions: &[u64]) -> Result<Self> {
        load_program(*b"lab_stub\0\0\0\0\0\0\0\0", instructions)
            .map(Self)
            .context("cannot load an XDP program of the lab (bpf(BPF_PROG_LOAD))")
    }

    pub(super) fn pass() -> Result<Self> {
        Self::load(&bpf::always(bpf::XDP_PASS))
    }

    pub(super) fn drop() -> Result<Self> {
        Self::load(&bpf::always(bpf::XDP_DROP))
    }

    pub(super) fn program(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }

    /// Attaches to an interface of the network namespace that this thread is in.
    pub(super) fn attach(&self, interface: &str) -> Result<()> {
        set_link(interface, self.0.as_raw_fd())
            .with_context(|| format!("cannot attach the lab's XDP stub to {interface}"))
    }
}

/// Detaches what [`Stub::attach`] has attached to an interface of the network namespace that this thread is in.
pub(super) fn detach(interface: &str) -> Result<()> {
    set_link(interface, DETACH).with_context(|| format!("cannot detach the lab's XDP stub from {interface}"))
}

fn set_link(interface: &str, program: i32) -> Result<()> {
    let index = index(interface)?;
    let mut socket = Socket::new(Domain::from(libc::AF_NETLINK), Type::RAW, Some(libc::NETLINK_ROUTE.into()))?;
    socket.send(&set_xdp(index, program))?;
    let mut response = [0u8; 4096];
    // The kernel acknowledges at once, so this does not block for long.
    let length = socket.read(&mut response)?;
    let verdict = response[..length].get(NLMSG_HEADER..NLMSG_HEADER + 4).context("short netlink answer")?;
    match i32::from_ne_bytes(verdict.try_into()?) {
        0 => Ok(()),
        errno => Err(io::Error::from_raw_os_error(-errno).into()),
    }
}

/// Returns an RTM_SETLINK request for the program's descriptor, with acknowledgement.
fn set_xdp(index: u32, program: i32) -> Vec<u8> {
    let mut nested = attribute(IFLA_XDP_FD, &program.to_ne_bytes());
    nested.extend(attribute(IFLA_XDP_FLAGS, &XDP_FLAGS_DRV_MODE.to_ne_bytes()));
    // struct ifinfomsg: family and padding, type, index, flags, change
    let mut body = [[0; 4], index.to_ne_bytes(), [0; 4], [0; 4]].concat();
    body.extend(attribute(IFLA_XDP | NLA_F_NESTED, &nested));

    let length = (NLMSG_HEADER + body.len()) as u32;
    let flags = (libc::NLM_F_REQUEST | libc::NLM_F_ACK) as u16;
    let mut message = Vec::with_capacity(length as usize);
    message.extend(length.to_ne_bytes());
    message.extend(libc::RTM_SETLINK.to_ne_bytes());
    message.extend(flags.to_ne_bytes());
    message.extend([0; 8]); // sequence number and port: one request, one response
    message.extend(body);
    message
}

/// Returns a netlink attribute. Payloads here are multiples of four bytes, so they need no padding.
fn attribute(kind: u16, payload: &[u8]) -> Vec<u8> {
    let length = (4 + payload.len()) as u16;
    [&length.to_ne_bytes(), &kind.to_ne_bytes(), payload].concat()
}
