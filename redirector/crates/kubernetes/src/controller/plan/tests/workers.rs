//! Which workers a Service gets, and which Events.

use k8s_openapi::jiff::Timestamp;

use super::*;
use crate::controller::survey::{SYNC_TIME, Way};
use crate::node::EXCLUDE_LABEL;

impl Site {
    /// Returns a site with the Service `web`, and a ready pod on each of these workers.
    fn with_web(policy: &str, pods: &[usize]) -> Self {
        let mut site = Self::new(&["192.0.2.100"]);
        let ports = json!([{ "port": 80, "nodePort": 30080 }]);
        site.apply("web", json!({ "externalTrafficPolicy": policy, "healthCheckNodePort": 30000, "ports": ports }));
        site.set_pods(pods, &[]);
        site.commit();
        site
    }

    /// Returns a site where `web` has policy `Local`, and other pods for each of its two ports.
    fn with_named_ports(old: &[usize], new: &[usize]) -> Self {
        let mut site = Self::with_web("Local", &[]);
        let ports = json!([{ "name": "old", "port": 80 }, { "name": "new", "port": 81 }]);
        site.apply("web", json!({ "externalTrafficPolicy": "Local", "ports": ports }));
        let slices = [("old", old), ("new", new)].map(|(port, pods)| {
            site.set_pods(pods, &[]);
            let mut slice = site.resources.slices.remove(0);
            Arc::make_mut(&mut slice).ports = from_value(json!([{ "name": port }])).unwrap();
            slice
        });
        site.resources.slices = slices.into();
        site
    }

    fn set_pods(&mut self, ready: &[usize], terminating: &[usize]) {
        let mut endpoints =
            vec![json!({ "addresses": ["10.1.0.1"], "nodeName": "w2", "conditions": { "ready": false } })];
        for (index, worker) in ready.iter().chain(terminating).enumerate() {
            endpoints.push(json!({
                "addresses": [format!("10.0.{worker}.{index}")],
                "nodeName": format!("w{worker}"),
                "conditions": { "ready": index < ready.len(), "terminating": index >= ready.len() },
            }));
        }
        let metadata = json!({ "namespace": "shop", "labels": { "kubernetes.io/service-name": "web" } });
        let slice = json!({ "metadata": metadata, "addressType": "IPv4", "ports": [{}], "endpoints": endpoints });
        self.resources.slices = vec![Arc::new(from_value(slice).unwrap())];
    }

    /// Sets the ways of w1 and up.
    fn set_ways(&mut self, ways: &[Way]) {
        let by_node = (1..).zip(ways).map(|(number, way)| (format!("w{number}"), *way));
        self.findings.ways.entry("shop.web".to_owned()).or_default().by_node = by_node.collect();
    }

    fn set_condition(&mut self, number: usize, kind: &str, status: &str) {
        let conditions = self.node_status(number).conditions.as_mut().unwrap();
        conditions.retain(|condition| condition.type_ != kind);
        conditions.push(from_value(json!({ "type": kind, "status": status })).unwrap());
    }

    /// Returns the backends of `web`. Draining ones are in brackets.
    fn backends(&self) -> String {
        let tables: Value = toml::from_str(self.text("web")).unwrap();
        list(tables["pool"][0]["backend"].as_array().unwrap().iter().map(|backend| {
            let name = backend["name"].as_str().unwrap();
            if backend["state"] == "active" { name.to_owned() } else { format!("({name})") }
        }))
    }

    fn settled_backends(&mut self) -> String {
        self.commit();
        self.backends()
    }
}

#[test]
fn controller_suspects_its_own_node_if_that_is_the_outlier() {
    use Way::{Broken, Open};
    let suspects = |site: &Site| own_fault("w1", &site.settings, &site.resources, &site.committed, &site.findings);
    for (ways, is_suspect) in [
        (&[Open, Broken, Broken][..], true),
        (&[Open, Open, Broken], false),
        (&[Open, Broken], false),
        (&[Broken, Broken, Broken], false),
    ] {
        let mut site = Site::with_web("Local", &[1, 2, 3]);
        site.set_ways(ways);
        assert_eq!(suspects(&site).is_some(), is_suspect, "{ways:?}");
    }

    let mut site = Site::new(&["192.0.2.100", "2001:db8::100"]);
    site.committed.subnets.pop();
    site.report("link-faulty", "w2");
    assert_eq!(suspects(&site), None, "no Node has IPv6");
    let address = from_value(json!({ "type": "InternalIP", "address": "2001:db8::2" })).unwrap();
    site.node_status(2).addresses.as_mut().unwrap().push(address);
    assert!(suspects(&site).is_some());
}

