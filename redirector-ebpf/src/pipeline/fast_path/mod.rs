//! The fast path, for most packets: unfragmented TCP and UDP with at most one VLAN tag, without IP options or extension
//! headers. They go to a service on one address, over a path that is alive, without `trace` or a drill.
//!
//! It makes the same decisions as the [slow path](super::slow_path), but needs no [`super::PacketContext`], and reads
//! the [`crate::tables::service_cache`] instead of several tables. If it cannot handle a packet, it returns `None`
//! before it changes the packet, a table or a counter.
//!
//! In the kernel, one program parses and hashes a packet once, and serves stateless and [tracked](tracking) flows. It
//! tail-calls [`snat`] for source NAT, and the slow path for the rest.

mod parse;
pub mod snat;
mod tracking;

use self::tracking::Request;
use super::decide::Decision;
use super::established::opens_or_closes;
use super::mark::Mark;
use super::path::{Target, select_target};
use super::subprograms::Subprograms;
use super::transmit::{self, Link};
use super::{admission, nat, passive_check, queue};
use crate::abi::{FORWARD_PORT, HEARTBEAT_PORT};
use crate::flow_hash::{DestinationHash, FlowHash};
use crate::packet::headers::ethertype;
use crate::packet::{Frame, Packet, protocol};
use crate::reason::{Reason, Verdict};
use crate::tables::passive_check::SampleTarget;
use crate::tables::path::kind;
use crate::tables::service::option;
use crate::tables::service::tracking::SNAT;
use crate::tables::{DeniedKey, DenyReason, ForwardedBy, LocalNode, Path, Service, Tables, service_cache};

/// Processes a packet. `None`: the slow path must process it.
#[inline(always)]
pub fn run<F: Frame, T: Subprograms>(frame: &mut F, tables: &T) -> Option<Verdict> {
    let node = tables.node()?;
    let (ingress, interface) = tables.ingress()?;
    if node.trace | node.is_in_drill != 0 {
        return None;
    }
    let link = parse::link(frame, interface.mac)?;
    if link.ethertype == ethertype::IPV4.to_be() {
        let packet = parse::ipv4(frame, &link)?;
        serve(frame, tables, node, ingress, &packet, false)
    } else if link.ethertype == ethertype::IPV6.to_be() {
        let packet = parse::ipv6(frame, &link)?;
        serve(frame, tables, node, ingress, &packet, true)
    } else {
        None
    }
}

#[inline(always)]
fn serve<F: Frame, T: Subprograms>(
    frame: &mut F,
    tables: &T,
    node: &LocalNode,
    ingress: u8,
    packet: &Packet,
    v6: bool,
) -> Option<Verdict> {
    // Replies to this node's source address skip the service cache: each flow has another port, so each lookup would
    // miss the CPU's cache.
    let source = &node.first_sources[usize::from(v6)];
    if source.words[0] == packet.tuple.dst.words[0] && (!v6 || source.same(&packet.tuple.dst)) {
        return if opens_or_closes(packet) { None } else { tables.snat_reply(frame) };
    }

    let destination_hash = DestinationHash::of(&node.hash_key, &packet.tuple, v6);
    // With NAT, half of all packets are replies. They skip the service cache for the same reason.
    if node.has_nat != 0 && !may_be_handled(tables, node, packet, destination_hash)? {
        let (word, bit) = service_cache::reply_filter_bit(&node.hash_key, &packet.tuple.src, v6);
        let may_be_reply = tables.vip_filter_word(word)? & bit != 0;
        return if may_be_reply { None } else { Some(finish(tables, Reason::NotVip, ingress)) };
    }

    let service = match tables.service_cache_set(service_cache::set_of(destination_hash))?.find(&packet.tuple, v6) {
        Some(service) => service,
        None if may_be_handled(tables, node, packet, destination_hash)? => {
            let set = service_cache::set_of_range(&node.hash_key, &packet.tuple, v6);
            match tables.service_cache_set(set)?.find_range(&packet.tuple, v6) {
                Some(service) => service,
                // No cached service, but the packet may be a reply to another source address.
                None => return tables.snat_reply(frame),
            }
        }
        None => return Some(finish(tables, Reason::NotVip, ingress)),
    };

    if service.has(option::RESTRICTED) && !tables.lists_client(service.id.into(), &packet.tuple.src) {
        return Some(finish(tables, Reason::ClientNotAllowed, ingress));
    }
    if service.tracking & SNAT != 0 {
        return if opens_or_closes(packet) { None } else { tables.snat_request(frame, service) };
    }
    if service.has(option::PAIRED | option::PER_DATAGRAM) {
        return None;
    }
    let hash = FlowHash::from(&node.hash_key, destination_hash, &packet.tuple.src, packet.tuple.sport, v6);
    let request = Request { node, service, packet, hash };
    let admitted = match untracked_backend(tables, &request) {
        Some(backend) => {
            let target = select_target(tables, service, backend, |_| false)?;
            request.admit(frame, tables, target, &Decision::Untracked(backend))?
        }
        None => tracking::track(frame, tables, &request)?,
    };
    Some(match admitted {
        Ok((target, link)) => deliver(frame, tables, service, packet, &target, &link, hash),
        Err(denied) => denied,
    })
}

