//! Connections keep their ports and their clients while the flow table grows.

use redirector_tables::flows::TableNeeds;

use super::*;

#[test]
fn connections_of_all_generations_keep_their_ports() {
    let mut config = node::snat_configuration(1);
    config.map_sizes.flows4 = 64;
    let node = Node::of(&config).with_main_range();
    let mut open = Vec::new();
    for flows4 in [256, 1 << 10, 1 << 13, 1 << 18] {
        let needs = TableNeeds { flows4, ..TableNeeds::default() };
        while node.0.flows.crowded(&needs).next().is_none() {
            let client = client(open.len() as u32);
            open.push((client, node.connect(client).expect("a table is crowded before it is full")));
        }
        node.0.flows.grow(false, flows4).unwrap();
        assert!(node.wait_s(5).is_empty());
        for &(client, source) in &open {
            assert_eq!(node.source_of(request(client)), Some(source));
            assert_eq!(node.client_of(reply(source)), Some(client));
        }
    }
    assert_eq!(node.0.flows.count(&node.0.desired.node.hash_key).v4, open.len());

    open.iter().for_each(|&(client, source)| node.close(client, source));
    node.wait_s(100);
    assert_eq!(node.0.flows.count(&node.0.desired.node.hash_key).v4, 0);
}
