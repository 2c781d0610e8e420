//! Converts a `backend` or a `listen` to a pool, and perhaps its backup.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use super::checks::{self, Check};
use super::names::Names;
use super::proxies::{Key, Proxy, Server};
use super::values::{self, limited};
use super::{probes, servers};
use crate::render::{string, time};
use crate::site::{Backend, Balancing, Family, Host, Pool};
use crate::statement::Statement;

const SLOW_START_MAX: Duration = Duration::from_secs(3600);

/// What a backend section becomes.
pub(super) struct Target {
    /// The pool, and then its backup.
    pub(super) pools: Vec<Pool>,
    pub(super) balancing: Balancing,
    /// `None` if all servers have names.
    pub(super) family: Option<Family>,
    /// Whether a server has a port. A service of such a pool can have only one.
    pub(super) has_ports: bool,
}

/// What all pools have in common.
pub(super) struct Pools<'a> {
    pub(super) names: Names,
    /// No server may have one of these addresses.
    pub(super) vips: BTreeSet<IpAddr>,
    pub(super) resolvers: &'a BTreeMap<&'a str, Option<String>>,
}

/// A server that is carried over.
struct Member<'a> {
    server: &'a Server<'a>,
    backend: Backend,
}

impl Member<'_> {
    fn gets_flows(&self) -> bool {
        !self.backend.is_out && self.backend.weight > 0
    }
}

impl Pools<'_> {
    /// Converts a section. `only_port` is the port of its frontends, if they all have the same one.
    pub(super) fn convert(&mut self, proxy: &Proxy<'_>, only_port: Option<u16>) -> Option<Target> {
        let members = self.members(proxy, only_port);
        if !members.iter().any(Member::gets_flows) {
            let cause = proxy.section.all("server|server-template").iter().find_map(|line| line.loss());
            let cause = cause.map(|reason| format!(": {reason}")).unwrap_or_default();
            return proxy.section.lose(format!("it has no server that gets connections{cause}"));
        }
        let family = members.iter().find_map(|member| member.backend.address()).map(Family::of);
        let has_ports = members.iter().any(|member| member.backend.port.is_some());
        if members.iter().any(|member| !member.server.options.is_on(Key::Check)) {
            proxy.section.mark_changed("servers without `check` get L4 checks too");
        }

        let name = self.names.claim(proxy.name());
        let check = checks::read(proxy, &name);
        let (mut backups, mut active): (Vec<_>, Vec<_>) =
            members.into_iter().partition(|member| member.server.options.is_on(Key::Backup));
        // Without `allbackups`, only the first healthy backup serves.
        let takes_turns = !proxy.settings.is_on(Key::AllBackups) && backups.len() > 1;
        let is_one_active = takes_turns && active.len() <= 1;
        if is_one_active {
            proxy.section.mark_changed(
                "its servers and backups become a pool with `one_active`: it does not fail back, a switch resets \
                 connections, and two nodes need a witness",
            );
            active.append(&mut backups);
        } else if takes_turns {
            proxy.section.mark_changed("its backups share the load, as with `option allbackups`");
        }

        let mut pools = vec![self.pool(name, active, proxy, check.as_ref())];
        if backups.iter().any(Member::gets_flows) {
            let name = self.names.claim(&format!("{}-backup", proxy.name()));
            pools[0].backup = Some(name.clone());
            pools.push(self.pool(name, backups, proxy, check.as_ref()));
        } else {
            backups.iter().for_each(|member| member.server.line.mark_all_unneeded("no backup gets connections"));
        }
        if is_one_active {
            pools[0].keys.push(("one_active", true.to_string()));
        }
        let balancing = if is_one_active { None } else { balancing(proxy) };
        Some(Target { pools, balancing, family, has_ports })
    }

    /// Returns the servers that can be in one pool. Marks the others.
    fn members<'a>(&self, proxy: &'a Proxy<'a>, only_port: Option<u16>) -> Vec<Member<'a>> {
        let mut members = Vec::new();
        let mut names = Names::default();
        let mut family = None;
        let mut has_records = false;
        for server in &proxy.servers {
            let Some(mut backend) = servers::backend(server, only_port) else { continue };
            let problem = match backend.host {
                Host::Address(address) if self.vips.contains(&address) => {
                    Some("a backend needs an address of its own, and this is a VIP")
                }
                Host::Address(address) if *family.get_or_insert(Family::of(address)) != Family::of(address) => {
                    Some("a pool with source NAT has one address family, and an earlier server has the other")
                }
                Host::Records(_) if has_records => Some("a pool has one `dns` name"),
                _ => None,
            };
            if let Some(problem) = problem {
                server.line.mark_lost(problem);
                continue;
            }
            has_records |= matches!(backend.host, Host::Records(_));
            backend.name = names.claim(&backend.name);
            server.line.mark_used();
            members.push(Member { server, backend });
        }
        members
    }

    fn pool(&self, name: String, members: Vec<Member<'_>>, proxy: &Proxy<'_>, check: Option<&Check>) -> Pool {
        let mut pool = Pool { name, mode: "snat", ..Pool::default() };
        let resolver = shared_option(&members, Key::Resolvers).and_then(|option| {
            self.resolvers
                .get(option.word(1))
                .cloned()
                .or_else(|| option.lose("no `resolvers` section has this name"))?
        });
        pool.keys.extend(resolver.map(|address| ("resolver", address)));
        if let Some(option) = shared_option(&members, Key::SlowStart)
            && let Some(wanted) = values::time(option)
        {
            let length = limited(option, wanted, Duration::ZERO..=SLOW_START_MAX, "slow start takes at most an hour");
            pool.health.push(("slow_start", time(length)));
        }
        if shared_option(&members, Key::OnMarkedDown).is_some_and(|option| option.word(1) == "shutdown-sessions") {
            pool.health.push(("on_down", string("reset")));
        }

        let probes =
            members.iter().map(|member| probes::probe(proxy, check?, member.server, &member.backend)).collect();
        pool.backends = members.iter().map(|member| member.backend.clone()).collect();
        pool.set_probes(probes);
        for (member, backend) in members.iter().zip(&mut pool.backends) {
            if matches!(backend.host, Host::Records(_)) && backend.probe.take().is_some() {
                member.server.line.mark_changed("they get only L4 checks, since the other servers have another probe");
            }
        }
        if check.is_some_and(|check| check.selects_role) && pool.probes().next().is_some() {
            pool.health.push(("probe_selects_role", true.to_string()));
        }
        pool
    }
}

