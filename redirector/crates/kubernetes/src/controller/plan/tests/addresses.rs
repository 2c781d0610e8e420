//! Which addresses a Service gets, and when.

use super::*;

#[test]
fn new_service_gets_an_address_that_nothing_else_has_or_wants() {
    let mut site = Site::new(&["192.0.2.0/24", "2001:db8::/48"]);
    site.committed.reserved = from_value(json!(["192.0.2.4", "2001:db8::/64"])).unwrap();
    let status = |address: &str| from_value(json!({ "loadBalancer": { "ingress": [{ "ip": address }] } })).ok();
    site.apply("any", json!({ "ipFamilies": ["IPv6", "IPv4"] }));
    site.apply("external", json!({ "type": "ClusterIP", "externalIPs": ["192.0.2.8"] }));
    site.apply("asks", json!({ "loadBalancerIP": "192.0.2.5" }));
    site.apply("restored", json!({})).status = status("192.0.2.6");
    site.apply("foreign", json!({ "loadBalancerClass": "other" })).status = status("192.0.2.7");
    assert_eq!(site.commit(), Problems::new());
    assert_eq!(site.vips("any"), ["2001:db8:0:1::1", "192.0.2.9"]);
    assert_eq!(["asks", "restored", "foreign"].map(|name| site.vips(name).concat()), ["192.0.2.5", "192.0.2.6", ""]);
}

#[test]
fn address_that_only_looks_like_the_edge_of_a_subnet_is_given_last() {
    let mut site = Site::new(&["192.0.2.0", "192.0.2.255-192.0.3.1"]);
    site.committed.subnets = vec!["192.0.2.0/23".parse().unwrap()];
    for (name, expected) in [("a", "192.0.3.1"), ("b", "192.0.2.255"), ("c", "192.0.3.0"), ("d", "")] {
        site.apply(name, json!({}));
        site.commit();
        assert_eq!(site.vips(name).concat(), expected);
    }
}

#[test]
fn committed_address_outlives_other_ranges_and_a_wrong_edit() {
    let mut site = Site::new(&["192.0.2.10"]);
    site.apply("web", json!({}));
    site.commit();
    site.settings.pools[0].addresses = from_value(json!(["192.0.2.20"])).unwrap();
    site.resources.nodes.reverse();
    assert_eq!(site.plan().changes, []);

    site.apply("web", json!({ "loadBalancerIP": "192.0.2.254", "ports": [{ "port": 443 }] }));
    assert!(site.commit()["shop/web"].contains("outside the ranges"));
    assert_eq!(site.vips("web"), ["192.0.2.10"]);
    assert!(site.text("web").contains("443"));

    site.apply("web", json!({ "type": "ClusterIP" }));
    site.commit();
    assert!(site.committed.bundles.is_empty());
}

#[test]
fn refused_service_has_a_reason_and_no_address() {
    let mut site = Site::new(&["192.0.2.3-192.0.2.4"]);
    site.apply("good", json!({ "ipFamilies": ["IPv6", "IPv4"], "ipFamilyPolicy": "PreferDualStack" }));
    site.commit();
    for (fields, reason) in [
        (json!({}), "no IPv4 address is free"),
        (json!({ "loadBalancerIP": "192.0.2.3" }), "belongs to a host"),
        (json!({ "loadBalancerIP": "192.0.2.4" }), "belongs to another Service"),
        (json!({ "loadBalancerIP": "2001:db8::1" }), "ipFamilies"),
        (json!({ "loadBalancerIP": "web" }), "not an address"),
        (json!({ "ports": [{ "port": 9, "protocol": "SCTP" }] }), "neither TCP nor UDP"),
    ] {
        site.apply("bad", fields);
        assert!(site.commit()["shop/bad"].contains(reason), "{reason}");
        assert_eq!([site.vips("bad"), site.vips("good")].concat(), ["192.0.2.4"]);
    }
}

#[test]
fn source_ranges_of_one_family_close_the_other() {
    let mut site = Site::new(&["192.0.2.10", "2001:db8::10"]);
    site.apply("web", json!({ "ipFamilies": ["IPv4", "IPv6"], "loadBalancerSourceRanges": [" 10.1.2.3/8"] }));
    site.commit();
    assert!(site.text("web").contains("10.0.0.0/8") && !site.text("web").contains("tcp6"), "{}", site.text("web"));
}

#[test]
fn service_of_another_class_is_served_while_its_address_is_ours() {
    let mut site = Site::new(&["192.0.2.10-192.0.2.11"]);
    site.settings.default_class = false;
    for (published, expected) in [("192.0.2.10", "192.0.2.10"), ("192.0.2.11", "")] {
        let time = "2026-01-01T00:00:00Z";
        let condition =
            json!({ "type": ASSIGNED, "status": "True", "message": "192.0.2.10", "lastTransitionTime": time });
        let status = json!({ "loadBalancer": { "ingress": [{ "ip": published }] }, "conditions": [condition] });
        site.apply("web", json!({})).status = from_value(status).unwrap();
        site.commit();
        assert_eq!(site.vips("web").concat(), expected);
    }
}

#[test]
fn pool_serves_only_its_namespaces_and_only_on_request_if_it_is_manual() {
    let mut site = Site::new(&["192.0.2.10"]);
    let pools = [
        json!({ "name": "manual", "addresses": ["192.0.2.20"], "autoAssign": false }),
        json!({ "name": "bank", "addresses": ["192.0.2.30"], "namespaces": ["bank"] }),
        json!({ "name": "shop", "addresses": ["192.0.2.40"], "namespaces": ["shop"] }),
    ];
    site.settings.pools.extend(pools.map(|pool| from_value(pool).unwrap()));
    let names = ["a", "b", "c"];
    for name in names {
        site.apply(name, json!({}));
    }
    site.apply("thief", json!({ "loadBalancerIP": "192.0.2.30" }));
    assert!(site.commit()["shop/thief"].contains("outside the ranges"));
    assert_eq!(names.map(|name| site.vips(name).concat()), ["192.0.2.40", "192.0.2.10", ""]);

    for (pool, expected) in [("bank", "192.0.2.40"), ("manual", "192.0.2.20")] {
        site.annotate("a", json!({}), "redirector.lb/pool", pool);
        site.commit();
        assert_eq!(site.vips("a"), [expected]);
    }
}

