//! Rejects configuration changes that rename members or drop them by accident. `--force` does not override this.

use redirector_config::Config;
use redirector_types::node::NodeId;

use super::UnsafeChange;
use crate::state::{ClusterState, MemberState};

/// Checks that each member keeps its name and id, and that no node becomes a witness.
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

    // The remaining nodes can take over the slots of one serving node, but not those of several at once.
    let serves = |member: MemberState| matches!(member, MemberState::Up | MemberState::Draining | MemberState::Syncing);
    let is_listed = |id: NodeId| next.members.iter().any(|member| member.id == id);
    let removed = state.members.iter().filter(|(id, member)| serves(member.state()) && !is_listed(**id));
    let removed: Vec<String> = removed.map(|(&id, _)| state.name(id)).collect();
    if removed.len() > 1 { Err(UnsafeChange::RemovesNodes(removed.join(" and "))) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use redirector_config::MemberConfig;
    use redirector_types::node::NodeId;

    use super::*;
    use crate::state::ServingState::{Down, Up};
    use crate::state::{Content, Member, ServingState};

    /// Returns the configuration of node 1 with these members.
    fn config(members: &[u8]) -> Config {
        let files = "ca = \"a\"\ncertificate = \"b\"\nprivate_key = \"c\"\nkey = \"000102030405060708090a0b0c0d0e0f\"";
        let mut text = format!("[node]\nid = 1\n[cluster]\n{files}\n[[interface]]\nname = \"eth0\"\n");
        for id in members {
            text += &format!("[[member]]\nname = \"n{id}\"\naddress = \"192.0.2.{id}\"\ninterface = \"eth0\"\n");
        }
        redirector_config::parse("redirector.toml", &text).unwrap()
    }

    /// Returns the state of a cluster that lists three nodes, of which these have entered it.
    fn state(nodes: &[(u8, ServingState)]) -> ClusterState {
        let member = |serving_state| Member { serving_state, ..Member::voter(String::new(), 1, 1, 1) };
        let members = nodes.iter().map(|&(id, serving_state)| (NodeId(id), member(serving_state))).collect();
        let mut state = ClusterState { members, ..ClusterState::default() };
        state.config.content = Content::of(&config(&[1, 2, 3]), "");
        state
    }

    #[test]
    fn only_one_node_that_serves_can_be_removed_at_a_time() {
        let all_up = state(&[(1, Up), (2, Up), (3, Up)]);
        let one_down = state(&[(1, Up), (2, Down), (3, Up)]);
        let check = |members: &[u8], state| check_removed_members(state, &config(members), &["n2", "n3"]);
        check(&[1, 2], &all_up).unwrap();
        check(&[1], &one_down).unwrap();
        let rejected = check(&[1], &all_up).unwrap_err().to_string();
        assert!(rejected.contains("n2 and n3"), "{rejected}");
        assert!(matches!(check_members(&config(&[1]), &config(&[])), Err(UnsafeChange::NoMembers)));
    }

    #[test]
    fn node_cannot_become_a_witness() {
        let running = config(&[1, 2, 3]);
        let mut next = running.clone();
        let MemberConfig { name, id, address, .. } = next.members.remove(2);
        next.witnesses.push(redirector_config::WitnessConfig { name, id, address });
        assert!(matches!(check_members(&running, &next), Err(UnsafeChange::DemotesMember(name)) if name == "n3"));
    }

    #[test]
    fn only_a_member_that_is_named_can_be_removed() {
        let next = config(&[1, 2]);
        let two = [(1, Up), (2, Up)];
        for third in [Up, Down] {
            let state = state(&[two[0], two[1], (3, third)]);
            check_removed_members(&state, &next, &["n3"]).unwrap();
            let checked = check_removed_members(&state, &next, &["n2"]);
            assert!(matches!(checked, Err(UnsafeChange::OmitsMembers(name)) if name == "n3"));
        }
        // So a version that adds a member can be undone until it is confirmed.
        check_removed_members(&state(&two), &next, &[]).unwrap();
    }

    #[test]
    fn member_keeps_its_name_and_its_id() {
        let running = config(&[1, 2]);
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
}