#[test]
fn traffic_crosses_only_nodes_with_a_ready_pod() {
    for policy in ["Cluster", "Local"] {
        let mut site = Site::with_web(policy, &[1, 3]);
        site.add_node(4);
        assert_eq!(site.settled_backends(), "w1, w3");
        assert!(site.plan().problems.is_empty());
    }
}

#[test]
fn port_with_policy_local_gets_only_workers_with_a_pod_for_it() {
    for (with_new, backends, pools) in [(2, "w2", "shop.web"), (3, "w1, w2", "shop.web.old, shop.web.new")] {
        let mut site = Site::with_named_ports(&[1, 2], &[with_new]);
        assert_eq!(site.settled_backends(), backends);
        assert_eq!(list(site.committed.bundles["shop/web"].pool_names()), pools);
    }
}

#[test]
fn no_worker_is_blamed_for_a_port_without_a_ready_pod() {
    let mut site = Site::with_named_ports(&[1], &[]);
    site.committed.ejected.push("shop.web/w1".to_owned());
    assert_eq!(site.settled_backends(), "w1");
    assert!(site.note("web", Reason::Unavailable).contains("its port 81"));
    assert!(site.findings.failed_clients.is_empty());
}

#[test]
fn node_that_is_not_ready_or_has_no_network_is_skipped_unless_all_are() {
    for (condition, status) in [("Ready", "False"), ("Ready", "Unknown"), ("NetworkUnavailable", "True")] {
        let mut site = Site::with_web("Cluster", &[1, 2]);
        for (number, expected) in [(1, "w2"), (2, "w3"), (3, "w1, w2")] {
            site.set_condition(number, condition, status);
            assert_eq!(site.settled_backends(), expected, "{condition}");
        }
        assert!(site.note("web", Reason::Unavailable).contains("not ready"));
    }
}

#[test]
fn worker_is_evaluated_by_its_way_to_the_pods() {
    use Way::{Broken, Open, Partial};
    for (policy, pods, ways, backends, reason, note) in [
        ("Cluster", &[1, 2][..], &[Broken, Open][..], "w2", Reason::Degraded, "node port of w1 reaches"),
        ("Cluster", &[1, 2], &[Partial, Open], "(w1), w2", Reason::Degraded, "through w1 reach"),
        ("Cluster", &[1, 2], &[Partial, Partial], "w1, w2, (w3)", Reason::Degraded, "through w1, w2 reach"),
        ("Cluster", &[1], &[Broken, Open], "w2, (w3)", Reason::Degraded, "of w1 reaches"),
        ("Cluster", &[1], &[Broken, Broken, Broken], "w1", Reason::Unavailable, "of w1, w2, w3 reaches"),
        ("Local", &[1, 2], &[Broken, Open], "w2", Reason::Degraded, "of w1 reaches"),
        ("Local", &[1], &[Broken], "w1", Reason::Unavailable, "of w1 reaches"),
    ] {
        let mut site = Site::with_web(policy, pods);
        site.set_ways(ways);
        assert_eq!(site.settled_backends(), backends, "{policy} {ways:?}");
        assert!(site.note("web", reason).contains(note), "{policy} {ways:?}");
        assert!(site.plan().checks["shop.web"].targets.contains_key("w1"), "it could never return");
    }
}

#[test]
fn worker_behind_a_firewall_keeps_its_connections_and_is_reported() {
    let mut site = Site::with_web("Cluster", &[1, 2]);
    site.findings.health_ports.failing.insert("w1".to_owned());
    assert_eq!(site.settled_backends(), "(w1), w2");
    assert!(site.note("web", Reason::Degraded).contains("port 10256 fails on w1"));

    let mut site = Site::with_web("Local", &[1, 2]);
    site.committed.bundles.get_mut("shop/web").unwrap().down.push("w1".to_owned());
    assert!(site.note("web", Reason::Degraded).contains("port 30000 fails on w1"));
}

#[test]
fn worker_that_has_missed_an_edit_is_avoided() {
    let [old_sync, new_sync, seen_at, now] = [1, 5, 6, 9].map(|second| Timestamp::from_second(second).unwrap());
    for (fields, address_before, expected) in [
        (json!({ "ports": [{ "port": 80 }, { "port": 7, "protocol": "UDP" }] }), "192.0.2.100", "w2"),
        (json!({ "loadBalancerSourceRanges": ["10.0.0.0/8"] }), "192.0.2.100", "w2"),
        (json!({}), "192.0.2.101", "w2"),
        (json!({ "loadBalancerIP": "192.0.2.100" }), "192.0.2.100", "w1, w2"),
    ] {
        let mut site = Site::with_web("Cluster", &[1, 2]);
        // Another balancer has written this status. Adopting its address changes no rule.
        let status = json!({ "loadBalancer": { "ingress": [{ "ip": address_before }] } });
        site.apply("web", json!({})).status = from_value(status).unwrap();
        site.findings.edits.track(&site.resources.services, old_sync);
        site.apply("web", fields);
        site.commit();
        site.findings.edits.track(&site.resources.services, seen_at);
        site.findings.health_ports.checked_at = now;
        site.findings.health_ports.synced_at = [("w1".into(), old_sync), ("w2".into(), new_sync)].into();
        assert_eq!(site.settled_backends(), expected);
        assert_eq!(site.note("web", Reason::Degraded).contains("w1 has not applied"), expected == "w2");
    }
}

