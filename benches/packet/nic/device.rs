//! The NICs of a lab's nodes: sends the frames of one poll, and takes the time until the nodes have sent them on.

use std::net::UdpSocket;
use std::os::fd::AsRawFd as _;
use std::time::{Duration, Instant};
use std::{io, thread};

use anyhow::{Context as _, Result, ensure};
use aya::Ebpf;
use aya::maps::{Array, DevMapHash, MapData};
use aya::programs::tc::{self, NlOptions, TcAttachOptions};
use aya::programs::xdp::XdpMode;
use aya::programs::{SchedClassifier, TcAttachType};
use lab::testbed::{Host, Lab, Role};
use redirector_base::clock::now;
use redirector_base::net::interface::index;

use crate::programs;
use crate::shared::{Captured, POLL_FRAMES, Poll};

/// A frame that has not reached the sink after this time is lost.
const LOSS_TIMEOUT: Duration = Duration::from_millis(200);

const EMPTY: Poll =
    Poll { started: 0, hops: 0, packets: 0, captured: [Captured { headers: [0; _], frames: 0, len: 0 }; _] };

/// The model's programs in one lab.
pub(super) struct Nic {
    ebpf: Ebpf,
    switch: Host,
    poll: Array<MapData, Poll>,
    /// Each segment of its datagrams becomes a frame.
    feed: UdpSocket,
}

/// The result of one poll.
pub(super) struct Outcome {
    /// Time for one frame. It is an outlier if the kernel has deferred some of the work, or a frame is lost.
    pub(super) ns: f64,
    pub(super) hops: u32,
    pub(super) captured: Vec<Captured>,
}

impl Nic {
    /// Connects to the receive rings of all nodes. They need a sink too.
    pub(super) fn new(lab: &Lab) -> Result<Self> {
        let switch = lab.host("bridge")?;
        switch.ip(&[
            "link add feed0 mtu 1600 type veth peer name feed1 mtu 1600",
            "link set feed1 up",
            "link set feed0 up",
            "address add 192.0.2.1/24 dev feed0",
            "neighbour add 192.0.2.2 lladdr 02:00:00:00:00:02 dev feed0",
        ])?;
        let mut ebpf = programs::open()?;
        let poll = Array::try_from(ebpf.take_map("POLL").context("no map POLL")?)?;
        let feed = switch.run(|| {
            programs::load(&mut ebpf, "nic_receive")?.attach("feed1", XdpMode::Driver)?;
            let mut wires = DevMapHash::try_from(ebpf.map_mut("WIRES").context("no map WIRES")?)?;
            for (name, number) in lab.nodes().iter().zip(1..) {
                let [_, _, key @ ..] = Role::Node(number).mac_bytes();
                wires.insert(u32::from_be_bytes(key), index(name)?, None, 0)?;
            }
            anyhow::Ok(UdpSocket::bind("192.0.2.1:0")?)
        })??;
        feed.connect("192.0.2.2:9")?;
        Ok(Self { ebpf, switch, poll, feed })
    }

    /// Attaches the sink for nodes with native XDP.
    pub(super) fn sink_frames(&mut self, lab: &Lab) -> Result<()> {
        let sink = programs::load(&mut self.ebpf, "nic_sink")?;
        for node in lab.nodes() {
            self.switch.ip(&[format!("link set {node} xdpdrv off")])?;
            self.switch.run(|| sink.attach(&node, XdpMode::Driver))??;
        }
        Ok(())
    }

    /// Attaches the sink for a node that forwards skbs, and gives the node GRO and TSO.
    pub(super) fn sink_skbs(&mut self, lab: &Lab) -> Result<()> {
        lab.enable_offloads("n1")?;
        let sink: &mut SchedClassifier = self.ebpf.program_mut("nic_sink_skb").context("no sink")?.try_into()?;
        sink.load()?;
        self.switch.run(|| {
            tc::qdisc_add_clsact("n1")?;
            // TCX does not know the sink's verdict, and would pass the packet on.
            sink.attach_with_options("n1", TcAttachType::Ingress, TcAttachOptions::Netlink(NlOptions::default()))?;
            Ok(())
        })?
    }

    /// Lets a node send each frame back, and do nothing else.
    pub(super) fn attach_floor(&mut self, node: &Host) -> Result<()> {
        let floor = programs::load(&mut self.ebpf, "bench_floor")?;
        node.run(|| floor.attach("eth0", XdpMode::Driver))??;
        Ok(())
    }

    /// Sends [`POLL_FRAMES`] frames of equal length. The thread must be pinned to a CPU.
    pub(super) fn poll(&mut self, frames: &[u8]) -> Result<Outcome> {
        self.set_segment_size(frames.len() / POLL_FRAMES)?;
        self.poll.set(0, EMPTY, 0)?;
        // The soft interrupts of nodes and sinks run before the call returns.
        self.feed.send(frames)?;
        let mut ended = now();

        // Late frames must not count for the next poll, and further polls would overflow the ring behind them.
        let deadline = Instant::now() + LOSS_TIMEOUT;
        while !self.is_complete()? && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(1));
            ended = now();
        }

        let poll = self.poll.get(&0, 0)?;
        let ns = ended.saturating_sub(poll.started) as f64 / POLL_FRAMES as f64;
        let captured = poll.captured.get(..poll.packets as usize).context("more frames have left than arrived")?;
        Ok(Outcome { ns, hops: poll.hops, captured: captured.to_vec() })
    }

    fn is_complete(&self) -> Result<bool> {
        let frames: u16 = self.poll.get(&0, 0)?.captured.iter().map(|packet| packet.frames).sum();
        Ok(usize::from(frames) >= POLL_FRAMES)
    }

    fn set_segment_size(&self, bytes: usize) -> Result<()> {
        let bytes = bytes as libc::c_int;
        let len = size_of_val(&bytes) as libc::socklen_t;
        // SAFETY: the call only reads the integer, whose length it gets.
        let status = unsafe {
            libc::setsockopt(self.feed.as_raw_fd(), libc::SOL_UDP, libc::UDP_SEGMENT, (&raw const bytes).cast(), len)
        };
        ensure!(status == 0, "cannot set UDP_SEGMENT: {}", io::Error::last_os_error());
        Ok(())
    }
}