#[test]
fn address_is_shared_with_the_same_key_and_other_ports() {
    const KEY: &str = "metallb.io/allow-shared-ip";
    let mut site = Site::new(&["192.0.2.10-192.0.2.20"]);
    let services = [("a", 80, "one"), ("b", 443, "one"), ("c", 80, "one"), ("d", 25, "two")];
    for (name, port, key) in services {
        site.annotate(name, json!({ "ports": [{ "port": port }] }), KEY, key);
    }
    assert_eq!(site.commit(), Problems::new());
    assert_eq!(
        services.map(|(name, ..)| site.vips(name).concat()),
        ["192.0.2.10", "192.0.2.10", "192.0.2.11", "192.0.2.12"]
    );

    site.annotate("a", json!({ "ports": [{ "port": 443 }, { "port": 8080 }] }), KEY, "one");
    assert_eq!(site.run_round().into_keys().collect::<Vec<_>>(), ["shop/a"]);
    assert!(site.vips("a").is_empty() && site.text("b").contains("[443]"));
    site.commit();
    assert_eq!(site.vips("a"), ["192.0.2.11"]);
}

#[test]
fn pending_service_takes_no_port_from_one_that_is_adopted() {
    let mut site = Site::new(&["192.0.2.10"]);
    site.annotate("served", json!({}), "redirector.lb/sharing-key", "key");
    let status = json!({ "loadBalancer": { "ingress": [{ "ip": "192.0.2.10" }] } });
    Arc::make_mut(&mut site.resources.services[0]).status = from_value(status).unwrap();
    site.annotate("pending", json!({ "loadBalancerIP": "192.0.2.10" }), "redirector.lb/sharing-key", "key");
    assert_eq!(site.commit().into_keys().collect::<Vec<_>>(), ["shop/pending"]);
}

#[test]
fn new_address_is_published_once_all_nodes_have_it_or_one_stays_late() {
    for (late_nodes, seconds) in [(Vec::new(), 0), (vec!["w2".to_owned()], 60)] {
        let mut site = Site::new(&["192.0.2.10-192.0.2.11"]);
        site.committed.late_nodes = vec!["w2".to_owned()];
        site.apply("web", json!({}));
        site.commit();
        assert!(site.published("web").is_empty() && !site.text("web").contains("tcp"));
        assert!(site.note("web", Reason::Unavailable).contains("waits for the agent on w2"));

        site.committed.late_nodes = late_nodes;
        site.now += Duration::from_secs(seconds);
        site.commit();
        assert!(site.published("web") == "192.0.2.10" && site.text("web").contains("tcp"));
    }
}

#[test]
fn new_port_opens_once_all_nodes_can_install_it() {
    let mut site = Site::new(&["192.0.2.10"]);
    site.apply("web", json!({}));
    site.commit();
    site.apply("web", json!({ "ports": [{ "port": 80 }, { "port": 443 }] }));
    for (late_nodes, ports) in [(vec!["w2".to_owned()], "[80]"), (Vec::new(), "[80, 443]")] {
        site.committed.late_nodes = late_nodes;
        site.commit();
        assert!(site.text("web").contains(ports));
    }
}

#[test]
fn address_for_which_a_host_answers_is_never_published() {
    let mut site = Site::new(&["192.0.2.10-192.0.2.13"]);
    site.report("vip-conflict", "192.0.2.10");
    site.report("vip-conflict", "192.0.2.13");
    let external = from_value(json!({ "type": "ExternalIP", "address": "192.0.2.11" })).unwrap();
    site.node_status(1).addresses.as_mut().unwrap().push(external);
    site.apply("any", json!({}));
    site.apply("asks", json!({ "loadBalancerIP": "192.0.2.13" }));
    site.commit();
    site.commit();
    assert_eq!([site.published("any"), site.published("asks")], ["192.0.2.12", ""]);
    assert!(site.note("asks", Reason::Unavailable).contains("vip-conflict of 192.0.2.13"));

    // A host that answers later takes no address from the clients.
    site.findings.problems.clear();
    site.report("vip-conflict", "192.0.2.12");
    site.commit();
    assert_eq!([site.published("any"), site.published("asks")], ["192.0.2.12", "192.0.2.13"]);
}

#[test]
fn service_gives_its_address_to_a_node_that_joins_with_it() {
    let mut site = Site::new(&["192.0.2.4-192.0.2.5"]);
    site.apply("web", json!({}));
    site.commit();
    site.add_node(4);
    assert!(site.commit()["shop/web"].contains("192.0.2.4 belongs to a host"));
    assert_eq!(site.published("web"), "192.0.2.5");
    assert!(site.plan().skipped_nodes.is_empty());
}

#[test]
fn service_stays_served_without_valid_settings() {
    let mut site = Site::new(&["192.0.2.10"]);
    site.apply("web", json!({}));
    site.commit();
    let fault = SettingsFault { config_map: None, note: "a typo".to_owned() };
    site.settings = Settings { fault: Some(fault), ..Settings::default() };
    assert_eq!(site.plan().changes, []);
    assert!(site.note("web", Reason::Refused).starts_with("a typo"));
}