#[test]
fn member_with_a_faulty_link_is_avoided_and_reported() {
    let mut site = Site::with_web("Cluster", &[1, 2]);
    site.report("link-faulty", "w1");
    assert_eq!(site.settled_backends(), "w2");
    assert!(site.note("web", Reason::Degraded).contains("the link of w1"));
}

#[test]
fn worker_whose_clients_fail_is_avoided_for_a_while() {
    let mut site = Site::with_web("Local", &[1, 2]);
    site.report("connections-fail", "shop.web/w1");
    assert_eq!(site.settled_backends(), "w1, w2", "a single client can cause this report");
    site.committed.ejected.push("shop.web/w1".to_owned());
    assert_eq!(site.settled_backends(), "w2");

    // The leader's own Node drops what it should forward.
    let mut site = Site::with_web("Cluster", &[1, 2, 3]);
    site.set_ways(&[Way::Open, Way::Partial, Way::Partial]);
    assert_eq!(site.settled_backends(), "w1, (w2), (w3)");
    site.report("connections-fail", "shop.web");
    assert_eq!(site.settled_backends(), "w2, w3");

    site.findings.problems.clear();
    site.now += Duration::from_secs(600);
    assert_eq!(site.settled_backends(), "w1, (w2), (w3)");
}

#[test]
fn repaired_worker_is_not_blamed_for_earlier_failures() {
    let mut site = Site::with_web("Cluster", &[1]);
    site.report("connections-fail", "shop.web");
    for (way, expected) in [(Way::Open, "w2, w3"), (Way::Broken, "w2, w3"), (Way::Open, "w1")] {
        site.set_ways(&[way, Way::Open, Way::Open]);
        assert_eq!(site.settled_backends(), expected);
    }

    site.now += Duration::from_secs(20);
    assert_eq!(site.settled_backends(), "w2, w3", "a report that lasts has another cause");
}

#[test]
fn service_without_tcp_avoids_a_worker_that_fails_most_others() {
    let mut site = Site::with_web("Cluster", &[1, 2]);
    site.apply("web", json!({ "ports": [{ "port": 53, "protocol": "UDP", "nodePort": 30053 }] }));
    for (other, way, expected) in [("a", Way::Broken, "w2"), ("b", Way::Open, "w2"), ("c", Way::Open, "w1, w2")] {
        let ways = site.findings.ways.entry(other.to_owned()).or_default();
        ways.families.insert("IPv4");
        ways.by_node.insert("w1".to_owned(), way);
        assert_eq!(site.settled_backends(), expected);
    }
}

#[test]
fn failed_clients_of_another_service_count_only_if_no_other_node_explains_them() {
    for (policy, way, expected) in [
        ("Local", None, "w2"),
        ("Cluster", Some(Way::Open), "w2"),
        ("Cluster", Some(Way::Partial), "w1, w2"),
        ("Cluster", None, "w1, w2"),
    ] {
        let mut site = Site::with_web("Local", &[1, 2]);
        site.apply("web", json!({ "externalTrafficPolicy": "Local" }));
        site.apply("other", json!({ "externalTrafficPolicy": policy }));
        let ways = site.findings.ways.entry("shop.other".to_owned()).or_default();
        ways.by_node.extend(way.map(|way| ("w1".to_owned(), way)));
        site.committed.ejected.push("shop.other/w1".to_owned());
        assert_eq!(site.settled_backends(), expected, "{policy} {way:?}");
    }
}

#[test]
fn workers_of_a_service_with_affinity_do_not_follow_its_pods() {
    let mut site = Site::with_web("Cluster", &[1]);
    (4..=9).for_each(|number| site.add_node(number));
    site.apply("web", json!({ "sessionAffinity": "ClientIP", "ports": [{ "port": 80, "nodePort": 30080 }] }));
    site.set_ways(&[Way::Open; 9]);
    let before = site.settled_backends();
    site.set_pods(&[2, 5, 8], &[]);
    assert_eq!(site.settled_backends(), before);
    assert_eq!(before.matches('w').count(), 4);
}

