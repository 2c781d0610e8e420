//! `get slots`: how many slots each node owns at each rank, or the owners of each slot.

use anyhow::Result;
use redirector_ebpf::abi::RANKS;

use crate::api::view::{self, Owner, Slot};
use crate::cli::output::{Output, Row, cell};
use crate::cli::target::Target;

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Slots {
    /// List every slot with its owners.
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    output: Output,
}

impl Row for Owner {
    const HEADER: &'static str = "NODE PRIMARY SECONDARY THIRD FOURTH PREVIOUS";

    fn cells(&self) -> Vec<String> {
        let counts = [self.primary, self.secondary, self.third, self.fourth, self.previous];
        [self.node.clone()].into_iter().chain(counts.map(|count| count.to_string())).collect()
    }
}

impl Row for Slot {
    const HEADER: &'static str = "SLOT PRIMARY SECONDARY THIRD FOURTH PREVIOUS VERSION";

    fn cells(&self) -> Vec<String> {
        let mut cells = vec![self.slot.to_string()];
        cells.extend((0..RANKS).map(|rank| cell(self.ranks.get(rank))));
        cells.extend([cell(self.previous.as_ref()), self.version.to_string()]);
        cells
    }
}

impl Slots {
    pub(super) fn run(self) -> Result<()> {
        if self.all {
            self.output.list(self.target.view("/v1/slots", view::slots)?)
        } else {
            self.output.list(self.target.view("/v1/owners", view::owners)?)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slot_has_a_cell_for_each_rank() {
        let ranks = ["n2", "n1", "n3"].map(str::to_owned).into();
        let slot = Slot { slot: 1, ranks, previous: Some("n3".into()), version: 1 };
        assert_eq!(slot.cells(), ["1", "n2", "n1", "n3", "-", "n3", "1"]);
    }
}
