//! Applies the commands about members: their serving states, drains, weights and Raft membership.

use std::collections::BTreeMap;

use redirector_types::node::NodeId;

use super::{ClusterState, CommandError, LogIndex, Member, RaftMembership, ServingState, slots};

fn member_mut(state: &mut ClusterState, id: NodeId) -> Result<&mut Member, CommandError> {
    state.members.get_mut(&id).ok_or(CommandError::Unknown(id))
}

pub(super) fn mark_down(
    state: &mut ClusterState,
    index: LogIndex,
    id: NodeId,
    incarnation: u64,
) -> Result<(), CommandError> {
    let member = member_mut(state, id)?;
    if member.incarnation != incarnation || !member.is_present() {
        return Err(CommandError::Stale(id));
    }
    member.serving_state = ServingState::Down;
    slots::remove_node(state, id, index);
    Ok(())
}

pub(super) fn mark_syncing(
    state: &mut ClusterState,
    index: LogIndex,
    id: NodeId,
    incarnation: u64,
) -> Result<(), CommandError> {
    let member = member_mut(state, id)?;
    if member.is_witness() {
        return Err(CommandError::Witness(id));
    }
    let has_lost_its_maps = incarnation > member.incarnation;
    let is_back = incarnation == member.incarnation && !member.is_present();
    if !has_lost_its_maps && !is_back {
        return Err(CommandError::Stale(id));
    }
    member.incarnation = incarnation;
    if has_lost_its_maps {
        state.mark_sources_used(|member, _| member == id);
    }
    if state.present_nodes().all(|node| node == id) {
        // No other node is present, so there are no flows to wait for.
        member_mut(state, id)?.serving_state = ServingState::Up;
        return Ok(());
    }
    member_mut(state, id)?.serving_state = ServingState::Syncing;
    slots::remove_node(state, id, index);
    Ok(())
}

pub(super) fn mark_up(state: &mut ClusterState, id: NodeId, incarnation: u64) -> Result<(), CommandError> {
    let member = member_mut(state, id)?;
    if member.incarnation != incarnation || member.serving_state != ServingState::Syncing {
        return Err(CommandError::Stale(id));
    }
    member.serving_state = ServingState::Up;
    Ok(())
}

pub(super) fn drain(state: &mut ClusterState, id: NodeId) -> Result<(), CommandError> {
    if member_mut(state, id)?.is_witness() {
        return Err(CommandError::Witness(id));
    }
    if !state.members.iter().any(|(&other, member)| other != id && member.target_weight() > 0) {
        return Err(CommandError::LastOwner(id));
    }
    member_mut(state, id)?.draining = true;
    Ok(())
}

pub(super) fn undrain(state: &mut ClusterState, id: NodeId) -> Result<(), CommandError> {
    let member = member_mut(state, id)?;
    member.draining = false;
    member.drained = false;
    Ok(())
}

pub(super) fn complete_drain(state: &mut ClusterState, index: LogIndex, id: NodeId) -> Result<(), CommandError> {
    if !member_mut(state, id)?.draining || !state.owns_nothing(id) {
        return Err(CommandError::Stale(id));
    }
    slots::clear_previous_owners(state, |slot| slot.previous == id, index);
    member_mut(state, id)?.drained = true;
    Ok(())
}

pub(super) fn resume_drain(state: &mut ClusterState, id: NodeId) -> Result<(), CommandError> {
    member_mut(state, id)?.drained = false;
    Ok(())
}

pub(super) fn set_weights(state: &mut ClusterState, weights: &BTreeMap<NodeId, u32>) -> Result<(), CommandError> {
    if let Some(&id) = weights.keys().find(|id| !state.members.contains_key(id)) {
        return Err(CommandError::Unknown(id));
    }
    for (id, &weight) in weights {
        member_mut(state, *id)?.weight = weight;
    }
    Ok(())
}

/// Returns a new member without a vote and without weight.
pub(super) fn learner(disk: u128, address: &str, serving_state: ServingState) -> Member {
    let address = address.to_owned();
    let membership = Some(RaftMembership { disk, votes: false });
    Member { address, weight: 0, membership, serving_state, draining: false, drained: false, incarnation: 0 }
}

/// Adds a member, or gives a known member its new disk.
pub(super) fn join(state: &mut ClusterState, id: NodeId, new: Member) -> Result<(), CommandError> {
    if !id.is_valid() {
        return Err(CommandError::Unknown(id));
    }
    match state.members.get_mut(&id) {
        Some(member) if member.membership.is_some() => return Err(CommandError::AlreadyJoined(id)),
        Some(member) if member.is_witness() != new.is_witness() => return Err(CommandError::OtherKind(id)),
        Some(member) => (member.address, member.membership) = (new.address, new.membership),
        None => drop(state.members.insert(id, new)),
    }
    Ok(())
}

fn check_not_last_voter(state: &ClusterState, id: NodeId) -> Result<(), CommandError> {
    if state.voters().any(|voter| voter != id) { Ok(()) } else { Err(CommandError::LastVoter(id)) }
}

pub(super) fn promote(state: &mut ClusterState, id: NodeId, disk: u128) -> Result<(), CommandError> {
    let membership = member_mut(state, id)?.membership.as_mut().filter(|membership| membership.disk == disk);
    membership.ok_or(CommandError::Stale(id))?.votes = true;
    Ok(())
}

pub(super) fn demote(state: &mut ClusterState, id: NodeId, disk: u128) -> Result<(), CommandError> {
    check_not_last_voter(state, id)?;
    let membership =
        member_mut(state, id)?.membership.as_mut().filter(|membership| membership.disk == disk && membership.votes);
    membership.ok_or(CommandError::Stale(id))?.votes = false;
    Ok(())
}

pub(super) fn remove_disk(state: &mut ClusterState, id: NodeId, disk: u128) -> Result<(), CommandError> {
    let member = member_mut(state, id)?;
    if member.membership.is_none_or(|membership| membership.disk != disk) {
        return Err(CommandError::Stale(id));
    }
    check_not_last_voter(state, id)?;
    member_mut(state, id)?.membership = None;
    Ok(())
}

pub(super) fn leave(state: &mut ClusterState, index: LogIndex, id: NodeId) -> Result<(), CommandError> {
    let membership = member_mut(state, id)?.membership;
    check_not_last_voter(state, id)?;
    state.mark_sources_used(|member, _| member == id);
    // Without this, the node would keep its old log, and could not join again.
    state.removed_disks.extend(membership.map(|membership| membership.disk));
    forget(state, index, id);
    Ok(())
}

/// Removes a member from the state, from all slots, and from the VIP plan.
pub(super) fn forget(state: &mut ClusterState, index: LogIndex, id: NodeId) {
    state.members.remove(&id);
    state.supported_versions.remove(&id);
    slots::remove_node(state, id, index);
    state.vip_weights.clear();
    state.vips.values_mut().for_each(|holders| holders.retain(|&holder| holder != id));
}