#[test]
fn worker_with_only_terminating_pods_drains_once_another_one_is_admitted() {
    let mut site = Site::with_web("Local", &[1]);
    for (ready, expected) in [(&[][..], "w1"), (&[3, 3], "w1, w3"), (&[3, 3], "(w1), w3")] {
        site.set_pods(ready, &[1]);
        site.run_round();
        assert_eq!(site.backends(), expected);
    }
    assert!(site.text("web").contains("weight = 2"));
}

#[test]
fn worker_with_its_first_pod_waits_for_both_families_while_another_one_serves() {
    for (terminating, at_first, later) in [(&[1][..], "w1, (w3)", "(w1), w3"), (&[], "w3", "w3")] {
        let mut site = Site::with_web("Local", &[1]);
        site.apply("web", json!({ "externalTrafficPolicy": "Local", "ipFamilies": ["IPv4", "IPv6"] }));
        site.set_pods(&[3], terminating);
        assert_eq!(site.settled_backends(), at_first);
        site.findings.first_pods.values_mut().for_each(|seen_at| *seen_at = Instant::now() - SYNC_TIME);
        assert_eq!(site.settled_backends(), later);
        assert!(site.findings.first_pods.is_empty());
    }
}

#[test]
fn cordoned_worker_drains_unless_all_with_a_pod_are_cordoned() {
    let mut site = Site::with_web("Cluster", &[1, 2]);
    for (number, expected) in [(1, "(w1), w2"), (2, "w1, w2")] {
        site.node(number).spec = from_value(json!({ "unschedulable": true })).unwrap();
        assert_eq!(site.settled_backends(), expected);
    }
}

#[test]
fn control_plane_gets_traffic_only_without_other_nodes() {
    let mut site = Site::with_web("Cluster", &[1]);
    for label in [EXCLUDE_LABEL, "node-role.kubernetes.io/control-plane"] {
        site.node(1).labels_mut().insert(label.to_owned(), String::new());
    }
    assert_eq!(site.settled_backends(), "w2, w3");
    site.resources.nodes.truncate(1);
    assert_eq!(site.settled_backends(), "w1");
}

#[test]
fn excluded_node_keeps_only_a_service_that_has_no_other_worker() {
    let mut site = Site::with_web("Local", &[1]);
    site.node(1).labels_mut().insert(EXCLUDE_LABEL.to_owned(), String::new());
    for (pods, backends, reason) in
        [(&[1][..], "w1", Some(Reason::Degraded)), (&[1, 2], "w2", None), (&[1], "none", Some(Reason::Unavailable))]
    {
        site.set_pods(pods, &[]);
        assert_eq!(site.settled_backends(), backends);
        assert_eq!(site.plan().problems.into_keys().map(|(_, reason)| reason).next(), reason);
    }
}

#[test]
fn node_with_an_unusable_address_is_skipped() {
    let mut site = Site::with_web("Cluster", &[1, 2, 3]);
    for address in ["198.51.100.1", "192.0.2.1", ""] {
        site.node_status(3).addresses = from_value(json!([{ "type": "InternalIP", "address": address }])).unwrap();
        assert_eq!(site.settled_backends(), "w1, w2", "{address}");
        assert_eq!(site.plan().skipped_nodes[0].0.name_any(), "w3");
    }
}

#[test]
fn problem_of_the_status_is_an_event_of_the_services_that_it_concerns() {
    for (kind, subject, expected) in [
        ("service-down", "shop.web.tcp", Some(Reason::Unavailable)),
        ("vip-not-held", "192.0.2.100", Some(Reason::Unavailable)),
        ("connections-fail", "shop.web", Some(Reason::Degraded)),
        ("any-other-kind", "shop.web/w1", Some(Reason::Degraded)),
        ("backend-down", "shop.web/w2", None),
        ("node-overloaded", "w3", Some(Reason::Degraded)),
        ("service-down", "shop.web2.tcp", None),
        ("vip-conflict", "192.0.2.101", None),
        ("agent-down", "w1", None),
    ] {
        let mut site = Site::with_web("Local", &[1]);
        site.report(kind, subject);
        assert_eq!(site.plan().problems.into_keys().map(|(_, reason)| reason).next(), expected, "{kind} {subject}");
    }
}

#[test]
fn no_worker_is_blamed_for_terminating_pods() {
    let mut site = Site::with_web("Local", &[1]);
    site.set_pods(&[], &[1]);
    site.report("service-down", "shop.web.tcp");
    site.report("backend-down", "shop.web/w1");
    assert_eq!(list(site.plan().problems.values()), "it has no ready endpoint, only terminating pods");
}
