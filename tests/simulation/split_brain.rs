//! Split brain: both sides of a partition choose backends for the same flows. After healing, one choice must win on all
//! nodes. If only the minority used the flow, its choice wins. If both sides used it, the majority's choice wins.

use std::collections::BTreeMap;

use promises::outage;
use redirector_policy::state::ServingState;
use redirector_types::node::NodeId;

use super::world::World;
use super::{Failure, MS, SECOND};

/// Number of flows to open on both sides.
const FLOWS: usize = 32;
/// How long the flows are used before the partition heals.
const CONTEST_TIME: u64 = 7 * SECOND;
/// Interval of packets of each flow.
const USE_INTERVAL: u64 = 400 * MS;
/// Time after recovery until all nodes have the same choice.
const SETTLE_TIME: u64 = 3 * SECOND;

/// A flow with different backends on the two sides, and its index among the connections.
struct Contested {
    at: usize,
    minority: String,
    majority: String,
    /// Whether the majority also uses it.
    by_both: bool,
}

impl World {
    /// Separates two nodes from the other three.
    pub(super) fn run_split_brain(&mut self) -> Result<(), Failure> {
        let first = self.script.below(5) as u8;
        let minority = [first + 1, (first + 2) % 5 + 1].map(NodeId);
        let majority: Vec<NodeId> = NodeId::up_to(5).filter(|id| !minority.contains(id)).collect();
        self.change_at = u64::MAX;
        self.recovered = false;
        self.faults += 1;
        self.allow_outage(outage::NODE_FAILURE);
        self.last_disturbance = self.now;
        self.connections.clear();
        self.cut(|one, other| minority.contains(&one) != minority.contains(&other));
        let others = majority.clone();
        self.advance_until("the majority commits that the minority is down", 30 * SECOND, |world| {
            others.iter().all(|id| {
                let agent = world.hosts[usize::from(*id) - 1].agent.as_ref();
                let down = |id: &NodeId| {
                    agent.is_some_and(|agent| agent.coordinator.state().members[id].serving_state == ServingState::Down)
                };
                minority.iter().all(down)
            })
        })?;
        // After this change, the sides have different Maglev tables.
        let before = self.summary.changes;
        self.propose_next_change(usize::from(majority[0]) - 1);
        self.advance_until("the majority commits a change", 5 * SECOND, |world| world.summary.changes > before)?;
        self.advance(2 * SECOND)?;
        let contested = self.open_contested(minority[0], majority[0])?;
        let until = self.now + CONTEST_TIME;
        while self.now < until {
            self.use_flows(&contested, minority[0], majority[0])?;
        }
        self.heal();
        let mut recovered_at = None;
        while recovered_at.is_none_or(|at| self.now - at < SETTLE_TIME) {
            self.use_flows(&contested, minority[0], majority[0])?;
            if recovered_at.is_none() && self.reports_recovery() {
                recovered_at = Some(self.now);
            }
            if self.now - self.last_disturbance > 60 * SECOND {
                let status = self.cluster_status();
                return Err(self.failure(format!("no recovery within a minute after the partition\n{status}")));
            }
        }
        for flow in &contested {
            let winner = if flow.by_both { &flow.majority } else { &flow.minority };
            let choices = self.choices(flow.at);
            if choices.values().any(|choice| choice != winner) {
                let used = if flow.by_both { "both sides" } else { "the minority" };
                let describe_flow = self.describe_flow(flow.at);
                let client = self.connections[flow.at].client;
                let minority = &flow.minority;
                let majority = &flow.majority;
                let what = format!(
                    "{client}: the minority chose {minority}, the majority {majority}, and {used} used it; \
                     now nodes have {choices:?}: "
                );
                return Err(self.failure(what + &describe_flow));
            }
        }
        self.connections.clear();
        self.log(format_args!("{} flows have the right backend after the split brain", contested.len()));
        Ok(())
    }

    /// Opens flows on both sides. Returns those with different backends.
    fn open_contested(&mut self, minority: NodeId, majority: NodeId) -> Result<Vec<Contested>, Failure> {
        let first = self.connections.len();
        for number in 0..FLOWS as u64 {
            let mut connection = self.new_connection(59_000 + number);
            connection.service.set_port(443);
            connection.next = u64::MAX;
            connection.ends = u64::MAX;
            self.connections.push(connection);
        }
        let mut chosen = Vec::new();
        for entry in [minority, majority] {
            for at in first..first + FLOWS {
                self.connections[at].served = 0;
            }
            for _ in 0..3 {
                (first..first + FLOWS).for_each(|at| self.send(at, entry));
                self.advance(50 * MS)?;
            }
            self.advance(300 * MS)?;
            let of = |at: usize| self.connections[at].backend.clone().unwrap_or_default();
            chosen.push((first..first + FLOWS).map(of).collect::<Vec<_>>());
        }
        let both =
            chosen[0].iter().zip(&chosen[1]).enumerate().filter(|(_, (minority, majority))| minority != majority);
        let contested = both.map(|(place, (minority, majority))| Contested {
            at: first + place,
            minority: minority.clone(),
            majority: majority.clone(),
            by_both: place % 2 == 0,
        });
        Ok(contested.collect())
    }

    fn use_flows(&mut self, contested: &[Contested], minority: NodeId, majority: NodeId) -> Result<(), Failure> {
        for flow in contested {
            self.send(flow.at, minority);
            if flow.by_both {
                self.send(flow.at, majority);
            }
        }
        self.advance(USE_INTERVAL)
    }

    /// Returns the backend of a flow on each node that knows it.
    fn choices(&self, at: usize) -> BTreeMap<NodeId, String> {
        let tuple = self.connections[at].tuple();
        let choice = |host: &super::host::Host| {
            let plane = host.plane.as_ref()?;
            let flow = plane.tables.memory.flows.find(&plane.hash_key(), &tuple, false)?;
            flow.entry.is_assured().then(|| (host.id, plane.backend(flow.entry.backend()).unwrap_or("none").to_owned()))
        };
        self.hosts.iter().filter_map(choice).collect()
    }
}
