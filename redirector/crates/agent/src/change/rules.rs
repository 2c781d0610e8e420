//! What a valid configuration must not do to a running cluster.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;

use redirector_config::{Advertise, Config, MemberConfig, Mode, ServiceConfig};
use redirector_ebpf::tables::names::kind;
use redirector_policy::state::{ClusterState, MemberState};
use redirector_policy::summary::summary;
use redirector_tables::desired::DesiredTables;
use redirector_types::net::interface::Interface;
use redirector_types::node::name;

use super::error::ApplyError;

/// What the operator has allowed a change to remove.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Removals<'a> {
    /// Whether it may remove all services, or some that have traffic.
    pub(super) force: bool,
    /// Names of the members and witnesses that it may remove. `force` allows none.
    pub(super) members: &'a [&'a str],
}

/// Checks that members stay who they are. `now` is the running configuration.
///
/// # Errors
/// [`ApplyError::NoMembers`] if the change removes all members. [`ApplyError::RenamesMember`] if a host gets another
/// name or id. [`ApplyError::DemotesMember`] if a node becomes a witness.
pub(super) fn check_members(now: &Config, next: &Config) -> Result<(), ApplyError> {
    if next.members.is_empty() && !now.members.is_empty() {
        return Err(ApplyError::NoMembers);
    }
    for (id, address) in now.voters() {
        let name = now.name_of(id);
        let is_renamed = |(next_id, next_address)| {
            let has_same_id = next_id == id;
            let has_same_name = next.name_of(next_id) == name;
            // A member that stays may pass its address to another one.
            let is_replaced = next_address == address && next.voters().all(|(listed, _)| listed != id);
            has_same_id != has_same_name || is_replaced
        };
        if next.voters().any(is_renamed) {
            return Err(ApplyError::RenamesMember(name.unwrap_or_default().to_owned()));
        }
    }
    // It would stay a voter, but lose its slots and its source addresses.
    match now.members.iter().find(|member| next.witnesses.iter().any(|witness| witness.id == member.id)) {
        Some(member) => Err(ApplyError::DemotesMember(member.name.clone())),
        None => Ok(()),
    }
}

/// Checks that a change removes only the members that the operator has named. It compares with the committed state,
/// since this node may run something else. A host that is listed, but has not entered the cluster yet, is no member.
///
/// # Errors
/// [`ApplyError::OmitsMembers`] if the change removes another member or witness, whether that responds or not.
/// [`ApplyError::RemovesNodes`] if it removes more than one node that is up, draining or syncing.
pub(super) fn check_removed_members(state: &ClusterState, next: &Config, named: &[&str]) -> Result<(), ApplyError> {
    let is_removed = |id| state.members.contains_key(&id) && next.voters().all(|(listed, _)| listed != id);
    let omitted = state.config.content.objects.names().filter(|(id, name)| is_removed(*id) && !named.contains(name));
    let omitted: Vec<&str> = omitted.map(|(_, name)| name).collect();
    if !omitted.is_empty() {
        return Err(ApplyError::OmitsMembers(omitted.join(" and ")));
    }

    // A removed node goes on alone with its flows. The others take its slots over, but not those of several nodes.
    let serves = |member: MemberState| matches!(member, MemberState::Up | MemberState::Draining | MemberState::Syncing);
    let removed = state
        .members
        .iter()
        .filter(|(id, member)| serves(member.state()) && !next.members.iter().any(|member| member.id == **id));
    let removed: Vec<String> = removed.map(|(&id, _)| state.name(id)).collect();
    if removed.len() > 1 { Err(ApplyError::RemovesNodes(removed.join(" and "))) } else { Ok(()) }
}

/// Checks that a file keeps all floating VIPs. They have no service whose traffic would protect them.
///
/// # Errors
/// [`ApplyError::OmitsFloatingVip`].
pub(super) fn check_floating_vips(now: &Config, next: &Config) -> Result<(), ApplyError> {
    let mut floating = now.vips.iter().filter(|vip| vip.advertise == Advertise::Floating);
    match floating.find(|vip| next.vips.iter().all(|kept| kept.address != vip.address)) {
        Some(vip) => Err(ApplyError::OmitsFloatingVip(vip.address)),
        None => Ok(()),
    }
}

