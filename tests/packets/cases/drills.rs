//! A node in a drill drops what it would respond to or serve, and passes the host's own traffic.

use std::net::{Ipv4Addr, Ipv6Addr};

use fixtures::heartbeat;
use fixtures::heartbeat::{frame, next_request};
use fixtures::neighbour::{solicitation, source_option, who_has};
use fixtures::node::{Family, send};
use fixtures::packet::{Mac, tcp, udp};
use redirector_ebpf::reason::Reason;

use super::{VIP4, VIP6};

const NEIGHBOUR: (Mac, Ipv4Addr) = ([2, 0xaa, 0, 0, 0, 7], Ipv4Addr::new(198, 51, 100, 77));

#[test]
fn node_in_drill_drops_all_but_the_traffic_of_its_host() {
    let request = next_request(&heartbeat::node(Family::V4, 2, &[1]), 1);
    let source = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 7);
    let solicitation = solicitation(VIP6, NEIGHBOUR.0, source, &source_option(NEIGHBOUR.0));
    for (label, input, is_dropped, is_loss) in [
        ("a client's packet", tcp("192.0.2.7:1000", "198.51.100.1:80").syn().bytes(), true, true),
        ("a heartbeat", frame(Family::V4, 2, 1, &request), true, false),
        ("BFD", udp("10.0.0.254:49152", "10.0.0.1:3784").bytes(), true, false),
        ("ARP for a VIP", who_has(VIP4, NEIGHBOUR), true, false),
        ("a solicitation for a VIP", solicitation.bytes(), true, false),
        ("ARP for the host", who_has(Ipv4Addr::new(10, 0, 0, 1), NEIGHBOUR), false, false),
        ("SSH", tcp("192.0.2.7:1000", "10.0.0.1:22").bytes(), false, false),
    ] {
        let mut tables = heartbeat::node(Family::V4, 1, &[2]);
        let interface = tables.desired.interfaces[0].ifindex;
        tables.held.extend([(VIP4.into(), interface), (VIP6.into(), interface)]);
        tables.now.set(1_000_000_000);
        let usual = send(&tables, &input).verdict.reason;
        assert_ne!(usual, Reason::Drill, "{label}");
        tables.desired.node.is_in_drill = 1;
        assert_eq!(send(&tables, &input).verdict.reason, if is_dropped { Reason::Drill } else { usual }, "{label}");
        assert_eq!(tables.local_status.last_loss.load() != 0, is_loss, "{label}");
    }
}
