//! Reads keepalived.conf.
//!
//! ```text
//! text ─ syntax ─ statements ─ members, lvs + checks, instances + vrrp + election + tracking, hooks ─ site
//! ```

mod checks;
mod election;
mod hooks;
mod instances;
mod keywords;
mod lvs;
mod mail;
mod members;
pub(crate) mod scripts;
pub(crate) mod syntax;
mod tracking;
mod vrrp;

use std::collections::BTreeSet;
use std::net::IpAddr;

use self::hooks::Hooks;
use self::syntax::Parsed;
use crate::notes::{self, Note};
use crate::site::{Hook, Role, Site, Vip};

/// Returns the site, and the hooks of each node that has a file.
///
/// `add_services` adds those of another program before the VIPs get their roles. It gets the addresses of VRRP.
pub(crate) fn read_site(
    parsed: &Parsed,
    addresses: &[IpAddr],
    add_services: impl FnOnce(&mut Site, &BTreeSet<IpAddr>),
) -> (Site, Vec<Vec<Hook>>) {
    let groups: Vec<_> = parsed.nodes.iter().zip(1..).flat_map(|(node, id)| instances::groups(id, node)).collect();
    let files = parsed.nodes.len();
    let mut site = Site::new(files, members::find(files, &groups, addresses));
    site.interfaces.extend(groups.iter().find_map(|group| group.interface.clone()));
    let mut hooks: Vec<Hooks<'_>> = parsed.nodes.iter().map(Hooks::new).collect();
    let vrrp = groups.iter().flat_map(|group| &group.addresses).map(|own| own.address).collect();
    lvs::add_services(&mut site, &parsed.nodes, &vrrp, &mut hooks);
    add_services(&mut site, &vrrp);
    vrrp::add_vips(&mut site, &groups);
    for address in site.services.iter().map(|service| service.vip).collect::<Vec<_>>() {
        site.add_vip(Vip { address, interface: None, prefix_length: None, role: Role::Routed });
    }
    let mut seen = BTreeSet::new();
    site.interfaces.retain(|name| seen.insert(name.clone()));
    for group in &groups {
        hooks[group.id - 1].add_group(&site, group);
    }
    for node in &parsed.nodes {
        tracking::mark_untracked(node);
        for globals in node.all("global_defs") {
            globals.mark_used();
            for unused in globals.all("script_user").into_iter().filter(|line| line.outcome().is_none()) {
                unused.mark_unneeded("no script runs as this user");
            }
        }
    }
    (site, hooks.into_iter().map(Hooks::finish).collect())
}

/// Returns the notes of the report, once the site is read.
pub(crate) fn notes(parsed: &Parsed) -> Vec<Note> {
    notes::collect(parsed.nodes.iter().flat_map(|node| &node.block).chain(&parsed.directives), &keywords::DIALECT)
}
