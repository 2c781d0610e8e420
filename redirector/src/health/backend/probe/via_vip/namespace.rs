//! A network namespace for the sockets of probes. It has no name, and ends with this process.

use std::ffi::CStr;
use std::fs::{self, File, OpenOptions};
use std::net::IpAddr;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::{io, thread};

use redirector_base::netlink;
use tokio::runtime::Builder;

use super::StartError;

/// The namespace's interface. This process handles its packets.
const INTERFACE: &CStr = c"probes";
/// Smaller than the MTU of every path by more than the headers of a tunnel, and enough for IPv6 (RFC 8200, section 5).
pub(super) const MTU: u32 = 1280;
/// The network namespace of the thread that opens it.
const CURRENT: &str = "/proc/thread-self/ns/net";

#[derive(Debug)]
pub(super) struct Namespace {
    own: File,
    host: File,
    /// Index of the interface.
    interface: u32,
}

impl Namespace {
    /// Creates the namespace. Returns the file for the packets of its interface, too.
    pub(super) fn create() -> Result<(Self, File), StartError> {
        let host = File::open(CURRENT).map_err(StartError::Namespace)?;
        // A thread of its own, because it stays in the namespace.
        let created = in_new_thread(|| {
            // SAFETY: changes only this thread's namespace.
            if unsafe { libc::unshare(libc::CLONE_NEWNET) } < 0 {
                return Err(StartError::Namespace(io::Error::last_os_error()));
            }
            // Each probe leaves a closed connection. If it kept its port for a minute, ports would run out.
            fs::write("/proc/sys/net/ipv4/tcp_max_tw_buckets", "0").map_err(StartError::Namespace)?;
            let packets = open_interface().map_err(StartError::Interface)?;
            // SAFETY: the name ends with NUL.
            let interface = unsafe { libc::if_nametoindex(INTERFACE.as_ptr()) };
            wait_for(netlink::start_interface(interface, MTU))?;
            Ok((File::open(CURRENT).map_err(StartError::Namespace)?, interface, packets))
        });
        let (own, interface, packets) = created?;
        Ok((Self { own, host, interface }, packets))
    }

    /// Adds an address. Answers to it reach the namespace's sockets.
    pub(super) fn add_address(&self, address: IpAddr) -> Result<(), StartError> {
        in_new_thread(|| {
            enter(&self.own).map_err(StartError::Namespace)?;
            wait_for(netlink::add_address(self.interface, address))
        })
    }

    /// Calls `open` in the namespace. A socket stays in the namespace that it was opened in.
    pub(super) fn open<T>(&self, open: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        enter(&self.own)?;
        let opened = open();
        if let Err(error) = enter(&self.host) {
            tracing::error!(%error, "cannot leave the network namespace for probes");
            // From there, all other probes of this thread would fail. The data plane keeps forwarding.
            std::process::abort();
        }
        opened
    }
}

fn enter(namespace: &File) -> io::Result<()> {
    // SAFETY: changes only this thread's namespace.
    match unsafe { libc::setns(namespace.as_raw_fd(), libc::CLONE_NEWNET) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Creates the interface in this thread's namespace.
fn open_interface() -> io::Result<File> {
    let file = OpenOptions::new().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun")?;
    // SAFETY: all bytes zero is a valid `ifreq`.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, from) in request.ifr_name.iter_mut().zip(INTERFACE.to_bytes()) {
        *to = *from as libc::c_char;
    }
    request.ifr_ifru.ifru_flags = (libc::IFF_TUN | libc::IFF_NO_PI) as libc::c_short;
    // SAFETY: the request outlives the call.
    match unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request) } {
        0.. => Ok(file),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Waits for a request to the kernel, which answers at once.
fn wait_for(request: impl Future<Output = Result<(), netlink::Error>>) -> Result<(), StartError> {
    let runtime = Builder::new_current_thread().enable_all().build().map_err(StartError::Namespace)?;
    Ok(runtime.block_on(request)?)
}

fn in_new_thread<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    thread::scope(|scope| scope.spawn(work).join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
