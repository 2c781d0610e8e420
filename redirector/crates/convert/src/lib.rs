//! Converts keepalived configurations to Redirector's node and cluster files. It opens no file itself.
//!
//! ```text
//! text ─ syntax ─ statements ─ members, lvs + checks, instances + vrrp + election + tracking, hooks ─ site ─ TOML
//!                     └─ marks: used, changed, not needed, lost ─ notes ─ report
//! ```
#![deny(unsafe_code)]

mod keepalived;
mod notes;
mod render;
mod site;
mod statement;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::net::IpAddr;

use keepalived::hooks::Hooks;
use keepalived::{instances, lvs, members, syntax, tracking, vrrp};
use redirector_config::{CLUSTER_FILE, Config, Diagnostics};
pub use site::node_name;
use site::{DEFAULT_INTERFACE, Hook, Role, Site, UNKNOWN_ADDRESS, Vip};
use statement::Outcome;
use syntax::Parsed;
pub use syntax::{Include, Source};

/// The result of a conversion.
pub struct Converted {
    /// The text of each node's file, in the order of the names.
    pub nodes: Vec<String>,
    /// The text of the cluster file. It ends with the report.
    pub cluster: String,
    /// The cluster file with a placeholder for each unknown address, so that the rest can be validated.
    filled_cluster: String,
    /// The lines that are not carried over as they are.
    pub report: String,
    /// The number of entries in the report that are real losses.
    pub losses: usize,
    /// The number of entries that are carried over with a difference.
    pub differences: usize,
    /// Whether the file of each node was read.
    pub has_all_files: bool,
    /// What the user must fill in or check.
    pub tasks: Vec<String>,
    /// Whether any VIP was converted.
    pub has_vips: bool,
}

impl Converted {
    /// Checks the new files as each node will read them.
    ///
    /// # Errors
    /// A node would reject its files. Returns all errors of the first such node.
    pub fn check(&self) -> Result<Vec<Config>, Diagnostics> {
        let mut configs = Vec::new();
        for (text, id) in self.nodes.iter().zip(1..) {
            let node = redirector_config::parse(&node_file(id), text)?;
            configs.push(redirector_config::merge(CLUSTER_FILE, &self.filled_cluster, &node)?);
        }
        Ok(configs)
    }
}

/// Returns the name of a node's file.
pub fn node_file(id: usize) -> String {
    if id == 1 { "node.toml".to_owned() } else { format!("node-{id}.toml") }
}

/// Converts the files of one or more nodes. `addresses` are those of the first nodes, and `key` is the cluster's.
pub fn convert(sources: &[Source], include: Include<'_>, addresses: &[IpAddr], key: &str) -> Converted {
    let parsed = syntax::parse(sources, include);
    let (mut site, hooks) = read_site(&parsed, addresses);
    let tasks = tasks(&site);
    if site.interfaces.is_empty() {
        site.interfaces.push(DEFAULT_INTERFACE.to_owned());
    }
    let notes = notes::collect(&parsed);
    let report = notes::report(&notes);
    let node_text = |index: usize| {
        let (heading, hooks) = match parsed.nodes.get(index) {
            Some(node) => (format!("Converted from {}.", node.word(0)), hooks.get(index)),
            None => ("The file of this node was not converted. It has the hooks of lb1.".to_owned(), hooks.first()),
        };
        lines("# ", &[heading]) + &site.node_file(index + 1, key, hooks.map_or(&[], Vec::as_slice))
    };
    let cluster = format!("# Converted from keepalived.\n{}\n{}", site.cluster_file(), lines("# ", &report));
    // 100::/64 is for packets that are discarded (RFC 6666).
    let fill = |text: String, id| text.replacen(UNKNOWN_ADDRESS, &format!("100::{id:x}"), 1);
    Converted {
        filled_cluster: (1..=site.members.len()).fold(cluster.clone(), fill),
        nodes: (0..site.members.len().max(1)).map(node_text).collect(),
        cluster,
        report: lines("", &report),
        losses: notes.iter().filter(|note| note.outcome == Outcome::Lost).count(),
        differences: notes.iter().filter(|note| note.outcome == Outcome::Changed).count(),
        has_all_files: site.files >= site.members.len(),
        tasks,
        has_vips: !site.vips.is_empty(),
    }
}

/// Converts any bytes and checks the result, for fuzzing. Every `include` finds the same file again.
///
/// # Panics
/// Only if it has found a bug.
pub fn fuzz(bytes: &[u8]) {
    let sources = [Source { path: "keepalived.conf".into(), text: String::from_utf8_lossy(bytes).into_owned() }];
    let converted = convert(&sources, &|_| Ok(sources.to_vec()), &[], "000102030405060708090a0b0c0d0e0f");
    assert!(converted.report.chars().all(|c| c == '\n' || !c.is_control()));
    if let Err(errors) = converted.check() {
        assert!(!errors.to_string().is_empty());
    }
}

/// Returns the site, and the hooks of each node that has a file.
fn read_site(parsed: &Parsed, addresses: &[IpAddr]) -> (Site, Vec<Vec<Hook>>) {
    let groups: Vec<_> = parsed.nodes.iter().zip(1..).flat_map(|(node, id)| instances::groups(id, node)).collect();
    let files = parsed.nodes.len();
    let mut site = Site::new(files, members::find(files, &groups, addresses));
    site.interfaces.extend(groups.iter().find_map(|group| group.interface.clone()));
    let mut hooks: Vec<Hooks<'_>> = parsed.nodes.iter().map(Hooks::new).collect();
    lvs::add_services(&mut site, &parsed.nodes, &groups, &mut hooks);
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

/// Returns what the files cannot tell, and what the user should know before the first start.
fn tasks(site: &Site) -> Vec<String> {
    let has_vip = |is_wanted: fn(&Role) -> bool| site.vips.iter().any(|vip| is_wanted(&vip.role));
    let has_mode = |mode| site.pools.iter().any(|pool| pool.mode == mode);
    let tasks = [
        (
            site.members.contains(&None),
            "Replace each FILL-IN in cluster.toml by the address of that node. Remove its [[member]] if it has another one.",
        ),
        (site.interfaces.is_empty(), "The files name no interface: correct eth0 in the new files."),
        (
            site.members.len() > site.files && has_vip(|role| !matches!(role, Role::Routed)),
            "The priority of a node without a file is a guess: check `nodes` and `preempt` of each VIP.",
        ),
        (
            has_vip(|role| matches!(role, Role::Routed)),
            "A virtual_server has an address of no vrrp_instance. Route it to the nodes, or set advertise = \"arp\".",
        ),
        (
            has_mode("nat") && !has_vip(|role| matches!(role, Role::Balanced { is_gateway: true, .. })),
            "Backends in mode \"nat\" must reply through the nodes. Add their gateway as a [[vip]] with advertise = \"arp\".",
        ),
        (has_mode("ipip") || has_mode("gue"), "Run `redirector run --decap` on the backends behind tunnels."),
        (
            !site.check_commands().is_empty() && site.check_user.as_deref().is_none_or(|user| user == "root"),
            "Probes run as root, as keepalived's scripts do on a host without the user keepalived_script. \
             Set another `check_user` if they allow it.",
        ),
    ];
    tasks.into_iter().filter(|(applies, _)| *applies).map(|(_, task)| task.to_owned()).collect()
}

/// Joins lines behind a prefix. Neither a terminal nor a TOML comment may get the control characters of the input.
fn lines(prefix: &str, lines: &[String]) -> String {
    lines.iter().map(|line| format!("{prefix}{}\n", line.replace(char::is_control, " "))).collect()
}
