//! Split brain: both sides of a partition choose backends for the same flows. After healing, one choice must win on all
//! nodes. Of two connections from one port the later one wins, and a side that has seen the handshake beats one that
//! has guessed.

use promises::{RECOVERY_TIME, outage};
use redirector_policy::state::ServingState;
use redirector_types::node::NodeId;

use super::{Cluster, STATEFUL};
use crate::sites::{Flow, Outcome, Segment};
use crate::{Failure, HOSTS, MS, SECOND, nanos};

/// Number of flows to open on both sides.
const FLOWS: usize = 32;
/// How long the flows are used before the partition heals.
const CONTEST_TIME: u64 = 7 * SECOND;
/// Interval of packets of each flow.
const USE_INTERVAL: u64 = 400 * MS;
/// Time after recovery until all nodes have the same choice.
const SETTLE_TIME: u64 = 3 * SECOND;

/// A flow for which both sides have chosen a backend.
#[derive(Debug)]
struct ContestedFlow {
    flow: Flow,
    /// The nodes that get its further packets.
    entries: Vec<NodeId>,
    /// The choice that must win.
    winner: Outcome,
}

impl Cluster {
    /// Separates two nodes from the other three.
    pub(super) fn run_split_brain(&mut self) -> Result<(), Failure> {
        let first = self.site.world.script.below(HOSTS.into()) as u8;
        let [minority, majority, other] = [0, 1, 2].map(|offset| NodeId((first + offset) % HOSTS + 1));
        self.split([minority, other], majority)?;
        let mut flows = Vec::new();
        for (winner, loser) in [(minority, majority), (majority, minority)].repeat(FLOWS / 4) {
            let [reused, guessed] = [(); 2].map(|()| self.site.new_flow(STATEFUL));
            self.open_at(loser, reused);
            flows.extend([(reused, vec![winner]), (guessed, vec![winner, loser])]);
        }
        self.advance(USE_INTERVAL)?;
        let open = |(flow, entries): (Flow, Vec<NodeId>)| ContestedFlow {
            flow,
            winner: self.open_at(entries[0], flow),
            entries,
        };
        let flows: Vec<_> = flows.into_iter().map(open).collect();
        self.use_contested(&flows, CONTEST_TIME)?;

        self.site.world.heal();
        while !self.site.world.reports_recovery() {
            self.use_contested(&flows, USE_INTERVAL)?;
            if self.site.world.now - self.site.world.last_disturbance > nanos(RECOVERY_TIME) {
                return Err(self.site.world.cluster_failure("no recovery within a minute after the partition"));
            }
        }
        self.use_contested(&flows, SETTLE_TIME)?;
        flows.iter().try_for_each(|flow| self.check_winner(flow))
    }

    /// Cuts the minority off, and gives the side of the node `majority` other Maglev tables.
    fn split(&mut self, minority: [NodeId; 2], majority: NodeId) -> Result<(), Failure> {
        self.change_at = None;
        self.site.connections.clear();
        self.site.note_node_trouble("split brain");
        self.site.world.record_fault(outage::NODE_FAILURE, minority.map(|node| node.0));
        self.site.world.cut(|one, other| minority.contains(&one) != minority.contains(&other));
        self.advance_until("the majority commits that the minority is down", 30, |world| {
            minority.iter().all(|id| world.host(majority).seen.members[id].serving_state == ServingState::Down)
        })?;

        let changes = self.site.world.summary.changes;
        self.propose_change(usize::from(majority) - 1);
        self.advance_until("the majority commits a change", 5, |world| world.summary.changes > changes)?;
        self.advance(2 * SECOND)
    }

    /// Opens a connection at a node, and returns where its request has gone.
    fn open_at(&mut self, node: NodeId, flow: Flow) -> Outcome {
        self.site.send_by(node.0, flow, Segment::Syn);
        self.site.send_by(node.0, flow, Segment::Ack);
        self.site.send_by(node.0, flow, Segment::Ack)
    }

    fn use_contested(&mut self, flows: &[ContestedFlow], time: u64) -> Result<(), Failure> {
        for _ in 0..time.div_ceil(USE_INTERVAL) {
            for ContestedFlow { flow, entries, .. } in flows {
                for node in entries {
                    let outcome = self.site.send_by(node.0, *flow, Segment::Ack);
                    if !matches!(outcome, Outcome::Reached(_)) {
                        self.site.check_refusal(*flow, outcome);
                    }
                }
            }
            self.advance(USE_INTERVAL)?;
        }
        Ok(())
    }

    /// Checks the backend of a flow on each node that knows it.
    fn check_winner(&mut self, contested: &ContestedFlow) -> Result<(), Failure> {
        let tuple = self.site.tuple(contested.flow);
        for node in self.site.world.nodes() {
            let plane = self.site.world.host(node).plane.as_ref().expect("all nodes run");
            let Some(flow) = plane.tables.memory.flows.find(&plane.hash_key(), &tuple, false) else { continue };
            let server = self.site.server_with_id(node, flow.entry.backend());
            if flow.entry.is_assured() && Outcome::Reached(server) != contested.winner {
                let what = format!("after a split brain, n{node} has b{server} for {contested:?}");
                return Err(self.site.world.failure(what));
            }
        }
        Ok(())
    }
}
