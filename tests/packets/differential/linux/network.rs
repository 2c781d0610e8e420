//! Clients and a backend, with both systems between them.

use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use etherparse::TcpHeader;
use fixtures::decode::{Body, Ip};
use fixtures::packet::Packet;
use fixtures::random::Random;
use redirector_ebpf::tables::BackendState;

use super::events::{Event, Kind, Numbers, Protocol, Recent};
use super::flow::{Flow, Socket, describe};
use super::masquerade::Masquerade;
use super::redirector::Redirector;
use super::transcript::Transcript;
use super::{BACKEND, SOURCE};

/// A flood has more strangers than an address has ports.
const FLOOD_PACKETS: usize = 68_000;

/// A flood ends early after so many refusals, since they show that the ports are used up.
const FLOOD_REFUSALS: usize = 3_000;

/// A flood takes about a second.
const FLOOD_INTERVAL: Duration = Duration::from_micros(15);

/// The backend may take this long to answer a datagram. It is just within the default of `flow_timeouts.udp`.
const UDP_REPLY_TIME: Duration = Duration::from_secs(29);

/// See the [table](super).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    Leak,
    LinuxDrops,
    Broken,
}

pub(super) struct Finding {
    pub(super) fault: Fault,
    /// [`Flow::kind`].
    pub(super) flow_kind: &'static str,
    pub(super) details: String,
}

#[derive(Debug, Default)]
pub(super) struct Counts {
    /// Packets that the backend has sent.
    replies: usize,
    delivered_by_linux: usize,
    pub(super) delivered_tcp: usize,
    pub(super) delivered_udp: usize,
    /// Segments outside the window of Linux that Redirector has delivered to their client.
    outside_window: usize,
    /// Strangers that got the source port of an earlier flow.
    reused_ports: usize,
}

pub(super) struct Network {
    redirector: Redirector,
    linux: Masquerade,
    random: Random,
    flows: Vec<Flow>,
    /// The flow that the backend has last accepted from each of Redirector's sources.
    accepted: HashMap<(Protocol, SocketAddr), usize>,
    /// The packets of each client, for the report of a failure.
    histories: HashMap<SocketAddr, Vec<String>>,
    clients: u32,
    is_outage: bool,
    pub(super) findings: Vec<Finding>,
    pub(super) counts: Counts,
    pub(super) transcript: Transcript,
}

impl Network {
    pub(super) fn new(redirector: Redirector, linux: Masquerade, random: Random, transcript: Transcript) -> Self {
        Self {
            redirector,
            linux,
            random,
            flows: Vec::new(),
            accepted: HashMap::new(),
            histories: HashMap::new(),
            clients: 0,
            is_outage: false,
            findings: Vec::new(),
            counts: Counts::default(),
            transcript,
        }
    }

    pub(super) fn handle(&mut self, event: Event) {
        self.transcript.add(format_args!("{event:?}"));
        match event {
            Event::Open(protocol) => {
                let client = self.new_client();
                self.open(protocol, client);
            }
            Event::Reopen(flow) => self.reopen(self.id(flow)),
            Event::Request(flow, kind, numbers) => self.request(self.id(flow), kind, numbers),
            Event::Reply(flow, kind, numbers) => self.reply(self.id(flow), kind, numbers),
            Event::Publish => (0..self.flows.len()).for_each(|id| self.reply(id, Kind::Data, Numbers::Right)),
            Event::Outage => self.set_outage(true),
            Event::Wait(time) => {
                self.redirector.advance(time);
                self.redirector.scan();
                self.set_outage(false);
            }
            Event::Flood(protocol) => {
                self.set_outage(false);
                self.flood(protocol);
            }
        }
    }

    fn id(&self, Recent(age): Recent) -> usize {
        self.flows.len() - 1 - age % self.flows.len()
    }

    /// Returns a new address in 100.64.0.0/10. Two clients share each host, and the hosts are in many subnets.
    fn new_client(&mut self) -> SocketAddr {
        self.clients += 1;
        let host = Ipv4Addr::from(0x6440_0000 + self.clients / 2 * 17);
        SocketAddr::new(host.into(), 40_000 + self.clients as u16 % 2)
    }

    fn set_outage(&mut self, is_outage: bool) {
        self.is_outage = is_outage;
        self.redirector.set_backend_state(if is_outage { BackendState::Unreachable } else { BackendState::Active });
    }

    fn open(&mut self, protocol: Protocol, client: SocketAddr) {
        self.flows.push(Flow::new(protocol, client, &mut self.random));
        self.request(self.flows.len() - 1, Kind::Syn, Numbers::Right);
    }

    fn reopen(&mut self, id: usize) {
        let Flow { protocol, client, .. } = self.flows[id];
        for old in self.flows.iter_mut().filter(|old| old.client == client) {
            old.is_ending = true;
            old.has_other_syn = true;
        }
        let new = self.flows.len();
        self.open(protocol, client);
        self.flows[new].has_other_syn = true;
    }

