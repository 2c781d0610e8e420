//! Checks of floating VIPs: their nodes, their VIP groups, and that they have no service.

use std::collections::{HashMap, HashSet};

use crate::parse::diagnostic::DiagnosticCollector;
use crate::{Advertise, Config, Prefix, VipConfig};

pub(super) fn check(config: &Config, errors: &DiagnosticCollector) {
    for (index, vip) in config.vips.iter().enumerate().filter(|(_, vip)| !vip.nodes.is_empty()) {
        check_nodes(config, vip, &format!("vip[{index}].nodes"), errors);
    }

    let floating = config.vips.iter().enumerate().filter(|(_, vip)| vip.advertise == Advertise::Floating);
    let by_address: HashMap<Prefix, &VipConfig> = floating.clone().map(|(_, vip)| (vip.address, vip)).collect();
    if by_address.is_empty() {
        return;
    }
    for (index, vip) in floating {
        let Some(first) = vip.follows else { continue };
        let (message, fix) = match by_address.get(&first) {
            None => (format!("there is no floating VIP {first}"), "write a [[vip]] with advertise = \"floating\""),
            Some(VipConfig { follows: Some(_), .. }) => {
                (format!("{first} follows a VIP itself"), "write the first VIP of the group, which has no `follows`")
            }
            Some(_) => continue,
        };
        errors.report(&format!("vip[{index}].follows"), message, fix);
    }

    for (index, service) in config.services.iter().enumerate().filter(|(_, one)| by_address.contains_key(&one.vip)) {
        let message = format!("{} is a floating VIP: its holder's own stack gets all packets", service.vip);
        let fix = "remove the service, or write advertise = \"arp\" in the [[vip]] to balance it";
        errors.report(&format!("service[{index}].vip"), message, fix);
    }
}

fn check_nodes(config: &Config, vip: &VipConfig, field: &str, errors: &DiagnosticCollector) {
    // A cluster's file without `[[member]]` keeps the running members, which only the agent knows.
    let are_members_known = !config.members.is_empty() || config.cluster.identity.is_none();
    let members = config.node_ids();
    let mut listed = HashSet::new();
    for name in &vip.nodes {
        if are_members_known && !config.id_of(name).is_some_and(|id| members.contains(&id)) {
            let fix = "correct the name, or list it after that host has joined";
            return errors.report(field, format!("no node of the cluster is called {name}"), fix);
        }
        if !listed.insert(name) {
            return errors.report(field, format!("node {name} is listed twice"), "list each node once");
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::parse;

    #[test]
    fn errors_of_floating_vips_name_their_field() {
        let node = "[node]\nname = 'lb1'\n[[interface]]\nname = 'eth0'\n";
        let floating = "advertise = \"floating\"";
        let first = format!("[[vip]]\naddress = \"192.0.2.1\"\n{floating}\n");
        let service = "[[service]]\nname = \"s\"\nvip = \"192.0.2.1\"\nprotocol = \"tcp\"\nports = 80\npool = \"p\"\n\
                       [[pool]]\nname = \"p\"\n[[pool.backend]]\nname = \"b\"\naddress = \"10.0.0.1\"";
        for (second, expected) in [
            (format!("{floating}\nnodes = ['lb1']\npreempt = true\n[vip.probe]\nkind = \"http\""), None),
            (format!("{floating}\nfollows = \"192.0.2.1\"\ninterface = \"eth0\""), None),
            (format!("{floating}\nnodes = ['lb2']"), Some("vip[1].nodes")),
            (format!("{floating}\nnodes = ['lb1', 'lb1']"), Some("vip[1].nodes")),
            (format!("{floating}\nnodes = []"), Some("vip[1].nodes")),
            (format!("{floating}\nfollows = \"192.0.2.9\""), Some("vip[1].follows")),
            (format!("{floating}\nfollows = \"192.0.2.2\""), Some("vip[1].follows")),
            (format!("{floating}\nfollows = \"192.0.2.1\"\npreempt = true"), Some("vip[1].preempt")),
            (format!("{floating}\ndefault_action = \"drop\""), Some("vip[1].default_action")),
            (format!("{floating}\n[vip.probe]\nkind = \"neighbour\""), Some("vip[1].probe")),
            (format!("{floating}\n[vip.probe]\nkind = \"http\"\ntarget = \"vip\""), Some("vip[1].probe")),
            ("advertise = \"arp\"\npreempt = true".to_owned(), None),
            ("advertise = \"route\"\npreempt = true".to_owned(), Some("vip[1].preempt")),
            (format!("{floating}\nprefix_length = 24"), None),
            (format!("{floating}\nprefix_length = 64"), Some("vip[1].prefix_length")),
            ("advertise = \"arp\"\nnodes = ['lb1']".to_owned(), None),
            ("advertise = \"arp\"\nnodes = ['lb2']".to_owned(), Some("vip[1].nodes")),
            ("advertise = \"route\"\nnodes = ['lb1']".to_owned(), Some("vip[1].nodes")),
            (service.to_owned(), Some("service[0].vip")),
        ] {
            let text = format!("{node}{first}[[vip]]\naddress = \"192.0.2.2\"\n{second}\n");
            let diagnostics = parse("test", &text).err();
            let fields: Vec<&str> =
                diagnostics.iter().flat_map(|all| all.list()).map(|one| one.field.as_str()).collect();
            assert_eq!(fields, Vec::from_iter(expected), "{second}");
        }
    }
}