/// Checks that a change removes neither all services nor one that has traffic. A service that only gets another name
/// is not removed.
///
/// # Errors
/// [`ApplyError::RemovesAllServices`] if no service is left. [`ApplyError::RemovesTraffic`] if a service with traffic
/// is removed, and not only renamed. [`ApplyError::RemovesBackends`] if it loses its last backend.
/// [`ApplyError::ChangesHash`] if it is stateless and gets another `hash`.
pub(super) fn check_services(
    now: &Config,
    next: &Config,
    has_traffic: impl Fn(&str) -> bool,
) -> Result<(), ApplyError> {
    if next.services.is_empty() && !now.services.is_empty() {
        return Err(ApplyError::RemovesAllServices);
    }
    let names: HashSet<&str> = next.services.iter().map(|service| service.name.as_str()).collect();
    let renamed = |old: &ServiceConfig| {
        next.services.iter().find(|new| (new.vip, new.protocol, &new.ports) == (old.vip, old.protocol, &old.ports))
    };
    let is_lost =
        |old: &&ServiceConfig| !names.contains(old.name.as_str()) && has_traffic(&old.name) && renamed(old).is_none();
    let lost: Vec<String> = now.services.iter().filter(is_lost).map(|service| service.name.clone()).collect();
    if !lost.is_empty() {
        return Err(ApplyError::RemovesTraffic(summary(&lost)));
    }

    // The nodes find the backend of an untracked connection by its hash alone.
    let hashes: HashMap<_, _> = next.services.iter().map(|new| (new.name.as_str(), new.hash)).collect();
    let next_hash = |old: &ServiceConfig| hashes.get(old.name.as_str()).copied().or_else(|| Some(renamed(old)?.hash));
    let rehashed =
        now.services.iter().filter(|old| !old.stateful && next_hash(old).is_some_and(|hash| hash != old.hash));
    let rehashed: Vec<String> = rehashed.map(|old| old.name.clone()).filter(|name| has_traffic(name)).collect();
    if !rehashed.is_empty() {
        return Err(ApplyError::ChangesHash(summary(&rehashed)));
    }

    // A file that is cut off before its backends is valid.
    let was_empty: HashSet<&String> = now.services_without_backends().map(|service| &service.name).collect();
    let empty = next.services_without_backends().map(|service| &service.name);
    let emptied: Vec<String> = empty.filter(|name| !was_empty.contains(name) && has_traffic(name)).cloned().collect();
    if emptied.is_empty() { Ok(()) } else { Err(ApplyError::RemovesBackends(summary(&emptied))) }
}

/// Returns whether the rules above allow a change, whichever services have traffic, and no confirmation is due.
pub(super) fn is_allowed(now: &Config, next: &Config) -> bool {
    let keeps_members = now.voters().all(|(id, _)| next.voters().any(|(kept, _)| kept == id));
    keeps_members
        && now.confirm_within.is_zero()
        && check_members(now, next).is_ok()
        && check_floating_vips(now, next).is_ok()
        && check_services(now, next, |_| true).is_ok()
}

/// Returns the next hops of other nodes that a change adds, by interface index and address, with the node's name. It
/// leaves out those with a `vlan`, for which the host may have no interface.
pub(super) fn new_next_hops(now: &Config, next: &Config, interfaces: &[Interface]) -> Vec<((u32, IpAddr), String)> {
    let hop = |member: &MemberConfig| (member.interface.clone(), member.next_hop);
    let known: Vec<_> = now.members.iter().map(hop).collect();
    let is_new =
        |member: &&MemberConfig| member.id != next.node.id && member.vlan == 0 && !known.contains(&hop(member));
    let of_interface = |member: &MemberConfig| {
        let interface = interfaces.iter().find(|interface| interface.name == member.interface.as_str())?;
        Some(((interface.index, member.next_hop), member.name.clone()))
    };
    next.members.iter().filter(is_new).filter_map(of_interface).collect()
}

/// Returns a warning if a file has left members out. The operator may have meant to remove them.
pub(super) fn unlisted_members(file: &str, unlisted: &[String]) -> Option<String> {
    let names = unlisted.join(", ");
    (!unlisted.is_empty()).then(|| {
        format!("members that {file} does not list stay: {names}. Only `redirector remove member` removes one")
    })
}

