//! The pipeline's steps that do not fit into their caller's BPF stack or verifier budget. In XDP each is a BPF
//! subprogram, or a tail call, which returns only if its program is missing. On the host they are plain calls.

use super::context::PacketContext;
use super::fast_path::{Arrival, Framing};
use super::flow::BucketKind;
use super::owner::NodeList;
use super::route::Hop;
use crate::packet::{Frame, Packet};
use crate::reason::Verdict;
use crate::tables::eviction::Evictable;
use crate::tables::flow::FlowEntry;
use crate::tables::passive_check::{SampleKey, SampleTarget};
use crate::tables::{ForwardedBy, Service, Tables, XdpInterface};

/// A neighbour's request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NeighbourRequest {
    /// No request for this node.
    Nothing,
    /// An ARP request for a held VIP. The frame already contains the reply.
    Arp,
    /// A neighbour solicitation for a held VIP. [`advertise`](super::neighbour::advertise) turns it into the reply.
    Solicitation,
}

/// The tables, and the functions that need a stack of their own.
pub trait Subprograms: Tables {
    /// [`remove`](super::mark::remove). Returns [`ForwardedBy::NONE`] if the frame has no mark.
    fn remove_mark<F: Frame>(&self, frame: &mut F) -> ForwardedBy;
    /// [`fallback_path`](super::path::fallback_path).
    fn fallback_path(&self, paths: u64) -> u8;
    /// [`find_redispatch`](super::redispatch::find_redispatch), as a word.
    fn find_redispatch(&self, context: &PacketContext) -> u64;
    /// [`follows_ended_connection`](super::client_sequence::follows_ended_connection), as 0 or 1.
    fn follows_ended_connection(&self, packet: &Packet) -> u8;
    /// [`find_pool`](super::canary::find_pool).
    fn find_pool(&self, context: &PacketContext) -> u16;
    /// [`NodeList::of_slot`]. The list is empty if a table is missing.
    fn node_list(&self, slot: u32) -> NodeList;
    /// [`hop_by_entry`](super::route::hop_by_entry).
    fn hop_by_entry(&self, context: &PacketContext) -> Option<Hop>;
    /// [`hop_without_entry`](super::route::hop_without_entry).
    fn hop_without_entry(&self, context: &PacketContext) -> Hop;
    /// [`next_opener`](super::route::next_opener).
    fn next_opener(&self, context: &PacketContext) -> Hop;
    /// [`detour`](super::route::detour).
    fn detour(&self, context: &PacketContext) -> Hop;
    /// [`leave_flow`](super::route::leave_flow).
    fn leave_flow(&self, context: &PacketContext);
    /// [`reassign_flow`](super::redispatch::reassign_flow).
    fn reassign_flow(&self, context: &PacketContext, backend: u16) -> bool;
    /// [`replace_handshake`](super::flow::replace_handshake). Returns whether it did.
    fn replace_handshake(&self, context: &PacketContext, backend: u16) -> bool;
    /// [`handle_neighbour_frame`](super::neighbour::handle_neighbour_frame).
    fn handle_neighbour_frame<F: Frame>(&self, frame: &mut F) -> NeighbourRequest;
    /// [`advertise`](super::neighbour::advertise). Returns false if the frame cannot be resized.
    fn advertise<F: Frame>(&self, frame: &mut F, interface: &XdpInterface) -> bool;
    /// [`update_sample`](super::passive_check::update_sample).
    fn update_sample(&self, key: SampleKey, target: SampleTarget, tcp_flags: u8, number: u32);
    /// [`transmit_packet`](super::transmit_packet), as a tail call.
    fn transmit<F: Frame>(&self, frame: &mut F, context: &mut PacketContext) -> Verdict;
    /// [`translate`](super::nat::translate), as a tail call.
    fn translate<F: Frame>(&self, frame: &mut F, context: &mut PacketContext) -> Verdict;
    /// [`snat::run`](super::snat::run), as a tail call.
    fn snat<F: Frame>(&self, frame: &mut F, context: &mut PacketContext) -> Verdict;
    /// [`open_flow`](super::fast_path::tracking::open_flow).
    fn open_flow<F: Frame>(&self, frame: &mut F, arrival: Arrival<'_>) -> Option<Verdict>;
    /// [`continue_flow`](super::fast_path::tracking::continue_flow).
    fn continue_flow<F: Frame>(
        &self,
        frame: &mut F,
        arrival: Arrival<'_>,
        index: u32,
        entry: FlowEntry,
    ) -> Option<Verdict>;
    /// [`leased_request`](super::fast_path::snat::leased_request).
    fn leased_request<F: Frame>(&self, frame: &mut F, arrival: Arrival<'_>) -> Option<Verdict>;
    /// [`leased_reply`](super::fast_path::snat::leased_reply).
    fn leased_reply<F: Frame>(&self, frame: &mut F, framing: Framing) -> Option<Verdict>;
    /// [`fast_path::snat::request`](super::fast_path::snat::request), as a tail call.
    fn snat_request<F: Frame>(&self, frame: &mut F, service: &Service) -> Option<Verdict>;
    /// [`fast_path::snat::reply`](super::fast_path::snat::reply), as a tail call.
    fn snat_reply<F: Frame>(&self, frame: &mut F) -> Option<Verdict>;
    /// [`evict_redundant_flow`](super::hash_fallback::evict_redundant_flow). Returns whether it did.
    fn evict_redundant_flow(&self, context: &PacketContext, bucket: BucketKind, evictable: Evictable) -> bool;
    /// [`yields_to_diverted_flow`](super::hash_fallback::yields_to_diverted_flow).
    fn yields_to_diverted_flow(&self, context: &PacketContext, index: u32) -> bool;
    /// [`backend_by_hash`](super::hash_fallback::backend_by_hash) for the record at `index` in the packet's flow table.
    fn backend_by_hash(&self, context: &PacketContext, index: u32) -> Option<u16>;
    /// [`is_snat_backend`](super::snat::is_snat_backend).
    fn is_snat_backend(&self, backend: u16) -> bool;
    /// [`select_shared_slot`](super::service::select_shared_slot).
    fn select_shared_slot(&self, context: &mut PacketContext);
    /// [`schedule::run`](super::schedule::run), as a tail call.
    fn schedule<F: Frame>(&self, frame: &mut F, context: &mut PacketContext) -> Verdict;
    /// [`process_packet`](super::process_packet), as a tail call, for a packet that a later stage has built.
    fn process_again<F: Frame>(&self, frame: &mut F, context: &mut PacketContext) -> Verdict;
    /// Calls [`try_next_backend`](super::backend_search::try_next_backend) until it returns false. In XDP that is a
    /// `bpf_loop`, whose body the verifier checks once.
    fn search_backends(&self, context: &mut PacketContext);
    /// The same for [`snat::try_next_port`](super::snat::try_next_port).
    fn search_ports(&self, context: &mut PacketContext);
    /// The same for [`snat::try_next_identification`](super::snat::try_next_identification).
    fn search_identifications(&self, context: &mut PacketContext);
    /// [`is_client_allowed`](super::admission::is_client_allowed).
    fn is_client_allowed(&self, context: &PacketContext) -> bool;
    /// Records the decision for `trace`, if it matches the filter.
    fn trace(&self, context: &PacketContext);
}
