//! Runs slices: a number of packets through a program under the wrapper, with their time.

use std::time::Duration;
use std::{io, thread};

use anyhow::{Context as _, Result, ensure};
use aya::Ebpf;
use aya::maps::{Array, MapData, ProgramArray};
use aya::programs::{ProgramFd, TestRun as _, TestRunOptions, Xdp};
use lab::bench::machine::{Slices, disturbances};
use lab::bench::rows::host_error;
use redirector_base::real_time;
use redirector_ebpf::bench::{Run, TEMPLATE};
use redirector_ebpf::reason::Reason;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use crate::cells::{Cell, SNAT_REPLY, SNAT_REQUEST, SOME_FLOWS, STATELESS, Segment, Table, Varies};
use crate::node::Node;
use crate::programs;

/// Packets of one slice.
const SLICE: u32 = 100_000;

/// Packets between two reads of the flow events. The ring buffer has no room for those of a whole slice.
const BURST: u32 = 20_000;

/// At most one in this many known flows may be untracked because its bucket is full. With a million flows, this happens
/// to one in 25 of the last ones, and a slice may consist of these.
const FULL_BUCKET_SHARE: u64 = 20;

/// The wrapper, a program that returns at once, and the node.
pub(crate) struct Bench {
    ebpf: Ebpf,
    measured: ProgramArray<MapData>,
    run: Array<MapData, Run>,
    nothing: ProgramFd,
    program: ProgramFd,
    node: Node,
    base: u64,
    /// The first source port of the flows with source NAT. The others follow it.
    first_binding: u16,
    slices: Slices,
    /// Whether the hypervisor or another thread has taken the CPU during a burst of the current slice.
    is_disturbed: bool,
}

/// Pins this thread to one CPU until dropped.
pub(crate) struct Pinned {
    before: CpuSet,
}

impl Pinned {
    /// Pins at real-time priority, ahead of all ordinary threads on this CPU.
    ///
    /// Use it only while packets run. A real-time thread may wait in the kernel for an ordinary thread of its CPU, for
    /// example when a process starts or ends. That thread would never run.
    pub(crate) fn alone_on(cpu: usize) -> Result<Self> {
        let pinned = Self { before: sched_getaffinity(None)? };
        let mut cpus = CpuSet::new();
        cpus.set(cpu % xtask::step::cpus());
        sched_setaffinity(None, &cpus).map_err(|error| host_error("a pinned thread", io::Error::from(error)))?;
        real_time::set_priority(1).map_err(|error| host_error("a real-time thread", error))?;
        Ok(pinned)
    }
}

impl Drop for Pinned {
    fn drop(&mut self) {
        let _ = sched_setaffinity(None, &self.before);
        // SAFETY: the call only reads the parameters, which outlive it.
        unsafe { libc::sched_setscheduler(0, libc::SCHED_OTHER, &libc::sched_param { sched_priority: 0 }) };
    }
}

impl Bench {
    /// Loads the benchmark's programs for a node.
    pub(crate) fn of(node: Node) -> Result<Self> {
        let mut ebpf = programs::open()?;
        programs::load(&mut ebpf, "bench_wrapper")?;
        let nothing = programs::load(&mut ebpf, "bench_return")?.fd()?.try_clone()?;
        let program: &Xdp = node.ebpf.program("redirector").context("no program redirector")?.try_into()?;
        let program = program.fd()?.try_clone()?;
        let measured = ProgramArray::try_from(ebpf.take_map("MEASURED").context("no map MEASURED")?)?;
        let run = Array::try_from(ebpf.take_map("RUN").context("no map RUN")?)?;
        Ok(Self {
            ebpf,
            measured,
            run,
            nothing,
            program,
            node,
            base: 0,
            first_binding: 0,
            slices: Slices::default(),
            is_disturbed: false,
        })
    }

    /// The pin directory of the node's maps.
    pub(crate) fn directory(&self) -> &std::path::Path {
        &self.node.directory
    }

