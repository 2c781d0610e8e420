//! Implements [`Subprograms`] for XDP, with tail calls and BPF-to-BPF calls. A function is kept out of line if it is
//! rarely needed, if the caller has no stack for it, or if its branches would multiply the verifier's paths.
//!
//! The large ones are global (`no_mangle`), so that the verifier checks them once, not for each state of their caller.

use aya_ebpf::programs::XdpContext;
use redirector_ebpf::abi::program;
use redirector_ebpf::packet::{Frame, Packet};
use redirector_ebpf::pipeline::fast_path::{Arrival, Framing};
use redirector_ebpf::pipeline::flow::BucketKind;
use redirector_ebpf::pipeline::owner::NodeList;
use redirector_ebpf::pipeline::route::Hop;
use redirector_ebpf::pipeline::subprograms::{NeighbourRequest, Subprograms};
use redirector_ebpf::pipeline::{
    PacketContext, admission, backend_search, canary, client_sequence, flow, hash_fallback, mark, neighbour,
    passive_check, path, redispatch, route, service, snat,
};
use redirector_ebpf::reason::{Reason, Verdict};
use redirector_ebpf::tables::eviction::Evictable;
use redirector_ebpf::tables::flow::FlowEntry;
use redirector_ebpf::tables::passive_check::{SampleKey, SampleTarget};
use redirector_ebpf::tables::trace::switch;
use redirector_ebpf::tables::{ForwardedBy, Service, Tables, XdpInterface};
use redirector_ebpf::verifier::barrier_ref;

use super::frame::XdpFrame;
use super::log::{self, ErrorKind};
use super::repeat::repeat;
use super::tables::MapTables;
use super::{counters, fast_path, maps, trace};

/// A null XDP context for the global functions, which access only maps. The verifier rejects any use of it.
const NO_PACKET: XdpContext = XdpContext { ctx: core::ptr::null_mut() };

/// Applies a packet to its sample. Not inlined, since few packets need it.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn update_sample(key: u64, target: u64, tcp_flags: u32, number: u32) -> u32 {
    let tables = MapTables::new(&NO_PACKET);
    passive_check::update_sample(&tables, SampleKey(key), SampleTarget(target), tcp_flags as u8, number);
    0
}

/// Removes the mark of the current frame. Not inlined, so that its branches end here.
#[inline(never)]
fn remove_mark(ctx: &XdpContext) -> u32 {
    mark::remove(&mut XdpFrame::new(ctx), &MapTables::new(ctx)).unwrap_or_default().0
}

/// Selects the fallback path. Not inlined, since it is rarely needed.
#[inline(never)]
fn fallback_path(ctx: &XdpContext, paths: u64) -> u32 {
    path::fallback_path(&MapTables::new(ctx), paths).into()
}

/// Finds another backend for the current packet's flow. Not inlined, since it is rarely needed.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn find_redispatch() -> u64 {
    let Some(context) = maps::PACKET_CONTEXT.get_ptr(0) else { return 0 };
    // SAFETY: a per-CPU value that no other program uses.
    redispatch::find_redispatch(&MapTables::new(&NO_PACKET), unsafe { &*context }).word()
}

/// Finds the pool for the current packet's flow. Not inlined, since it needs stack.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn find_pool() -> u32 {
    let Some(context) = maps::PACKET_CONTEXT.get(0) else { return 0 };
    canary::find_pool(&MapTables::new(&NO_PACKET), context).into()
}

/// Looks up the last connection of the current packet's tuple. Not inlined, since it needs stack.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn follows_ended_connection() -> u32 {
    let Some(context) = maps::PACKET_CONTEXT.get(0) else { return 0 };
    client_sequence::follows_ended_connection(&MapTables::new(&NO_PACKET), &context.packet).unwrap_or(false).into()
}

/// Returns the list of a slot. Not inlined, like the next functions, so that its branches end here.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn node_list(slot: u32) -> u64 {
    NodeList::of_slot(&MapTables::new(&NO_PACKET), slot).map_or(0, |list| list.0)
}

/// The result of [`hop_by_entry`] if no entry counts.
const NO_ENTRY: u32 = u32::MAX;

/// Finds the node for the current packet by the entry of its flow.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn hop_by_entry() -> u32 {
    let Some(context) = maps::PACKET_CONTEXT.get(0) else { return NO_ENTRY };
    route::hop_by_entry(&MapTables::new(&NO_PACKET), context).map_or(NO_ENTRY, |hop| hop.0)
}

/// Finds the node for the current packet, whose flow is unknown.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn hop_without_entry() -> u32 {
    let Some(context) = maps::PACKET_CONTEXT.get(0) else { return Hop::NONE.0 };
    route::hop_without_entry(&MapTables::new(&NO_PACKET), context).unwrap_or(Hop::NONE).0
}

