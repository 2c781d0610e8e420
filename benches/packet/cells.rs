//! The cells of the packet benchmark: kinds of packets, with the state that they need and the expected result.

use etherparse::{PacketBuilder, VlanId};
use redirector_ebpf::bench::{Run, TEMPLATE};
use redirector_ebpf::reason::{Reason, XdpAction};

use self::Segment::{Ack, Fin, Syn, SynAck};
use crate::node::{CLIENT_MAC, NODE_MAC};

/// The XDP action for packets that are sent out of the receiving interface.
const XDP_TX: u32 = 3;
/// The XDP action for packets that pass to the kernel.
const XDP_PASS: u32 = 2;

/// One kind of packet to measure: a line of the result table.
#[derive(Clone, Copy)]
pub(crate) struct Cell {
    /// The name, as in `--cell`.
    pub(crate) name: &'static str,
    pub(crate) port: u16,
    pub(crate) v6: bool,
    /// The number of VLAN tags in the frames. Only the slow path handles two.
    pub(crate) tags: u8,
    /// The field that differs between flows.
    pub(crate) varies: Varies,
    /// The packets that each flow sends before the measured ones.
    pub(crate) earlier: &'static [Segment],
    /// The measured packets of each flow. Their times add up.
    pub(crate) segments: &'static [Segment],
    /// Whether the node has a pool in mode `nat`.
    pub(crate) has_nat: bool,
    /// The required state of flow table and slots.
    pub(crate) table: Table,
    /// Whether the flow table gets its full size only after the flows have opened.
    pub(crate) opens_before_growth: bool,
    /// The numbers of flows to measure.
    pub(crate) flows: &'static [u64],
    /// The expected reason of each packet.
    pub(crate) reason: Reason,
}

/// The number of flows with which every cell is measured.
pub(crate) const SOME_FLOWS: u64 = 10_000;

/// A TCP packet of a client, or a backend's SYN-ACK.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Segment {
    Syn,
    SynAck,
    Ack,
    Fin,
}

/// A short connection: the handshake, a request, the ACK of its response, and the close.
const CONNECTION: &[Segment] = &[Syn, Ack, Ack, Ack, Fin, Ack];

/// The field that differs between the flows of a cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Varies {
    /// The client address. All flows use one service.
    Source,
    /// The port of the source address that a backend replies to.
    Binding,
}

/// The state of flow table and slots that a cell needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Table {
    /// An empty flow table.
    Empty,
    /// The flow table has all flows of the cell.
    Known,
    /// The same, but another node owns them.
    Replicas,
    /// As `Known`, with source NAT: each flow has a port.
    Bound,
    /// The flows are older than their service's last change: the flow table has picked them up without a SYN.
    Older,
    /// The flow table has as many other flows. The cell's flows are new.
    Others,
    /// Only another node is on the slots' lists.
    Elsewhere,
}

/// A cell with established flows of an IPv4 service.
const fn cell(name: &'static str, port: u16, table: Table) -> Cell {
    Cell { flows: &[1, SOME_FLOWS, 1_000_000], ..single(name, port, table) }
}

/// As [`cell`], but measured only with [`SOME_FLOWS`].
const fn single(name: &'static str, port: u16, table: Table) -> Cell {
    Cell {
        name,
        port,
        v6: false,
        tags: 0,
        varies: Varies::Source,
        earlier: &[],
        segments: &[Ack],
        has_nat: false,
        table,
        opens_before_growth: false,
        flows: &[SOME_FLOWS],
        reason: Reason::Served,
    }
}

/// The packet with which all others are compared.
pub(crate) const STATELESS: Cell = cell("stateless-ipip", 81, Table::Empty);

/// A packet of a client, with source NAT.
pub(crate) const SNAT_REQUEST: Cell = single("snat-request", 95, Table::Bound);
/// Its reply.
pub(crate) const SNAT_REPLY: Cell =
    Cell { varies: Varies::Binding, reason: Reason::NatReply, ..single("snat-reply", 8080, Table::Bound) };

