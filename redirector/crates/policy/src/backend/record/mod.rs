//! All that this node knows about one backend, and what follows from it for packets and for operators.
//!
//! ```text
//!  added ─► joining ─ first good check ─► alive ◄───── last step ───── slow-start
//!                                         │ │ ▲                            ▲
//!        ┌───────── the operator ─────────┘ │ │ a path works               │ healthy for 2 s
//!        ▼                    no path works ▼ │                            │
//!  draining, out, removed                 suspect ─ most nodes agree ─► down
//!        │ no flow can be left, or timeout   │ too few backends are healthy
//!        ▼                                   ▼
//!     drained                              panic
//!
//!  with `one_active`:    active ─ it fails, or drains ─► down or standby ─ chosen by the leader ─► active
//! ```
//!
//! An alive backend is shown as `partial` while some of its services fail, and as `unwatched` until any check succeeds.
//! By its [verdict](super::verdict), it may be `busy` instead of alive, and `not-ready` instead of down.

#[cfg(test)]
mod tests;

use std::fmt;

use redirector_config::DownAction;
use redirector_ebpf::tables::BackendState;
use redirector_ebpf::tables::path::WEIGHT_STEPS;
use serde::{Deserialize, Serialize};

use super::catalog::AdminState;
use super::findings::Failure;
use super::verdict::{BackendVerdict, ServerState};

/// One backend, as this node sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackendRecord {
    /// What the operator wants.
    pub admin: AdminState,
    /// What the cluster has decided. Without a quorum, this node decides.
    pub rotation: Rotation,
    /// Whether its pool has enough healthy backends.
    pub pool_mode: PoolMode,
    /// Whether the hosts of all backends that get the pool's new flows are off. Panic mode cannot serve a client then.
    pub are_all_hosts_off: bool,
    /// `None` while a path from this node works.
    pub failure: Option<Failure>,
    /// Whether it is unreachable from this node, but not from a majority. Its server may still work then.
    pub is_only_path_lost: bool,
    /// Whether the maps keep only its TCP connections, so that its other flows have moved.
    pub keeps_only_tcp: bool,
    /// Whether its probe finds it at its limit.
    pub is_busy: bool,
    /// The services that avoid it although a path works.
    pub closed: Closed,
    /// Whether its probe selects a role, such as replica. A healthy server in another role then fails the probe.
    pub probe_selects_role: bool,
    /// Whether it is a DNS server.
    pub serves_dns: bool,
    /// Action for its flows when it is down.
    pub on_down: DownAction,
    /// Action for the flows that are left, once its drain has timed out, or if it was dead when its pool was removed.
    pub eviction: Option<DownAction>,
}

/// How many of a backend's services avoid it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Closed {
    /// All services use it.
    None,
    /// Some fail on it, while others work.
    Some,
    /// All services avoid it, as after a failed passive check.
    All,
}

/// Whether a backend takes part in the balancing of new flows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rotation {
    /// It has its configured weight.
    In,
    /// It was added, and awaits its first good check.
    Joining,
    /// It has this many steps of its weight.
    SlowStart(u8),
    /// Its node drains, so it gets new flows only if no other backend can.
    LastResort,
    /// It is down, but the Maglev table still names it. Its flows have nowhere to go yet.
    Leaving,
    /// It is down, and gets no new flows.
    Out,
    /// It is removed, and no L4 check watches it: its pool has none, or is removed too.
    Orphaned,
    /// It is the active backend of a pool with `one_active`.
    Active,
    /// It is a standby in such a pool. Its connections are reset.
    Fenced,
    /// It is in such a pool, but this node cannot know whether it is active or fenced: it is isolated or just started.
    Paused,
}

/// How a pool copes with its unhealthy backends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PoolMode {
    /// Enough backends are healthy.
    Normal,
    /// Too few are, so the unhealthy ones are used too.
    Panic {
        /// Healthy share of the weight when panic mode began, in per cent.
        healthy_percent: u8,
    },
    /// No backend is healthy, and new flows go to other pools.
    Bypassed,
    /// No backend is healthy, and there is neither a backup nor panic mode. New flows are rejected.
    Rejecting,
}

/// The state of a backend, as operators see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum BackendPhase {
    /// It passes its checks, and gets new flows.
    Alive,
    /// It serves a pool with `one_active`.
    Active,
    /// It responds, but is not the active backend of a pool with `one_active`, or fails a probe that selects a role.
    Standby,
    /// It is used, but no check has found it alive.
    Unwatched,
    /// It was added, and is not used before its first good check.
    Joining,
    /// Some services are closed on it, and use other backends.
    Partial,
    /// It is at its limit, so new connections prefer other backends.
    Busy,
    /// It is alive again, with a part of its weight.
    SlowStart,
    /// It gets no new flows, and may still have some.
    Draining,
    /// It has no flows left, or keeps none.
    Drained,
    /// The operator has taken it out, with its flows.
    Out,
    /// It has no working path from this node.
    Suspect,
    /// It gets no new flows, since it fails a check. Its host responds.
    NotReady,
    /// It gets no new flows, since its host does not respond.
    Down,
    /// It has no working path, but panic mode uses it.
    Panic,
    /// The configuration no longer has it, but it may still have flows.
    Removed,
}

