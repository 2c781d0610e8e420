//! What a valid configuration must not do to a running cluster.

use std::collections::{HashMap, HashSet};

use redirector_config::{Advertise, Config, ServiceConfig};

use super::UnsafeChange;
use crate::state::{ClusterState, MemberState};
use crate::summary::summary;

/// What the operator has allowed a change to remove.
#[derive(Clone, Copy, Debug, Default)]
pub struct Removals<'a> {
    /// Whether it may remove all services, or some that have traffic.
    pub force: bool,
    /// Names of the members and witnesses that it may remove. `force` allows none.
    pub members: &'a [&'a str],
}

/// Checks that members stay who they are.
///
/// # Errors
/// [`UnsafeChange::NoMembers`] if the change removes all members. [`UnsafeChange::RenamesMember`] if a host gets another
/// name or id. [`UnsafeChange::DemotesMember`] if a node becomes a witness.
pub fn check_members(running: &Config, next: &Config) -> Result<(), UnsafeChange> {
    if next.members.is_empty() && !running.members.is_empty() {
        return Err(UnsafeChange::NoMembers);
    }
    for (id, address) in running.voters() {
        let name = running.name_of(id);
        let is_renamed = |(next_id, next_address)| {
            let has_same_id = next_id == id;
            let has_same_name = next.name_of(next_id) == name;
            // A member that stays may pass its address to another one.
            let is_replaced = next_address == address && next.voters().all(|(listed, _)| listed != id);
            has_same_id != has_same_name || is_replaced
        };
        if next.voters().any(is_renamed) {
            return Err(UnsafeChange::RenamesMember(name.unwrap_or_default().to_owned()));
        }
    }
    // It would stay a voter, but lose its slots and its source addresses.
    match running.members.iter().find(|member| next.witnesses.iter().any(|witness| witness.id == member.id)) {
        Some(member) => Err(UnsafeChange::DemotesMember(member.name.clone())),
        None => Ok(()),
    }
}

/// Checks that a change removes only the members that the operator has named. It compares with the committed state,
/// since this node may run something else. A host that is listed, but has not entered the cluster yet, is no member.
///
/// # Errors
/// [`UnsafeChange::OmitsMembers`] if the change removes another member or witness, whether that responds or not.
/// [`UnsafeChange::RemovesNodes`] if it removes more than one node that is up, draining or syncing.
pub fn check_removed_members(state: &ClusterState, next: &Config, named: &[&str]) -> Result<(), UnsafeChange> {
    let is_removed = |id| state.members.contains_key(&id) && next.voters().all(|(listed, _)| listed != id);
    let omitted = state.config.content.objects.names().filter(|(id, name)| is_removed(*id) && !named.contains(name));
    let omitted: Vec<&str> = omitted.map(|(_, name)| name).collect();
    if !omitted.is_empty() {
        return Err(UnsafeChange::OmitsMembers(omitted.join(" and ")));
    }

    // A removed node goes on alone with its flows. The others take its slots over, but not those of several nodes.
    let serves = |member: MemberState| matches!(member, MemberState::Up | MemberState::Draining | MemberState::Syncing);
    let removed = state
        .members
        .iter()
        .filter(|(id, member)| serves(member.state()) && !next.members.iter().any(|member| member.id == **id));
    let removed: Vec<String> = removed.map(|(&id, _)| state.name(id)).collect();
    if removed.len() > 1 { Err(UnsafeChange::RemovesNodes(removed.join(" and "))) } else { Ok(()) }
}

/// Checks that a file keeps all floating VIPs. They have no service whose traffic would protect them.
///
/// # Errors
/// [`UnsafeChange::OmitsFloatingVip`].
pub fn check_floating_vips(running: &Config, next: &Config) -> Result<(), UnsafeChange> {
    let mut floating = running.vips.iter().filter(|vip| vip.advertise == Advertise::Floating);
    match floating.find(|vip| next.vips.iter().all(|kept| kept.address != vip.address)) {
        Some(vip) => Err(UnsafeChange::OmitsFloatingVip(vip.address)),
        None => Ok(()),
    }
}

/// Checks that a change removes neither all services nor one that has traffic. A service that only gets another name
/// is not removed.
///
/// # Errors
/// [`UnsafeChange::RemovesAllServices`] if no service is left. [`UnsafeChange::RemovesTraffic`] if a service with traffic
/// is removed, and not only renamed. [`UnsafeChange::RemovesBackends`] if it loses its last backend.
/// [`UnsafeChange::ChangesHash`] if it is stateless and gets another `hash`.
pub fn check_services(running: &Config, next: &Config, has_traffic: impl Fn(&str) -> bool) -> Result<(), UnsafeChange> {
    if next.services.is_empty() && !running.services.is_empty() {
        return Err(UnsafeChange::RemovesAllServices);
    }
    let names: HashSet<&str> = next.services.iter().map(|service| service.name.as_str()).collect();
    let renamed = |old: &ServiceConfig| {
        next.services.iter().find(|new| (new.vip, new.protocol, &new.ports) == (old.vip, old.protocol, &old.ports))
    };
    let is_lost =
        |old: &&ServiceConfig| !names.contains(old.name.as_str()) && has_traffic(&old.name) && renamed(old).is_none();
    let lost: Vec<String> = running.services.iter().filter(is_lost).map(|service| service.name.clone()).collect();
    if !lost.is_empty() {
        return Err(UnsafeChange::RemovesTraffic(summary(&lost)));
    }

    // The nodes find the backend of an untracked connection by its hash alone.
    let hashes: HashMap<_, _> = next.services.iter().map(|new| (new.name.as_str(), new.hash)).collect();
    let next_hash = |old: &ServiceConfig| hashes.get(old.name.as_str()).copied().or_else(|| Some(renamed(old)?.hash));
    let rehashed =
        running.services.iter().filter(|old| !old.stateful && next_hash(old).is_some_and(|hash| hash != old.hash));
    let rehashed: Vec<String> = rehashed.map(|old| old.name.clone()).filter(|name| has_traffic(name)).collect();
    if !rehashed.is_empty() {
        return Err(UnsafeChange::ChangesHash(summary(&rehashed)));
    }

    // A file that is cut off before its backends is valid.
    let was_empty: HashSet<&String> = running.services_without_backends().map(|service| &service.name).collect();
    let empty = next.services_without_backends().map(|service| &service.name);
    let emptied: Vec<String> = empty.filter(|name| !was_empty.contains(name) && has_traffic(name)).cloned().collect();
    if emptied.is_empty() { Ok(()) } else { Err(UnsafeChange::RemovesBackends(summary(&emptied))) }
}

