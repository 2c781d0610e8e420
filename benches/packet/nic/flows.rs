//! TCP connections that advance in step, with valid sequence numbers. Checks each frame that leaves the nodes.

use std::net::SocketAddrV4;
use std::ops::Add;

use anyhow::{Context as _, Result, ensure};
use lab::bench::percentiles::median;
use lab::testbed::{Role, source_addresses, vip4};

use super::contender::{Contender, Method, System};
use super::device::Outcome;
use super::frame::{Addresses, Frame};
use super::site::{BACKENDS, Site};
use crate::flows::{STRIDE, Segment, Side};
use crate::pinned::Pinned;
use crate::shared::{Captured, FRAME_HEADERS, POLL_FRAMES};

/// The payload of a small packet.
pub(super) const SMALL_PAYLOAD: u16 = 100;

/// The frames that each flow sends in a row.
#[derive(Clone, Copy, Debug)]
struct Train {
    side: Side,
    segment: Segment,
    frames: u32,
    payload: u16,
}

/// The cost of one frame, or of a sequence of them.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Cost {
    /// CPU time of all nodes.
    pub(super) ns: f64,
    /// Passes through a second node.
    pub(super) hops: f64,
    /// Frames of all flows that were lost or wrong.
    pub(super) faults: u32,
}

impl Add for Cost {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { ns: self.ns + other.ns, hops: self.hops + other.hops, faults: self.faults + other.faults }
    }
}

struct Flow {
    client: SocketAddrV4,
    /// The addresses with which its SYN has left.
    binding: Option<Addresses>,
    /// Correct frames of the current train that have reached the sink.
    arrived: u32,
}

pub(super) struct Flows {
    contender: Contender,
    flows: Vec<Flow>,
    /// The next sequence number of each [`Side`].
    sequences: [u32; 2],
}

impl Flows {
    /// Returns flows that are not open yet.
    pub(super) fn new(site: &mut Site, contender: Contender, count: usize) -> Self {
        assert!(count.is_multiple_of(POLL_FRAMES), "all polls must be full");
        let flows = (0..count).map(|_| Flow { client: site.new_client(), binding: None, arrived: 0 }).collect();
        Self { contender, flows, sequences: [1000, 0] }
    }

    /// Sends the handshake, a request and its reply.
    pub(super) fn open(&mut self, site: &mut Site) -> Result<Cost> {
        Ok(self.send_empty(site, Side::Client, Segment::Syn)?
            + self.send_empty(site, Side::Backend, Segment::SynAck)?
            + self.send_empty(site, Side::Client, Segment::Ack)?
            + self.send_small(site, Side::Client)?
            + self.send_small(site, Side::Backend)?)
    }

    pub(super) fn close(&mut self, site: &mut Site) -> Result<Cost> {
        Ok(self.send_empty(site, Side::Client, Segment::Fin)?
            + self.send_empty(site, Side::Backend, Segment::Fin)?
            + self.send_empty(site, Side::Client, Segment::Ack)?)
    }

    pub(super) fn send_small(&mut self, site: &mut Site, side: Side) -> Result<Cost> {
        self.send(site, Train { side, segment: Segment::Ack, frames: 1, payload: SMALL_PAYLOAD })
    }

    /// Sends a train of a download and its ACK, or with DSR a train of an upload. Returns the cost for each of its frames.
    pub(super) fn send_bulk(&mut self, site: &mut Site, frames: u32, payload: u16) -> Result<Cost> {
        let train = Train { side: Side::Client, segment: Segment::Ack, frames, payload };
        if !self.contender.method.has_replies() {
            return self.send(site, train);
        }
        let data = self.send(site, Train { side: Side::Backend, ..train })?;
        let ack = self.send_empty(site, Side::Client, Segment::Ack)?;
        Ok(data + Cost { ns: ack.ns / f64::from(frames), hops: ack.hops / f64::from(frames), ..ack })
    }

    fn send_empty(&mut self, site: &mut Site, side: Side, segment: Segment) -> Result<Cost> {
        self.send(site, Train { side, segment, frames: 1, payload: 0 })
    }

    /// Sends a train of each flow, unless it bypasses the balancer. Returns the cost of a frame in the median poll.
    fn send(&mut self, site: &mut Site, train: Train) -> Result<Cost> {
        let mut cost = Cost::default();
        if train.side == Side::Client || self.contender.method.has_replies() {
            let outcomes = self.run_polls(site, train)?;
            let hops: u32 = outcomes.iter().map(|outcome| outcome.hops).sum();
            cost.hops = f64::from(hops) / (outcomes.len() * POLL_FRAMES) as f64;
            cost.ns = median(outcomes.iter().map(|outcome| outcome.ns));
            cost.faults = self.count_faults(train, &outcomes);
        }
        self.sequences[train.side as usize] +=
            train.frames * u32::from(train.payload) + u32::from(train.segment != Segment::Ack);
        Ok(cost)
    }

