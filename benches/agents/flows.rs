//! Creates flows at a node: runs the node's loaded program on packets of connections.

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use aya::maps::{Array, MapData, ProgramArray};
use aya::programs::links::{FdLink, PinnedLink};
use aya::programs::xdp::XdpMode;
use aya::programs::{TestRun as _, TestRunOptions, Xdp, loaded_programs};
use aya::{Ebpf, EbpfLoader, Pod};
use etherparse::PacketBuilder;
use lab::testbed::{self, Lab, Role, Topology, vip4};
use lab::traffic::HTTP_PORT;
use redirector::api;
use redirector_agent::request::NodesStatus;
use redirector_cluster::flow_sync::Counters;
use redirector_config::Config;
use redirector_dataplane::program::load;

use crate::shared::{FRAME_MAX, SLICE_FRAMES, Slice, SliceFrame};

// SAFETY: it has only integers, without padding, as its module asserts.
unsafe impl Pod for Slice {}

const XDP_TX: u32 = 3;
/// The length of each frame, and the offset of its source address.
const FRAME_LEN: usize = 96;
const SOURCE_AT: usize = 14 + 12;
/// The first client address. Clients are in 10.0.0.0/8.
const FIRST_CLIENT: u32 = 0x0a00_0000;
/// Bits of a client address. A hash of the connection's number selects them, which does not repeat an address within a few
/// million connections.
const SOURCE_BITS: u32 = 24;
/// Time between two groups of new connections.
const STEP: Duration = Duration::from_millis(10);
/// Steps between the two packets of a connection. They take more than a tick of the kernel's coarse clock, so that the
/// second packet makes the flow assured.
const BETWEEN: u64 = 2;

/// A packet of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Opening,
    Established,
}

/// A node of a lab. Runs packets through its program and queries its agent.
pub(crate) struct Node {
    ebpf: Ebpf,
    slice: Array<MapData, Slice>,
    template: [SliceFrame; 2],
    config: Config,
    /// Number of connections that earlier calls have opened.
    opened: u64,
    /// The process id of its agent.
    pub(crate) pid: i32,
}

impl Node {
    /// Opens a node of a lab whose agents are running.
    fn of(lab: &Lab, number: u8) -> Result<Self> {
        let name = format!("n{number}");
        let file = lab.config_file(&name);
        let text = std::fs::read_to_string(&file)?;
        let config = redirector_config::parse(&file.display().to_string(), &text)?;
        let object = std::fs::read(xtask::build::bpf_object(xtask::ebpf::BENCH_OBJECT)?)?;
        let mut ebpf = EbpfLoader::new().load(&object)?;
        let wrapper: &mut Xdp = ebpf.program_mut("bench_wrapper").context("no wrapper")?.try_into()?;
        wrapper.load()?;
        // Attach the wrapper to an interface without traffic. Otherwise each test run registers it with the kernel's
        // XDP dispatcher and unregisters it again, which takes longer than thousands of packets.
        // It cannot be `lo`, which carries the scrapes.
        let host = lab.host(&name)?;
        host.ip(&["link add idle0 type veth peer name idle1"])?;
        host.run(|| wrapper.attach("idle0", XdpMode::Skb))??;
        let mut called = ProgramArray::try_from(ebpf.map_mut("CALLED").context("no map CALLED")?)?;
        let link = load::directory(&config.node.pin_dir).join("link-eth0");
        called.set(0, &attached(&link)?, 0)?;
        let slice = Array::try_from(ebpf.take_map("SLICE").context("no map SLICE")?)?;
        let template = [Kind::Opening, Kind::Established].map(|kind| template(number, kind));
        let pid = lab.process(&format!("{name}-agent"))?.pid;
        Ok(Self { ebpf, slice, template, config, opened: 0, pid })
    }