/// Returns whether the rules above allow a change, whichever services have traffic, and no confirmation is due.
pub fn is_allowed(running: &Config, next: &Config) -> bool {
    let keeps_members = running.voters().all(|(id, _)| next.voters().any(|(kept, _)| kept == id));
    keeps_members
        && running.confirm_within.is_zero()
        && check_members(running, next).is_ok()
        && check_floating_vips(running, next).is_ok()
        && check_services(running, next, |_| true).is_ok()
}

/// Checks that a version that awaits its confirmation is only confirmed or undone: the deadline would undo any other
/// change too. `before` is the version before it.
///
/// # Errors
/// [`UnsafeChange::Unconfirmed`] if `running` awaits confirmation, and `next` neither confirms, repeats nor undoes it.
pub fn check_confirmation(running: &Config, next: &Config, before: Option<&Config>) -> Result<(), UnsafeChange> {
    if running.confirm_within.is_zero() {
        return Ok(());
    }
    let is_same = |one: &Config, other: &Config| redirector_config::diff(one, other).is_empty();
    let confirmed = Config { confirm_within: next.confirm_within, ..running.clone() };
    let confirms = next.confirm_within.is_zero() && is_same(&confirmed, next);
    if confirms || is_same(running, next) || before.is_some_and(|before| is_same(before, next)) {
        return Ok(());
    }
    Err(UnsafeChange::Unconfirmed)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use redirector_config::MemberConfig;
    use redirector_types::node::NodeId;

    use super::*;
    use crate::state::{Content, Member, ServingState};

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
        assert!(matches!(check_members(&config(&[NodeId(1)]), &config(&[])), Err(UnsafeChange::NoMembers)));
    }

    #[test]
    fn node_cannot_become_a_witness() {
        let running = config(&[NodeId(1), NodeId(2), NodeId(3)]);
        let mut next = running.clone();
        let MemberConfig { name, id, address, .. } = next.members.remove(2);
        next.witnesses.push(redirector_config::WitnessConfig { name, id, address });
        assert!(matches!(check_members(&running, &next), Err(UnsafeChange::DemotesMember(name)) if name == "n3"));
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
            assert!(matches!(checked, Err(UnsafeChange::OmitsMembers(name)) if name == "n3"));
        }
        // So a version that adds a member can be undone until it is confirmed.
        check_removed_members(&state(&two), &next, &[]).unwrap();
    }

    #[test]
    fn member_keeps_its_name_and_its_id() {
        let running = config(&[NodeId(1), NodeId(2)]);
        for (name, id, last, is_allowed) in
            [("n2", 2, 9, true), ("n3", 3, 3, true), ("n3", 3, 2, false), ("n2", 3, 9, false), ("n3", 2, 9, false)]
        {
            let mut next = running.clone();
            let address = [192, 0, 2, last].into();
            next.members[1] =
                MemberConfig { name: name.to_owned(), id: NodeId(id), address, ..running.members[1].clone() };
            assert_eq!(check_members(&running, &next).is_ok(), is_allowed, "{name} {id} {address}");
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
        assert!(matches!(check(with(&[("idle", 81)])), Err(UnsafeChange::RemovesTraffic(name)) if name == "busy"));
        assert!(matches!(check(with(&[])), Err(UnsafeChange::RemovesAllServices)));
        check_services(&with(&[]), &with(&[]), |_| true).unwrap();

        let one = with(&[("busy", 80)]);
        let both = with(&[("busy", 80), ("idle", 81)]);
        assert!(is_allowed(&one, &both));
        assert!(!is_allowed(&both, &one), "another node may have traffic for it");

        let mut rehashed = with(&[("renamed", 80), ("idle", 81)]);
        rehashed.services[1].hash = redirector_config::HashBy::Client;
        check(rehashed.clone()).unwrap();
        rehashed.services[0].hash = redirector_config::HashBy::Client;
        assert!(matches!(check(rehashed), Err(UnsafeChange::ChangesHash(name)) if name == "busy"));

        let mut emptied = with(&[("busy", 80), ("idle", 81)]);
        std::sync::Arc::make_mut(&mut emptied.pools[0]).backends.clear();
        assert!(matches!(check(emptied.clone()), Err(UnsafeChange::RemovesBackends(name)) if name == "busy"));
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
        assert!(matches!(check(with(other, 0)), Err(UnsafeChange::Unconfirmed)));
        assert!(matches!(check(with(other, 60)), Err(UnsafeChange::Unconfirmed)));
        check_confirmation(&with(first, 0), &with(other, 0), None).unwrap();
    }
}