    fn run_polls(&self, site: &mut Site, train: Train) -> Result<Vec<Outcome>> {
        let frames = self.write(train)?;
        let _alone = Pinned::alone()?;
        let polls = frames.chunks(POLL_FRAMES * (FRAME_HEADERS + usize::from(train.payload)));
        polls.map(|poll| site.nic.poll(poll)).collect()
    }

    /// Returns the frames of all flows.
    fn write(&self, train: Train) -> Result<Vec<u8>> {
        let stride = if train.segment == Segment::Syn { 1 } else { STRIDE };
        // Each node gets its frames in full polls.
        let mut by_node = [const { Vec::new() }; 3];
        for flow in (0..self.flows.len()).map(|turn| turn * stride % self.flows.len()) {
            let (node, from_mac, from, to) = match train.side {
                Side::Client => (1, Role::Client.mac_bytes(), self.flows[flow].client, self.service()),
                Side::Backend => {
                    let binding = self.flows[flow].binding.context("a SYN has not reached its backend")?;
                    let holder = (1..=3).find(|node| source_addresses(*node)[0] == *binding.from.ip());
                    (holder.unwrap_or(1), binding.to_mac, binding.to, binding.from)
                }
            };
            for position in 0..train.frames {
                let frame = Frame {
                    flow,
                    addresses: Addresses { from, to, to_mac: Role::Node(node).mac_bytes() },
                    segment: train.segment,
                    sequence: self.sequences[train.side as usize] + position * u32::from(train.payload),
                    acknowledged: self.sequences[1 - train.side as usize],
                    payload: train.payload,
                    is_pushed: train.payload > 0 && position + 1 == train.frames,
                };
                frame.write(from_mac, &mut by_node[usize::from(node) - 1])?;
            }
        }
        Ok(by_node.concat())
    }

    /// Returns how many frames have not reached the sink as they should, and prints why.
    fn count_faults(&mut self, train: Train, outcomes: &[Outcome]) -> u32 {
        self.flows.iter_mut().for_each(|flow| flow.arrived = 0);
        let captured = outcomes.iter().flat_map(|outcome| &outcome.captured);
        let errors: Vec<_> = captured.filter_map(|packet| self.check(train, packet).err()).collect();
        let faults = self.flows.iter().map(|flow| train.frames.abs_diff(flow.arrived)).sum();
        if faults > 0 {
            let reason = errors.first().map_or_else(|| "lost".to_owned(), ToString::to_string);
            eprintln!("  {}: {faults} frames of {train:?}: {reason}", self.contender.name);
        }
        faults
    }

    fn check(&mut self, train: Train, packet: &Captured) -> Result<()> {
        let frame = Frame::read(packet)?;
        let Flow { client, binding, arrived } = *self.flows.get(frame.flow).context("unknown flow")?;
        let is_addressed = match (train.side, binding) {
            (Side::Client, None) => self.is_valid_binding(client, frame.addresses),
            (Side::Client, Some(binding)) => frame.addresses == binding,
            (Side::Backend, _) => {
                frame.addresses == Addresses { from: self.service(), to: client, to_mac: Role::Client.mac_bytes() }
            }
        };
        ensure!(is_addressed, "wrong addresses for {client} in {frame:?}");

        let is_next = frame.segment == train.segment
            && frame.sequence == self.sequences[train.side as usize] + arrived * u32::from(train.payload)
            && frame.acknowledged == self.sequences[1 - train.side as usize]
            && frame.payload == packet.frames * train.payload;
        ensure!(is_next, "not the next segment: {frame:?}");

        let flow = &mut self.flows[frame.flow];
        flow.binding.get_or_insert(frame.addresses);
        flow.arrived += u32::from(packet.frames);
        Ok(())
    }

    /// Whether a SYN has left for a backend, with the translation of its method.
    fn is_valid_binding(&self, client: SocketAddrV4, Addresses { from, to, to_mac }: Addresses) -> bool {
        let Some(backend) = BACKENDS.iter().find(|backend| backend.mac_bytes() == to_mac) else {
            return self.contender.system == System::Floor;
        };
        match self.contender.method {
            Method::Stateless | Method::Tracked => from == client && to == self.service(),
            Method::Nat => from == client && *to.ip() == backend.v4(),
            Method::SourceNat => from.ip() != client.ip() && *to.ip() == backend.v4(),
        }
    }

    fn service(&self) -> SocketAddrV4 {
        SocketAddrV4::new(vip4(1), self.contender.method as u16)
    }
}
