//! `maps slots`: which node owns how many slots (hash ranges of flows), and which nodes take over if it fails.

use std::collections::BTreeMap;

use anyhow::Result;
use redirector_ebpf::pipeline::owner::NodeList;
use redirector_ebpf::tables::{NodeSet, Slot};
use redirector_tables::liveness::LivenessTables as _;
use redirector_types::node::NodeId;
use serde::Serialize;

use super::{Earlier, Options, Origin, View};
use crate::api::view::names::Names;
use crate::api::view::{LocalMaps, percent};
use crate::cli::output::{Output, Table, cells, counted, yes};

/// Successors that a node shows without `-o wide`.
const SUCCESSORS_SHOWN: usize = 3;

#[derive(PartialEq, Serialize)]
struct SlotsView {
    #[serde(flatten)]
    origin: Origin,
    slots: usize,
    /// Slots whose nodes are all suspect or down.
    unowned: usize,
    nodes: Vec<Owner>,
}

/// A node, and its numbers of slots.
#[derive(Debug, Default, PartialEq, Serialize)]
struct Owner {
    name: String,
    alive: bool,
    /// Slots in which it is the first node that is alive and fit.
    owns: usize,
    primary: usize,
    secondary: usize,
    /// The nodes that take over its slots when it is not alive, with the number of slots for each.
    successors: BTreeMap<String, usize>,
}

pub(in crate::cli::maps) fn show(options: &Options) -> Result<()> {
    options.show(SlotsView::read)
}

impl SlotsView {
    fn read(local: &LocalMaps) -> Result<Self> {
        let LocalMaps { maps, names, node, .. } = local;
        let slots = maps.slots()?;
        let members = NodeId::all().filter(|id| id.0 == node.id || maps.liveness.find_tracked_peer(*id).is_some());
        let nodes = owners(names, members, &slots, &maps.liveness.alive(), &maps.liveness.unfit());
        let unowned = slots.len() - nodes.iter().map(|node| node.owns).sum::<usize>();
        Ok(Self { origin: Origin::read(local), slots: slots.len(), unowned, nodes })
    }
}

/// Counts the slots of the members, and of all other nodes in the table.
fn owners(
    names: &Names,
    members: impl Iterator<Item = NodeId>,
    slots: &[Slot],
    alive: &NodeSet,
    unfit: &NodeSet,
) -> Vec<Owner> {
    let mut owners: BTreeMap<u8, Owner> = members.map(|id| (id.0, Owner::default())).collect();
    for slot in slots {
        let [primary, secondary, ..] = slot.ranks;
        let owner = NodeList::of(slot, alive, unfit).owner();
        owners.entry(primary).or_default().primary += 1;
        owners.entry(secondary).or_default().secondary += 1;
        owners.entry(owner).or_default().owns += 1;

        // The owner's successor is the next live node in the list. A dead primary's successor is the present owner.
        let mut without_owner = *alive;
        without_owner.set(owner, false);
        let next = (owner, NodeList::of(slot, &without_owner, unfit).owner());
        let taken_over = (primary != owner).then_some((primary, owner));
        for (node, successor) in [next].into_iter().chain(taken_over) {
            if let Some(successor) = names.node_if(NodeId(successor)) {
                *owners.entry(node).or_default().successors.entry(successor).or_default() += 1;
            }
        }
    }
    owners.remove(&NodeId::NONE.0);
    owners
        .into_iter()
        .map(|(id, owner)| Owner { name: names.node(NodeId(id)), alive: alive.is_alive(id), ..owner })
        .collect()
}

impl View for SlotsView {
    const IS_REDRAWN: bool = false;

    fn text(&self, output: Output, earlier: Option<&Earlier<Self>>) -> String {
        let mut table = Table::new("NODE ALIVE OWNS SHARE CHANGE PRIMARY SECONDARY FAILOVER", output.is_wide());
        for node in &self.nodes {
            let before = earlier.and_then(|earlier| earlier.view.nodes.iter().find(|old| old.name == node.name));
            let change = before.map_or(0, |before| node.owns as isize - before.owns as isize);
            let change = if change == 0 { String::new() } else { format!("{change:+}") };
            let Owner { name, alive, owns, primary, secondary, .. } = node;
            let share = format!("{:.1}%", percent(*owns, self.slots));
            table.row(cells![name, yes(*alive), owns, share, change, primary, secondary, node.failover(output)]);
        }
        if self.unowned > 0 {
            table.text(format!("{} without a live node: any node serves them", counted(self.unowned, "slot")));
        }
        let note = table.fit(["SECONDARY", "PRIMARY"]).unwrap_or_default();
        format!("{}: {}\n{}{note}", self.origin, counted(self.slots, "slot"), table.render())
    }

    fn differs_from(&self, earlier: &Self) -> bool {
        self != earlier
    }
}

impl Owner {
    /// Says where its slots would go, or where they have gone.
    fn failover(&self, output: Output) -> String {
        let shown = if output.is_wide() { usize::MAX } else { SUCCESSORS_SHOWN };
        let mut parts: Vec<_> =
            self.successors.iter().take(shown).map(|(node, slots)| format!("{node} {slots}")).collect();
        if self.successors.len() > shown {
            parts.push("…".to_owned());
        }
        match self.alive {
            _ if parts.is_empty() => String::new(),
            true => format!("would go to {}", parts.join(", ")),
            false => format!("taken over by {}", parts.join(", ")),
        }
    }
}

#[cfg(test)]
mod tests {
    use redirector_tables::desired::ids::Registry;

    use super::*;

    /// Returns what each of four members owns while these nodes are alive.
    fn owned(alive_nodes: &[u8]) -> Vec<String> {
        let slots =
            [[1, 2, 3, 0], [2, 1, 3, 0], [2, 3, 1, 0], [3, 2, 1, 0]].map(|ranks| Slot { ranks, ..Slot::default() });
        let mut alive = NodeSet::default();
        alive_nodes.iter().for_each(|node| alive.set(*node, true));
        let owners = owners(&Names::new(Registry::default()), (1..=4).map(NodeId), &slots, &alive, &NodeSet::default());
        owners.iter().map(|node| format!("{}: {}", node.owns, node.failover(Output::default()))).collect()
    }

    #[test]
    fn slots_of_a_suspect_node_go_to_the_next_live_ones() {
        assert_eq!(
            owned(&[1, 2, 3, 4]),
            ["1: would go to n2 1", "2: would go to n1 1, n3 1", "1: would go to n2 1", "0: "]
        );
        assert_eq!(
            owned(&[1, 3]),
            ["2: would go to n3 2", "0: taken over by n1 1, n3 1", "2: would go to n1 2", "0: "]
        );
        assert_eq!(owned(&[]), ["0: "; 4]);
    }
}