/// Returns the first server's option for something that only a whole pool can have.
fn shared_option<'a>(members: &[Member<'a>], key: Key) -> Option<&'a Statement> {
    let first = members.iter().find_map(|member| member.server.options.take(key))?;
    for own in members.iter().map(|member| member.server.options.take(key)) {
        if own.is_none_or(|own| own.words != first.words) {
            own.unwrap_or(first).mark_changed("the first such option of a pool applies to all its servers");
        }
    }
    Some(first)
}

/// Returns the `hash` or `scheduler` that replaces `balance` and persistence.
fn balancing(proxy: &Proxy<'_>) -> Balancing {
    let line = proxy.settings.take(Key::Balance);
    // HAProxy's default was `roundrobin` for all but its newest releases.
    let balancing = line.map_or(Some(("scheduler", "round-robin")), algorithm);
    if !has_persistence(proxy) {
        return balancing;
    }
    if let (Some(line), Some(("scheduler", _))) = (line, balancing) {
        line.mark_changed("with persistence, a hash of the client's address chooses the backend");
    }
    Some(("hash", "client"))
}

fn algorithm(line: &Statement) -> Balancing {
    let name = line.word(1).split('(').next().unwrap_or_default();
    match (name, line.word(2)) {
        ("roundrobin" | "static-rr" | "", _) => Some(("scheduler", "round-robin")),
        ("leastconn", _) => Some(("scheduler", "least-connections")),
        ("source", _) | ("hash", "src") => Some(("hash", "client")),
        ("random", _) => None,
        ("first", _) => line.lose("all backends share the load; `one_active` uses only the first"),
        _ => line.lose("Redirector reads no content: a hash of the connection chooses the backend"),
    }
}

/// Returns whether a client stays with its server. Marks the lines that say so.
fn has_persistence(proxy: &Proxy<'_>) -> bool {
    let mut lines = proxy.section.all("stick");
    lines.retain(|line| line.word(2) == "src");
    if !lines.is_empty() {
        proxy.section.take("stick-table");
    }
    let is_http = proxy.settings.get(Key::Mode).is_some_and(|line| line.word(1) == "http");
    lines.extend(proxy.settings.get(Key::Cookie).filter(|_| is_http));
    for line in &lines {
        line.mark_changed("a hash of its address keeps a client on a backend, but a change of the pool moves some");
    }
    !lines.is_empty()
}
