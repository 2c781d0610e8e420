//! One node with source NAT: the real pipeline and the real flow scan, in virtual time.

use std::collections::BTreeSet;
use std::time::Duration;

use fixtures::decode::{Ip, decode};
use fixtures::node;
use fixtures::packet::Packet;
use redirector_dataplane::flows::scan::{FlowScan, ScanTask};
use redirector_dataplane::maps::in_memory::MemoryTables;
use redirector_ebpf::reason::XdpAction;
use redirector_ebpf::tables::BackendState;
use redirector_policy::backend::BackendId;

pub(super) struct Redirector(MemoryTables);

impl Redirector {
    /// Creates a node that is the only owner of all slots, with a flow table of this size.
    pub(super) fn new(flows: u32) -> Self {
        let mut config = node::snat_configuration(1);
        config.map_sizes.flows4 = flows;
        let mut tables = node::tables(&config);
        node::set_ranks(&mut tables, [1, 0, 0, 0]);
        Self(tables)
    }

    /// Returns what a packet becomes: its translation, or the node's own answer.
    pub(super) fn send(&self, packet: &Packet) -> Option<Ip> {
        decode(&self.send_frame(&packet.bytes())?).ips.pop()
    }

    /// Like [`Self::send`], for a frame that may be malformed.
    pub(super) fn send_frame(&self, frame: &[u8]) -> Option<Vec<u8>> {
        let done = node::send(&self.0, frame);
        (done.verdict.reason.action() != XdpAction::Drop).then_some(done.bytes)
    }

    /// Returns the reason of the last packet's verdict.
    pub(super) fn last_reason(&self) -> &'static str {
        self.0.counted.borrow().last().map_or("", |reason| reason.name())
    }

    pub(super) fn now(&self) -> Duration {
        Duration::from_nanos(self.0.now.get())
    }

    pub(super) fn advance(&self, time: Duration) {
        self.0.now.set((self.now() + time).as_nanos() as u64);
    }

    /// Deletes the flows that have ended. The resets that an agent would send are lost, which is the harder case.
    pub(super) fn scan(&self) {
        let task = ScanTask::new(&self.0.desired, BTreeSet::new());
        FlowScan::run(task, &self.0, &self.0.flows).expect("tables in memory can be read");
    }

    pub(super) fn set_backend_state(&mut self, state: BackendState) {
        let backend = BackendId(node::backend(&self.0, "v4/b"));
        self.0.desired.overlay.states.insert(backend, state);
    }
}
