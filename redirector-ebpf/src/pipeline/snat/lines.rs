//! Source NAT by a flow's [lines](crate::tables::snat::RequestLine), while they have a lease. Only flows on this node's own
//! ports get one. A packet without a lease takes the [checked](super::open_claim) way, which fills its line.

use super::{path_to, reply, request_line, tcp};
use crate::flow_hash::FlowHash;
use crate::packet::{Frame, Packet, Tuple, protocol};
use crate::tables::snat::{Binding, CHECK_PORTS, Claim, Lease, Phase, RequestLine};
use crate::tables::{LocalNode, Path, Tables};

/// The line of a request's flow.
pub(in crate::pipeline) struct LeasedRequest<'a> {
    line: &'a RequestLine,
    binding: Binding,
    lease: Lease,
}

impl<'a> LeasedRequest<'a> {
    /// Returns the line that the flow with these [bits](FlowHash::flow_bits) would have.
    #[inline(always)]
    pub(in crate::pipeline) fn line<T: Tables>(tables: &T, protocol: u8, flow_bits: u64) -> Option<&RequestLine> {
        request_line(tables, protocol, flow_bits)
    }

    /// Finds a packet's flow in its line. `None` if another flow has it.
    #[inline(always)]
    pub(in crate::pipeline) fn in_line(line: &'a RequestLine, packet: &Packet) -> Option<Self> {
        Some(Self { line, binding: line.binding_of(&packet.tuple, packet.v6)?, lease: line.lease() })
    }

    /// Returns the id of the flow's backend.
    #[inline(always)]
    pub(in crate::pipeline) fn backend(&self) -> u16 {
        self.lease.backend()
    }

    /// Returns the new tuple of the request on this path. `None` if the line has no lease for that.
    #[inline(always)]
    pub(in crate::pipeline) fn translated(
        &self,
        node: &LocalNode,
        packet: &Packet,
        flow_bits: u64,
        path: &Path,
        now_s: u64,
    ) -> Option<Tuple> {
        let source = node.own_source(self.binding.address(), packet.v6);
        let translated = super::request_tuple(packet, source, self.binding, path);
        let lease = Lease::new(self.backend(), flow_bits, FlowHash::of(&node.hash_key, &translated, packet.v6), now_s);
        (lease == self.lease).then_some(translated)
    }

    /// Follows the request. `None`: it is out of order, and nothing has changed.
    #[inline(always)]
    pub(in crate::pipeline) fn track<F: Frame>(&self, frame: &F, packet: &Packet) -> Option<()> {
        if packet.tuple.protocol == protocol::TCP {
            let segment = tcp::read_without_options(frame, packet)?;
            self.line.set_numbers(tcp::after_client_data_alone(self.line.numbers(), &segment)?);
        }
        Some(())
    }
}

/// The flow of a reply, by its line.
pub(in crate::pipeline) struct LeasedReply<'a> {
    claim: &'a Claim,
    /// The new tuple of the reply.
    pub(in crate::pipeline) translated: Tuple,
    pub(in crate::pipeline) backend: u16,
}

impl<'a> LeasedReply<'a> {
    /// Finds the flow of the packet that `read` returns. `None` unless its line has a lease, and it still has its port.
    #[inline(always)]
    pub(in crate::pipeline) fn find<T: Tables>(
        tables: &'a T,
        node: &LocalNode,
        read: impl Fn() -> Packet,
    ) -> Option<Self> {
        let Packet { tuple, v6, .. } = &read();
        if u16::from_be(tuple.dport) < CHECK_PORTS.end {
            return None;
        }
        let place = tables.port_claims(reply::place_of(node, tuple))?;
        let now_s = tables.timestamp().seconds;
        let cached = place.reply.read(tuple.protocol, *v6, now_s)?;

        let claim = place.of(node.id)?;
        let state = claim.state();
        let is_open = state.phase() == Phase::OPEN && state.remaining_s(now_s) != 0;
        if !is_open || !state.has_flow() || state.is_v6() != *v6 {
            return None;
        }
        if !claim.has_fingerprint(FlowHash::of(&node.hash_key, &cached.client, *v6).flow_bits()) {
            return None;
        }

        // Other backends and addresses may map to the same place. For one of each, the place tells the port.
        let path = path_to(tables, cached.backend)?;
        let tuple = read().tuple;
        let is_of_flow = path.remote.in_family(*v6).same(&tuple.src)
            && path.backend_port(cached.client.dport) == tuple.sport
            && node.own_source(cached.address, *v6).same(&tuple.dst);
        is_of_flow.then_some(Self { claim, translated: cached.client.reversed(), backend: cached.backend })
    }

    /// Follows the reply. `None`: it is implausible or a retransmission, and nothing has changed.
    #[inline(always)]
    pub(in crate::pipeline) fn track<F: Frame>(&self, frame: &F, packet: &Packet) -> Option<()> {
        if packet.tuple.protocol != protocol::TCP {
            return Some(());
        }
        let segment = tcp::read_without_options(frame, packet)?;
        let known = self.claim.numbers();
        if tcp::is_retransmission(known, &segment) {
            return None;
        }
        self.claim.replace_numbers(known, tcp::after_backend_data(known, &segment)?);
        Some(())
    }
}
