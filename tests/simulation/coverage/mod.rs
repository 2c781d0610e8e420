//! Counts the states, problems and packet reasons that seeds reach. A rule that the simulation no longer runs shows as a gap here.

mod required;

use std::collections::BTreeMap;
use std::fmt;

use clap::ValueEnum;
use redirector_ebpf::pipeline::admission::LEVEL_MAX;
use redirector_ebpf::reason::Reason;
use redirector_node::eligibility::Verdict;
use redirector_node::heartbeats::detector::PeerState;
use redirector_node::path_health::path_state::PathState;
use redirector_node::record::SelfState;
use redirector_policy::backend::record::BackendPhase;
use redirector_policy::slots::FULL_SHARE;
use redirector_policy::state::MemberState;
use redirector_status::problem::ProblemKind;
use redirector_types::time::Time;

use crate::host::Host;

/// A set of values that seeds can reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Dimension {
    ShedLevel,
    SlotShare,
    OwnState,
    Verdict,
    PeerState,
    MemberState,
    BackendPhase,
    PathState,
    Problem,
    Reason,
    /// The kinds of flows that a node has served from their replicas.
    ServingReplica,
}

/// Lists the variants of an enum with their numbers. It does not compile if one is missing.
macro_rules! variants {
    ($type:ident: $($variant:ident),*) => {{
        let _ = |value: $type| match value { $($type::$variant)|* => () };
        vec![$(($type::$variant as u8, stringify!($variant).to_owned())),*]
    }};
}

impl Dimension {
    /// Returns the number and the name of each value.
    fn values(self) -> Vec<(u8, String)> {
        match self {
            Self::ShedLevel => (0..=LEVEL_MAX).map(|level| (level, level.to_string())).collect(),
            Self::SlotShare => (0..=FULL_SHARE).map(|share| (share, format!("{share}/{FULL_SHARE}"))).collect(),
            Self::OwnState => variants!(SelfState: Syncing, Active, Isolated),
            Self::Verdict => variants!(Verdict: Serves, Unhealthy, LinkFault, Lossy),
            Self::PeerState => variants!(PeerState: Unknown, Syncing, Alive, AgentUnreachable, Suspect),
            Self::MemberState => variants!(MemberState: Up, Draining, Drained, Syncing, Down, Witness),
            Self::BackendPhase => variants!(
                BackendPhase: Alive, Active, Standby, Unwatched, Joining, Partial, Busy, SlowStart, Draining, Drained,
                Out, Suspect, NotReady, Down, Panic, Removed
            ),
            Self::PathState => variants!(PathState: Unchecked, Alive, Suspect, Recovering),
            Self::ServingReplica => vec![(0, "Unbound".to_owned()), (1, "SourceNat".to_owned())],
            Self::Problem => ProblemKind::ALL.iter().map(|kind| (*kind as u8, format!("{kind:?}"))).collect(),
            Self::Reason => Reason::ALL.iter().map(|reason| (*reason as u8, format!("{reason:?}"))).collect(),
        }
    }
}

/// How many runs have reached each value. It prints as a line for each dimension.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Coverage(BTreeMap<(Dimension, u8), u64>);

impl Coverage {
    /// Adds the counts of other runs.
    pub fn add(&mut self, other: &Self) {
        for (value, runs) in &other.0 {
            *self.0.entry(*value).or_default() += runs;
        }
    }

    /// Returns the required values that no run has reached.
    pub fn gaps(&self) -> Vec<String> {
        let mut gaps = Vec::new();
        for &dimension in Dimension::value_variants() {
            for (number, name) in dimension.values() {
                if dimension.requires(number) && !self.0.contains_key(&(dimension, number)) {
                    gaps.push(format!("{dimension:?} {name}"));
                }
            }
        }
        gaps
    }

    /// Records that this run has reached a value.
    pub(crate) fn reach(&mut self, dimension: Dimension, value: u8) {
        self.0.insert((dimension, value), 1);
    }

    /// Records the present states of a host, and the reasons that it has counted so far.
    pub(crate) fn observe(&mut self, host: &Host, now: u64) {
        let Some(plane) = &host.plane else { return };
        self.reach(Dimension::ShedLevel, plane.tables.memory.desired.node.shed_level);
        for reason in Reason::ALL.iter().filter(|reason| plane.has_counted(**reason)) {
            self.reach(Dimension::Reason, *reason as u8);
        }
        if let Some(replica) = plane.serving_replica {
            self.reach(Dimension::ServingReplica, replica.binding().is_bound().into());
        }

        let Some(agent) = &host.agent else { return };
        let node = &agent.node;
        self.reach(Dimension::SlotShare, node.slot_share(agent.config()));
        self.reach(Dimension::OwnState, node.record().state() as u8);
        self.reach(Dimension::Verdict, node.record().verdict as u8);
        for peer in node.controller().detector().peers().values() {
            self.reach(Dimension::PeerState, peer.state as u8);
        }
        for member in agent.coordinator.state().members.values() {
            self.reach(Dimension::MemberState, member.state() as u8);
        }
        let time = Time::from_nanos(host.time(now));
        for phase in node.backends().policy.records().keys().filter_map(|id| node.backends().phase(*id, time)) {
            self.reach(Dimension::BackendPhase, phase as u8);
        }
        for path in agent.checks.states.paths().values() {
            self.reach(Dimension::PathState, path.health.state as u8);
        }
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for &dimension in Dimension::value_variants() {
            let all = dimension.values();
            let reached: Vec<String> = all
                .iter()
                .filter_map(|(number, name)| Some(format!("{name} ({})", self.0.get(&(dimension, *number))?)))
                .collect();
            if !reached.is_empty() {
                let list = reached.join(", ");
                writeln!(f, "{dimension:?}, {} of {} reached (seeds): {list}", reached.len(), all.len())?;
            }
        }
        Ok(())
    }
}