    /// Sends first packets of strangers. The backend ignores them, unless it knows their source.
    fn flood(&mut self, protocol: Protocol) {
        let mut refusals = 0;
        for _ in 0..FLOOD_PACKETS {
            self.redirector.advance(FLOOD_INTERVAL);
            let stranger = Flow::new(protocol, self.new_client(), &mut self.random);
            let packet = stranger.request(Kind::Syn, Numbers::Right);
            match self.redirector.send(&packet).filter(|sent| sent.dst == BACKEND.ip()) {
                Some(sent) if self.accepted.contains_key(&(protocol, sent.ends().0)) => {
                    self.counts.reused_ports += 1;
                    self.flows.push(stranger);
                    self.request_through_linux(self.flows.len() - 1, &packet);
                    self.receive_request(self.flows.len() - 1, &sent);
                }
                Some(_) => {}
                None if refusals == FLOOD_REFUSALS => return,
                None => refusals += 1,
            }
        }
    }

    /// Sends a client's packet through both systems.
    fn request(&mut self, id: usize, kind: Kind, numbers: Numbers) {
        let client = self.flows[id].client;
        // A client has one socket for each port.
        let id = self.flows.iter().rposition(|flow| flow.client == client).unwrap_or(id);
        let flow = &mut self.flows[id];
        let kind = if numbers == Numbers::Right { flow.possible_request(kind) } else { kind };
        let packet = flow.request(kind, numbers);
        flow.has_met_outage |= self.is_outage;
        flow.note_request(kind, numbers);
        let must_pass = flow.is_open() && kind == Kind::Data && numbers == Numbers::Right;

        let passes_linux = self.request_through_linux(id, &packet);
        match self.send(client, &packet, passes_linux) {
            Some(sent) if sent.dst == BACKEND.ip() => self.receive_request(id, &sent),
            Some(sent) if sent.ends().1 != client => {
                self.report(Fault::Leak, id, &format!("went to {}", sent.ends().1));
            }
            _ if must_pass && passes_linux => self.report(Fault::Broken, id, "was lost"),
            _ => {}
        }
    }

    /// Sends a packet from or for a client through Redirector, and adds it to the client's history.
    fn send(&mut self, client: SocketAddr, packet: &Packet, passes_linux: bool) -> Option<Ip> {
        let sent = self.redirector.send(packet);
        let time = self.redirector.now();
        let reason = self.redirector.last_reason();
        let by_linux = if passes_linux { "passes" } else { "drops" };
        let line = format!("{time:.3?} {}: {reason}, Linux {by_linux}", describe(packet));
        self.transcript.add(format_args!("  Redirector: {line}: {:?}", sent.as_ref().map(Ip::ends)));
        self.histories.entry(client).or_default().push(line);
        sent
    }

    fn send_to_linux(&mut self, packet: &Packet) -> Option<Ip> {
        let sent = if packet.dst == SOURCE { self.linux.reply(packet) } else { self.linux.request(packet) };
        self.transcript.add(format_args!("  Linux: {}: {:?}", describe(packet), sent.as_ref().map(Ip::ends)));
        sent
    }

    /// Returns whether Linux has sent the packet to the backend.
    fn request_through_linux(&mut self, id: usize, packet: &Packet) -> bool {
        let Some(sent) = self.send_to_linux(packet) else { return false };
        if !matches!(sent.body, Body::Icmp4(..)) {
            assert_eq!(sent.src, SOURCE, "Linux does not masquerade");
            self.flows[id].linux_source = Some(sent.ends().0);
        }
        true
    }

    /// Gives the backend a packet that Redirector has sent because of this flow.
    fn receive_request(&mut self, id: usize, packet: &Ip) {
        let source = packet.ends().0;
        match &packet.body {
            _ if self.is_outage => {}
            Body::Udp(..) => {
                self.accepted.insert((Protocol::Udp, source), id);
                self.flows[id].source = Some(source);
                self.flows[id].requested_at = self.redirector.now();
            }
            Body::Tcp(header, data) => match self.accepted.get(&(Protocol::Tcp, source)) {
                Some(&known) if self.flows[known].socket != Socket::Closed => {
                    self.receive_on_socket(known, id, source, header, data.len());
                }
                _ => self.accept(id, source, header),
            },
            _ => {}
        }
    }

    /// Answers a SYN for which the backend has no socket. It ignores forged SYNs, as if they had got a SYN cookie.
    fn accept(&mut self, id: usize, source: SocketAddr, segment: &TcpHeader) {
        let flow = &mut self.flows[id];
        if segment.syn && segment.sequence_number == flow.upstream.initial && flow.source.is_none() {
            self.accepted.insert((Protocol::Tcp, source), id);
            flow.source = Some(source);
            flow.socket = Socket::SynReceived;
            flow.upstream.next = flow.upstream.initial.wrapping_add(1);
            self.reply(id, Kind::Syn, Numbers::Right);
        }
    }