/// Returns what an operator has to do for each node that a change removes. A change that removes all is refused.
pub(super) fn removals(now: &Config, next: &Config) -> Vec<String> {
    if next.members.is_empty() {
        return Vec::new();
    }
    let removed = now.voters().filter(|(id, _)| next.voters().all(|(next, _)| next != *id));
    let advice = |(id, _)| {
        let node = name(id);
        format!("if {node} still runs, stop its agent once it has left the cluster, and run `redirector unload` there")
    };
    removed.map(advice).collect()
}

/// Returns a warning for each service that stays, while a change removes the pool with its open connections.
pub(super) fn lost_pools(now: &DesiredTables, next: &Config) -> Vec<String> {
    let renamed = now.pool_inputs.renames_in(next).pools;
    let pools: HashSet<&str> =
        next.pools.iter().map(|pool| &pool.name).chain(renamed.keys()).map(String::as_str).collect();
    let warning = |service: &String| {
        let used = now.pools_with_flows(now.registry.id(kind::SERVICE, service)? as u16);
        let pool = used.filter_map(|pool| now.registry.name(kind::POOL, pool.into())).find(|it| !pools.contains(it))?;
        Some(format!(
            "open connections of service {service} in pool {pool} may end: keep the pool until they are closed"
        ))
    };
    next.services.iter().filter_map(|service| warning(&service.name)).collect()
}

