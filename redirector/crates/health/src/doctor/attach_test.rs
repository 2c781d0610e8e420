//! Tests whether the driver supports native XDP, by attaching a program.

use std::io;
use std::os::fd::AsFd as _;

use redirector_base::bpf::link::{Link, Mode, passing_program};
use redirector_base::net::ethtool::Ethtool;

/// MTUs to try if the driver rejects the current one: the limit of a 4 KiB page, the limit of igb and vmxnet3, and one
/// that every driver supports. Each attempt resets the NIC.
const MTUS: [u32; 3] = [3498, 3000, 1500];

/// Attaches a program that passes all packets, and detaches it again.
pub(super) fn attach(index: u32) -> io::Result<()> {
    // Closing the unpinned link detaches the program.
    Link::attach(passing_program()?.as_fd(), index, Mode::Native).map(drop)
}

/// Returns the largest of [`MTUS`] below `mtu` that the driver supports with native XDP. Restores the interface's MTU
/// afterwards.
pub(super) fn native_mtu(interface: &Ethtool, index: u32, mtu: u32) -> Option<u32> {
    let found = first_supported(mtu, |smaller| interface.set_mtu(smaller).is_ok() && attach(index).is_ok());
    if let Err(error) = interface.set_mtu(mtu) {
        tracing::error!(%error, "cannot restore the interface's MTU: run `ip link set dev IFACE mtu {mtu}`");
    }
    found
}

fn first_supported(mtu: u32, is_supported: impl Fn(u32) -> bool) -> Option<u32> {
    MTUS.into_iter().filter(|smaller| *smaller < mtu).find(|smaller| is_supported(*smaller))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn largest_supported_mtu_is_found() {
        let up_to = |limit| move |mtu| mtu <= limit;
        assert_eq!(first_supported(9000, up_to(3500)), Some(3498));
        assert_eq!(first_supported(9000, up_to(3050)), Some(3000));
        assert_eq!(first_supported(3498, up_to(3498)), Some(3000), "the current one was rejected already");
        assert_eq!(first_supported(9000, up_to(0)), None);
        assert_eq!(first_supported(1500, up_to(1500)), None);
    }
}
