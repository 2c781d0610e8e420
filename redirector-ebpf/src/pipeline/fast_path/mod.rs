//! The fast path, for most packets: unfragmented TCP and UDP with at most one VLAN tag, without IP options or extension
//! headers. They go to a service on one address, over a path that is alive, without `trace` or a drill.
//!
//! It makes the same decisions as the [slow path](super::slow_path), but needs no [`super::PacketContext`], and reads
//! the [`crate::tables::service_cache`] instead of several tables. If it cannot handle a packet, it returns `None`
//! before it changes the packet, a table or a counter.
//!
//! In the kernel, one program parses and hashes a packet once. It serves stateless and established flows itself, and calls
//! subprograms that [open and close](tracking) flows, and that do [source NAT](snat). It tail-calls other programs for the rest.

mod departure;
mod parse;
mod request;
pub mod snat;
pub mod tracking;

pub use parse::Framing;
pub use request::Arrival;

use self::request::Request;
use super::established::opens_or_closes;
use super::flow;
use super::subprograms::Subprograms;
use crate::abi::{FORWARD_PORT, HEARTBEAT_PORT};
use crate::flow_hash::{DestinationHash, FlowHash};
use crate::packet::{Frame, Packet, protocol};
use crate::reason::{Reason, Verdict};
use crate::tables::service::option;
use crate::tables::service::tracking::SNAT;
use crate::tables::{LocalNode, Service, Tables, service_cache};

/// Processes a packet. `None`: the slow path must process it.
#[inline(always)]
pub fn run<F: Frame, T: Subprograms>(frame: &mut F, tables: &T) -> Option<Verdict> {
    let node = tables.node()?;
    if node.trace | node.is_in_drill != 0 || parse::destination_mac(frame)? != tables.ingress()?.1.mac {
        return None;
    }
    // The compiler makes a version for each family.
    match Framing::of(frame)? {
        Framing { tag, v6: false } => serve(frame, tables, node, Framing { tag, v6: false }),
        Framing { tag, v6: true } => serve(frame, tables, node, Framing { tag, v6: true }),
    }
}

#[inline(always)]
fn serve<F: Frame, T: Subprograms>(frame: &mut F, tables: &T, node: &LocalNode, framing: Framing) -> Option<Verdict> {
    let v6 = framing.v6;
    let packet = parse::check(frame, framing)?;
    let destination_hash = DestinationHash::of(&node.hash_key, &packet.tuple, v6);
    let sum = FlowHash::from(&node.hash_key, destination_hash, &packet.tuple.src, packet.tuple.sport, v6).sum();
    let service = match classify(tables, node, &packet, destination_hash, v6)? {
        Class::Request(service) => service,
        Class::Reply if opens_or_closes(&packet) => return None,
        Class::Reply => return tables.leased_reply(frame, framing).or_else(|| tables.snat_reply(frame)),
        Class::Foreign => return Some(finish(tables, Reason::NotVip, tables.ingress()?.0)),
    };
    if service.has(option::RESTRICTED)
        && !tables.lists_client(service.id.into(), &framing.open(frame)?.packet().tuple.src)
    {
        return Some(finish(tables, Reason::ClientNotAllowed, tables.ingress()?.0));
    }

    let arrival = Arrival { framing, service, sum };
    if service.tracking & SNAT != 0 {
        if opens_or_closes(&packet) {
            return None;
        }
        return tables.leased_request(frame, arrival).or_else(|| tables.snat_request(frame, service));
    }
    if service.has(option::PAIRED | option::PER_DATAGRAM) {
        return None;
    }

    let request = Request::of(frame, tables, arrival)?;
    let backend = match untracked_backend(tables, &request) {
        Some(_) if node.limits_new_flows() => return tables.open_flow(frame, arrival),
        Some(backend) => backend,
        None if packet.is_syn() => return tables.open_flow(frame, arrival),
        None => match flow::find_by_tag(tables, v6, request.hash().flow_bits()) {
            // The stamp shows that the flow has just passed all checks, and the packet changes nothing.
            Some((_, entry))
                if entry.is_established() && entry.has_stamp_of(tables.timestamp()) && !opens_or_closes(&packet) =>
            {
                entry.backend()
            }
            Some((index, entry)) => return tables.continue_flow(frame, arrival, index, entry),
            None => return tables.open_flow(frame, arrival),
        },
    };
    let target = request.target_of(tables, backend)?;
    let link = request.link_to(tables, target.path)?;
    let outcome = request.deliver(tables, target, link);
    Some(departure::leave(frame, tables, outcome))
}

/// What a packet is, by its destination.
enum Class<'a> {
    /// It is for this service.
    Request(&'a Service),
    /// It may be a reply to a source address.
    Reply,
    /// It is not for the data plane.
    Foreign,
}

/// Looks a packet's destination up. `None` if only the slow path can tell.
#[inline(always)]
fn classify<'a, T: Tables>(
    tables: &'a T,
    node: &LocalNode,
    packet: &Packet,
    destination_hash: DestinationHash,
    v6: bool,
) -> Option<Class<'a>> {
    // Replies to this node's source address skip the service cache: each flow has another port, so each lookup would
    // miss the CPU's cache.
    let source = &node.own_sources[usize::from(v6)][0];
    if source.words[0] == packet.tuple.dst.words[0] && (!v6 || source.same(&packet.tuple.dst)) {
        return Some(Class::Reply);
    }

    // With NAT, half of all packets are replies. They skip the service cache for the same reason.
    if node.has_nat != 0 && !may_be_handled(tables, node, packet, destination_hash)? {
        let (word, bit) = service_cache::reply_filter_bit(&node.hash_key, &packet.tuple.src, v6);
        return (tables.vip_filter_word(word)? & bit == 0).then_some(Class::Foreign);
    }

    if let Some(service) = tables.service_cache_set(service_cache::set_of(destination_hash))?.find(&packet.tuple, v6) {
        return Some(Class::Request(service));
    }
    if !may_be_handled(tables, node, packet, destination_hash)? {
        return Some(Class::Foreign);
    }
    let set = service_cache::set_of_range(&node.hash_key, &packet.tuple, v6);
    Some(tables.service_cache_set(set)?.find_range(&packet.tuple, v6).map_or(Class::Reply, Class::Request))
}

/// Returns the backend of a packet's Maglev entry. `None` if its flow is tracked, or this node may not choose.
#[inline(always)]
fn untracked_backend<T: Tables>(tables: &T, request: &Request<'_, '_>) -> Option<u16> {
    if request.service.tracking | request.node.is_stale != 0 {
        return None;
    }
    let entry = request.lookup(tables)?.maglev_entry;
    (!entry.is_migrating()).then_some(entry.backend())
}

/// Counts a verdict, and returns it.
#[inline(always)]
fn finish<T: Tables>(tables: &T, reason: Reason, interface: u8) -> Verdict {
    tables.count(reason);
    Verdict { reason, interface }
}

/// Returns whether a packet may be for a VIP, or for this node's data plane.
#[inline(always)]
fn may_be_handled<T: Tables>(
    tables: &T,
    node: &LocalNode,
    packet: &Packet,
    destination_hash: DestinationHash,
) -> Option<bool> {
    let (word, bit) = service_cache::vip_filter_bit(destination_hash);
    let is_between_nodes = packet.tuple.protocol == protocol::UDP
        && (packet.tuple.dport == FORWARD_PORT.to_be() || packet.tuple.dport == HEARTBEAT_PORT.to_be());
    Some(node.prefixes != 0 || is_between_nodes || tables.vip_filter_word(word)? & bit != 0)
}