/// Ports of the services whose backends are on nodes. They have a VIP of their own.
const THIS_NODE: u16 = 87;
const OTHER_NODE: u16 = 88;

/// All cells, in output order.
pub(crate) const ALL: &[Cell] = &[
    cell("stateless-l2", 80, Table::Empty),
    STATELESS,
    cell("stateless-gue", 82, Table::Empty),
    Cell { v6: true, ..cell("stateless-ip6ip6", 83, Table::Empty) },
    Cell { segments: &[Syn], ..cell("stateless-syn", 80, Table::Empty) },
    cell("stateful-l2", 84, Table::Known),
    cell("stateful-ipip", 85, Table::Known),
    single("stateful-replica", 85, Table::Replicas),
    Cell { opens_before_growth: true, ..single("stateful-before-growth", 85, Table::Known) },
    Cell { segments: &[Syn], ..cell("stateful-new", 84, Table::Others) },
    Cell { reason: Reason::Forwarded, ..cell("stateful-forward", 84, Table::Elsewhere) },
    Cell { earlier: &[Syn], ..single("stateful-first-ack", 85, Table::Others) },
    Cell { earlier: &[Syn, Ack], segments: &[Fin], ..single("stateful-fin", 85, Table::Others) },
    Cell { segments: CONNECTION, ..single("connection-stateless", 81, Table::Empty) },
    Cell { segments: CONNECTION, ..single("connection-stateful", 85, Table::Others) },
    Cell { segments: CONNECTION, reason: Reason::Forwarded, ..single("connection-forward", 85, Table::Elsewhere) },
    Cell { segments: &[Syn], ..single("migrating-syn", 91, Table::Others) },
    single("migrating-older", 91, Table::Older),
    Cell { segments: &[Syn], ..single("diverted-syn", 92, Table::Others) },
    single("diverted-older", 92, Table::Older),
    Cell { segments: &[Syn], ..single("canary-syn", 93, Table::Others) },
    single("canary-known", 93, Table::Known),
    single("listed-clients", 94, Table::Empty),
    Cell { has_nat: true, ..cell("stateless-nat", 86, Table::Empty) },
    Cell { has_nat: true, reason: Reason::NatReply, ..cell("nat-reply", 8080, Table::Empty) },
    SNAT_REQUEST,
    SNAT_REPLY,
    Cell { name: "snat-before-growth", opens_before_growth: true, ..SNAT_REQUEST },
    Cell { reason: Reason::Delivered, ..single("backend-on-this-node", THIS_NODE, Table::Empty) },
    single("backend-on-other-node", OTHER_NODE, Table::Empty),
    Cell { tags: 1, ..cell("tagged-stateless-l2", 89, Table::Empty) },
    Cell { tags: 1, ..cell("tagged-stateful-ipip", 90, Table::Known) },
    Cell { tags: 1, ..cell("tagged-to-untagged-l2", 80, Table::Empty) },
    cell("range-stateless-l2", 15_000, Table::Empty),
    cell("range-stateful-ipip", 25_000, Table::Known),
    Cell { tags: 2, ..cell("slow-stateless-l2", 80, Table::Empty) },
    Cell { tags: 2, ..cell("slow-stateful-ipip", 85, Table::Known) },
    Cell { reason: Reason::NotVip, ..single("pass", 0, Table::Empty) },
    Cell { has_nat: true, reason: Reason::NotVip, ..single("pass-with-nat", 0, Table::Empty) },
];

impl Cell {
    /// The same cell with one other packet.
    pub(crate) fn with(&self, segment: &'static Segment) -> Self {
        Self { segments: std::slice::from_ref(segment), ..*self }
    }

    /// The connections that the packets of each flow defer: one, if they end a handshake.
    pub(crate) fn deferred(&self) -> u64 {
        u64::from(self.table == Table::Others && (self.earlier.contains(&Ack) || self.segments.contains(&Ack)))
    }

