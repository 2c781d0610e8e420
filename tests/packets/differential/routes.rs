//! Replies follow the kernel's routes.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use fixtures::node;
use fixtures::node::mac;
use fixtures::packet::{echo, tcp, udp};
use redirector_base::clock::now;
use redirector_dataplane::maps::Globals;
use redirector_dataplane::maps::in_memory::MemoryTables;
use redirector_dataplane::maps::route_ranges::RangeWatch;
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::{Route, SegmentId, XdpInterface};
use redirector_tables::address::{address, mac_word};

use super::kernel::Kernel;
use super::run;

pub(crate) const GATEWAY: [u8; 6] = [2, 0xaa, 0, 0, 0, 1];

/// A client behind the same gateway in VLAN 12.
pub(crate) const TAGGED_CLIENT: &str = "192.0.2.12";
/// The kernel's index of the interface for that VLAN.
const VLAN_INDEX: u32 = 12;

/// Gives the host's tables the VLAN of [`TAGGED_CLIENT`], and its route.
pub(crate) fn add_vlan(host: &mut MemoryTables) {
    let vlan = XdpInterface { ifindex: VLAN_INDEX, mtu: 1_400, ..host.desired.interfaces[0] };
    host.desired.vlans.insert(SegmentId::new(0, 12), vlan);
    host.routes.insert(address(TAGGED_CLIENT.parse().unwrap()), Route::new(0, 12, mac_word(GATEWAY)));
}

/// Adds routes to the clients over eth0 in this thread's network namespace.
pub(crate) fn routes() {
    for interface in ["eth0", "eth1"] {
        run(&format!("ip link set {interface} up"));
        for family in ["ipv4", "ipv6"] {
            // The kernel's FIB lookup for forwarded packets succeeds only if forwarding is enabled.
            std::fs::write(format!("/proc/sys/net/{family}/conf/{interface}/forwarding"), "1")
                .expect("allow forwarding");
        }
    }
    run("ip address add 10.0.0.1/24 dev eth0");
    run("ip address add 2001:db8::1/64 dev eth0 nodad");
    run("ip route add default via 10.0.0.254 dev eth0");
    run("ip route add default via 2001:db8::ffff dev eth0");
    for gateway in ["10.0.0.254", "2001:db8::ffff"] {
        run(&format!("ip neighbour add {gateway} lladdr 02:aa:00:00:00:01 nud permanent dev eth0"));
    }
    // XDP knows a VLAN only by its index, and not every kernel has VLANs.
    run(&format!("ip link add vlan index {VLAN_INDEX} up type bridge"));
    run(&format!("ip route add {TAGGED_CLIENT} via 10.12.0.254 dev vlan onlink"));
    run("ip neighbour add 10.12.0.254 lladdr 02:aa:00:00:00:01 nud permanent dev vlan");
}

