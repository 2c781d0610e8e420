//! Names and ids of members, and texts that leave the members out.

use redirector_types::node::NodeId;

use super::*;

const NODE: &str = "interface = [{ name = 'eth0' }, { name = 'eth1' }]
    cluster = { key = '000102030405060708090a0b0c0d0e0f', ca = 'a', certificate = 'b', private_key = 'c' }\n";

const SERVICES: &str = "[[vip]]\naddress = '198.51.100.1'\nadvertise = 'floating'\nnodes = ['south', 'north']";

/// Returns the configuration in a node file with these fields of `[node]`.
fn node(fields: &str) -> Config {
    parse("node.toml", &format!("{NODE}node = {{ {fields} }}")).unwrap()
}

fn members(names: &[&str]) -> String {
    let member =
        |(name, host)| format!("[[member]]\nname = '{name}'\naddress = '192.0.2.{host}'\ninterface = 'eth0'\n");
    names.iter().zip(1..).map(member).collect()
}

fn merged(text: &str, own: &Config) -> Config {
    merge("cluster.toml", text, own).unwrap_or_else(|errors| panic!("{errors}"))
}

#[test]
fn hosts_find_the_same_ids_whatever_the_order_of_their_files() {
    let north = merged(&members(&["north", "south", "east"]), &node("name = 'north'"));
    let south = merged(&members(&["south", "north"]), &node("name = 'south'"));
    assert_eq!(north.id_of("south"), Some(south.node.id));
    assert_eq!(south.id_of("north"), Some(north.node.id));
}

#[test]
fn commands_find_the_id_without_the_cluster_file() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("node.toml");
    fs::write(&file, "[cluster]\ncertificate = 'b'\n[node]\nname = 'south'").unwrap();
    assert_eq!(load_node(&file).unwrap().id, NodeId::of_name("south"));
}

#[test]
fn text_without_members_keeps_the_running_ones() {
    let details = "next_hop = '192.0.2.254'\nvlan = 7\nforward = 'udp'\nweight = 3
        [[member.link]]\naddress = '203.0.113.2'\ninterface = 'eth1'\nnext_hop = '203.0.113.254'\nvlan = 8
        [[witness]]\nname = 'far'\naddress = '192.0.2.9'\nid = 9\n";
    let running = merged(&(members(&["north", "south"]) + details), &node("name = 'north', id = 1"));
    let next = merged(SERVICES, &running);
    assert_eq!(diff(&running, &next).iter().map(Change::to_string).collect::<Vec<_>>(), ["+ vip 198.51.100.1"]);
    assert_eq!(next.vips[0].node_ids(&next), [NodeId::of_name("south"), NodeId(1)]);

    // A host that joins knows nothing but the committed text.
    let committed = with_members(SERVICES, &next);
    assert_eq!(Objects::of(&merged(&committed, &node("name = 'south'"))), Objects::of(&next), "{committed}");
    assert_eq!(with_members(&committed, &next), committed);
    assert_eq!(remove_members(&committed).unwrap().trim(), SERVICES);
}

#[test]
fn text_with_some_members_keeps_the_others_in_their_order() {
    let witness = "[[witness]]\nname = 'far'\naddress = '192.0.2.9'\nid = 9\n";
    let running = merged(&(members(&["north", "south", "east"]) + witness), &node("name = 'north', id = 1"));
    let south = "[[member]]\nname = 'south'\naddress = '192.0.2.2'\ninterface = 'eth0'\n";
    for (text, unlisted) in [
        (members(&["north"]), &["south", "east", "far"][..]),
        (south.to_owned(), &["north", "east", "far"]),
        (members(&["north", "south", "east"]), &["far"]),
        (witness.to_owned(), &["north", "south", "east"]),
    ] {
        let completed = keep_unlisted(&(text + SERVICES), &running);
        let next = merged(&completed.text, &running);
        assert_eq!(completed.unlisted, unlisted);
        assert_eq!((&next.members, &next.witnesses), (&running.members, &running.witnesses), "{}", completed.text);
    }

    let inline = "member = [{ name = 'north', address = '192.0.2.1', interface = 'eth0' }]";
    for text in [SERVICES, &members(&["stranger"]), inline] {
        assert_eq!(keep_unlisted(text, &running).text, text);
    }
}

#[test]
fn file_of_another_site_gets_one_error_that_says_so() {
    let running = merged(&members(&["north", "south"]), &node("name = 'north'"));
    for (text, why) in [
        (include_str!("../../../../example-small.toml").to_owned(), "is for a single node"),
        (members(&["east"]), "lists only east, but this cluster has north, south"),
    ] {
        let errors = parse_any("lb.toml", &text, &running).unwrap_err();
        assert!(matches!(errors.list(), [only] if only.message.contains(why)), "{errors}");
    }
}

#[test]
fn member_keeps_an_id_that_is_not_that_of_its_name() {
    let text = members(&["north", "south"]);
    let of_north = merged(&text, &node("name = 'north', id = 1"));
    let of_south = merged(&with_members(&text, &of_north), &node("name = 'south'"));
    assert_eq!(merged(&text, &of_south).id_of("north"), Some(NodeId(1)));
}

#[test]
fn names_in_a_vip_are_checked_as_soon_as_the_members_are_known() {
    let own = node("name = 'north'");
    merged(SERVICES, &own);
    let errors = merge("cluster.toml", SERVICES, &merged(&members(&["north", "east"]), &own)).unwrap_err();
    assert!(errors.to_string().contains("no node of the cluster is called south"), "{errors}");
}

#[test]
fn cluster_that_accepts_joins_gives_names_with_one_id_different_ones() {
    let text = members(&["lb01", "lb1"]);
    let mut own = node("name = 'lb1'");
    merge("cluster.toml", &text, &own).unwrap_err();
    own.cluster.ca_key = Some("ca.key".into());
    let config = merged(&text, &own);
    assert_eq!(config.id_of("lb1"), Some(own.node.id));
    assert_ne!(config.id_of("lb01"), Some(own.node.id));
}
