//! The view of slot ownership. A slot is a hash range of flows with a ranked list of nodes; the first live one owns it.

use redirector_ebpf::tables::Slot;
use redirector_types::node::NodeId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{LocalMaps, Names, Source};
use crate::api::Problem;

/// How many slots a node owns, by rank.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Owner {
    pub node: String,
    pub primary: usize,
    pub secondary: usize,
    pub third: usize,
    pub fourth: usize,
    /// Slots that this node owned before their last change.
    pub previous: usize,
}

/// Returns the nodes that own slots.
pub(crate) fn owners(source: &dyn Source) -> Result<Vec<Owner>, Problem> {
    let LocalMaps { maps, names, .. } = source.local_maps()?;
    Ok(count_by_rank(&names, &maps.slots()?))
}

fn count_by_rank(names: &Names, slots: &[Slot]) -> Vec<Owner> {
    // By node: the four ranks, and the slots that it owned before.
    let mut counts = [[0; 5]; 256];
    for slot in slots {
        for (rank, node) in slot.ranks.into_iter().chain([slot.previous]).enumerate() {
            counts[usize::from(node)][rank] += 1;
        }
    }
    let owners = NodeId::all().filter(|node| counts[usize::from(*node)] != [0; 5]);
    owners
        .map(|node| {
            let [primary, secondary, third, fourth, previous] = counts[usize::from(node)];
            Owner { node: names.node(node), primary, secondary, third, fourth, previous }
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use redirector_tables::desired::ids::Registry;

    use super::*;

    #[test]
    fn slots_are_counted_by_rank() {
        let names = Names::new(Registry::default());
        let slot = |ranks, previous| Slot { ranks, previous, version: 1, ..Slot::default() };
        let slots = [slot([1, 2, 0, 0], 0), slot([2, 1, 3, 0], 3), slot([1, 3, 2, 0], 0)];
        let row = |one: Owner| (one.node, [one.primary, one.secondary, one.third, one.fourth, one.previous]);
        let (nodes, counts): (Vec<_>, Vec<_>) = count_by_rank(&names, &slots).into_iter().map(row).unzip();
        assert_eq!(nodes, ["n1", "n2", "n3"]);
        assert_eq!(counts, [[2, 1, 0, 0, 0], [1, 1, 1, 0, 0], [0, 1, 1, 0, 1]]);
    }
}