impl BackendRecord {
    /// Returns what its checks say together.
    pub fn verdict(&self) -> BackendVerdict {
        match self.failure {
            Some(failure) => failure.verdict,
            None if self.is_taken_out() || self.closed == Closed::All => {
                BackendVerdict::NotReady(ServerState::Unhealthy)
            }
            None if self.is_busy => BackendVerdict::Busy,
            None => BackendVerdict::Up,
        }
    }

    /// Returns the state that packets follow; see [`redirector_ebpf::pipeline::old_flow`].
    pub(crate) fn packet_state(&self) -> BackendState {
        let when_down = self.state_for(self.on_down);
        let is_reset_due = self.failure.is_some_and(|failure| failure.is_dead && failure.is_reset_due);
        // The first matching arm wins: the role with `one_active`, an eviction, faults, and last the admin state.
        match (self.rotation, self.eviction, self.pool_mode) {
            (Rotation::Active, ..) => BackendState::Active,
            (Rotation::Fenced, ..) => BackendState::Fenced,
            (Rotation::Paused, ..) => BackendState::Paused,
            // The operator has set a time limit for these flows. It holds also if the backend is down.
            (_, Some(action), _) => self.state_for(action),
            // TCP connections stay, and time out if it dies. Other flows would never notice that, so they move.
            (Rotation::Orphaned, ..) => BackendState::Orphaned,
            // As in the next arm, but UDP flows that have left a refusing server must not return when its host dies.
            (.., PoolMode::Normal) if self.is_left_to_peers() && self.keeps_only_tcp => BackendState::Orphaned,
            // XDP passes its packets on in this state, and a peer that reaches the server decides about their flows.
            _ if self.is_left_to_peers() => BackendState::Draining,
            // The Maglev table has no other backend to name, so XDP must reject the new flows.
            (.., PoolMode::Rejecting) if self.admin.is_active() && when_down.keeps_connections() => {
                BackendState::Closed
            }
            // Reject new flows, and end the open connections too, as `on_down` demands.
            (.., PoolMode::Rejecting) if self.admin.is_active() => BackendState::Fenced,
            _ if self.rotation == Rotation::Out || self.has_failed_with_its_pool() => when_down,
            // Clients are rejected as by closed ports, instead of waiting for their timeouts.
            (.., PoolMode::Panic { .. }) if self.are_all_hosts_off && self.admin.is_active() => {
                if is_reset_due && !when_down.keeps_connections() { BackendState::Fenced } else { BackendState::Closed }
            }
            // Panic mode keeps using a dead backend. But `on_down` applies briefly, or its connections would hang.
            (.., PoolMode::Panic { .. }) if is_reset_due => when_down,
            _ if self.admin.is_active() => BackendState::Active,
            // All nodes would pass on the packets of a draining backend, perhaps to one that has lost its path.
            (.., PoolMode::Panic { .. }) if self.failure.is_some() => BackendState::Unhealthy,
            _ => BackendState::Draining,
        }
    }

    /// Returns the state that applies an action to its flows.
    fn state_for(&self, action: DownAction) -> BackendState {
        match action {
            DownAction::Keep => BackendState::Unhealthy,
            DownAction::Rehash => BackendState::Rehashed,
            DownAction::Reset => BackendState::Unreachable,
            DownAction::Auto => match self.verdict() {
                BackendVerdict::Down if self.failure.is_some_and(|it| it.is_dead) => BackendState::Unreachable,
                // TCP connections stay. Other flows would never notice that their server has gone, so they move.
                verdict if !verdict.does_server_respond() => BackendState::Refusing,
                // DNS has no sessions to finish, and a client that keeps its port would get wrong answers for ever.
                _ if self.serves_dns && self.failure.is_some() => BackendState::Refusing,
                // This node's checks take the same paths as its packets. So flows stay on a server that it still reaches.
                _ => BackendState::Unhealthy,
            },
        }
    }

