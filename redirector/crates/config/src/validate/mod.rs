//! Checks that concern more than one table.

pub(crate) mod addresses;
mod canary;
mod capacity;
pub(crate) mod detection_time;
mod floating;
pub(crate) mod foreign;
mod group;
mod members;
mod nat;
mod pools;
mod services;
mod snat;
pub(crate) mod warnings;

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fmt;
use std::hash::Hash;

use foldhash::fast::RandomState;

use super::parse::diagnostic::DiagnosticCollector;
use super::*;
use crate::model::local_names::LocalNames;

/// As [`check`], for a configuration that would replace `running`.
pub(super) fn check_against(config: &Config, running: &Config, errors: &DiagnosticCollector) {
    if !errors.has_any() && foreign::has_only_unknown_members(config, running) {
        foreign::report_unknown_members(config, running, errors);
    } else {
        check(config, errors);
    }
}

/// As [`check`], for a configuration without a text. The errors have no line numbers.
pub(super) fn check_without_text(config: &Config) -> Result<(), Diagnostics> {
    checked("", "", |_, errors, _| check(config, errors))
}

/// Reports what is wrong with the configuration as a whole.
pub(super) fn check(config: &Config, errors: &DiagnosticCollector) {
    if !config.is_witness() {
        check_interfaces(config, errors);
    }
    let names = config.hooks.iter().map(|hook| &hook.name);
    check_unique(errors, names, |i| format!("hook[{i}].name"), "give it a name of its own");
    members::check(config, errors);
    let vips = config.vips.iter().map(|vip| vip.address);
    check_unique(errors, vips, |i| format!("vip[{i}].address"), "remove one of the two");
    addresses::check(config, errors);
    addresses::check_backends(config, errors);
    check_advertise(config, errors);
    floating::check(config, errors);
    services::check(config, errors);
    canary::check(config, errors);
    nat::check(config, errors);
    snat::check(config, errors);
    group::check(config, errors);
    pools::check(config, errors);
    capacity::check(config, errors);
}

/// Reports values that occur twice, at their second place.
///
/// Formats the name of a field only if something is wrong: a large site has a hundred thousand fields.
fn check_unique<T: Eq + Hash + fmt::Display>(
    errors: &DiagnosticCollector,
    values: impl Iterator<Item = T>,
    field: impl Fn(usize) -> String,
    fix: &str,
) {
    let mut first = HashMap::with_hasher(RandomState::default());
    for (index, value) in values.enumerate() {
        if errors.has_any() && errors.has_error_at(&field(index)) {
            continue;
        }
        match first.entry(value) {
            Entry::Vacant(entry) => drop(entry.insert(index)),
            Entry::Occupied(mut entry) => {
                let line = errors.line(&field(entry.insert(index)));
                errors.report(&field(index), format!("{} is already used in line {line}", entry.key()), fix);
            }
        }
    }
}

fn check_interfaces(config: &Config, errors: &DiagnosticCollector) {
    if config.interfaces.is_empty() {
        let fix = "add [[interface]] with name = \"eth0\"";
        errors.report("interface", "there is no [[interface]] to receive packets", fix);
        return;
    }
    let names = config.interfaces.iter().map(|interface| &interface.name);
    check_unique(errors, names, |i| format!("interface[{i}].name"), "list each interface once");
    if errors.has_any() && (0..config.interfaces.len()).any(|i| errors.has_error_at(&format!("interface[{i}].name"))) {
        return;
    }
    let known: Vec<&str> = config.interfaces.iter().map(InterfaceConfig::shared_name).collect();
    check_unique(errors, known.iter(), |i| format!("interface[{i}].alias"), "give each interface an alias of its own");
    let local_names = LocalNames::of(config);
    for_each_interface_name(config, |field, name| {
        if local_names.get(name).is_none() {
            let name = name.shared();
            let fix = format!("write one of {}, or give an [[interface]] this `name` or `alias`", known.join(", "));
            errors.report(&field.to_string(), format!("there is no [[interface]] {name:?}"), fix);
        }
    });
}

/// Visits each interface name in the shared tables, with the path of its field.
pub(crate) fn for_each_interface_name(config: &Config, visit: impl Fn(fmt::Arguments<'_>, &InterfaceName)) {
    for (i, member) in config.members.iter().enumerate() {
        visit(format_args!("member[{i}].interface"), &member.interface);
        for (n, link) in member.links.iter().enumerate() {
            visit(format_args!("member[{i}].link[{n}].interface"), &link.interface);
        }
    }
    for (p, pool) in config.pools.iter().enumerate() {
        for (b, backend) in pool.backends.iter().enumerate() {
            for (i, path) in backend.paths.iter().enumerate() {
                if let Some(interface) = &path.interface {
                    visit(format_args!("pool[{p}].backend[{b}].path[{i}].interface"), interface);
                }
            }
        }
    }
    for (i, vip) in config.vips.iter().enumerate() {
        if let Some(interface) = &vip.interface {
            visit(format_args!("vip[{i}].interface"), interface);
        }
    }
}

/// Reports VIPs whose address or interface does not fit their `advertise`.
fn check_advertise(config: &Config, errors: &DiagnosticCollector) {
    for (index, vip) in config.vips.iter().enumerate() {
        if vip.has_holder() && !vip.address.is_single() {
            let message = format!("a VIP that one node holds needs a single address, and {} is a prefix", vip.address);
            let fix = "write advertise = \"route\", or each address as a [[vip]] of its own";
            errors.report(&format!("vip[{index}].advertise"), message, fix);
        }
        if !vip.has_holder() && vip.interface.is_some() {
            let message = "an interface is possible for advertise = \"arp\" or \"floating\" only";
            let fix = "add advertise = \"arp\", or remove it";
            errors.report(&format!("vip[{index}].interface"), message, fix);
        }
    }
}