    /// Whether its packets are replies of a backend.
    pub(crate) fn is_reply(&self) -> bool {
        self.reason == Reason::NatReply
    }

    /// The wrapper's settings for this many flows.
    pub(crate) fn run(&self, flows: u64) -> Run {
        let packet = self.packet();
        Run {
            template: std::array::from_fn(|word| u64::from_ne_bytes(packet.as_chunks().0[word])),
            flows,
            first_source: self.first(),
            source_at: self.source_at(),
            len: TEMPLATE as u32,
            expected: XDP_TX,
            ..Run::default()
        }
    }

    /// The first bytes of each flow's first measured packet.
    fn packet(&self) -> Vec<u8> {
        let link = PacketBuilder::ethernet2(CLIENT_MAC, NODE_MAC);
        let vip4 = match self.port {
            0 => [192, 0, 2, 1],
            THIS_NODE | OTHER_NODE => [198, 51, 100, 2],
            _ => [198, 51, 100, 1],
        };
        let (builder, headers) = if self.tags == 2 {
            (link.double_vlan(VlanId::ZERO, VlanId::ZERO).ipv4([10, 0, 0, 0], vip4, 64), 22 + 20 + 20)
        } else if self.tags == 1 {
            (link.single_vlan(VlanId::ZERO).ipv4([10, 0, 0, 0], vip4, 64), 18 + 20 + 20)
        } else if self.v6 {
            let client = [0x20, 1, 0xd, 0xb8, 0, 9, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
            let vip = "2001:db8:100::1";
            let vip: std::net::Ipv6Addr = vip.parse().unwrap_or(std::net::Ipv6Addr::LOCALHOST);
            (link.ipv6(client, vip.octets(), 64), 14 + 40 + 20)
        } else if self.varies == Varies::Binding {
            (link.ipv4([10, 0, 1, 3], [10, 0, 0, 101], 64), 14 + 20 + 20)
        } else if self.is_reply() {
            (link.ipv4([10, 0, 1, 1], [10, 0, 0, 0], 64), 14 + 20 + 20)
        } else {
            (link.ipv4([10, 0, 0, 0], vip4, 64), 14 + 20 + 20)
        };
        let (from, to) = if self.is_reply() { (self.port, 40_000) } else { (40_000, self.port.max(1)) };
        let payload = vec![0; TEMPLATE - headers];
        // Source NAT assures a flow only if its client acknowledges the reply.
        let next_sequence = 1 + payload.len() as u32;
        let tcp = builder.tcp(from, to, u32::from(!matches!(self.segments[0], Syn | SynAck)), 1000);
        let tcp = match self.segments[0] {
            Syn => tcp.syn(),
            SynAck => tcp.syn().ack(1),
            Ack => tcp.ack(next_sequence),
            Fin => tcp.ack(next_sequence).fin(),
        };
        let mut packet = Vec::new();
        // Writing to a vector never fails.
        let _ = tcp.write(&mut packet, if self.segments[0] == Syn { &[] } else { &payload });
        // A SYN is padded instead, since source NAT and schedulers would remove its data.
        packet.resize(TEMPLATE, 0);
        packet
    }

    /// The offset of the four bytes that differ between flows.
    fn source_at(&self) -> u32 {
        let tag = 4 * u32::from(self.tags);
        tag + match (self.varies, self.v6) {
            (Varies::Source, true) => 14 + 8 + 12,
            (Varies::Source, false) if self.is_reply() => 14 + 16,
            (Varies::Source, false) => 14 + 12,
            (Varies::Binding, true) => 14 + 40,
            (Varies::Binding, false) => 14 + 20,
        }
    }

    /// The value of these bytes in the first flow.
    pub(crate) fn first(&self) -> u64 {
        match self.varies {
            Varies::Source => 0x0a80_0000,
            Varies::Binding => u64::from(self.port) << 16,
        }
    }

    /// The expected XDP action.
    pub(crate) fn action(&self) -> u32 {
        if self.reason.action() == XdpAction::Pass { XDP_PASS } else { XDP_TX }
    }
}
