//! Pools with `one_active`: all backends but the active one are fenced.
//!
//! Only the leader changes the active backend. But a node may miss that change. So it follows its committed state only
//! while it has [`Trust`] in it.

use std::collections::BTreeSet;
use std::time::Duration;

use redirector_base::clock::Time;
use redirector_base::event_log::Kind;
use redirector_base::node::NodeId;
use redirector_dataplane::desired::DesiredTables;
use redirector_ebpf::tables::BackendState;
use redirector_ebpf::tables::names::kind;
use redirector_health::backend::checker::Paths;
use redirector_policy::backend::down_cause::DownCause;
use redirector_policy::state::ClusterState;

use super::BackendTracker;
use super::verdicts::Verdicts;
use crate::events::EventRecorder;

/// A node must be cut off, or no longer, for this long before its trust changes. An election must not end connections.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// A new agent has this long to connect to the majority.
const START_TIME: Duration = Duration::from_secs(5);

/// Whether a node can rely on the active backends in its committed state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Trust {
    /// The agent has just started, and its log may be old. An active backend stays, and no other one starts.
    #[default]
    Unknown,
    /// The others cannot switch without its knowledge.
    Full,
    /// They can, so all backends are paused. Connections are not reset: the others may not have switched.
    Lost,
}

/// What heartbeats say about the other voters.
pub(crate) struct Voters {
    /// Whether those that this node does not hear are a majority.
    silent_are_majority: bool,
    /// Whether a live peer has a newer state.
    is_any_ahead: bool,
}

impl Voters {
    /// `is_alive` is true for this node. A witness sends no heartbeats, so it is never alive. `ahead` are the peers with a
    /// newer state.
    pub(crate) fn new(state: &ClusterState, is_alive: impl Fn(NodeId) -> bool, ahead: BTreeSet<NodeId>) -> Self {
        let silent = state.voters().filter(|id| !is_alive(*id)).count();
        Self { silent_are_majority: silent * 2 > state.voters().count(), is_any_ahead: ahead.into_iter().any(is_alive) }
    }
}

/// Decides about this node's [`Trust`].
#[derive(Debug, Default)]
pub(crate) struct Contact {
    pub(super) trust: Trust,
    /// Whether the others can commit without this node, and since when.
    is_cut_off: Option<(bool, Time)>,
}

impl Contact {
    /// Updates the trust. It calls `voters` only if something is in doubt.
    pub(crate) fn observe(&mut self, has_majority: bool, voters: impl FnOnce() -> Voters, now: Time) {
        if has_majority && self.trust == Trust::Full {
            self.is_cut_off = None;
            return;
        }
        let Voters { silent_are_majority, is_any_ahead } = voters();
        let is_cut_off = !has_majority && (silent_are_majority || is_any_ahead);
        let since = self.is_cut_off.filter(|(before, _)| *before == is_cut_off).map_or(now, |(_, since)| since);
        self.is_cut_off = Some((is_cut_off, since));
        let patience = if self.trust == Trust::Unknown { START_TIME } else { SETTLE_TIME };
        if is_cut_off && now - since >= patience {
            self.trust = Trust::Lost;
        } else if !is_cut_off && !is_any_ahead && now - since >= SETTLE_TIME {
            self.trust = Trust::Full;
        }
    }
}

/// Returns the backends of all pools with `one_active`, also removed ones.
fn backends(desired: &DesiredTables) -> Vec<u16> {
    let pools: BTreeSet<u16> =
        desired.pools.iter().filter(|(_, pool)| pool.has_one_active).map(|(id, _)| *id).collect();
    if pools.is_empty() {
        return Vec::new();
    }
    desired.registry.backends.iter().filter(|(_, backend)| pools.contains(&backend.pool)).map(|(id, _)| *id).collect()
}

fn name(desired: &DesiredTables, backend: u16) -> &str {
    desired.registry.name(kind::BACKEND, backend.into()).unwrap_or_default()
}

/// Fences the backends of new tables, except those that are active in the tables `before`.
pub(crate) fn carry_over(desired: &mut DesiredTables, before: &DesiredTables) {
    let is_active = |id: &u16| before.effective_backend(*id).is_some_and(|it| it.state == BackendState::Active as u32);
    let fenced = backends(desired).into_iter().filter(|id| !is_active(id));
    desired.backend_states.extend(fenced.map(|id| (id, BackendState::Fenced)));
}

/// The backends of pools with `one_active`, by their names with the pool's.
#[derive(Debug, Default)]
pub(super) struct Roles {
    /// Whether there is any such backend, also one that this node does not reach.
    has_backends: bool,
    pub(super) active: BTreeSet<String>,
    /// Fenced backends that answer, be it as a replica or as a primary. That is no fault.
    pub(super) standby: BTreeSet<String>,
}

