//! The stages that the BPF program runs as subprograms or tail calls. On the host, they are ordinary calls.

use redirector_ebpf::packet::{Frame, Packet};
use redirector_ebpf::pipeline::fast_path::{Arrival, Framing};
use redirector_ebpf::pipeline::flow::BucketKind;
use redirector_ebpf::pipeline::owner::NodeList;
use redirector_ebpf::pipeline::route::Hop;
use redirector_ebpf::pipeline::subprograms::{NeighbourRequest, Subprograms};
use redirector_ebpf::pipeline::{
    PacketContext, admission, backend_search, canary, client_sequence, fast_path, flow, hash_fallback, mark, nat,
    neighbour, passive_check, path, process_packet, redispatch, route, schedule, service, snat, transmit_packet,
};
use redirector_ebpf::reason::Verdict;
use redirector_ebpf::tables::eviction::Evictable;
use redirector_ebpf::tables::flow::FlowEntry;
use redirector_ebpf::tables::passive_check::{SampleKey, SampleTarget};
use redirector_ebpf::tables::{ForwardedBy, Service, Tables as _, XdpInterface};

use super::MemoryTables;

impl Subprograms for MemoryTables {
    fn remove_mark<F: Frame>(&self, frame: &mut F) -> ForwardedBy {
        mark::remove(frame, self).unwrap_or_default()
    }

    fn fallback_path(&self, paths: u64) -> u8 {
        path::fallback_path(self, paths)
    }

    fn find_redispatch(&self, context: &PacketContext) -> u64 {
        redispatch::find_redispatch(self, context).word()
    }

    fn follows_ended_connection(&self, packet: &Packet) -> u8 {
        client_sequence::follows_ended_connection(self, packet).unwrap_or(false).into()
    }

    fn find_pool(&self, context: &PacketContext) -> u16 {
        canary::find_pool(self, context)
    }

    fn node_list(&self, slot: u32) -> NodeList {
        NodeList::of_slot(self, slot).unwrap_or(NodeList(0))
    }

    fn hop_by_entry(&self, context: &PacketContext) -> Option<Hop> {
        route::hop_by_entry(self, context)
    }

    fn hop_without_entry(&self, context: &PacketContext) -> Hop {
        route::hop_without_entry(self, context).unwrap_or(Hop::NONE)
    }

    fn next_opener(&self, context: &PacketContext) -> Hop {
        route::next_opener(self, context).unwrap_or(Hop::NONE)
    }

    fn detour(&self, context: &PacketContext) -> Hop {
        route::detour(self, context).unwrap_or(Hop::NONE)
    }

    fn leave_flow(&self, context: &PacketContext) {
        route::leave_flow(self, context);
    }

    fn replace_handshake(&self, context: &PacketContext, backend: u16) -> bool {
        flow::replace_handshake(self, context, backend).is_some()
    }

    fn reassign_flow(&self, context: &PacketContext, backend: u16) -> bool {
        redispatch::reassign_flow(self, context, backend)
    }

    fn handle_neighbour_frame<F: Frame>(&self, frame: &mut F) -> NeighbourRequest {
        neighbour::handle_neighbour_frame(frame, self)
    }

    fn advertise<F: Frame>(&self, frame: &mut F, interface: &XdpInterface) -> bool {
        neighbour::advertise(frame, self, interface).is_some()
    }

    fn update_sample(&self, key: SampleKey, target: SampleTarget, tcp_flags: u8, number: u32) {
        passive_check::update_sample(self, key, target, tcp_flags, number);
    }

    fn transmit<F: Frame>(&self, frame: &mut F, context: &mut PacketContext) -> Verdict {
        transmit_packet(frame, self, context)
    }

    fn translate<F: Frame>(&self, frame: &mut F, context: &mut PacketContext) -> Verdict {
        nat::translate(frame, self, context)
    }

    fn snat<F: Frame>(&self, frame: &mut F, context: &mut PacketContext) -> Verdict {
        snat::run(frame, self, context)
    }

    fn open_flow<F: Frame>(&self, frame: &mut F, arrival: Arrival<'_>) -> Option<Verdict> {
        fast_path::tracking::open_flow(frame, self, arrival)
    }

    fn continue_flow<F: Frame>(
        &self,
        frame: &mut F,
        arrival: Arrival<'_>,
        index: u32,
        entry: FlowEntry,
    ) -> Option<Verdict> {
        fast_path::tracking::continue_flow(frame, self, arrival, index, entry)
    }

    fn leased_request<F: Frame>(&self, frame: &mut F, arrival: Arrival<'_>) -> Option<Verdict> {
        fast_path::snat::leased_request(frame, self, arrival)
    }

    fn leased_reply<F: Frame>(&self, frame: &mut F, framing: Framing) -> Option<Verdict> {
        fast_path::snat::leased_reply(frame, self, framing)
    }

    fn snat_request<F: Frame>(&self, frame: &mut F, service: &Service) -> Option<Verdict> {
        let mut context = PacketContext { service: Some(*service), ..PacketContext::default() };
        fast_path::snat::request(frame, self, &mut context)
    }

    fn snat_reply<F: Frame>(&self, frame: &mut F) -> Option<Verdict> {
        fast_path::snat::reply(frame, self, &mut PacketContext::default())
    }

    fn evict_redundant_flow(&self, context: &PacketContext, bucket: BucketKind, evictable: Evictable) -> bool {
        hash_fallback::evict_redundant_flow(self, context, bucket, evictable).is_some()
    }

    fn yields_to_diverted_flow(&self, context: &PacketContext, index: u32) -> bool {
        hash_fallback::yields_to_diverted_flow(self, context, index).unwrap_or(false)
    }

    fn backend_by_hash(&self, context: &PacketContext, index: u32) -> Option<u16> {
        hash_fallback::backend_by_hash(self, || self.record(context.packet.v6, index), context.packet.v6)
    }

    fn is_snat_backend(&self, backend: u16) -> bool {
        snat::is_snat_backend(self, backend)
    }

    fn select_shared_slot(&self, context: &mut PacketContext) {
        service::select_shared_slot(self, context);
    }

    fn schedule<F: Frame>(&self, frame: &mut F, context: &mut PacketContext) -> Verdict {
        schedule::run(frame, self, context)
    }

    fn process_again<F: Frame>(&self, frame: &mut F, context: &mut PacketContext) -> Verdict {
        process_packet(frame, self, context)
    }

    fn search_backends(&self, context: &mut PacketContext) {
        while backend_search::try_next_backend(self, context) {}
    }

    fn search_ports(&self, context: &mut PacketContext) {
        while snat::try_next_port(self, context) {}
    }

    fn search_identifications(&self, context: &mut PacketContext) {
        while snat::try_next_identification(self, context) {}
    }

    fn is_client_allowed(&self, context: &PacketContext) -> bool {
        admission::is_client_allowed(self, context)
    }

    fn trace(&self, _context: &PacketContext) {}
}