/// Returns the backend of a packet's Maglev entry. `None` if its flow is tracked, or this node may not choose.
#[inline(always)]
fn untracked_backend<T: Tables>(tables: &T, request: &Request<'_>) -> Option<u16> {
    if request.service.tracking | request.node.is_stale != 0 {
        return None;
    }
    let entry = request.lookup(tables)?.maglev_entry;
    (!entry.is_migrating()).then_some(entry.backend())
}

/// Returns the link-layer addresses for a path. `None` if only the slow path can send the packet there.
#[inline(always)]
fn link_to<F: Frame, T: Tables>(frame: &F, tables: &T, packet: &Packet, path: &Path) -> Option<Link> {
    match path.kind {
        // The sender has left the checksum to offloading, and only the slow path can compute it.
        kind::NAT if nat::unfinished::is_unfinished(frame, &parse::with_offsets(frame, packet)) => None,
        kind::L2 | kind::NAT | kind::IPIP | kind::GUE | kind::NODE => Link::of(tables, packet, path).ok(),
        // The kernel gets the frame as it is.
        kind::LOCAL => Some(Link::new(0, 0)),
        _ => None,
    }
}

#[inline(always)]
fn is_forwarded<T: Tables>(tables: &T, packet: &Packet) -> bool {
    !tables.peer_of_mac(packet.source_mac).unwrap_or(ForwardedBy::NONE).is_none()
}

/// Whether admission may deny a packet with a reply, which only the slow path can build.
#[inline(always)]
fn may_reply_to_denial(node: &LocalNode) -> bool {
    node.reply_to_denied != 0 && node.limits_new_flows()
}

/// Drops a packet that admission has denied.
#[inline(always)]
fn deny<T: Tables>(tables: &T, service: &Service, packet: &Packet, deny_reason: DenyReason) -> Option<Verdict> {
    let (ingress, _) = tables.ingress()?;
    tables.count_denied(DeniedKey::new(service.id, admission::class(service, packet), deny_reason));
    Some(finish(tables, deny_reason.reason(), ingress))
}

/// Samples an admitted packet for the passive check, sends it, and counts it.
#[inline(always)]
fn deliver<F: Frame, T: Subprograms>(
    frame: &mut F,
    tables: &T,
    service: &Service,
    packet: &Packet,
    &Target { path, backend, rank }: &Target<'_>,
    link: &Link,
    hash: FlowHash,
) -> Verdict {
    if backend != 0 && passive_check::is_relevant(packet, path) {
        if packet.is_syn() {
            if queue::holds_syn(tables, service.id, path) {
                return finish(tables, Reason::ConnectionQueued, 0);
            }
            tables.count_connection(service.id, backend);
        }
        let target = SampleTarget::new(service.id, backend, rank);
        passive_check::record_request(frame, tables, &parse::with_hidden_offsets(frame, packet), target);
    }

    if path.kind != kind::LOCAL && send(frame, packet, path, link, hash, packet.v6).is_none() {
        return finish(tables, Reason::ResizeFailed, 0);
    }

    tables.count_service(service.id, u64::from(packet.l3_len));
    let reason = if backend == 0 {
        Reason::Forwarded
    } else {
        tables.count_backend(backend, rank, u64::from(packet.l3_len));
        if path.kind == kind::LOCAL { Reason::Delivered } else { Reason::Served }
    };
    finish(tables, reason, path.interface)
}

/// Rewrites the packet for its path. `None` if the frame cannot be resized.
#[inline(always)]
fn send<F: Frame>(frame: &mut F, packet: &Packet, path: &Path, link: &Link, hash: FlowHash, v6: bool) -> Option<()> {
    let packet = &parse::with_offsets(frame, packet);
    if path.kind == kind::NAT {
        nat::translate_plain(frame, packet, path, v6)?;
    }
    transmit::send(frame, packet, path, link, hash, v6, None)?;
    if path.kind == kind::NODE {
        transmit::write_mark(frame, path, v6, Mark::DELIVER)?;
    }
    Some(())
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
