//! The flows of a cell: builds their frames, and checks each one that leaves the node.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};

use anyhow::{Context as _, Result, ensure};
use etherparse::TcpOptionElement::{
    MaximumSegmentSize, Noop, SelectiveAcknowledgementPermitted, Timestamp, WindowScale,
};
use fixtures::decode::decode;
use fixtures::packet::{Layer, Packet, tcp_between, udp_between};

use crate::cells::{Cell, Workload};
use crate::shared::SLICE_FRAMES;

/// The payload of a request or a reply, in bytes.
const PAYLOAD: usize = 32;

/// A prime. Flows take turns in steps of it, since the order in which they were opened would favour the caches.
pub(crate) const STRIDE: usize = 7919;

/// The start of the clients' prefix of 9 bits.
pub(crate) const CLIENTS: Ipv4Addr = Ipv4Addr::new(10, 128, 0, 0);

/// The sender of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    Client,
    Backend,
}

/// The flags of a TCP segment, except for PSH.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Segment {
    Syn,
    SynAck,
    Ack,
    Fin,
}

/// One packet in the life of a flow. With UDP, each is a datagram.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Step {
    side: Side,
    segment: Segment,
    payload: usize,
}

const REQUEST: Step = Step { side: Side::Client, segment: Segment::Ack, payload: PAYLOAD };
const REPLY: Step = Step { side: Side::Backend, ..REQUEST };

const OPEN: [Step; 5] = [
    Step { side: Side::Client, segment: Segment::Syn, payload: 0 },
    Step { side: Side::Backend, segment: Segment::SynAck, payload: 0 },
    Step { side: Side::Client, segment: Segment::Ack, payload: 0 },
    REQUEST,
    REPLY,
];

const CLOSE: [Step; 3] = [
    Step { side: Side::Client, segment: Segment::Fin, payload: 0 },
    Step { side: Side::Backend, segment: Segment::Fin, payload: 0 },
    Step { side: Side::Client, segment: Segment::Ack, payload: 0 },
];

/// Packets that some flows send in step: each flow sends the first, then each sends the second, and so on.
pub(crate) struct Batch {
    pub(crate) flows: Vec<usize>,
    pub(crate) steps: Vec<Step>,
}

struct Flow {
    client: SocketAddr,
    /// The next sequence number of each [`Side`].
    sequences: [u32; 2],
    /// How its first packet has left.
    binding: Option<Binding>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Binding {
    backend: IpAddr,
    /// Source and destination, as the backend sees them.
    ends: (SocketAddr, SocketAddr),
}

pub(crate) struct Flows {
    cell: &'static Cell,
    flows: Vec<Flow>,
    /// Packets of the workload that the open flows have sent.
    turns: usize,
}

/// Returns the client with this number. No two have the same address.
pub(crate) fn client(number: usize) -> SocketAddrV4 {
    // An odd factor scatters the numbers, and repeats none.
    let scattered = (number as u32).wrapping_mul(0x9e37_79b1);
    SocketAddrV4::new((CLIENTS.to_bits() | (scattered & 0x7f_ffff)).into(), 16_384 + (scattered >> 17) as u16)
}

impl Flows {
    pub(crate) fn new(cell: &'static Cell) -> Self {
        Self { cell, flows: Vec::new(), turns: 0 }
    }

    /// Returns the batch that opens more of the cell's flows. `None` if all are open.
    pub(crate) fn next_opening(&mut self) -> Option<Batch> {
        let missing = self.cell.flows.saturating_sub(self.flows.len());
        (missing > 0).then(|| self.new_flows(missing.min(SLICE_FRAMES), &OPEN))
    }

    /// Returns the cell's workload for the next flows.
    pub(crate) fn next_workload(&mut self, count: usize) -> Batch {
        let step = match self.cell.workload {
            Workload::Request => REQUEST,
            Workload::Reply => REPLY,
            Workload::Connection => return self.new_flows(count, &[&OPEN[..], &CLOSE].concat()),
        };
        let flows = (self.turns..self.turns + count).map(|turn| turn * STRIDE % self.cell.flows).collect();
        self.turns += count;
        Batch { flows, steps: vec![step] }
    }

    fn new_flows(&mut self, count: usize, steps: &[Step]) -> Batch {
        let numbers = self.flows.len()..self.flows.len() + count;
        for client in numbers.clone().map(client) {
            let client = SocketAddr::new(self.cell.address(*client.ip()), client.port());
            self.flows.push(Flow { client, sequences: [1_000, 2_000_000], binding: None });
        }
        let passing = steps.iter().filter(|step| step.side == Side::Client || self.cell.has_replies());
        Batch { flows: numbers.collect(), steps: passing.copied().collect() }
    }

    /// Returns the next frame of a flow.
    pub(crate) fn frame(&mut self, flow: usize, step: Step) -> Result<Vec<u8>> {
        let flow = &mut self.flows[flow];
        let (to, from) = match step.side {
            Side::Client => (self.cell.service(), flow.client),
            Side::Backend => flow.binding.context("no packet has reached the backend")?.ends,
        };
        let packet = if self.cell.protocol == "udp" { udp_between(from, to) } else { tcp_between(from, to) };
        let mut packet = Packet { payload: vec![0; step.payload], tags: Vec::from_iter(self.cell.vlan), ..packet };

        if let Layer::Tcp(tcp) = &mut packet.layer {
            tcp.syn = matches!(step.segment, Segment::Syn | Segment::SynAck);
            tcp.ack = step.segment != Segment::Syn;
            tcp.fin = step.segment == Segment::Fin;
            tcp.psh = step.payload > 0;
            tcp.sequence_number = flow.sequences[step.side as usize];
            tcp.acknowledgment_number = if tcp.ack { flow.sequences[1 - step.side as usize] } else { 0 };
            // The options of Linux.
            let stamps = Timestamp(1, tcp.ack.into());
            if tcp.syn {
                let segment_size = MaximumSegmentSize(1460);
                tcp.set_options(&[segment_size, SelectiveAcknowledgementPermitted, stamps, Noop, WindowScale(7)])?;
            } else {
                tcp.set_options(&[Noop, Noop, stamps])?;
            }

            let length = step.payload as u32 + u32::from(tcp.syn || tcp.fin);
            flow.sequences[step.side as usize] += length;
            if !self.cell.has_replies() {
                // The backend responds with as much, past the node.
                flow.sequences[Side::Backend as usize] += length;
            }
        }
        Ok(packet.bytes())
    }

    /// Checks the checksums and addresses of a frame that has left. A flow must keep its backend.
    pub(crate) fn check(&mut self, flow: usize, step: Step, frame: &[u8]) -> Result<()> {
        let flow = &mut self.flows[flow];
        let service = self.cell.service();
        let seen = decode(frame);
        let ends = seen.inner().ends();
        ensure!(seen.tags == self.cell.vlan.as_slice(), "wrong VLAN in {seen:?}");
        if step.side == Side::Backend {
            ensure!(ends == (service, flow.client), "the reply to {} has left as {seen:?}", flow.client);
            return Ok(());
        }

        let binding = Binding { backend: seen.outer().dst, ends };
        let is_valid = self.cell.backends().any(|backend| backend == binding.backend)
            && (ends.0 == flow.client) == (self.cell.mode != "snat")
            && (ends.1 == service) != self.cell.has_replies();
        let first = *flow.binding.get_or_insert(binding);
        ensure!(is_valid && binding == first, "{step:?} of {} has left as {seen:?}", flow.client);
        Ok(())
    }
}