    /// Prepares flow table and slots for a cell.
    pub(crate) fn prepare(&mut self, cell: &Cell, flows: u64) -> Result<()> {
        self.node.set_ranks([if cell.table == Table::Elsewhere { 2 } else { 1 }, 0, 0, 0])?;
        self.node.expect_replies(cell.has_nat)?;
        self.node.sweep(true);

        if !cell.opens_before_growth {
            self.node.grow()?;
        }
        self.open(cell, flows)?;
        self.node.grow()?;

        if cell.table == Table::Replicas {
            self.node.set_ranks([2, 1, 0, 0])?;
            self.node.end_deferrals();
        }
        Ok(())
    }

    /// Opens the flows that the table must have for a cell.
    fn open(&mut self, cell: &Cell, flows: u64) -> Result<()> {
        let segments: &[Segment] = match cell.table {
            // Open each flow with a SYN and send more packets after a pause, so that all flows are assured. Midstream
            // flows would become assured only after 4 s, and fill half of a bucket at most.
            Table::Known | Table::Replicas | Table::Others => &[Segment::Syn, Segment::Ack, Segment::Ack],
            Table::Bound => return self.bind(flows),
            Table::Older => &[Segment::Ack],
            Table::Empty | Table::Elsewhere => &[],
        };
        for segment in segments {
            self.run_packets(self.run_of(&cell.with(segment), flows, 0), (flows * 4).max(1_000))?;
            thread::sleep(Duration::from_millis(3));
        }
        self.node.read_events();
        Ok(())
    }

    /// Opens flows with source NAT, each by a whole handshake.
    fn bind(&mut self, flows: u64) -> Result<()> {
        // The replies need consecutive ports.
        self.node.free_source_ports();
        let events_before = self.node.read_events();
        self.run_packets(self.run_of(&SNAT_REQUEST.with(&Segment::Syn), flows, 0), flows * 4)?;
        let opened = self.node.maps.flows.iter(&self.node.desired.node.hash_key);
        self.first_binding = opened.map(|flow| flow.record.binding.port()).min().context("no flow was opened")?;
        for cell in [SNAT_REPLY.with(&Segment::SynAck), SNAT_REQUEST] {
            self.run_packets(self.run_of(&cell, flows, 0), flows * 4)?;
        }
        let assured = self.node.read_events() - events_before;
        ensure!(assured == flows, "only {assured} of {flows} flows with source NAT were assured");
        Ok(())
    }

    /// Runs a slice of the cell's packets through the data plane. Returns the nanoseconds for the measured packets of one
    /// flow.
    pub(crate) fn cell(&mut self, cell: &Cell, flows: u64) -> Result<f64> {
        self.measured.set(0, &self.program, 0)?;
        self.undisturbed(|bench| bench.checked_slice(cell, flows))
    }

    /// Runs a slice of each packet of the cell, and checks by the counters that they took the intended way.
    fn checked_slice(&mut self, cell: &Cell, flows: u64) -> Result<f64> {
        let [reason_before, recorded_before] = self.flow_counters(cell)?;
        let deferred_before = self.node.deferred();
        let base = self.base;
        let mut time = 0.0;
        for segment in cell.earlier {
            self.send(&cell.with(segment), flows, base)?;
        }
        for segment in cell.segments {
            time += self.send(&cell.with(segment), flows, base)?;
        }

        let [reason, recorded] = self.flow_counters(cell)?;
        let reason = reason - reason_before;
        let recorded = recorded - recorded_before;
        let deferred = self.node.deferred() - deferred_before;
        let slice = u64::from(SLICE);
        let packets = slice * (cell.earlier.len() + cell.segments.len()) as u64;
        let few = slice / FULL_BUCKET_SHARE;
        let new = if cell.table == Table::Others { slice..=slice } else { 0..=few };
        ensure!(
            reason == packets && new.contains(&recorded) && deferred >= cell.deferred() * slice,
            "{}: of {packets} packets, {reason} were `{}`, {recorded} got or needed a new flow entry, and {deferred} were \
             deferred",
            cell.name,
            cell.reason.name()
        );
        if cell.table == Table::Others {
            self.node.sweep(false);
        }
        Ok(time)
    }

