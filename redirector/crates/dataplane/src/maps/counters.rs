//! The counters of XDP, mapped into memory: the [block](redirector_ebpf::tables::cpu_block) of each CPU, and those that all share.

use std::path::Path;

use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::Traffic;
use redirector_ebpf::tables::cpu_block::{BackendCounters, CpuBlock, TrafficCounter};
use redirector_tables::error::MapsError;

use crate::bpf::mmap::Mapped;

/// All counters of a node, since its maps were created. Reading one needs no system call.
#[derive(Clone)]
pub struct Counters {
    blocks: Mapped<CpuBlock>,
    services: Mapped<TrafficCounter>,
    backends: Mapped<BackendCounters>,
}

impl Counters {
    /// Maps the counters that are pinned in `directory`.
    pub fn open(directory: &Path) -> Result<Self, MapsError> {
        Ok(Self {
            blocks: Mapped::open(directory, "CPU_BLOCKS")?,
            services: Mapped::open(directory, "SERVICE_TRAFFIC")?,
            backends: Mapped::open(directory, "BACKEND_TRAFFIC")?,
        })
    }

    /// Returns the block of each possible CPU.
    pub fn cpus(&self) -> impl Iterator<Item = &CpuBlock> {
        self.blocks.iter()
    }

    /// Returns the number of packets with this reason.
    pub fn reason(&self, reason: Reason) -> u64 {
        self.cpus().map(|block| block.reasons[reason as usize].load()).sum()
    }

    /// Returns the traffic of a service.
    pub fn service(&self, id: u16) -> Traffic {
        Traffic::sum(self.of_service(id).map(TrafficCounter::read))
    }

    /// Returns the traffic of a backend, by the rank of its path. The last element has the translated replies.
    pub fn backend(&self, id: u16) -> [Traffic; 4] {
        std::array::from_fn(|rank| Traffic::sum(self.of_backend(id).map(|ranks| ranks[rank].read())))
    }

    pub(super) fn clear_service(&self, id: u16) {
        self.of_service(id).for_each(TrafficCounter::clear);
    }

    pub(super) fn clear_backend(&self, id: u16) {
        self.of_backend(id).flatten().for_each(TrafficCounter::clear);
    }

    fn of_service(&self, id: u16) -> impl Iterator<Item = &TrafficCounter> {
        let id = usize::from(id);
        self.cpus().map_while(move |block| block.services.get(id)).chain(self.services.get(id))
    }

    fn of_backend(&self, id: u16) -> impl Iterator<Item = &BackendCounters> {
        let id = usize::from(id);
        self.cpus().map_while(move |block| block.backends.get(id)).chain(self.backends.get(id))
    }
}
