//! Checks of the members' source addresses, which pools in mode `snat` need.

use std::collections::HashMap;
use std::net::IpAddr;

use crate::parse::diagnostic::DiagnosticCollector;
use crate::{Advertise, Config, DefaultAction, Echo, MemberConfig};

/// Most nodes with source NAT. Every node must know every port binding, and a flow is sure to be replicated only to the
/// four nodes in its slot's list.
const MEMBERS_MAX: usize = 4;

/// Reports source addresses that are missing, or that have another use.
pub(super) fn check(config: &Config, errors: &DiagnosticCollector) {
    // Fields with errors have placeholder values, which would cause misleading errors here.
    if errors.has_any() {
        return;
    }
    let needed = needed_families(config);
    if needed.is_empty() && config.members.iter().all(|member| member.sources.is_empty()) {
        return;
    }
    if config.members.len() > MEMBERS_MAX {
        let message =
            format!("source NAT works with at most {MEMBERS_MAX} nodes, and there are {}", config.members.len());
        let fix = "remove a member, or use another mode than \"snat\" and no `source`; witnesses do not count";
        return errors.report(&format!("member[{MEMBERS_MAX}]"), message, fix);
    }

    if !config.replication.enabled && config.members.len() > 1 {
        let message = "source NAT needs replication: a node that takes a source address over must know its flows";
        errors.report("replication.enabled", message, "remove it, or use another mode than \"snat\" and no `source`");
    }

    check_missing_sources(config, &needed, errors);
    let mut owners = HashMap::new();
    for (index, member) in config.members.iter().enumerate() {
        for &source in &member.sources {
            if let Some(other) = owners.insert(source, &member.name) {
                let message = format!("{source} is also the source address of {other}");
                errors.report(&format!("member[{index}].source"), message, "give each member an address of its own");
            }
            check_other_uses(config, member, source, errors);
        }
    }
}

/// Returns one VIP of each family that has a service with source NAT.
fn needed_families(config: &Config) -> Vec<IpAddr> {
    let mut vips: Vec<IpAddr> = config.snat_services().map(|service| service.vip.address()).collect();
    vips.sort_unstable();
    vips.dedup_by_key(|vip| vip.is_ipv6());
    vips
}

/// Reports all missing source addresses in one error. It points at a service, because the text may have no
/// `[[member]]`.
fn check_missing_sources(config: &Config, needed: &[IpAddr], errors: &DiagnosticCollector) {
    let Some(service) = config.snat_services().next() else { return };
    let index = config.services.iter().position(|one| one.name == service.name).unwrap_or(0);
    let field = format!("service[{index}].pool");
    let value = if needed.len() == 1 { "\"ADDRESS\"" } else { "[\"IPV4\", \"IPV6\"]" };
    let choose = "choose unused addresses in the subnet by which the nodes reach the backends";

    // With a certificate, a file without members keeps the running ones, which only the agent knows.
    if config.members.is_empty() && config.cluster.identity.is_none() {
        let name = &config.node.name;
        let interface = config.first_interface();
        let message = format!("mode \"snat\" needs a source address for {name} ({})", families(needed));
        let fix = format!(
            "{choose}, and add [[member]] with name = {name:?}, this host's `address`, interface = {interface:?} and \
             source = {value}"
        );
        return errors.report(&field, message, fix);
    }

    let mut lacking = Vec::new();
    for member in &config.members {
        let missing: Vec<IpAddr> = needed.iter().copied().filter(|vip| member.source_for(*vip).is_none()).collect();
        if !missing.is_empty() {
            lacking.push(format!("{} ({})", member.name, families(&missing)));
        }
    }
    if !lacking.is_empty() {
        let message = format!("mode \"snat\" needs a source address for {}", lacking.join(", "));
        let fix = format!(
            "{choose}; add source = {value} to each [[member]], run `redirector set member NAME \
             'source={value}'`, or give `init` and `join` the option `--source`"
        );
        errors.report(&field, message, fix);
    }
}

fn families(addresses: &[IpAddr]) -> String {
    let names: Vec<&str> = addresses.iter().map(|address| if address.is_ipv6() { "IPv6" } else { "IPv4" }).collect();
    names.join(" and ")
}

/// Reports services and VIPs that would take the replies to a source address.
fn check_other_uses(config: &Config, member: &MemberConfig, source: IpAddr, errors: &DiagnosticCollector) {
    let message = format!("{source} is the source address of {}, and gets the replies of backends", member.name);
    for (index, _) in config.services.iter().enumerate().filter(|(_, service)| service.vip == source.into()) {
        let fix = "give the service another VIP, or the member another source";
        errors.report(&format!("service[{index}].vip"), &message, fix);
    }

    for (index, vip) in config.vips.iter().enumerate().filter(|(_, vip)| vip.address.contains(source)) {
        let (key, fix) = if !vip.address.is_single() {
            ("address", "choose a source address outside of this prefix")
        } else if vip.advertise == Advertise::Floating {
            ("advertise", "write \"arp\", \"route\" or \"none\"")
        } else if vip.default_action != DefaultAction::Drop {
            ("default_action", "remove it")
        } else if vip.icmp_echo == Echo::Pass {
            ("icmp_echo", "remove it")
        } else if vip.withdraw_when_down {
            ("withdraw_when_down", "remove it")
        } else {
            continue;
        };
        errors.report(&format!("vip[{index}].{key}"), &message, fix);
    }
}