#[test]
#[ignore = "needs root"]
fn reply_follows_kernel_route() {
    let config = node::configuration(1);
    let mut host = node::tables(&config);
    node::set_ranks(&mut host, [1, 0, 0, 0]);
    for path in Arc::make_mut(&mut host.desired.paths).values_mut() {
        path.mtu = 1_300;
    }
    let v4: IpAddr = "192.0.2.7".parse().unwrap();
    let v6: IpAddr = "2001:db8:7::7".parse().unwrap();
    for client in [v4, v6] {
        host.routes.insert(address(client), Route::new(0, 0, mac_word(GATEWAY)));
    }
    add_vlan(&mut host);
    let kernel = Kernel::load(&config, &host);
    routes();
    for (label, packet, reason) in [
        ("too big", tcp("192.0.2.7:40000", "198.51.100.1:443").sized(1_400), Reason::IcmpTooBigSent),
        ("too big, IPv6", tcp("[2001:db8:7::7]:40000", "[2001:db8:100::1]:443").sized(1_400), Reason::IcmpTooBigSent),
        ("reset", tcp("192.0.2.7:40000", "198.51.100.2:22"), Reason::TcpResetSent),
        ("unreachable, IPv6", udp("[2001:db8:7::7]:40000", "[2001:db8:100::1]:22"), Reason::IcmpUnreachableSent),
        ("too big, in a VLAN", tcp("192.0.2.12:40000", "198.51.100.1:443").sized(1_400), Reason::IcmpTooBigSent),
        ("echo, in a VLAN", echo(TAGGED_CLIENT, "198.51.100.1", 7), Reason::IcmpEchoReplySent),
    ] {
        for frame in [packet.clone().from(mac(2, 0)).bytes(), packet.bytes(), packet.tags(&[5, 6]).bytes()] {
            let done = node::send(&host, &frame);
            assert_eq!(done.verdict.reason, reason, "{label}");
            let (verdict, bytes) = kernel.run(&frame);
            assert_eq!((verdict, kernel.counted(reason) > 0), (3, true), "{label}");
            assert_eq!(bytes[..6], GATEWAY, "{label}");
            assert_eq!(bytes, done.bytes, "{label}");
        }
    }
}

#[track_caller]
fn wait_until(condition: impl Fn() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < Duration::from_secs(60), "the condition was never met");
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
#[ignore = "needs root"]
fn clients_share_a_route_lookup_until_a_route_or_rule_divides_them() {
    let config = node::parse(include_str!("sites.toml"));
    let (kernel, (watch, ranges)) = Kernel::load_and(&config, &node::tables(&config), |pins| {
        (RangeWatch::start(pins).unwrap(), Globals::open(pins).unwrap().route_ranges())
    });
    routes();
    let sample = |client: &str| {
        let client: IpAddr = client.parse().unwrap();
        ranges.get(client.is_ipv6()).sample(&address(client), now()).copied()
    };
    let share = |one, other| sample(one).is_some() && sample(one) == sample(other);
    let next_hop = |client: &str| {
        let reply = if client.contains(':') {
            tcp("[2001:db8::11]:8080", &format!("[{client}]:9"))
        } else {
            tcp("10.0.0.11:8080", &format!("{client}:9"))
        };
        kernel.run(&reply.bytes()).1[5]
    };
    wait_until(|| share("20.0.0.1", "90.0.0.1") && share("2001:db8:7::7", "2a00::1"));
    assert_eq!(["20.0.0.1", "2a00::1"].map(next_hop), [1, 1]);

    run("ip neighbour add 10.0.0.253 lladdr 02:aa:00:00:00:02 nud permanent dev eth0");
    run("ip neighbour add 2001:db8::fffe lladdr 02:aa:00:00:00:02 nud permanent dev eth0");
    run("ip route add 2a00::2 via 2001:db8::fffe");
    run("ip route add 30.0.0.0/8 via 10.0.0.253");
    run("ip route add 40.0.0.0/8 nexthop via 10.0.0.253 nexthop via 10.0.0.254");
    run("ip route add default via 10.0.0.253 table 7");
    run("ip rule add to 50.0.0.0/8 table 7");
    let differ = |one, other| sample(one).zip(sample(other)).is_some_and(|(one, other)| one != other);
    wait_until(|| differ("50.0.0.0", "51.0.0.0"));
    assert_eq!(["10.0.0.99", "40.0.0.1", "2001:db8::99", "2a00::2"].map(sample), [None; 4]);
    assert_eq!(["29.255.255.255", "31.0.0.0", "51.0.0.0", "2a00::1"].map(next_hop), [1; 4]);
    assert_eq!(["30.0.0.0", "30.255.255.255", "50.0.0.0", "2a00::2"].map(next_hop), [2; 4]);

    drop(watch);
    wait_until(|| sample("20.0.0.1").is_none());
    assert_eq!(["20.0.0.1", "30.0.0.1"].map(next_hop), [1, 2]);
}
