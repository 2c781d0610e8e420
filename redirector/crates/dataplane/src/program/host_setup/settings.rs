//! Decides which sysctls a node needs on which interfaces: for ARP, for packets from its own addresses, and for routes.

use std::path::Path;

use redirector_base::net::interface;
use redirector_ebpf::tables::snat::SnatSources;

use super::HostSetupError;
use super::sysctl::{
    ACCEPT_LOCAL, ARP_ANNOUNCE, ARP_IGNORE, ARP_IGNORE_HOST_SCOPE, FORWARDING, FORWARDING6, KEEP_ROUTERS,
    SRC_VALID_MARK, STRICT_RP_FILTER, Sysctl, interface_names,
};
use super::undo_log::{CHANGING, apply_sysctls, has_undo_log, open_undo_log};
use crate::program::offloads::namespace;

/// Keeps the kernel from answering ARP for the VIPs on `lo`, on these interfaces only. Call it before VIPs are added.
pub fn keep_arp_settings(directory: &Path, interfaces: &[String]) -> Result<(), HostSetupError> {
    if interfaces.is_empty() {
        return Ok(());
    }
    let mut settings = Vec::new();
    // The kernel uses the maximum of `all` and the interface, so a 3 on `all` would override the values set below.
    if ARP_IGNORE_HOST_SCOPE.has_required_value()? {
        settings.push(ARP_IGNORE);
    }
    for of_all in [ARP_IGNORE, ARP_ANNOUNCE] {
        if !of_all.has_required_value()? {
            // A deleted interface gets its settings when it is back.
            settings.extend(interfaces.iter().map(|name| of_all.on(name)).filter(|setting| setting.path().exists()));
        }
    }
    let _changing = CHANGING.lock();
    apply_sysctls(directory, &settings)
}

/// Lets exactly these interfaces accept packets from this host's own addresses, for the checks of its backends.
pub fn keep_accept_local(directory: &Path, interfaces: &[String]) -> Result<(), HostSetupError> {
    apply_only_on(directory, ACCEPT_LOCAL, interfaces)
}

/// Sets `src_valid_mark` on those of these interfaces whose reverse path filter is strict, and restores it on all others.
pub(crate) fn keep_src_valid_mark(directory: &Path, interfaces: &[String]) -> Result<(), HostSetupError> {
    let of_all = STRICT_RP_FILTER.read()?;
    // The kernel uses the maximum of `all` and the interface.
    let is_strict = |name: &&String| {
        STRICT_RP_FILTER.on(name).read().is_ok_and(|own| STRICT_RP_FILTER.values.contains(&own.max(of_all)))
    };
    apply_only_on(directory, SRC_VALID_MARK, &interfaces.iter().filter(is_strict).cloned().collect::<Vec<_>>())
}

/// Changes a setting on these interfaces, and restores it on all others except `setting.interface`.
fn apply_only_on(directory: &Path, setting: Sysctl<'_>, interfaces: &[String]) -> Result<(), HostSetupError> {
    if interfaces.is_empty() && !has_undo_log(directory) {
        return Ok(());
    }
    let _changing = CHANGING.lock();
    let mut former = open_undo_log(directory)?;
    for (key @ [id, index, inode], value) in former.iter().collect::<Result<Vec<_>, _>>()? {
        if id == setting.id
            && inode == namespace()
            && let Some(name) = interface::name(index)
            && name != setting.interface
            && !interfaces.contains(&name)
        {
            setting.on(&name).restore(value)?;
            former.remove(&key)?;
        }
    }
    let settings = interfaces.iter().map(|name| setting.on(name));
    apply_sysctls(directory, &settings.filter(|setting| setting.path().exists()).collect::<Vec<_>>())
}

/// Lets XDP look up the routes of replies in the families of these source addresses. The host does not become a router.
pub fn keep_route_lookups(directory: &Path, sources: &SnatSources) -> Result<(), HostSetupError> {
    if sources.is_empty() {
        return Ok(());
    }
    let has_family = |v6| sources.0.iter().any(|source| source.count(v6) > 0);
    let _changing = CHANGING.lock();
    if has_family(false) && !FORWARDING.has_required_value()? {
        apply_sysctls(directory, &[FORWARDING])?;
    }
    if has_family(true) && !FORWARDING6.has_required_value()? {
        preserving_ra_routes(|| apply_sysctls(directory, &[FORWARDING6]))?;
    }
    Ok(())
}