    /// Runs the program on one packet of each new connection from `first` to `first + count`.
    fn send(&mut self, kind: Kind, first: u64, count: u32) -> Result<()> {
        let template = self.template[kind as usize];
        let frame = |number: u64| {
            let source =
                FIRST_CLIENT + (number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (u64::BITS - SOURCE_BITS)) as u32;
            let mut frame = template;
            frame.bytes[SOURCE_AT..][..4].copy_from_slice(&source.to_be_bytes());
            frame
        };
        let wrapper: &Xdp = self.ebpf.program("bench_wrapper").context("no wrapper")?.try_into()?;
        for done in (0..count).step_by(SLICE_FRAMES) {
            let start = self.opened + first + u64::from(done);
            let frames = std::array::from_fn(|at| frame(start + at as u64));
            let count = (count - done).min(SLICE_FRAMES as u32);
            self.slice.set(0, Slice { frames, started: 0, ended: 0, program: 0, count, done: 0 }, 0)?;
            let data_in = Some(&template.bytes[..FRAME_LEN]);
            wrapper.test_run(TestRunOptions { data_in, repeat: count, ..TestRunOptions::default() })?;
            let sent = self.slice.get(&0, 0)?.frames.iter().filter(|frame| frame.action == XDP_TX).count();
            ensure!(sent == count as usize, "only {sent} of {count} packets were transmitted: {kind:?}");
        }
        Ok(())
    }

    /// The Raft commit index that the node knows, and whether the cluster survives the loss of any one node.
    pub(crate) fn consensus(&self) -> Result<(u64, bool)> {
        let nodes: NodesStatus = api::Client::new(api::path(&self.config.node)).status()?;
        let status = nodes.consensus.context("the agent does not run Raft")?;
        Ok((status.commit.0, status.redundant))
    }

    /// The agent's replication counters.
    pub(crate) fn counters(&self) -> Result<Counters> {
        Ok(api::Client::new(api::path(&self.config.node)).status()?)
    }
}

/// Starts a lab with its agents, and opens its nodes.
pub(crate) fn start_cluster(topology: &Topology, config: &testbed::Config) -> Result<(Lab, Vec<Node>)> {
    let lab = Lab::up(topology)?;
    lab.configure(config)?;
    lab.start_agents()?;
    let nodes = (1..=topology.nodes).map(|number| Node::of(&lab, number)).collect::<Result<_>>()?;
    Ok((lab, nodes))
}

/// Opens this many connections. The nodes take turns, since each opens what it gets. Returns when the first became
/// assured, and the achieved rate.
pub(crate) fn open_connections(nodes: &mut [Node], flows: u64, per_second: u64) -> Result<(Instant, f64)> {
    let per_step = per_second * STEP.as_millis() as u64 / 1000;
    let steps = flows.div_ceil(per_step);
    let count = |step: u64| (flows - step * per_step).min(per_step) as u32;
    let started = Instant::now();
    let mut first = None;
    for step in 0..steps + BETWEEN {
        thread::sleep((started + STEP * step as u32).saturating_duration_since(Instant::now()));
        if step < steps {
            nodes[step as usize % nodes.len()].send(Kind::Opening, step * per_step, count(step))?;
        }
        if let Some(step) = step.checked_sub(BETWEEN) {
            first.get_or_insert_with(Instant::now);
            nodes[step as usize % nodes.len()].send(Kind::Established, step * per_step, count(step))?;
        }
    }
    nodes.iter_mut().for_each(|node| node.opened += flows);
    let first = first.context("there are steps")?;
    // The last step counts with its full duration.
    let elapsed = first.elapsed().max(STEP * steps as u32);
    Ok((first, flows as f64 / elapsed.as_secs_f64()))
}

/// The program of a pinned BPF link.
fn attached(link: &Path) -> Result<aya::programs::ProgramFd> {
    let link = PinnedLink::from_pin(link).with_context(|| format!("no link at {}", link.display()))?;
    let id = FdLink::from(link).info()?.program_id();
    for program in loaded_programs() {
        let program = program?;
        if program.id() == id {
            return Ok(program.fd()?);
        }
    }
    bail!("BPF program {id} is not loaded any more")
}

/// A frame to the lab's stateful IPv4 service, addressed to a node.
fn template(node: u8, kind: Kind) -> SliceFrame {
    let link = PacketBuilder::ethernet2(Role::Client.mac_bytes(), Role::Node(node).mac_bytes());
    let tcp = link.ipv4([10, 0, 0, 0], vip4(2).octets(), 64).tcp(40_000, HTTP_PORT, 1, 1000);
    let tcp = if kind == Kind::Opening { tcp.syn() } else { tcp.ack(1) };
    let mut bytes = [0; FRAME_MAX];
    tcp.write(&mut &mut bytes[..], &[0; FRAME_LEN - 54]).expect("the frame fits");
    SliceFrame { bytes, len: FRAME_LEN as u32, action: 0 }
}