/// Returns a warning for each backend behind NAT that gets another address or port.
fn moved_backends(now: &Config, next: &Config) -> Vec<String> {
    let next_pools: HashMap<_, _> = next.pools.iter().map(|pool| (&pool.name, pool)).collect();
    let mut warnings = Vec::new();
    for pool in now.pools.iter().filter(|pool| pool.mode.is_translated()) {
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

/// Returns a warning for each change after which backends would see other addresses in open connections.
pub(super) fn changed_translations(now: &Config, next: &Config) -> Vec<String> {
    let mut warnings = Vec::new();
    let modes: HashMap<&String, Mode> = next.pools.iter().map(|pool| (&pool.name, pool.mode)).collect();
    for pool in now.pools.iter().filter(|pool| !pool.backends.is_empty() || pool.dns.is_some()) {
        let mode = modes.get(&pool.name).copied().unwrap_or(pool.mode);
        if mode != pool.mode && (mode.is_translated() || pool.mode.is_translated()) {
            warnings.push(format!(
                "the new mode ends the open connections of pool {}: to keep them, add another pool and move its services there",
                pool.name
            ));
        }
    }

    warnings.extend(moved_backends(now, next));

    if now.pools.iter().all(|pool| pool.mode != Mode::Snat) {
        return warnings;
    }
    for member in &now.members {
        let changed = next.members.iter().find(|other| other.id == member.id);
        warnings.extend(member.sources.iter().filter_map(|source| changed_source(*source, member, changed)));
    }
    warnings
}

/// Returns a warning if a member loses a source address, or has it at another position, which its flows store.
fn changed_source(source: IpAddr, now: &MemberConfig, next: Option<&MemberConfig>) -> Option<String> {
    let name = &now.name;
    let drain = format!("drain {name} first, and wait until `redirector get flows -o wide` shows none");
    match next.and_then(|next| next.source_position(source)) {
        None => Some(format!("open connections from {source}, a source address of {name}, end: to keep them, {drain}")),
        position if position == now.source_position(source) => None,
        Some(_) => Some(format!(
            "open connections from {source} end, because it changes its position in `source` of {name}: to keep \
             them, add and remove addresses only at the end, or {drain}"
        )),
    }
}

/// Checks that a version that awaits its confirmation is only confirmed or undone: the deadline would undo any other
/// change too. `before` is the version before it.
///
/// # Errors
/// [`ApplyError::Unconfirmed`] if `now` awaits confirmation, and `next` neither confirms, repeats nor undoes it.
pub(crate) fn check_confirmation(now: &Config, next: &Config, before: Option<&Config>) -> Result<(), ApplyError> {
    if now.confirm_within.is_zero() {
        return Ok(());
    }
    let is_same = |one: &Config, other: &Config| redirector_config::diff(one, other).is_empty();
    let confirmed = Config { confirm_within: next.confirm_within, ..now.clone() };
    let confirms = next.confirm_within.is_zero() && is_same(&confirmed, next);
    if confirms || is_same(now, next) || before.is_some_and(|before| is_same(before, next)) {
        return Ok(());
    }
    Err(ApplyError::Unconfirmed)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use redirector_policy::state::{Content, Member, ServingState};
    use redirector_types::node::NodeId;

    use super::*;

    /// Returns the configuration of node 1 with these members.
    fn config(members: &[NodeId]) -> Config {
        let files = "ca = \"a\"\ncertificate = \"b\"\nprivate_key = \"c\"\nkey = \"000102030405060708090a0b0c0d0e0f\"";
        let mut text = format!("[node]\nid = 1\n[cluster]\n{files}\n[[interface]]\nname = \"eth0\"\n");
        for id in members {
            text += &format!("[[member]]\nname = \"n{id}\"\naddress = \"192.0.2.{id}\"\ninterface = \"eth0\"\n");
        }
        redirector_config::parse("redirector.toml", &text).unwrap()
    }

    /// Returns the state of a cluster that lists three nodes, of which these have entered it.
    fn state(nodes: &[(NodeId, ServingState)]) -> ClusterState {
        let member = |serving_state| Member {
            address: String::new(),
            weight: 1,
            membership: None,
            serving_state,
            draining: false,
            drained: false,
            incarnation: 1,
        };
        let members: BTreeMap<NodeId, Member> =
            nodes.iter().map(|&(id, serving_state)| (id, member(serving_state))).collect();
        let mut state = ClusterState { members, ..ClusterState::default() };
        state.config.content = Content::of(&config(&[NodeId(1), NodeId(2), NodeId(3)]), "");
        state
    }

    #[test]
    fn only_one_node_that_serves_can_be_removed_at_a_time() {
        use ServingState::{Down, Up};
        let all_up = state(&[(NodeId(1), Up), (NodeId(2), Up), (NodeId(3), Up)]);
        let one_down = state(&[(NodeId(1), Up), (NodeId(2), Down), (NodeId(3), Up)]);
        let check = |members: &[NodeId], state| check_removed_members(state, &config(members), &["n2", "n3"]);
        check(&[NodeId(1), NodeId(2)], &all_up).unwrap();
        check(&[NodeId(1)], &one_down).unwrap();
        let rejected = check(&[NodeId(1)], &all_up).unwrap_err().to_string();
        assert!(rejected.contains("n2 and n3"), "{rejected}");
        assert!(matches!(check_members(&config(&[NodeId(1)]), &config(&[])), Err(ApplyError::NoMembers)));
    }

    #[test]
    fn node_cannot_become_a_witness() {
        let now = config(&[NodeId(1), NodeId(2), NodeId(3)]);
        let mut next = now.clone();
        let MemberConfig { name, id, address, .. } = next.members.remove(2);
        next.witnesses.push(redirector_config::WitnessConfig { name, id, address });
        assert!(matches!(check_members(&now, &next), Err(ApplyError::DemotesMember(name)) if name == "n3"));
    }

    #[test]
    fn only_a_member_that_is_named_can_be_removed() {
        use ServingState::{Down, Up};
        let next = config(&[NodeId(1), NodeId(2)]);
        let two = [(NodeId(1), Up), (NodeId(2), Up)];
        for third in [Up, Down] {
            let state = state(&[two[0], two[1], (NodeId(3), third)]);
            check_removed_members(&state, &next, &["n3"]).unwrap();
            let checked = check_removed_members(&state, &next, &["n2"]);
            assert!(matches!(checked, Err(ApplyError::OmitsMembers(name)) if name == "n3"));
        }
        // So a version that adds a member can be undone until it is confirmed.
        check_removed_members(&state(&two), &next, &[]).unwrap();
    }

    #[test]
    fn member_keeps_its_name_and_its_id() {
        let now = config(&[NodeId(1), NodeId(2)]);
        for (name, id, last, is_allowed) in
            [("n2", 2, 9, true), ("n3", 3, 3, true), ("n3", 3, 2, false), ("n2", 3, 9, false), ("n3", 2, 9, false)]
        {
            let mut next = now.clone();
            let address = [192, 0, 2, last].into();
            next.members[1] = MemberConfig { name: name.to_owned(), id: NodeId(id), address, ..now.members[1].clone() };
            assert_eq!(check_members(&now, &next).is_ok(), is_allowed, "{name} {id} {address}");
        }
    }

    #[test]
    fn last_services_and_those_with_traffic_stay() {
        let with = |services: &[(&str, u16)]| {
            let mut text = "[[interface]]\nname = \"eth0\"\n[[vip]]\naddress = \"192.0.2.1\"\n[[pool]]\nname = \"p\"\n\
                            backend = [{ name = \"b\", address = \"10.0.0.1\" }]\n"
                .to_owned();
            for (name, port) in services {
                text += &format!(
                    "[[service]]\nname = \"{name}\"\nvip = \"192.0.2.1\"\nprotocol = \"tcp\"\nports = {port}\npool = \"p\"\n"
                );
            }
            redirector_config::parse("services", &text).unwrap()
        };
        let check = |next: Config| check_services(&with(&[("busy", 80), ("idle", 81)]), &next, |name| name == "busy");
        check(with(&[("busy", 80)])).unwrap();
        check(with(&[("renamed", 80)])).unwrap();
        assert!(matches!(check(with(&[("idle", 81)])), Err(ApplyError::RemovesTraffic(name)) if name == "busy"));
        assert!(matches!(check(with(&[])), Err(ApplyError::RemovesAllServices)));
        check_services(&with(&[]), &with(&[]), |_| true).unwrap();

        let one = with(&[("busy", 80)]);
        let both = with(&[("busy", 80), ("idle", 81)]);
        assert!(is_allowed(&one, &both));
        assert!(!is_allowed(&both, &one), "another node may have traffic for it");

        let mut rehashed = with(&[("renamed", 80), ("idle", 81)]);
        rehashed.services[1].hash = redirector_config::HashBy::Client;
        check(rehashed.clone()).unwrap();
        rehashed.services[0].hash = redirector_config::HashBy::Client;
        assert!(matches!(check(rehashed), Err(ApplyError::ChangesHash(name)) if name == "busy"));

        let mut emptied = with(&[("busy", 80), ("idle", 81)]);
        std::sync::Arc::make_mut(&mut emptied.pools[0]).backends.clear();
        assert!(matches!(check(emptied.clone()), Err(ApplyError::RemovesBackends(name)) if name == "busy"));
        check_services(&emptied, &emptied, |_| true).unwrap();
    }

    #[test]
    fn unconfirmed_version_can_only_be_confirmed_or_undone() {
        let before = config(&[NodeId(1), NodeId(2)]);
        let with = |vip: &str, seconds| {
            let mut config = before.clone();
            config.vips =
                redirector_config::parse("vips", &format!("[[interface]]\nname = \"eth0\"\n{vip}")).unwrap().vips;
            config.confirm_within = Duration::from_secs(seconds);
            config
        };
        let first = "[[vip]]\naddress = \"192.0.2.91\"\n";
        let other = "[[vip]]\naddress = \"192.0.2.92\"\n";
        let unconfirmed = with(first, 60);
        let check = |next: Config| check_confirmation(&unconfirmed, &next, Some(&before));
        check(with(first, 0)).unwrap();
        check(before.clone()).unwrap();
        check(unconfirmed.clone()).unwrap();
        assert!(matches!(check(with(other, 0)), Err(ApplyError::Unconfirmed)));
        assert!(matches!(check(with(other, 60)), Err(ApplyError::Unconfirmed)));
        check_confirmation(&with(first, 0), &with(other, 0), None).unwrap();
    }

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
        for (now, next, words) in [
            (("snat", 101), ("snat", 101), None),
            (("l2", 101), ("gue", 102), None),
            (("snat", 101), ("snat", 102), Some("from 192.0.2.101")),
            (("snat", 101), ("nat", 101), Some("of pool web")),
            (("l2", 101), ("snat", 101), Some("of pool web")),
        ] {
            let warnings = changed_translations(&site(now), &site(next)).concat();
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
