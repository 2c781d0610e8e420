//! What an operator should know before an allowed change.

use std::collections::HashMap;
use std::net::IpAddr;

use redirector_config::{Config, MemberConfig, Mode};
use redirector_types::node::name;

/// Returns a warning if a file has left members out. The operator may have meant to remove them.
pub fn unlisted_members(file: &str, unlisted: &[String]) -> Option<String> {
    let names = unlisted.join(", ");
    (!unlisted.is_empty()).then(|| {
        format!("members that {file} does not list stay: {names}. Only `redirector remove member` removes one")
    })
}

/// Returns what an operator has to do for each node that a change removes. A change that removes all is refused.
pub fn removals(running: &Config, next: &Config) -> Vec<String> {
    if next.members.is_empty() {
        return Vec::new();
    }
    let removed = running.voters().filter(|(id, _)| next.voters().all(|(next, _)| next != *id));
    let advice = |(id, _)| {
        let node = name(id);
        format!("if {node} still runs, stop its agent once it has left the cluster, and run `redirector unload` there")
    };
    removed.map(advice).collect()
}

/// Returns a warning for each change after which backends would see other addresses in open connections.
pub fn changed_translations(running: &Config, next: &Config) -> Vec<String> {
    let mut warnings = Vec::new();
    let modes: HashMap<&String, Mode> = next.pools.iter().map(|pool| (&pool.name, pool.mode)).collect();
    for pool in running.pools.iter().filter(|pool| !pool.backends.is_empty() || pool.dns.is_some()) {
        let mode = modes.get(&pool.name).copied().unwrap_or(pool.mode);
        if mode != pool.mode && (mode.is_translated() || pool.mode.is_translated()) {
            warnings.push(format!(
                "the new mode ends the open connections of pool {}: to keep them, add another pool and move its services there",
                pool.name
            ));
        }
    }

    warnings.extend(moved_backends(running, next));

    if running.pools.iter().all(|pool| pool.mode != Mode::Snat) {
        return warnings;
    }
    for member in &running.members {
        let changed = next.members.iter().find(|other| other.id == member.id);
        warnings.extend(member.sources.iter().filter_map(|source| changed_source(*source, member, changed)));
    }
    warnings
}

/// Returns a warning for each backend behind NAT that gets another address or port.
fn moved_backends(running: &Config, next: &Config) -> Vec<String> {
    let next_pools: HashMap<_, _> = next.pools.iter().map(|pool| (&pool.name, pool)).collect();
    let mut warnings = Vec::new();
    for pool in running.pools.iter().filter(|pool| pool.mode.is_translated()) {
        let Some(next) = next_pools.get(&pool.name).filter(|next| **next != pool) else { continue };
        let ends: HashMap<_, _> =
            next.backends.iter().map(|backend| (&backend.name, (backend.address, backend.port))).collect();
        for backend in pool.backends.iter().filter(|backend| backend.dns.is_none()) {
            if ends
                .get(&backend.name)
                .is_some_and(|end| !end.0.is_unspecified() && *end != (backend.address, backend.port))
            {
                warnings.push(format!(
                    "a new address or port ends the open connections of {}/{}: to keep them, change its name too",
                    pool.name, backend.name
                ));
            }
        }
    }
    warnings
}

/// Returns a warning if a member loses a source address, or has it at another position, which its flows store.
fn changed_source(source: IpAddr, running: &MemberConfig, next: Option<&MemberConfig>) -> Option<String> {
    let name = &running.name;
    let drain = format!("drain {name} first, and wait until `redirector get flows -o wide` shows none");
    match next.and_then(|next| next.source_position(source)) {
        None => Some(format!("open connections from {source}, a source address of {name}, end: to keep them, {drain}")),
        position if position == running.source_position(source) => None,
        Some(_) => Some(format!(
            "open connections from {source} end, because it changes its position in `source` of {name}: to keep \
             them, add and remove addresses only at the end, or {drain}"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_source_address_or_translation_is_warned_of() {
        let site = |(mode, source): (&str, u8)| {
            let text = format!(
                "node = {{ name = 'n1' }}
                 interface = [{{ name = 'eth0' }}]
                 member = [{{ name = 'n1', address = '192.0.2.1', interface = 'eth0', source = '192.0.2.{source}' }}]
                 pool = [{{ name = 'web', mode = '{mode}', dns = 'web.example.org' }}]"
            );
            redirector_config::parse("test", &text).unwrap()
        };
        for (running, next, words) in [
            (("snat", 101), ("snat", 101), None),
            (("l2", 101), ("gue", 102), None),
            (("snat", 101), ("snat", 102), Some("from 192.0.2.101")),
            (("snat", 101), ("nat", 101), Some("of pool web")),
            (("l2", 101), ("snat", 101), Some("of pool web")),
        ] {
            let warnings = changed_translations(&site(running), &site(next)).concat();
            assert!(words.map_or(warnings.is_empty(), |words| warnings.contains(words)), "{next:?}: {warnings}");
        }
    }

    #[test]
    fn source_addresses_that_lose_their_position_are_warned_of() {
        let site = |sources: &[&str]| {
            let text = format!(
                "node = {{ name = 'n1' }}
                 interface = [{{ name = 'eth0' }}]
                 member = [{{ name = 'n1', address = '192.0.2.1', interface = 'eth0', source = {sources:?} }}]
                 pool = [{{ name = 'web', mode = 'snat', dns = 'web.example.org' }}]"
            );
            redirector_config::parse("test", &text).unwrap()
        };
        let [a, b, c, new, v6] = ["192.0.2.105", "192.0.2.106", "192.0.2.107", "192.0.2.101", "2001:db8::101"];
        for (next, removed, moved) in [
            (&[a, b, c, new][..], &[][..], &[][..]),
            (&[v6, a, b, c], &[], &[]),
            (&[a, b], &[c], &[]),
            (&[a, new, c], &[b], &[]),
            (&[a, c], &[b], &[c]),
            (&[b, a, c], &[], &[a, b]),
            (&[new, a, b, c], &[], &[a, b, c]),
        ] {
            let warnings = changed_translations(&site(&[a, b, c]), &site(next));
            let has = |words: String| warnings.iter().any(|warning| warning.contains(&words));
            assert_eq!(warnings.len(), removed.len() + moved.len(), "{next:?}: {warnings:?}");
            assert!(removed.iter().all(|source| has(format!("from {source}, a source"))), "{warnings:?}");
            assert!(moved.iter().all(|source| has(format!("from {source} end, because"))), "{warnings:?}");
        }
    }
}
