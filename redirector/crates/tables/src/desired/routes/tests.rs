use super::*;
use crate::desired::{DesiredTables, HostInterface, compile};

const FAR: &str = "address = \"203.0.113.5\"";

fn address(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// Returns a host on which eth0 and eth1 have an XDP program, and eth2 has none.
fn interfaces() -> Vec<Interface> {
    let all = [&["10.0.0.1", "10.5.0.1"][..], &["10.1.0.1"], &["10.2.0.1", "10.9.9.9"]];
    let interface = |(index, addresses): (u32, &[&str])| Interface {
        name: format!("eth{}", index - 1),
        index,
        addresses: addresses.iter().map(|text| (address(text), 24)).collect(),
        ..Interface::default()
    };
    (1..).zip(all).map(interface).collect()
}

fn site(mode: &str, backend: &str) -> Config {
    let text = format!(
        "interface = [{{ name = \"eth0\" }}, {{ name = \"eth1\" }}]\n\
         [[pool]]\nname = \"p\"\nmode = \"{mode}\"\nbackend = [{{ name = \"b\", {backend} }}]\n"
    );
    redirector_config::parse("test", &text).unwrap()
}

fn via(interface: u32, gateway: &str) -> Option<KernelRoute> {
    Some(KernelRoute { interface, gateway: gateway.parse().ok(), source: Some(address("10.9.9.9")) })
}

/// Completes a configuration. The kernel has this route to each host that it is asked for.
fn complete(config: &Config, route: Option<KernelRoute>, registry: &Registry) -> (Config, Vec<RouteError>) {
    let interfaces = interfaces();
    let network = HostNetwork::new(config, &interfaces);
    let routes = network.destinations().into_iter().map(|destination| (destination, route)).collect();
    let (config, errors) = network.complete(&routes, registry);
    (config.into_owned(), errors)
}

/// Returns interface, next hop and source of the only path.
fn shown(config: &Config) -> String {
    let path = &config.pools[0].backends[0].paths[0];
    let source = path.source.map_or("-".to_owned(), |source| source.to_string());
    format!("{} {} {source}", path.interface_on(config), path.next_hop())
}

#[test]
fn fields_that_are_not_set_come_from_subnets_and_routes() {
    let far = |path: &str| format!("{FAR}, path = [{{ {path} }}]");
    for (backend, expected) in [
        ("address = \"10.0.0.7\"".to_owned(), "eth0 10.0.0.7 -"),
        ("address = \"10.5.0.7\"".to_owned(), "eth0 10.5.0.7 10.5.0.1"),
        ("address = \"10.1.0.7\"".to_owned(), "eth1 10.1.0.7 -"),
        (FAR.to_owned(), "eth1 10.1.0.254 10.9.9.9"),
        (far("source = \"10.8.8.8\""), "eth1 10.1.0.254 10.8.8.8"),
        (far("next_hop = \"10.1.0.9\""), "eth1 10.1.0.9 -"),
        (far("next_hop = \"10.1.0.9\", interface = \"eth0\""), "eth0 10.1.0.9 -"),
        (far("vlan = 7"), "eth0 203.0.113.5 -"),
    ] {
        let (config, errors) = complete(&site("gue", &backend), via(2, "10.1.0.254"), &Registry::default());
        assert_eq!((shown(&config).as_str(), errors), (expected, Vec::new()), "{backend}");
    }
}

#[test]
fn new_path_without_a_usable_route_is_named() {
    for (mode, route, expected) in [
        ("l2", via(1, "10.0.0.254"), Some(UnusableReason::Router(address("10.0.0.254")))),
        ("l2", via(1, "on the segment"), None),
        ("gue", via(3, "10.2.0.254"), Some(UnusableReason::OtherInterface("eth2".to_owned()))),
        ("gue", None, Some(UnusableReason::NoRoute)),
    ] {
        let (_, mut errors) = complete(&site(mode, FAR), route, &Registry::default());
        assert_eq!(errors.pop().map(|error| error.reason), expected, "{mode} {route:?}");
    }
}

fn tables(config: &Config, interfaces: Vec<Interface>) -> DesiredTables {
    let link = |Interface { name, index, mac, addresses, .. }| {
        let addresses = addresses.into_iter().map(|(address, _)| address).collect();
        (name, HostInterface { index, mac, mtu: 1500, addresses, is_reachable: true, vlan: None, kernel_tag: None })
    };
    compile(config, [0; 16], &interfaces.into_iter().map(link).collect(), Registry::default()).unwrap()
}

#[test]
fn tunnel_keeps_its_source_while_the_host_has_it() {
    // The kernel lists the new address first, and its route chooses it.
    let source = |config: &Config, addresses: &[(&str, u8)], before: &DesiredTables| {
        let mut interfaces = interfaces();
        interfaces[0].addresses = addresses.iter().map(|(text, length)| (address(text), *length)).collect();
        let route = via(1, "10.0.0.254").map(|route| KernelRoute { source: Some(address(addresses[0].0)), ..route });
        order_addresses(&mut interfaces, config, before);
        let network = HostNetwork::new(config, &interfaces);
        let routes = network.destinations().into_iter().map(|destination| (destination, route)).collect();
        let tables = tables(&network.complete(&routes, &before.registry).0, interfaces.clone());
        (ip(&tables.paths.values().next().unwrap().local, false).to_string(), tables)
    };
    let old = ("10.0.0.1", 24);
    let new = ("10.0.0.9", 28);
    let by_hand = format!("{FAR}, path = [{{ interface = \"eth0\", next_hop = \"10.0.0.7\" }}]");
    for backend in ["address = \"10.0.0.7\"", FAR, &by_hand] {
        let config = site("gue", backend);
        let (_, running) = source(&config, &[old], &DesiredTables::default());
        let restarted = DesiredTables { registry: running.registry.clone(), ..DesiredTables::default() };
        for before in [running, restarted] {
            assert_eq!(source(&config, &[new, old], &before).0, old.0, "{backend}");
            assert_eq!(source(&config, &[new], &before).0, new.0, "{backend}");
        }
    }
    let text = format!(
        "interface = [{{ name = \"eth0\" }}]\nmember = [{{ name = \"n1\", address = \"10.0.0.1\", interface = \"eth0\" }}]\n\
         [node]\nid = 1\n[cluster]\nca = \"a\"\ncertificate = \"b\"\nprivate_key = \"c\"\n\
         key = \"000102030405060708090a0b0c0d0e0f\"\n\
         [[pool]]\nname = \"p\"\nmode = \"gue\"\nbackend = [{{ name = \"b\", {FAR} }}]\n"
    );
    let member = redirector_config::parse("test", &text).unwrap();
    assert_eq!(source(&member, &[new, old], &DesiredTables::default()).0, old.0, "the member's address");
}

#[test]
fn path_keeps_its_last_route_while_it_has_the_same_far_end() {
    let (first, _) = complete(&site("gue", FAR), via(2, "10.1.0.254"), &Registry::default());
    let registry = tables(&first, interfaces()).registry;
    for lost in [None, via(3, "10.2.0.254")] {
        assert_eq!(complete(&site("gue", FAR), lost, &registry), (first.clone(), Vec::new()));
    }
    assert_eq!(complete(&site("gue", "address = \"203.0.113.6\""), None, &registry).1.len(), 1);
    assert_eq!(complete(&site("l2", FAR), via(2, "10.1.0.254"), &registry).1.len(), 1);
}