/// Runs a change that turns IPv6 forwarding on. The kernel then deletes the advertised routes of all interfaces, so a host
/// would have no default route until the next router advertisement.
fn preserving_ra_routes(change: impl FnOnce() -> Result<(), HostSetupError>) -> Result<(), HostSetupError> {
    const DEFAULT: u32 = 1;
    let names = interface_names();
    let interfaces = names.iter().filter(|name| !["all", "default"].contains(&name.as_str()));
    let settings: Vec<_> =
        interfaces.map(|name| KEEP_ROUTERS.on(name)).filter(|one| one.read().ok() == Some(DEFAULT)).collect();
    let mut result = settings.iter().try_for_each(|setting| setting.write(setting.values[0])).and_then(|()| change());
    for setting in settings {
        result = result.and(setting.restore(DEFAULT));
    }
    result
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;
    use std::process::Command;
    use std::thread;
    use std::time::Duration;

    use redirector_base::net::packet_socket::PacketSocket;
    use redirector_tables::address::address;

    use super::*;
    use crate::program::host_setup::undo;

    fn shell(script: &str) -> String {
        let output = Command::new("sh").args(["-ec", script]).output().unwrap();
        assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    /// Sends router advertisements on an interface until this host has a default route.
    fn advertise_router(ifindex: u32) {
        let mut frame: Vec<u8> = vec![0x33, 0x33, 0, 0, 0, 1, 2, 0, 0, 0, 0, 1, 0x86, 0xdd];
        frame.extend_from_slice(&[0x60, 0, 0, 0, 0, 16, 58, 255]);
        frame.extend(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1).octets());
        frame.extend(Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1).octets());
        // RFC 4861, section 4.2, with a lifetime of 1,800 s.
        frame.extend_from_slice(&[134, 0, 0x35, 0x27, 64, 0, 7, 8, 0, 0, 0, 0, 0, 0, 0, 0]);

        let socket = PacketSocket::open(ifindex).unwrap();
        for _ in 0..200 {
            socket.send(&mut [frame.clone()]);
            if !shell("ip -6 route show default").is_empty() {
                return;
            }
            thread::sleep(Duration::from_millis(100));
        }
        panic!("the host ignores router advertisements");
    }

    #[test]
    #[ignore = "needs root"]
    fn route_lookups_change_only_lo_and_keep_advertised_routes() {
        let test = || {
            redirector_base::namespace::create_network().expect("needs root");
            redirector_base::namespace::create_mounts().unwrap();
            shell("mount --make-rprivate /; mount -t bpf bpf /sys/fs/bpf; echo 0 > /proc/sys/net/ipv4/ip_forward");
            shell("ip link add eth0 type veth peer name eth1; for name in lo eth0 eth1; do ip link set $name up; done");
            advertise_router(interface::index("eth1").unwrap());
            FORWARDING6.write(1).unwrap();
            assert_eq!(shell("ip -6 route show default"), "", "a plain write deletes the route");
            FORWARDING6.write(0).unwrap();

            advertise_router(interface::index("eth1").unwrap());
            let settings = || shell("cd /proc/sys/net; grep . ipv?/conf/*/forwarding ipv6/conf/*/accept_ra");
            let before = settings();

            let pins = Path::new("/sys/fs/bpf");
            let [v4, v6] = ["192.0.2.101", "2001:db8::101"].map(|source| address(source.parse().unwrap()));
            let mut sources = SnatSources::default();
            sources.add(1, v4, false);
            sources.add(1, v6, true);
            keep_route_lookups(pins, &sources).unwrap();
            assert_eq!(settings(), before.replace("lo/forwarding:0", "lo/forwarding:1"));
            undo(pins).unwrap();
            assert_eq!(settings(), before);
            assert_ne!(shell("ip -6 route show default"), "");
        };
        thread::spawn(test).join().unwrap();
    }
}