/// Finds the next node that may open the current packet's flow.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn next_opener() -> u32 {
    let Some(context) = maps::PACKET_CONTEXT.get(0) else { return Hop::NONE.0 };
    route::next_opener(&MapTables::new(&NO_PACKET), context).unwrap_or(Hop::NONE).0
}

/// Finds a node that may have a path for the current packet.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn detour() -> u32 {
    let Some(context) = maps::PACKET_CONTEXT.get(0) else { return Hop::NONE.0 };
    route::detour(&MapTables::new(&NO_PACKET), context).unwrap_or(Hop::NONE).0
}

/// Updates the entry of the current packet, which goes to another node.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn leave_flow() -> u32 {
    let Some(context) = maps::PACKET_CONTEXT.get(0) else { return 0 };
    route::leave_flow(&MapTables::new(&NO_PACKET), context).is_some().into()
}

/// Moves the current packet's flow to this backend. Separate from the search, since both together need too much stack.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn reassign_flow(backend: u32) -> u32 {
    let Some(context) = maps::PACKET_CONTEXT.get_ptr(0) else { return 0 };
    // SAFETY: as above.
    redispatch::reassign_flow(&MapTables::new(&NO_PACKET), unsafe { &*context }, backend as u16).into()
}

/// Records the current SYN on this backend. Separate from [`reassign_flow`], since both together need too much stack.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn replace_handshake(backend: u32) -> u32 {
    let Some(context) = maps::PACKET_CONTEXT.get_ptr(0) else { return 0 };
    // SAFETY: as above.
    flow::replace_handshake(&MapTables::new(&NO_PACKET), unsafe { &*context }, backend as u16).is_some().into()
}

/// Makes room for the current SYN. Not inlined, since it needs stack.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn evict_redundant_flow(is_spare: u32, only_handshakes: u32) -> u32 {
    let Some(context) = maps::PACKET_CONTEXT.get(0) else { return 0 };
    let bucket = if is_spare == 0 { BucketKind::Main } else { BucketKind::Spare };
    let evictable = if only_handshakes == 0 { Evictable::Any } else { Evictable::Handshakes };
    hash_fallback::evict_redundant_flow(&MapTables::new(&NO_PACKET), context, bucket, evictable).is_some().into()
}

/// Checks whether the current packet's flow may evict this entry. Not inlined, since it is rarely needed.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn yields_to_diverted_flow(index: u32) -> u32 {
    let Some(context) = maps::PACKET_CONTEXT.get(0) else { return 0 };
    hash_fallback::yields_to_diverted_flow(&MapTables::new(&NO_PACKET), context, index).unwrap_or(false).into()
}

/// Returns the backend of a flow without its entry; 0: none. Not inlined, so that its branches end here.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn backend_by_hash(v6: u32, index: u32) -> u32 {
    let tables = MapTables::new(&NO_PACKET);
    hash_fallback::backend_by_hash(&tables, || tables.record(v6 != 0, index), v6 != 0).unwrap_or(0).into()
}

/// Checks the current packet's client. Not inlined, since its key needs stack.
#[inline(never)]
fn is_client_allowed(ctx: &XdpContext) -> u32 {
    let Some(context) = maps::PACKET_CONTEXT.get(0) else { return 0 };
    admission::is_client_allowed(&MapTables::new(ctx), context).into()
}

/// Checks the mode of a backend. Not inlined, so that its branches end here.
#[inline(never)]
fn is_snat_backend(ctx: &XdpContext, backend: u32) -> u32 {
    snat::is_snat_backend(&MapTables::new(ctx), backend as u16).into()
}

/// Changes the current packet's slot. Not inlined, since few services need it.
#[inline(never)]
fn select_shared_slot(ctx: &XdpContext) -> u32 {
    let Some(context) = maps::PACKET_CONTEXT.get_ptr_mut(0) else { return 0 };
    // SAFETY: a per-CPU value, which the caller has lent for this call.
    service::select_shared_slot(&MapTables::new(ctx), unsafe { &mut *context });
    0
}

/// One step of the search for a source port. Returns 1 to end the search.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn try_next_port() -> u32 {
    let Some(context) = maps::PACKET_CONTEXT.get_ptr_mut(0) else { return 1 };
    // SAFETY: a per-CPU value, which the caller of the search has lent.
    (!snat::try_next_port(&MapTables::new(&NO_PACKET), unsafe { &mut *context })).into()
}

/// One step of the search for an identification. Returns 1 to end the search.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn try_next_identification() -> u32 {
    let Some(context) = maps::PACKET_CONTEXT.get_ptr_mut(0) else { return 1 };
    // SAFETY: a per-CPU value, which the caller of the search has lent.
    (!snat::try_next_identification(&MapTables::new(&NO_PACKET), unsafe { &mut *context })).into()
}

