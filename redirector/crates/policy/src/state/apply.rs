//! Applies a command to the state. The commands about members and about pools have modules of their own.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use redirector_config::Renames;
use redirector_types::node::NodeId;

use super::apply_pools::{self as pools, follow_one_active, set_backends, update_last_resort};
use super::command::{Command, ConfigChange, PoolStep};
use super::{ClusterState, CommandError, LogIndex, Member, ServingState, VipMove, apply_members as members, slots};
use crate::slots::Ranks;

/// Applies a command as a whole, or changes nothing.
pub(super) fn apply(state: &mut ClusterState, index: LogIndex, command: &Command) -> Result<(), CommandError> {
    change(state, index, command)?;
    if matches!(
        command,
        Command::Apply(_)
            | Command::SetResolvedBackends { .. }
            | Command::SetManagedObjects { .. }
            | Command::Drain(_)
            | Command::Undrain(_)
            | Command::Leave(_)
            | Command::RolloutStep { .. }
    ) {
        update_last_resort(state, index);
    }
    if matches!(command, Command::Apply(_) | Command::Leave(_) | Command::SetMemberKeys(_)) {
        revoke_keys_of_removed_members(state);
    }
    Ok(())
}

/// A member that the configuration has dropped keeps its key until it has left Raft, since its vote may be needed.
fn revoke_keys_of_removed_members(state: &mut ClusterState) {
    let objects = &state.config.content.objects;
    state.member_keys.retain(|id| objects.lists_member(id) || state.members.contains_key(&id));
}

fn change(state: &mut ClusterState, index: LogIndex, command: &Command) -> Result<(), CommandError> {
    match command {
        Command::Apply(change) => configure(state, index, change)?,
        Command::PlanVips { holders, weights } => plan_vips(state, holders, weights)?,
        Command::MoveVip { node, .. } if !state.is_node(*node) => return Err(CommandError::Unknown(*node)),
        Command::MoveVip { vip, node } => {
            state.vip_moves.insert(*vip, VipMove { node: *node, index });
        }
        Command::ChangeGroup { group, node, change } => state.change_group(index, group, *node, change)?,
        Command::Switchover { group, successor } => state.switch_over(index, group, *successor)?,
        Command::StartDrill(drill) => state.start_drill(*drill, index)?,
        Command::ReportDrill { node, result } => state.report_drill(*node, *result)?,
        Command::MoveSlots { first, ranks } => move_slots(state, index, *first, ranks)?,
        Command::ClearPreviousOwners { unchanged_since, except } => slots::clear_previous_owners(
            state,
            |slot| slot.since <= *unchanged_since && !except.contains(&slot.previous),
            index,
        ),

        Command::NodeDown { id, incarnation } => members::mark_down(state, index, *id, *incarnation)?,
        Command::NodeSyncing { id, incarnation } => members::mark_syncing(state, index, *id, *incarnation)?,
        Command::NodeUp { id, incarnation } => members::mark_up(state, *id, *incarnation)?,
        Command::Drain(id) | Command::Undrain(id) if state.is_drained_by_rollout(*id) => {
            return Err(CommandError::BeingUpgraded(*id));
        }
        Command::Drain(id) => members::drain(state, *id)?,
        Command::Undrain(id) => members::undrain(state, *id)?,
        Command::CompleteDrain(id) => members::complete_drain(state, index, *id)?,
        Command::ResumeDrain(id) => members::resume_drain(state, *id)?,
        Command::SetWeights(weights) => members::set_weights(state, weights)?,
        Command::SetNames(names) => state.names.clone_from(names),
        Command::Join { id, disk, address, weight, incarnation } => {
            let learner = members::learner(*disk, address, ServingState::Syncing);
            members::join(state, *id, Member { weight: *weight, incarnation: *incarnation, ..learner })?;
        }
        Command::JoinWitness { id, disk, address } => {
            members::join(state, *id, members::learner(*disk, address, ServingState::Witness))?;
        }
        Command::Promote { id, disk } => members::promote(state, *id, *disk)?,
        Command::Demote { id, disk } => members::demote(state, *id, *disk)?,
        Command::RemoveDisk { id, disk } => members::remove_disk(state, *id, *disk)?,
        Command::Leave(id) => members::leave(state, index, *id)?,

        Command::PoolSteps(steps) => {
            for PoolStep { pool, since, advance } in steps {
                // An outdated step must not fail the steps of the other pools. The planner proposes a new one.
                let _ = pools::pool_step(state, index, pool, *since, advance);
            }
        }
        Command::SetDownBackends(backends) => pools::set_down(state, index, backends),
        Command::AdmitBackends(backends) => pools::admit(state, index, backends),
        Command::SetActive(steps) => steps.iter().for_each(|step| pools::set_active(state, index, step)),
        Command::SetPreviousPools { version, .. } | Command::SetResolvedBackends { version, .. }
            if *version != state.config.version =>
        {
            return Err(CommandError::Outdated);
        }
        Command::SetPreviousPools { previous_pools, .. } => pools::set_previous(state, index, previous_pools),
        Command::SetResolvedBackends { pools, .. } => {
            set_backends(state, index, &state.config.content.objects.clone(), state.managed.clone(), pools)?;
        }
        Command::SetManagedObjects { version, revision, bundles } => {
            if *version != state.config.version || *revision != state.managed.revision {
                return Err(CommandError::Revision { present: state.config.version });
            }
            let objects = state.config.content.objects.clone();
            set_backends(state, index, &objects, state.managed.changed(bundles), &BTreeMap::new())?;
        }
        Command::SetSlowStart { pool, steps } => pools::set_slow_start(state, index, pool, steps)?,
        Command::SetDrainProgress { pool, version, parts } => pools::set_drain_progress(state, pool, *version, parts)?,
        Command::SetPanicMode(healthy_shares) => pools::set_panic_mode(state, index, healthy_shares),

        Command::RotateKeys { salt, ca } => state.rotate_keys(*salt, ca.clone(), index)?,
        Command::KeyRotationStep { since, next_keys } => state.step_key_rotation(*since, next_keys, index)?,
        // The new member would get a certificate of the old CA, and miss the steps that replace it.
        Command::SetMemberKeys(_) if state.rotates_keys() => return Err(CommandError::KeyIsChanging),
        Command::SetMemberKeys(keys) => state.member_keys.set(keys),
        Command::SetSupportedVersions(versions) => state.set_supported_versions(versions),
        Command::RaiseClusterVersion(version) => state.raise_cluster_version(*version)?,
        Command::Rollout(request) => state.request_rollout(index, request)?,
        Command::RolloutStep { since, progress } => state.step_rollout(index, *since, progress)?,
    }
    Ok(())
}

