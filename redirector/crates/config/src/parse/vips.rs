//! Reads `[[vip]]`.

use super::probe;
use super::reader::Reader;
use super::values;
use crate::{Advertise, DefaultAction, Echo, VipConfig};

pub(super) fn vip(r: &mut Reader<'_>) -> VipConfig {
    let address = r.required("address", values::vip, "add address = \"192.0.2.1\" or a prefix");
    let fix = "write the names of members, the preferred one first, as in nodes = [\"lb1\", \"lb2\"]";
    let mut vip = VipConfig {
        address: address.unwrap_or(values::PLACEHOLDER_ADDRESS.into()),
        default_action: r.choice("default_action").unwrap_or(DefaultAction::Drop),
        icmp_echo: r.choice("icmp_echo").unwrap_or(Echo::Answer),
        advertise: r.choice("advertise").unwrap_or(Advertise::Auto),
        interface: r.parsed("interface", values::interface).map(Into::into),
        nodes: r.parsed_list("nodes", values::name, fix),
        preempt: r.flag("preempt").unwrap_or(false),
        withdraw_when_down: r.flag("withdraw_when_down").unwrap_or(false),
        last_resort: r.flag("last_resort").unwrap_or(false),
        follows: r.parsed("follows", values::vip),
        prefix_length: r.number("prefix_length", 1..=128),
        one_active: r.flag("one_active"),
        probe: probe::local(r),
        is_managed: false,
    };
    // A floating VIP is not balanced: the holder's kernel gets all its packets.
    if vip.advertise == Advertise::Floating {
        vip.default_action = DefaultAction::Pass;
        vip.icmp_echo = Echo::Pass;
    }
    reject_unsuitable_fields(r, &vip);
    vip
}

/// Reports the fields that make no sense with the VIP's `advertise`.
fn reject_unsuitable_fields(r: &Reader<'_>, vip: &VipConfig) {
    if vip.advertise == Advertise::Floating {
        let why = "has no effect: the holder's own stack gets all packets";
        reject(r, &["default_action", "icmp_echo"], why, "remove it");
        if vip.address.is_single() && vip.prefix_length > Some(vip.address.length()) {
            reject(r, &["prefix_length"], "is longer than the address", "write that of the subnet, such as 24");
        }
        if vip.follows.is_some() {
            let why = "belongs to the first VIP of the group";
            reject(r, &["nodes", "preempt", "last_resort"], why, "move it to that [[vip]]");
        }
    } else {
        let fields = ["follows", "prefix_length", "one_active", "probe", "last_resort"];
        reject(r, &fields, "is for floating VIPs only", "write advertise = \"floating\", or remove it");
    }
    if !vip.has_holder() {
        reject(r, &["nodes"], "is for VIPs that one node holds", "write advertise = \"arp\", or remove it");
    }
    if !vip.has_holder() && vip.advertise != Advertise::Auto {
        reject(r, &["preempt"], "is for VIPs that one node holds", "write advertise = \"arp\", or remove it");
    }
    if vip.advertise != Advertise::Route {
        reject(r, &["withdraw_when_down"], "is for VIPs with a route", "write advertise = \"route\", or remove it");
    }
}

/// Reports each of the fields `names` that the table has.
fn reject(r: &Reader<'_>, names: &[&str], why: &str, fix: &str) {
    for name in names.iter().filter(|name| r.has(name)) {
        r.report(name, format!("{name:?} {why}"), fix);
    }
}
