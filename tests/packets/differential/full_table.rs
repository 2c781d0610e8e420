//! The compiled program makes room in a full flow table for connections whose backend has failed.

use fixtures::node;
use fixtures::packet::{Packet, tcp};
use redirector_ebpf::pipeline::hash_fallback;
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::path::alive;

use super::kernel::Kernel;

#[test]
#[ignore = "needs root"]
fn redispatched_connection_evicts_one_that_follows_its_hash() {
    for (client, vip) in [("192.0.2.7", "198.51.100.1:443"), ("[2001:db8:7::7]", "[2001:db8:100::1]:443")] {
        let mut config = node::configuration(1);
        config.map_sizes.flows4 = 1_024;
        config.map_sizes.flows6 = 1_024;
        let mut host = node::tables(&config);
        node::set_ranks(&mut host, [1, 0, 0, 0]);
        let failed = node::backend(&host, "l2/a");
        let (of_failed, others): (Vec<Packet>, Vec<Packet>) = (1_000..6_000)
            .map(|port| tcp(&format!("{client}:{port}"), vip))
            .partition(|flow| node::send(&host, &flow.bytes()).context.backend == failed);
        host.paths_off.insert(host.desired.backends[&failed].paths[0], alive::OFF);
        let kernel = Kernel::load(&config, &host);

        for flow in others.iter().chain(&of_failed[..50]) {
            for segment in [&flow.clone().syn(), flow, flow] {
                assert_ne!(kernel.run(&segment.bytes()).1[..6], node::backend_mac(&host, failed));
            }
        }
        assert!(kernel.counted(Reason::FlowBucketFull) > 1_000, "the table never was full");

        // The agent must agree with XDP about which flows are redundant.
        let key = &host.desired.node.hash_key;
        let entry_by_hash = kernel.maps.entry_by_hash(*key);
        for flow in kernel.maps.flows.iter(key) {
            let expected = hash_fallback::entry_by_hash(&host, || Some(flow.record), flow.v6);
            assert!(expected.is_some() && entry_by_hash(&flow.record, flow.v6) == expected);
        }
    }
}