impl BackendTracker {
    /// Returns the backends of pools with `one_active`, each with its state.
    pub(super) fn choose_active(&self, desired: &DesiredTables, state: &ClusterState) -> Vec<(u16, BackendState)> {
        let state_of = |id: u16| {
            let (pool, backend) = name(desired, id).split_once('/').unwrap_or_default();
            let is_committed = state.pools.get(pool).and_then(|pool| pool.active()).is_some_and(|it| it == backend);
            let before = desired.backend_states.get(&id).copied().unwrap_or(BackendState::Active);
            match (self.findings.trust, before) {
                (Trust::Lost, _) => BackendState::Paused,
                (_, BackendState::Active | BackendState::Paused) if !self.findings.is_current => before,
                (Trust::Unknown, BackendState::Active) if is_committed => BackendState::Active,
                (Trust::Full, _) if is_committed && self.findings.is_current => BackendState::Active,
                _ => BackendState::Fenced,
            }
        };
        backends(desired).into_iter().map(|id| (id, state_of(id))).collect()
    }

    /// Returns whether this node has a pool with `one_active` that it cannot serve, now or within a second.
    pub(super) fn must_pause(&self) -> bool {
        let is_in_doubt = self.contact.trust == Trust::Lost || matches!(self.contact.is_cut_off, Some((true, _)));
        is_in_doubt && self.roles.has_backends
    }

    /// Returns whether this node has paused its pools with `one_active`.
    pub(crate) fn is_paused(&self) -> bool {
        self.contact.trust == Trust::Lost && self.must_pause()
    }

    /// Finds the active backends and the standbys in the desired tables, and logs switches. Adds the other fenced backends
    /// to those that are out.
    pub(super) fn set_roles(
        &mut self,
        desired: &DesiredTables,
        paths: &Paths,
        verdicts: &mut Verdicts,
        events: &EventRecorder,
    ) {
        let backends = backends(desired);
        let mut roles = Roles { has_backends: !backends.is_empty(), ..Roles::default() };
        for id in backends {
            let (Some(backend), name) = (desired.backends.get(&id), name(desired, id)) else { continue };
            if !desired.backend_states.contains_key(&id) {
                roles.active.insert(name.to_owned());
            } else if paths.down_cause(&backend.paths) <= Some(DownCause::Unwell) {
                roles.standby.insert(name.to_owned());
            } else if let Some((pool, backend)) = name.split_once('/') {
                verdicts.out.entry(pool.to_owned()).or_default().insert(backend.to_owned());
            }
        }
        let why = if self.findings.trust == Trust::Lost { "this node has no majority" } else { "its connections end" };
        let stopped = self.roles.active.difference(&roles.active).filter(|name| is_fenced(desired, name));
        let stopped = stopped.map(|name| format!("{name} is no longer active: {why}"));
        let started = roles.active.difference(&self.roles.active).map(|name| format!("{name} is the active backend"));
        for what in stopped.chain(started) {
            tracing::warn!("{what}");
            events.event_log.note(Kind::Backend, None, what);
        }
        self.roles = roles;
    }

    /// Returns whether a backend such as `db/b2` is a standby.
    pub(crate) fn is_standby(&self, name: &str) -> bool {
        self.roles.standby.contains(name)
    }

    /// Returns why an active backend or a standby that passes its checks is one.
    pub(super) fn why_role(&self, name: &str) -> Option<String> {
        let why = match self.findings.trust {
            _ if self.roles.active.contains(name) => "no other backend of its pool gets packets",
            _ if !self.is_standby(name) => return None,
            Trust::Lost => "this node has no majority, and the others may have switched",
            Trust::Unknown | Trust::Full => "no check fails, but it is not the active backend",
        };
        Some(why.to_owned())
    }
}

/// Returns whether a backend such as `db/b2` is fenced or paused.
fn is_fenced(desired: &DesiredTables, name: &str) -> bool {
    let id = desired.registry.id(kind::BACKEND, name);
    let state = id.and_then(|id| desired.backend_states.get(&(id as u16)));
    matches!(state, Some(BackendState::Fenced | BackendState::Paused))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter is half a second: with a `m`ajority, with one but `b`ehind a peer, and without one while the silent
    /// voters are `f`ew, or `s`o many that they are a majority, or a peer is `a`head.
    fn trust_after(times: &str) -> Trust {
        let mut contact = Contact::default();
        for (letter, step) in times.chars().zip(0u32..) {
            let voters = Voters { silent_are_majority: letter == 's', is_any_ahead: "ab".contains(letter) };
            contact.observe("mb".contains(letter), || voters, Time::ZERO + step * Duration::from_millis(500));
        }
        contact.trust
    }

    #[test]
    fn trust_ends_when_the_others_can_commit_alone() {
        for (times, trust, case) in [
            ("mm", Trust::Unknown, "consensus claims a majority at its start"),
            ("mmssssss", Trust::Unknown, "a new agent still connects"),
            ("mmsssssssssss", Trust::Lost, "a new agent finds no majority"),
            ("mbbbb", Trust::Unknown, "its log is old"),
            ("mbbbbm", Trust::Full, "it has caught up"),
            ("mmmssmss", Trust::Full, "two elections"),
            ("mmmsss", Trust::Lost, "a partition"),
            ("mmmaaa", Trust::Lost, "only the agents are cut off"),
            ("mmmffffffff", Trust::Full, "one of two nodes is dead"),
            ("fff", Trust::Full, "one of two nodes starts alone"),
            ("mmmsssbbbb", Trust::Lost, "it has not caught up after a partition"),
            ("mmmsssmmm", Trust::Full, "it has caught up after a partition"),
        ] {
            assert_eq!(trust_after(times), trust, "{case}");
        }
    }
}
