//! Names, indices and ioctls of the interfaces in this thread's network namespace.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, AsRawFd as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::net::UnixDatagram;

use rustix::net::netdevice;

use crate::checked;

/// Returns the kernel's index of an interface.
pub fn index(name: &str) -> io::Result<u32> {
    Ok(netdevice::name_to_index(any_socket()?, name)?)
}

/// Returns the name of an interface, or `None` if there is no such interface.
pub fn name(index: u32) -> Option<String> {
    netdevice::index_to_name(any_socket().ok()?, index).ok()
}

/// Returns whether an interface forwards IPv6. The kernel's neighbour advertisements have the router flag then.
pub fn is_ipv6_router(name: &str) -> bool {
    fs::read_to_string(format!("/proc/sys/net/ipv6/conf/{name}/forwarding")).is_ok_and(|value| value.trim() != "0")
}

/// Opens a socket for ioctls. It only selects the network namespace.
fn any_socket() -> io::Result<UnixDatagram> {
    UnixDatagram::unbound()
}

/// Creates a TUN interface. The non-blocking file carries its IP packets, and the interface ends with it.
pub fn create_tun(name: &str) -> io::Result<File> {
    let file = OpenOptions::new().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun")?;
    let mut request = request(name)?;
    request.ifr_ifru.ifru_flags = (libc::IFF_TUN | libc::IFF_NO_PI) as libc::c_short;
    ioctl(&file, libc::TUNSETIFF, request)?;
    Ok(file)
}

/// Makes an interface accept frames to a multicast address, also after this process has ended.
pub(super) fn accept_multicast(name: &str, group: [u8; 6]) -> io::Result<()> {
    let mut request = request(name)?;
    request.ifr_ifru.ifru_hwaddr = libc::sockaddr { sa_family: 0, sa_data: padded(&group) };
    match ioctl(any_socket()?, libc::SIOCADDMULTI, request) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        result => result,
    }
}

/// Returns an empty request for an interface. Fails if the name is too long.
pub(super) fn request(name: &str) -> io::Result<libc::ifreq> {
    if name.len() >= libc::IFNAMSIZ {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    // SAFETY: all bytes zero is a valid `ifreq`.
    let empty: libc::ifreq = unsafe { std::mem::zeroed() };
    Ok(libc::ifreq { ifr_name: padded(name.as_bytes()), ..empty })
}

/// Executes a command that takes an `ifreq`. If the request has a pointer, its buffer must fit the command.
pub(super) fn ioctl(file: impl AsFd, command: libc::c_ulong, mut request: libc::ifreq) -> io::Result<()> {
    // SAFETY: the request outlives the call. Only `Ethtool::call` puts a pointer into it, to a buffer that fits.
    checked(unsafe { libc::ioctl(file.as_fd().as_raw_fd(), command as _, &raw mut request) }).map(drop)
}

fn padded<const N: usize>(bytes: &[u8]) -> [libc::c_char; N] {
    std::array::from_fn(|at| bytes.get(at).map_or(0, |byte| *byte as libc::c_char))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_indices_match() {
        assert_eq!(name(index("lo").unwrap()).as_deref(), Some("lo"));
        assert_eq!(name(4_000_000), None);
        assert_eq!(index("no-such-name").unwrap_err().raw_os_error(), Some(libc::ENODEV));
    }
}
