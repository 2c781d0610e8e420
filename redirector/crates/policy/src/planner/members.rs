//! Plans the removal of members, their names and versions, and the rotation of their keys.

use std::collections::BTreeMap;

use redirector_types::time::Time;

use super::{Planner, PlannerInput, track_since};
use crate::state::{ClusterState, Command};

/// Longest name of a node.
const NAME_LENGTH: usize = 63;

impl Planner {
    /// Plans the next step of a rotation of keys, after the members have taken the one before.
    pub(super) fn key_rotation(&self, state: &ClusterState, now: Time) -> Option<Command> {
        // Wait even for a member that is down: after a missed step, it could never connect again.
        if let Some(rotation) = &state.ca_rotation {
            let has_taken_step = |id| self.report(id, now).is_some_and(|report| report.ca_step == rotation.since);
            let is_due = state.members.keys().copied().all(has_taken_step);
            let next_keys =
                state.members.keys().filter_map(|id| Some((*id, self.report(*id, now)?.next_key?))).collect();
            return is_due.then_some(Command::KeyRotationStep { since: rotation.since, next_keys });
        }

        let since = state.heartbeat_keys.since;
        let is_due = state.heartbeat_keys.is_changing() && self.have_all_installed(state, since, now);
        is_due.then_some(Command::KeyRotationStep { since, next_keys: [].into() })
    }

    /// Removes a member that the configuration has not listed for a while. The last voter stays.
    pub(super) fn removal(&mut self, input: &PlannerInput<'_>, now: Time) -> Option<Command> {
        for &id in input.state.members.keys() {
            track_since(&mut self.removed_since, id, input.removed_members.contains(&id), now);
        }
        self.removed_since.retain(|id, _| input.state.members.contains_key(id));
        let due = self.removed_since.iter().filter(|(_, since)| now - **since >= self.timeouts.removal);
        due.map(|(id, _)| *id).find(|id| input.state.voters().any(|voter| voter != *id)).map(Command::Leave)
    }

    /// Records the names of nodes and witnesses, for the time in which the configuration does not list them.
    pub(super) fn names(&self, state: &ClusterState, now: Time) -> Option<Command> {
        let mut names = state.names.clone();
        names.retain(|id, _| state.members.contains_key(id));
        for &id in state.members.keys() {
            let reported = self.report(id, now).map(|report| report.name.as_str()).filter(|name| is_name(name));
            let Some(name) = state.configured_name(id).or(reported) else { continue };
            // The default name is not stored.
            if name == format!("n{id}") {
                names.remove(&id);
            } else {
                names.insert(id, name.to_owned());
            }
        }
        (names != state.names).then_some(Command::SetNames(names))
    }

    /// Sets the cluster versions that nodes and witnesses report. They are committed, since they also count while a
    /// member is down.
    pub(super) fn supported_versions(&self, state: &ClusterState, now: Time) -> Option<Command> {
        let reported = state.members.keys().filter_map(|&id| Some((id, self.report(id, now)?.versions)));
        let changed: BTreeMap<_, _> = reported.filter(|&(id, versions)| versions != state.supported_by(id)).collect();
        (!changed.is_empty()).then_some(Command::SetSupportedVersions(changed))
    }
}

/// Returns whether a reported name can be shown.
fn is_name(name: &str) -> bool {
    (1..=NAME_LENGTH).contains(&name.len()) && name.chars().all(|c| c.is_ascii_graphic())
}