    /// Runs a slice of one packet. The same `base` gives the same flows. Returns nanoseconds per packet.
    fn send(&mut self, cell: &Cell, flows: u64, base: u64) -> Result<f64> {
        // New flows come from other client addresses than the known ones. Each address is used once.
        let run = match cell.table {
            Table::Others => self.run_of(cell, 1 << 24, 1 << 24),
            _ => self.run_of(cell, flows, 0),
        };
        self.base = base;
        self.timed(Run { expected: cell.action(), ..run })
    }

    /// Runs a slice of stateless packets on a node without NAT, between two slices of this cell.
    pub(crate) fn stateless(&mut self, cell: &Cell) -> Result<f64> {
        self.node.expect_replies(false)?;
        let time = self.cell(&STATELESS, SOME_FLOWS)?;
        self.node.expect_replies(cell.has_nat)?;
        Ok(time)
    }

    /// Runs the same packets through a program that returns at once.
    pub(crate) fn wrapper(&mut self, cell: &Cell, flows: u64) -> Result<f64> {
        self.measured.set(0, &self.nothing, 0)?;
        self.undisturbed(|bench| bench.timed(bench.run_of(cell, flows, 0)))
    }

    /// The disturbances of slices since the last call.
    pub(crate) fn slices(&mut self) -> Slices {
        std::mem::take(&mut self.slices)
    }

    fn run_of(&self, cell: &Cell, flows: u64, first: u64) -> Run {
        let first = if cell.varies == Varies::Binding { self.first_binding.into() } else { first };
        Run { first_source: cell.first() + first, ..cell.run(flows) }
    }

    fn run_packets(&mut self, run: Run, packets: u64) -> Result<()> {
        self.measured.set(0, &self.program, 0)?;
        let mut left = packets;
        while left > 0 {
            let slice = left.min(u64::from(SLICE)) as u32;
            self.slice(run, slice)?;
            left -= u64::from(slice);
        }
        Ok(())
    }

    /// Repeats a slice until it is undisturbed, or up to the limit. All programs drop slices by this same rule.
    fn undisturbed(&mut self, slice: impl Fn(&mut Self) -> Result<f64>) -> Result<f64> {
        let mut repetitions = 0;
        loop {
            self.is_disturbed = false;
            let time = slice(self)?;
            if !self.is_disturbed || !self.slices.should_repeat(repetitions) {
                return Ok(time);
            }
            repetitions += 1;
        }
    }

    /// Runs a slice. Returns nanoseconds per packet.
    fn timed(&mut self, run: Run) -> Result<f64> {
        let mut time = 0;
        for _ in 0..SLICE / BURST {
            let Run { as_expected, started, ended, .. } = self.slice(run, BURST)?;
            ensure!(
                as_expected == u64::from(BURST),
                "only {as_expected} of {BURST} packets had the expected XDP action"
            );
            time += ended - started;
            self.node.read_events();
        }
        Ok(time as f64 / f64::from(SLICE))
    }

    /// Counters: packets with the cell's expected reason, and packets that got or needed a new flow entry.
    fn flow_counters(&self, cell: &Cell) -> Result<[u64; 2]> {
        let count = |reason| self.node.count(reason);
        let new = [Reason::FlowInserted, Reason::FlowEvicted, Reason::FlowBucketFull];
        Ok([count(cell.reason)?, new.into_iter().map(count).sum::<Result<u64>>()?])
    }

    fn slice(&mut self, run: Run, packets: u32) -> Result<Run> {
        self.run.set(0, Run { packets: u64::from(packets), base: self.base, ..run }, 0)?;
        // Continue where the last slice ended. Otherwise each slice would use the same few flows.
        self.base += u64::from(packets);
        self.node.tick();
        let wrapper: &Xdp = self.ebpf.program("bench_wrapper").context("no wrapper")?.try_into()?;
        let packet = [0u8; TEMPLATE];
        let options = TestRunOptions { data_in: Some(&packet), repeat: packets, ..TestRunOptions::default() };
        let alone = Pinned::alone_on(1)?;
        let before = disturbances();
        wrapper.test_run(options)?;
        self.is_disturbed |= disturbances() != before;
        drop(alone);
        let result = self.run.get(&0, 0)?;
        ensure!(result.counter == u64::from(packets), "the wrapper stopped after {} packets", result.counter);
        Ok(result)
    }
}