fn configure(state: &mut ClusterState, index: LogIndex, change: &ConfigChange) -> Result<(), CommandError> {
    let ConfigChange { expect, origin, content } = change;
    let present = state.config.version;
    if let Some(expected) = expect.filter(|expected| *expected != present) {
        return Err(CommandError::Version { present, expected });
    }
    let (content, undo) = content.apply(&state.config.content).ok_or(CommandError::OtherConfig)?;
    let renames = Renames::between(state.config.content.objects.named(), content.objects.named());
    let managed = state.managed.without_conflicts(content.objects.vips(), content.objects.named());
    if renames.is_empty() {
        set_backends(state, index, &content.objects, managed, &BTreeMap::new())?;
    } else {
        // Rename in a copy, since a command that fails must change nothing.
        let mut renamed = state.renamed(&renames);
        set_backends(&mut renamed, index, &content.objects, managed, &BTreeMap::new())?;
        *state = renamed;
    }
    pools::reset_pools_with_new_mode(state, index, &content.objects);
    if state.config.content != content || state.history.present.confirm_within != origin.confirm_within {
        state.history.push(present, undo, origin.clone());
        state.config.version = present.next();
        state.mark_sources_used(|id, source| !content.has_source(id, source));
        state.config.content = content;
    }
    follow_one_active(state, index);
    complete_addresses(state);
    Ok(())
}

/// Gives a node that began without a `[[member]]` its address. Its peers need that to reach it while it leaves.
fn complete_addresses(state: &mut ClusterState) {
    for config in state.config.content.objects.members() {
        if let Some(member) = state.members.get_mut(&config.id)
            && let Ok(known) = member.address.parse::<SocketAddr>()
            && known.ip().is_unspecified()
        {
            member.address = SocketAddr::new(config.address, known.port()).to_string();
        }
    }
}

fn plan_vips(
    state: &mut ClusterState,
    vips: &BTreeMap<String, Vec<NodeId>>,
    weights: &BTreeMap<NodeId, u32>,
) -> Result<(), CommandError> {
    if let Some(&id) = vips.values().flatten().find(|id| !state.is_node(**id)) {
        return Err(CommandError::Unknown(id));
    }
    state.vips.clone_from(vips);
    state.vip_weights.clone_from(weights);
    Ok(())
}

fn move_slots(state: &mut ClusterState, index: LogIndex, first: u32, ranks: &[Ranks]) -> Result<(), CommandError> {
    let present = slots::present(state);
    let are_present = ranks.iter().flatten().all(|&id| id == NodeId::NONE || present[usize::from(id)]);
    let fits = (first as usize).checked_add(ranks.len()).is_some_and(|end| end <= state.slots.len());
    if !fits || !are_present || !ranks.iter().copied().all(slots::are_ranks) {
        return Err(CommandError::Ranks { first });
    }
    slots::rank(state, first as usize, ranks, index);
    Ok(())
}