    /// Returns how many steps of its weight it lacks, although its [state](Self::packet_state) may be active.
    pub(crate) fn withheld_steps(&self) -> u8 {
        match self.rotation {
            Rotation::SlowStart(step) => WEIGHT_STEPS - step.clamp(1, WEIGHT_STEPS),
            Rotation::Joining | Rotation::LastResort | Rotation::Leaving => WEIGHT_STEPS,
            Rotation::In
            | Rotation::Out
            | Rotation::Orphaned
            | Rotation::Active
            | Rotation::Fenced
            | Rotation::Paused => 0,
        }
    }

    /// Returns the state that operators see. It is never `drained` or `unwatched`: the caller refines `draining` and
    /// `alive` by the flow tables and the paths.
    pub fn phase(&self) -> BackendPhase {
        let is_in_panic = matches!(self.pool_mode, PoolMode::Panic { .. });
        let is_unused = self.is_taken_out() || self.is_out_for_fault() || self.has_failed_with_its_pool();
        match (self.admin, self.rotation, self.verdict()) {
            (AdminState::Removed, ..) => BackendPhase::Removed,
            (.., BackendVerdict::Down) if is_unused => BackendPhase::Down,
            _ if is_unused && self.has_other_role() => BackendPhase::Standby,
            _ if is_unused => BackendPhase::NotReady,
            (AdminState::Draining, ..) if self.failure.is_none() => BackendPhase::Draining,
            (AdminState::Out, ..) if self.failure.is_none() => BackendPhase::Out,
            (_, Rotation::Fenced | Rotation::Paused, _) => BackendPhase::Standby,
            _ if self.failure.is_some() && is_in_panic => BackendPhase::Panic,
            _ if self.failure.is_some() => BackendPhase::Suspect,
            (_, Rotation::Joining, _) => BackendPhase::Joining,
            (_, Rotation::LastResort, _) => BackendPhase::Draining,
            (.., BackendVerdict::Busy) => BackendPhase::Busy,
            (_, Rotation::Active, _) => BackendPhase::Active,
            (.., BackendVerdict::NotReady(_)) => BackendPhase::NotReady,
            (_, Rotation::SlowStart(_), _) => BackendPhase::SlowStart,
            _ if self.closed == Closed::Some => BackendPhase::Partial,
            _ => BackendPhase::Alive,
        }
    }

    /// Returns whether it is taken out, fenced or paused, and not merely because it has another role.
    pub fn is_out_for_fault(&self) -> bool {
        let is_unused = self.is_taken_out() || matches!(self.rotation, Rotation::Fenced | Rotation::Paused);
        is_unused && !self.has_other_role()
    }

    /// Returns whether it works, but its pool has no use for its role. That is no fault.
    pub(super) fn has_other_role(&self) -> bool {
        let is_passed_over = match self.rotation {
            Rotation::Fenced | Rotation::Paused => true,
            Rotation::Active => false,
            _ => self.probe_selects_role && (self.failure.is_some() || self.is_taken_out()),
        };
        is_passed_over && self.verdict().does_server_respond()
    }

    /// Returns whether it is out or its pool has failed, and only the peers can still reach its server.
    fn is_left_to_peers(&self) -> bool {
        let has_failed = self.rotation == Rotation::Out || self.pool_mode != PoolMode::Normal;
        has_failed && self.is_only_path_lost && matches!(self.on_down, DownAction::Auto | DownAction::Keep)
    }

    /// Returns whether it is out of the rotation or leaves it, for a fault or for its role.
    fn is_taken_out(&self) -> bool {
        matches!(self.rotation, Rotation::Leaving | Rotation::Out)
    }

    /// Returns whether the backend gets new flows, and can respond to them.
    pub(super) fn is_serving(&self) -> bool {
        // If only this node has lost its path, packets are passed on to a peer, except in panic mode.
        let is_reachable = self.failure.is_none() || self.pool_mode == PoolMode::Normal;
        is_reachable && self.packet_state() == BackendState::Active
    }

    /// Returns whether it has failed like all others in its pool. None is then taken out, since a Maglev table cannot
    /// be empty.
    fn has_failed_with_its_pool(&self) -> bool {
        self.failure.is_some() && matches!(self.pool_mode, PoolMode::Bypassed | PoolMode::Rejecting)
    }
}

impl BackendPhase {
    /// Returns the word that commands and metrics show.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Alive => "alive",
            Self::Active => "active",
            Self::Standby => "standby",
            Self::Unwatched => "unwatched",
            Self::Joining => "joining",
            Self::Partial => "partial",
            Self::Busy => "busy",
            Self::SlowStart => "slow-start",
            Self::Draining => "draining",
            Self::Drained => "drained",
            Self::Out => "out",
            Self::Suspect => "suspect",
            Self::NotReady => "not-ready",
            Self::Down => "down",
            Self::Panic => "panic",
            Self::Removed => "removed",
        }
    }
}

impl fmt::Display for BackendPhase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