/// One step of the search for a backend. Returns 1 to end the search.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn try_next_backend() -> u32 {
    let Some(context) = maps::PACKET_CONTEXT.get_ptr_mut(0) else { return 1 };
    // SAFETY: a per-CPU value, which the caller of the search has lent.
    (!backend_search::try_next_backend(&MapTables::new(&NO_PACKET), unsafe { &mut *context })).into()
}

/// Runs `step` at most `steps` times. It changes the context through the map, hence the barriers.
#[inline(always)]
fn search(context: &mut PacketContext, steps: u32, step: impl Fn() -> u32) {
    barrier_ref(context);
    repeat(steps, move |_| step());
    barrier_ref(context);
}

/// Returns the packet context, after writing the ingress interface to it for the programs that are tail-called.
#[inline(always)]
pub(super) fn begin_context<'a>() -> Option<&'a mut PacketContext> {
    // SAFETY: a per-CPU value that no other program uses.
    let context = unsafe { &mut *maps::PACKET_CONTEXT.get_ptr_mut(0)? };
    context.ingress = maps::ingress();
    Some(context)
}

/// Calls a shared program. Returns only if that is missing.
#[inline(always)]
pub(super) fn tail_call(ctx: &XdpContext, program: u32) -> Verdict {
    // SAFETY: the map is an array of programs of this type.
    unsafe { maps::PROGRAMS.tail_call(ctx, program) };
    log::record(ErrorKind::ProgramMissing, 0);
    counters::count(Reason::TablesMissing);
    Verdict { reason: Reason::TablesMissing, interface: 0 }
}

const ARP_REQUEST: u32 = 1;
const SOLICITATION: u32 = 2;

/// Runs the neighbour stage with a new frame for the same packet. Not inlined, like the next function, so that its
/// stack is not part of the whole program's.
#[inline(never)]
fn handle_neighbour_frame(ctx: &XdpContext) -> u32 {
    match neighbour::handle_neighbour_frame(&mut XdpFrame::new(ctx), &MapTables::new(ctx)) {
        NeighbourRequest::Nothing => 0,
        NeighbourRequest::Arp => ARP_REQUEST,
        NeighbourRequest::Solicitation => SOLICITATION,
    }
}

#[inline(never)]
fn advertise(ctx: &XdpContext) -> bool {
    let tables = MapTables::new(ctx);
    tables
        .ingress()
        .and_then(|(_, interface)| neighbour::advertise(&mut XdpFrame::new(ctx), &tables, interface))
        .is_some()
}