    /// Gives a segment to the socket of flow `id`, as RFC 9293 and RFC 5961 say. The backend cannot know the `sender`.
    fn receive_on_socket(&mut self, id: usize, sender: usize, source: SocketAddr, segment: &TcpHeader, len: usize) {
        let flow = &mut self.flows[id];
        let is_expected = segment.sequence_number == flow.upstream.next;
        let is_later = segment.sequence_number.wrapping_sub(flow.upstream.next) as i32 > 0;
        match flow.socket {
            _ if segment.rst && is_expected => flow.socket = Socket::Closed,
            _ if segment.rst => {}
            Socket::TimeWait if segment.syn && is_later => {
                flow.socket = Socket::Closed;
                self.accept(sender, source, segment);
            }
            Socket::SynReceived if segment.syn => self.reply(id, Kind::Syn, Numbers::Right),
            _ if segment.syn || !is_expected => self.reply(id, Kind::Ack, Numbers::Right),
            _ if flow.upstream.has_fin => {}
            _ => {
                flow.upstream.next = flow.upstream.next.wrapping_add(len as u32 + u32::from(segment.fin));
                flow.upstream.has_fin = segment.fin;
                flow.has_data |= len > 0;
                let is_finished = flow.upstream.has_fin && flow.downstream.has_fin;
                flow.socket = if is_finished { Socket::TimeWait } else { Socket::Established };
            }
        }
    }

    /// Returns the source to which the backend may still write for a flow.
    ///
    /// It writes long after the flow has ended, until it accepts another flow from that source. From then on no NAT
    /// could tell the two apart. But the backend cannot know of that while it works on a datagram.
    fn source_to_write_to(&self, id: usize) -> Option<SocketAddr> {
        let flow = &self.flows[id];
        let source = flow.source.filter(|_| !self.is_outage)?;
        let is_awaited = flow.protocol == Protocol::Udp && self.redirector.now() <= flow.requested_at + UDP_REPLY_TIME;
        (is_awaited || self.accepted[&(flow.protocol, source)] == id).then_some(source)
    }

    /// Lets the backend write a packet for a flow, if it still may.
    fn reply(&mut self, id: usize, kind: Kind, numbers: Numbers) {
        let Some(source) = self.source_to_write_to(id) else { return };
        let flow = &mut self.flows[id];
        let kind = flow.possible_reply(kind);
        if numbers == Numbers::Wrong {
            flow.note_wrong_reply(kind);
        } else if matches!(kind, Kind::Fin | Kind::Rst) {
            flow.is_ending = true;
            flow.socket = if kind == Kind::Rst { Socket::Closed } else { flow.socket };
        }
        self.compare_reply(id, source, kind, numbers);
    }

    /// Sends a backend's packet through both systems, and compares who gets it.
    fn compare_reply(&mut self, id: usize, source: SocketAddr, kind: Kind, numbers: Numbers) {
        let flow = &self.flows[id];
        let client = flow.client;
        let for_linux = flow.linux_source.map(|source| flow.reply(source, kind, numbers));
        let by_linux = for_linux.and_then(|packet| self.send_to_linux(&packet));
        let passes_linux = by_linux.is_some_and(|sent| sent.ends().1 == client);
        self.counts.replies += 1;
        self.counts.delivered_by_linux += usize::from(passes_linux);

        let flow = &self.flows[id];
        let must_pass = passes_linux && flow.is_open() && kind == Kind::Data && numbers == Numbers::Right;
        let may_miss_window = flow.protocol == Protocol::Tcp && (numbers == Numbers::Wrong || flow.has_other_syn);
        let packet = flow.reply(source, kind, numbers);
        match self.send(client, &packet, passes_linux) {
            Some(sent) if sent.ends().1 == client => {
                if !passes_linux && may_miss_window {
                    self.counts.outside_window += 1;
                } else if !passes_linux {
                    self.report(Fault::LinuxDrops, id, "was delivered");
                }
                self.receive_reply(id, kind, numbers);
            }
            Some(sent) if sent.dst != BACKEND.ip() => {
                self.report(Fault::Leak, id, &format!("went to {}", sent.ends().1));
            }
            _ if must_pass => self.report(Fault::Broken, id, "was lost"),
            Some(answer) => self.receive_request(id, &answer),
            None => {}
        }
    }

    /// Gives a client the packet that the backend has written for it.
    fn receive_reply(&mut self, id: usize, kind: Kind, numbers: Numbers) {
        let flow = &mut self.flows[id];
        if flow.protocol == Protocol::Udp {
            self.counts.delivered_udp += 1;
            return;
        }
        self.counts.delivered_tcp += 1;

        // A client accepts one SYN-ACK, and other segments only after it.
        if numbers == Numbers::Right && flow.has_syn_ack() != (kind == Kind::Syn) {
            flow.downstream.next = flow.downstream.next.wrapping_add(flow.length(kind));
            flow.downstream.has_fin |= kind == Kind::Fin;
        }
        if flow.socket == Socket::Established && flow.upstream.has_fin && flow.downstream.has_fin {
            flow.socket = Socket::TimeWait;
        }
    }

    fn report(&mut self, fault: Fault, id: usize, outcome: &str) {
        let flow = &self.flows[id];
        let history = self.histories[&flow.client].join("\n    ");
        let details = format!("of {} {outcome}. It is the last of these:\n    {history}", flow.client);
        self.findings.push(Finding { fault, flow_kind: flow.kind(), details });
    }
}
