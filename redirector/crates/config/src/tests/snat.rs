//! Source NAT: what it implies, and which addresses it needs.

use crate::*;

const NODE: &str = "node = { name = 'n1' }\ninterface = [{ name = 'eth0' }, { name = 'eth1' }]\n";
const KEYS: &str =
    "cluster = { key = '000102030405060708090a0b0c0d0e0f', ca = 'a', certificate = 'b', private_key = 'c' }\n";
const MEMBERS: &str = "member = [
    { name = 'n1', address = '192.0.2.1', interface = 'eth0', source = ['2001:db8::101', '10.0.0.101'] },
    { name = 'n2', address = '192.0.2.2', interface = 'eth0', source = '10.0.0.102' },
]\n";
/// Two services share the backend's port.
const SERVICES: &str = "vip = [{ address = '192.0.2.10' }, { address = '2001:db8::10' }]
service = [
    { name = 'write', vip = '192.0.2.10', protocol = 'tcp', ports = 5000, pool = 'db' },
    { name = 'read', vip = '192.0.2.10', protocol = 'tcp', ports = 5001, pool = 'db' },
    { name = 'other', vip = '2001:db8::10', protocol = 'tcp', ports = 80, stateful = false, pool = 'plain' },
]
pool = [
    { name = 'db', mode = 'snat', backend = [{ name = 'b1', address = '10.0.0.21', port = 5432 }] },
    { name = 'plain', dns = 'web.example.org' },
]\n";

fn site() -> String {
    [NODE, KEYS, MEMBERS, SERVICES].concat()
}

fn vip<'a>(config: &'a Config, address: &str) -> &'a VipConfig {
    config.vips.iter().find(|vip| vip.address.to_string() == address).unwrap()
}

#[test]
fn source_is_a_vip_of_its_member_on_the_interface_of_its_subnet() {
    let mut config = parse("test", &site()).unwrap();
    let mut without_subnets = config.clone();
    config.decide_advertise(&[("eth1".to_owned(), "10.0.0.0/24".parse().unwrap())], &[]);
    for (address, member, interface) in [("10.0.0.102", "n2", "eth1"), ("2001:db8::101", "n1", "eth0")] {
        let vip = vip(&config, address);
        assert_eq!((vip.advertise, vip.interface_on(&config)), (Advertise::Arp, interface));
        assert_eq!(vip.nodes, [member]);
    }
    without_subnets.decide_advertise(&[], &config.vips);
    assert_eq!(without_subnets, config);
}

#[test]
fn written_vip_says_how_a_source_is_advertised() {
    let vips = "vip = [{ address = '10.0.0.101', advertise = 'route' }, \
                { address = '10.0.0.102', advertise = 'arp', nodes = ['n1', 'n2'] }, ";
    let config = parse("test", &site().replace("vip = [", vips)).unwrap();
    assert_eq!(vip(&config, "10.0.0.101").advertise, Advertise::Route);
    assert_eq!(vip(&config, "10.0.0.102").nodes, ["n2", "n1"]);
}

#[test]
fn text_without_members_keeps_their_sources() {
    let running = parse("test", &site()).unwrap();
    assert_eq!(merge("test", SERVICES, &running).unwrap(), running);
    let committed = member_text::with_members(SERVICES, &running);
    assert_eq!(parse("test", &[NODE, KEYS, &committed].concat()).unwrap(), running);
}

#[test]
fn several_sources_keep_their_order_within_a_family() {
    let written = ["10.0.0.109", "2001:db8::109", "10.0.0.103", "2001:db8::103", "10.0.0.107", "10.0.0.105"];
    let written = written.map(|address| address.parse().unwrap());
    let action = EditAction::Set(member_text::source_field(&written).into_iter().collect());
    let text = ObjectEdit { kind: ObjectKind::Member, name: "n1".to_owned(), action }.apply(&site()).unwrap();
    let config = parse("test", &text).unwrap();

    assert_eq!(written.map(|source| config.members[0].source_position(source)), [0, 0, 1, 1, 2, 3].map(Some));
    assert_eq!(config.own_source([10, 0, 0, 21].into()), Some(written[0]));
    assert!(written.iter().all(|source| vip(&config, &source.to_string()).nodes == ["n1"]));
    let committed = member_text::with_members(SERVICES, &config);
    assert_eq!(parse("test", &[NODE, KEYS, &committed].concat()).unwrap(), config);
}