impl Subprograms for MapTables<'_> {
    #[inline(always)]
    fn remove_mark<F: Frame>(&self, _: &mut F) -> ForwardedBy {
        ForwardedBy(remove_mark(self.ctx))
    }

    #[inline(always)]
    fn fallback_path(&self, paths: u64) -> u8 {
        fallback_path(self.ctx, paths) as u8
    }

    #[inline(always)]
    fn find_redispatch(&self, _: &PacketContext) -> u64 {
        find_redispatch()
    }

    #[inline(always)]
    fn follows_ended_connection(&self, _: &Packet) -> u8 {
        follows_ended_connection() as u8
    }

    #[inline(always)]
    fn find_pool(&self, _: &PacketContext) -> u16 {
        find_pool() as u16
    }

    #[inline(always)]
    fn node_list(&self, slot: u32) -> NodeList {
        NodeList(node_list(slot))
    }

    #[inline(always)]
    fn hop_by_entry(&self, _: &PacketContext) -> Option<Hop> {
        Some(Hop(hop_by_entry())).filter(|hop| hop.0 != NO_ENTRY)
    }

    #[inline(always)]
    fn hop_without_entry(&self, _: &PacketContext) -> Hop {
        Hop(hop_without_entry())
    }

    #[inline(always)]
    fn next_opener(&self, _: &PacketContext) -> Hop {
        Hop(next_opener())
    }

    #[inline(always)]
    fn detour(&self, _: &PacketContext) -> Hop {
        Hop(detour())
    }

    #[inline(always)]
    fn leave_flow(&self, _: &PacketContext) {
        leave_flow();
    }

    #[inline(always)]
    fn reassign_flow(&self, _: &PacketContext, backend: u16) -> bool {
        reassign_flow(backend.into()) != 0
    }

    #[inline(always)]
    fn replace_handshake(&self, _: &PacketContext, backend: u16) -> bool {
        replace_handshake(backend.into()) != 0
    }

    #[inline(always)]
    fn handle_neighbour_frame<F: Frame>(&self, _: &mut F) -> NeighbourRequest {
        match handle_neighbour_frame(self.ctx) {
            ARP_REQUEST => NeighbourRequest::Arp,
            SOLICITATION => NeighbourRequest::Solicitation,
            _ => NeighbourRequest::Nothing,
        }
    }

    #[inline(always)]
    fn advertise<F: Frame>(&self, _: &mut F, _: &XdpInterface) -> bool {
        advertise(self.ctx)
    }

    #[inline(always)]
    fn update_sample(&self, key: SampleKey, target: SampleTarget, tcp_flags: u8, number: u32) {
        update_sample(key.0, target.0, tcp_flags.into(), number);
    }

    #[inline(always)]
    fn transmit<F: Frame>(&self, _: &mut F, _: &mut PacketContext) -> Verdict {
        tail_call(self.ctx, program::TRANSMIT)
    }

    #[inline(always)]
    fn translate<F: Frame>(&self, _: &mut F, _: &mut PacketContext) -> Verdict {
        tail_call(self.ctx, program::NAT)
    }

    #[inline(always)]
    fn snat<F: Frame>(&self, _: &mut F, _: &mut PacketContext) -> Verdict {
        tail_call(self.ctx, program::SNAT)
    }

    #[inline(always)]
    fn open_flow<F: Frame>(&self, _: &mut F, arrival: Arrival<'_>) -> Option<Verdict> {
        fast_path::open_flow(self.ctx, arrival)
    }

    #[inline(always)]
    fn continue_flow<F: Frame>(
        &self,
        _: &mut F,
        arrival: Arrival<'_>,
        index: u32,
        entry: FlowEntry,
    ) -> Option<Verdict> {
        fast_path::continue_flow(self.ctx, arrival, index, entry)
    }

    #[inline(always)]
    fn leased_request<F: Frame>(&self, _: &mut F, arrival: Arrival<'_>) -> Option<Verdict> {
        fast_path::leased_request(self.ctx, arrival)
    }

    #[inline(always)]
    fn leased_reply<F: Frame>(&self, _: &mut F, framing: Framing) -> Option<Verdict> {
        fast_path::leased_reply(self.ctx, framing)
    }

    #[inline(always)]
    fn snat_request<F: Frame>(&self, _: &mut F, service: &Service) -> Option<Verdict> {
        begin_context()?.service = Some(*service);
        Some(tail_call(self.ctx, program::SNAT_REQUEST))
    }

    #[inline(always)]
    fn snat_reply<F: Frame>(&self, _: &mut F) -> Option<Verdict> {
        begin_context()?;
        // SAFETY: the map is an array of programs of this type.
        unsafe { maps::PROGRAMS.tail_call(self.ctx, program::SNAT_REPLY) };
        // A node without source NAT does not load that program, and the packet is no reply.
        None
    }

    #[inline(always)]
    fn evict_redundant_flow(&self, _: &PacketContext, bucket: BucketKind, evictable: Evictable) -> bool {
        evict_redundant_flow((bucket == BucketKind::Spare).into(), (evictable == Evictable::Handshakes).into()) != 0
    }

    #[inline(always)]
    fn yields_to_diverted_flow(&self, _: &PacketContext, index: u32) -> bool {
        yields_to_diverted_flow(index) != 0
    }

    #[inline(always)]
    fn backend_by_hash(&self, context: &PacketContext, index: u32) -> Option<u16> {
        Some(backend_by_hash(context.packet.v6.into(), index) as u16).filter(|backend| *backend != 0)
    }

    #[inline(always)]
    fn is_snat_backend(&self, backend: u16) -> bool {
        is_snat_backend(self.ctx, backend.into()) != 0
    }

    #[inline(always)]
    fn select_shared_slot(&self, context: &mut PacketContext) {
        select_shared_slot(self.ctx);
        barrier_ref(context);
    }

    #[inline(always)]
    fn schedule<F: Frame>(&self, _: &mut F, _: &mut PacketContext) -> Verdict {
        tail_call(self.ctx, program::SCHEDULE)
    }

    #[inline(always)]
    fn process_again<F: Frame>(&self, _: &mut F, _: &mut PacketContext) -> Verdict {
        tail_call(self.ctx, program::SLOW_PATH)
    }

    #[inline(always)]
    fn search_backends(&self, context: &mut PacketContext) {
        search(context, backend_search::STEPS_MAX, || try_next_backend());
    }

    #[inline(always)]
    fn search_ports(&self, context: &mut PacketContext) {
        search(context, snat::TRIES, || try_next_port());
    }

    #[inline(always)]
    fn search_identifications(&self, context: &mut PacketContext) {
        search(context, snat::TRIES, || try_next_identification());
    }

    #[inline(always)]
    fn is_client_allowed(&self, _: &PacketContext) -> bool {
        is_client_allowed(self.ctx) != 0
    }

    #[inline(always)]
    fn trace(&self, context: &PacketContext) {
        let switch = self.node().map_or(switch::OFF, |node| node.trace);
        if trace::log(context) && switch == switch::CAPTURE {
            trace::capture(self.ctx);
        }
    }
}
