//! Converts the configurations of keepalived and HAProxy to Redirector's node and cluster files. It opens no file
//! itself.
//!
//! ```text
//! texts ─ keepalived, haproxy ─ site ─ render + blanks ─ TOML
//!           └─ marks on statements: used, changed, not needed, lost ─ notes ─ report
//! ```
#![deny(unsafe_code)]

mod blanks;
mod haproxy;
mod keepalived;
mod notes;
mod render;
mod site;
mod source;
mod statement;
#[cfg(test)]
mod tests;
mod values;

use std::net::IpAddr;

use blanks::Blanks;
pub use haproxy::is_of_haproxy;
use redirector_config::{CLUSTER_FILE, Config, Diagnostics};
pub use site::node_name;
use site::{DEFAULT_INTERFACE, Pool, Probe, Role, Site};
pub use source::{Environment, Include, Source};
use statement::Outcome;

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
    /// The systemd units of the programs whose files were read.
    pub units: Vec<&'static str>,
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

/// Converts the keepalived.conf of one or more nodes, the files of HAProxy, or both. `addresses` are those of the first
/// nodes, and `key` is the cluster's.
pub fn convert(
    sources: &[Source],
    include: Include<'_>,
    environment: Environment<'_>,
    addresses: &[IpAddr],
    key: &str,
) -> Converted {
    let (of_haproxy, of_keepalived): (Vec<_>, Vec<_>) = sources.iter().cloned().partition(is_of_haproxy);
    let parsed = keepalived::syntax::parse(&of_keepalived, include);
    let proxies = haproxy::parse(&of_haproxy, environment);
    let (mut site, hooks) = keepalived::read_site(&parsed, addresses, |site, vrrp| {
        haproxy::add_services(site, &proxies, vrrp, include);
    });
    if site.members.is_empty() && !site.snat_families.is_empty() {
        site.members.push(addresses.first().copied());
    }
    let tasks = [blanks::tasks(&site), tasks(&site)].concat();
    if site.interfaces.is_empty() {
        site.interfaces.push(DEFAULT_INTERFACE.to_owned());
    }

    let notes = [keepalived::notes(&parsed), haproxy::notes(&proxies)].concat();
    let report = notes::report(&notes);
    let units = [("keepalived", &of_keepalived), ("haproxy", &of_haproxy)];
    let units: Vec<&str> = units.into_iter().filter(|(_, files)| !files.is_empty()).map(|(unit, _)| unit).collect();
    let heading = format!("Converted from {}.", units.join(" and "));
    let cluster = |blanks| format!("# {heading}\n{}\n{}", site.cluster_file(blanks), lines("# ", &report));
    let node_text = |index: usize| {
        let (heading, hooks) = match parsed.nodes.get(index) {
            Some(node) => (format!("Converted from {}.", node.word(0)), hooks.get(index)),
            None if site.files == 0 => (heading.clone(), None),
            None => ("The file of this node was not converted. It has the hooks of lb1.".to_owned(), hooks.first()),
        };
        lines("# ", &[heading]) + &site.node_file(index + 1, key, hooks.map_or(&[], Vec::as_slice))
    };
    Converted {
        filled_cluster: cluster(Blanks::Filled),
        nodes: (0..site.members.len().max(1)).map(node_text).collect(),
        cluster: cluster(Blanks::Marked),
        report: lines("", &report),
        losses: notes.iter().filter(|note| note.outcome == Outcome::Lost).count(),
        differences: notes.iter().filter(|note| note.outcome == Outcome::Changed).count(),
        has_all_files: site.files == 0 || site.files >= site.members.len(),
        tasks,
        units,
        has_vips: !site.vips.is_empty(),
    }
}

/// Converts any bytes and checks the result, for fuzzing. Every `include` finds the same file again.
///
/// # Panics
/// Only if it has found a bug.
pub fn fuzz(bytes: &[u8]) {
    let sources = [Source { path: "keepalived.conf".into(), text: String::from_utf8_lossy(bytes).into_owned() }];
    let converted = convert(&sources, &|_| Ok(sources.to_vec()), &|_| None, &[], "000102030405060708090a0b0c0d0e0f");
    assert!(converted.report.chars().all(|c| c == '\n' || !c.is_control()));
    if let Err(errors) = converted.check() {
        assert!(!errors.to_string().is_empty());
    }
}

/// Returns what the files cannot tell, and what the user should know before the first start.
fn tasks(site: &Site) -> Vec<String> {
    let has_vip = |is_wanted: fn(&Role) -> bool| site.vips.iter().any(|vip| is_wanted(&vip.role));
    let has_mode = |mode| site.pools.iter().any(|pool| pool.mode == mode);
    let tasks = [
        (site.interfaces.is_empty(), "The files name no interface: correct eth0 in the new files."),
        (
            site.members.len() > site.files && has_vip(|role| !matches!(role, Role::Routed | Role::OnLink)),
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
        (
            site.vips.iter().any(|vip| matches!(vip.role, Role::OnLink) && !vip.address.is_unspecified()),
            "The address of a `bind` is now a VIP, which no interface may have. If it is a node's own, choose another.",
        ),
        (
            has_mode("snat"),
            "If the backends have firewalls, allow the `source` addresses, and the nodes' own for probes.",
        ),
        (
            site.pools.iter().flat_map(Pool::probes).any(Probe::has_password),
            "Put each probe's password into its `password_file` on every node, readable only by root.",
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