#[test]
fn only_dns_has_one_reply_by_default() {
    for (keys, expected) in [
        ("'udp', ports = 53", true),
        ("'udp', ports = 53, one_reply = false", false),
        ("'udp', ports = [53, 69]", false),
        ("'udp', ports = '53-69'", false),
        ("'udp', ports = 123", false),
        ("'udp', ports = 123, one_reply = true", true),
        ("'tcp', ports = 53", false),
    ] {
        let config = parse("test", &site().replace(", port = 5432", "").replace("'tcp', ports = 5001", keys)).unwrap();
        assert_eq!(config.services[1].one_reply, expected, "{keys}");
    }
}

#[test]
fn service_is_stateful_if_any_of_its_pools_has_source_nat() {
    let site = site().replace("vip = '2001:db8::10'", "vip = '192.0.2.10'");
    for (from, to, expected) in [
        ("pool = 'plain'", "pool = 'plain'", false),
        ("pool = 'plain'", "pool = 'db'", true),
        ("pool = 'plain'", "pool = 'plain', canary = { pool = 'db', share = '5%' }", true),
        ("name = 'plain'", "name = 'plain', backup = 'db'", true),
    ] {
        assert_eq!(parse("test", &site.replace(from, to)).unwrap().services[2].stateful, expected, "{to}");
    }
}

#[test]
fn single_node_is_told_which_member_to_add() {
    let error = parse("test", &[NODE, SERVICES].concat()).unwrap_err().to_string();
    assert!(error.contains("for n1 (IPv4)") && error.contains("add [[member]] with name = \"n1\""), "{error}");
    let member = "[[member]]\nname = 'n1'\naddress = '192.0.2.1'\ninterface = 'eth0'\nsource = '10.0.0.101'";
    let config = parse("test", &[NODE, SERVICES, member].concat()).unwrap();
    assert_eq!(config.own_source([10, 0, 0, 21].into()), Some([10, 0, 0, 101].into()));
}

#[test]
fn backup_pool_gets_only_addresses_of_its_services_family_from_dns() {
    let site = site().replace("name = 'db'", "name = 'db', backup = 'spare'");
    let site = site.replace("pool = [", "pool = [{ name = 'spare', mode = 'snat', dns = 'db.example.org' },");
    let config = parse("test", &site).unwrap();
    let records = ["10.0.0.7", "2001:db8::7", "10.0.0.102"];
    let records = records.map(|address| DnsRecord { address: address.parse().unwrap(), port: None, weight: 1 });
    let (backends, rejections) = backends_of_records(&config, &config.pools[0], None, &records);
    assert_eq!((backends.len(), rejections.len()), (1, 2), "{rejections:?}");
}

#[test]
fn each_error_is_reported_once_at_its_field() {
    let member = |id| format!("{{ name = 'n{id}', address = '192.0.2.{id}', interface = 'eth0' }},");
    let five = format!("member = [{}", [3, 4, 5].map(member).concat());
    let floating = "vip = [{ address = '10.0.0.101', advertise = 'floating' }, ";
    for (from, to, field, words) in [
        (", source = '10.0.0.102'", "", "service[0].pool", "for n2 (IPv4)"),
        ("name = 'plain'", "name = 'plain', mode = 'snat'", "service[0].pool", "for n2 (IPv6)"),
        ("member = [", "replication.enabled = false\nmember = [", "replication.enabled", "needs replication"),
        ("member = [", &five, "member[4]", "at most 4 nodes"),
        ("10.0.0.102", "192.0.2.2", "member[1].source", "the address of node n2"),
        ("10.0.0.102", "10.0.0.21", "member[1].source", "the address of backend db/b1"),
        ("10.0.0.102", "10.0.0.101", "member[1].source", "also the source address of n1"),
        ("'2001:db8::101'", "'10.0.1.1', '10.0.1.2', '10.0.1.3', '10.0.1.4'", "member[0].source", "more than 4"),
        ("2001:db8::101", "10.0.0.101", "member[0].source", "listed twice"),
        ("'10.0.0.102'", "['10.0.0.102', '10.0.0.101']", "member[1].source", "also the source address of n1"),
        ("ports = 5001", "ports = 53, one_reply = true", "service[1].one_reply", "UDP services only"),
        ("2001:db8::101", "fe80::1", "member[0].source", "link-local"),
        ("2001:db8::101", "2001:db8::10", "service[2].vip", "source address of n1"),
        ("vip = [", "vip = [{ address = '10.0.0.96/28' }, ", "vip[0].address", "source address of n1"),
        ("vip = [", floating, "vip[0].advertise", "source address of n1"),
        ("'tcp', ports = 5001", "'icmp'", "service[1].pool", "TCP and UDP only"),
    ] {
        let errors = parse("test", &site().replace(from, to)).unwrap_err();
        assert!(matches!(errors.list(), [one] if one.field == field && one.message.contains(words)), "{to}: {errors}");
    }
}
