//! ARP and ND probes over a veth `near`, whose peer `far` answers. Both are in the test's own network namespace.

use std::collections::BTreeSet;
use std::process::Command;

use redirector_base::namespace::create_network;
use redirector_base::worker;

use super::*;

const MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];
const FAR6: Ipv6Addr = Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 2);

fn ip(line: &str) {
    let output = Command::new("ip").args(line.split(' ')).output().expect("iproute2 is installed");
    assert!(output.status.success(), "ip {line}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Creates the veth. `far` answers for 10.9.0.0/24 and for one IPv6 address.
fn create_veth() {
    ip("link add near address 02:00:00:00:00:01 up type veth peer name far");
    ip("link set far up");
    ip("address add 10.9.0.254/32 dev far");
    ip("route add local 10.9.0.0/24 dev far");
    ip(&format!("address add {FAR6}/64 dev far nodad"));
}

/// Runs a test on a new thread in a new namespace. The prober's threads inherit it.
fn with_veth(test: impl AsyncFnOnce() + Send + 'static) {
    worker::in_new_thread(|| {
        create_network().expect("the test runs as root");
        std::fs::write("/proc/sys/net/ipv4/conf/all/arp_ignore", "0").unwrap();
        std::fs::write("/proc/sys/net/ipv4/conf/default/arp_ignore", "0").unwrap();
        create_veth();
        worker::runtime().unwrap().block_on(test());
    });
}

fn next_hop(address: IpAddr) -> Target {
    let target = target(ProbeKind::Neighbour, Duration::from_secs(1));
    Target { address, next_hop: address, interface: "near".to_owned(), mac: MAC, ..target }
}

/// Returns the inodes of the namespace's packet sockets.
fn packet_sockets() -> BTreeSet<String> {
    let table = std::fs::read_to_string("/proc/thread-self/net/packet").unwrap();
    table.lines().skip(1).map(|line| line.split_whitespace().last().unwrap().to_owned()).collect()
}

#[test]
#[ignore = "needs root"]
fn neighbour_probes_share_the_sockets_of_their_interface() {
    with_veth(async || {
        let answering = (1..=100).map(|host| IpAddr::from([10, 9, 0, host])).chain([FAR6.into()]);
        let addresses = [IpAddr::from([10, 8, 0, 1])].into_iter().chain(answering);
        let mut prober = Prober::new(Path::new("/"));
        let results = prober.configure((0..).zip(addresses.map(next_hop)).collect()).unwrap();
        for answering in results.values().skip(1) {
            wait_for(answering, CheckResult::Healthy).await;
        }
        let sockets = packet_sockets();
        assert_eq!(sockets.len(), 2, "one for ARP and one for ND");
        // The replies of the other next hops do not count for this one.
        wait_for(&results[&0], CheckResult::Unhealthy).await;
        assert_eq!(packet_sockets(), sockets, "no probe opens a socket");

        prober.configure(BTreeMap::new()).unwrap();
        wait_until("sockets without probes are closed", || packet_sockets().is_empty()).await;
    });
}

#[test]
#[ignore = "needs root"]
fn neighbour_probes_continue_when_their_interface_returns() {
    with_veth(async || {
        let mut prober = Prober::new(Path::new("/"));
        let results = prober.configure([(0, next_hop([10, 9, 0, 1].into()))].into()).unwrap();
        wait_for(&results[&0], CheckResult::Healthy).await;
        ip("link set near down");
        wait_for(&results[&0], CheckResult::Unhealthy).await;
        ip("link set near up");
        wait_for(&results[&0], CheckResult::Healthy).await;
        ip("link del near");
        wait_for(&results[&0], CheckResult::Unhealthy).await;
        create_veth();
        wait_for(&results[&0], CheckResult::Healthy).await;
    });
}

#[test]
#[ignore = "needs root"]
fn probe_that_outlives_its_target_opens_no_socket() {
    with_veth(async || {
        let target = next_hop([10, 9, 0, 1].into());
        let prober = NeighbourProber::default();
        assert!(prober.send_probe(&target, Deadline::after(target.probe.timeout)).await.is_err());
        assert!(packet_sockets().is_empty());
    });
}
