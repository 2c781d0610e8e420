//! Faults of two nodes with a witness, and what the guide promises for each.

use std::time::Duration;

use promises::Exemption;
use redirector_policy::state::ServingState;
use redirector_types::node::NodeId;

use super::Site;
use crate::Failure;
use crate::witness::WITNESS;

/// A node is marked down after 10 s (`down_after`). An election may come first.
const DOWN_TIME_S: u64 = 14;

impl Site {
    /// Cuts the power of the witness. The nodes have no trouble from that, so no packet may be lost.
    pub fn kill_witness(&mut self) {
        self.world.log("the witness dies");
        self.world.witness.as_mut().expect("the site has a witness").power_off();
        self.world.record_fault(Duration::ZERO, [WITNESS.0]);
    }

    /// Separates the witness from both nodes. No packet may be lost by that.
    pub fn isolate_witness(&mut self) {
        self.world.cut(|from, to| from == WITNESS || to == WITNESS);
        self.world.record_fault(Duration::ZERO, [WITNESS.0]);
    }

    /// Separates the two nodes, which both still reach the witness. Checks that exactly one is marked down.
    pub fn separate_nodes(&mut self) -> Result<(), Failure> {
        self.isolate(1);
        if self.layout.has_servers_on_nodes() {
            // No path is left between a client's node and the backend on the other one.
            self.exempt(Exemption::CUT_OFF, |site, one| site.ingress_node(one.flow) != Some(one.server));
            (0..self.layout.services.len()).for_each(|service| self.note_trouble(service));
        }
        self.world.log("n1 still reaches the witness");
        self.world.network.cuts.retain(|(from, to)| *from != WITNESS && *to != WITNESS);
        self.run_for(DOWN_TIME_S)?;

        let down = self.down_nodes()?;
        if down.len() != 1 {
            return Err(self.world.cluster_failure(format!("the nodes have lost each other, and {down:?} are down")));
        }
        Ok(())
    }

    /// Returns the nodes that the leader's state marks down.
    fn down_nodes(&mut self) -> Result<Vec<u8>, Failure> {
        let leader = self.await_leader()?;
        let members = self.world.host(NodeId(leader)).seen.members.iter();
        Ok(members.filter(|(_, member)| member.serving_state == ServingState::Down).map(|(id, _)| id.0).collect())
    }

    /// Lets the witness fail in a random way. The nodes must still commit a change.
    pub(super) fn fail_witness(&mut self) -> Result<(), Failure> {
        if self.world.script.once_in(2) {
            self.kill_witness();
        } else {
            self.isolate_witness();
        }
        self.settle()?;
        self.change(|layout| layout.services[0].name += "w")?;
        self.repair_nodes()
    }
}
