//! Connections keep their ports and their clients when the flow table gets another size.

use redirector_ebpf::tables::flow::FlowLayout;

use super::*;

#[test]
fn connections_keep_their_ports_in_larger_and_smaller_tables() {
    let mut config = node::snat_configuration(1);
    config.map_sizes.flows4 = 256;
    let mut node = Node::of(&config).with_main_range();
    let key = node.0.desired.node.hash_key;
    let backend = node::backend(&node.0, "v4/b");
    let mut open = Vec::new();
    for flows in [1 << 10, 1 << 18, 1 << 11, 1 << 10] {
        for _ in 0..100 {
            let client = client(open.len() as u32);
            open.push((client, node.connect(client).unwrap()));
        }
        node.0.flows = node.0.flows.resized_in_memory(&key, FlowLayout::for_flows(flows)).into();
        assert_eq!(node.0.flows.capacity().0, flows as usize);
        assert_eq!(node.0.flows.open_connections(backend), open.len() as u64);

        assert!(node.wait_s(5).is_empty());
        for &(client, source) in &open {
            assert_eq!(node.client_of(reply(source)), Some(client));
            assert_eq!(node.source_of(request(client)), Some(source));
        }
    }
    assert_eq!(node.0.flows.count(&key).v4, open.len());

    open.iter().for_each(|&(client, source)| node.close(client, source));
    node.wait_s(100);
    assert_eq!((node.0.flows.count(&key).v4, node.0.flows.open_connections(backend)), (0, 0));
}
