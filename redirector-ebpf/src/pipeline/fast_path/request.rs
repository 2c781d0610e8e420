//! A client's packet on the fast path: finds its way, admits it, and makes it ready to leave.

use super::departure::{Departure, Outcome};
use super::finish;
use super::parse::{Checked, Framing};
use crate::flow_hash::FlowHash;
use crate::packet::{Frame, Packet, protocol};
use crate::pipeline::decide::{Decision, commit};
use crate::pipeline::maglev::{self, MaglevLookup};
use crate::pipeline::owner::NodeList;
use crate::pipeline::path::{self, Target, select_target};
use crate::pipeline::subprograms::Subprograms;
use crate::pipeline::transmit::{self, Link};
use crate::pipeline::{admission, nat, old_flow, passive_check, queue};
use crate::reason::Reason;
use crate::tables::passive_check::SampleTarget;
use crate::tables::path::kind;
use crate::tables::{DeniedKey, LocalNode, Path, Service, Tables};

/// What the fast path has found out about a packet of a service. It fits into the arguments of a BPF subprogram.
#[derive(Clone, Copy)]
pub struct Arrival<'a> {
    /// Where its headers are.
    pub framing: Framing,
    /// Its service.
    pub service: &'a Service,
    /// The [sum](FlowHash::sum) of its hash.
    pub sum: u64,
}

/// A packet of a service. It borrows its frame for `'f`.
pub(super) struct Request<'a, 'f> {
    pub(super) node: &'a LocalNode,
    pub(super) service: &'a Service,
    pub(super) checked: Checked<'f>,
    sum: u64,
}

impl<'a, 'f> Request<'a, 'f> {
    #[inline(always)]
    pub(super) fn of<F: Frame, T: Tables>(frame: &'f mut F, tables: &'a T, arrival: Arrival<'a>) -> Option<Self> {
        let Arrival { framing, service, sum } = arrival;
        Some(Self { node: tables.node()?, service, checked: framing.open(frame)?, sum })
    }

    #[inline(always)]
    pub(super) fn packet(&self) -> Packet {
        self.checked.packet()
    }

    /// Returns the hash of its flow. Each stage mixes only the bits that it needs.
    #[inline(always)]
    pub(super) fn hash(&self) -> FlowHash {
        FlowHash::of_sum(self.sum)
    }

    #[inline(always)]
    pub(super) fn lookup<T: Tables>(&self, tables: &T) -> Option<MaglevLookup> {
        let Packet { tuple, v6, .. } = &self.packet();
        maglev::find(
            tables,
            self.service,
            maglev::entry_hash(self.service, &self.node.hash_key, tuple, *v6, self.hash()),
        )
        .ok()
    }

    #[inline(always)]
    pub(super) fn slot(&self) -> u32 {
        let Packet { tuple, v6, .. } = &self.packet();
        self.service.slot_hash(self.hash(), &self.node.hash_key, tuple, *v6).slot(self.node.slot_mask)
    }

    #[inline(always)]
    pub(super) fn node_list<T: Subprograms>(&self, tables: &T) -> NodeList {
        tables.node_list(self.slot())
    }

    /// Returns the way to the backend of a known flow, if this node serves it and the backend is active.
    #[inline(always)]
    pub(super) fn target_of<T: Tables>(&self, tables: &'a T, backend: u16) -> Option<Target<'a>> {
        let Self { node, service, .. } = self;
        if node.is_stale != 0 && self.packet().tuple.protocol != protocol::TCP {
            return None;
        }
        admission::any(tables, node, service, &self.packet()).ok()?;
        let may_stay = |pool| service.tracking != 0 && old_flow::stays_in_pool(tables, service, &self.packet(), pool);
        select_target(tables, service, backend, may_stay)
    }

    /// Returns the way to another node, for a packet of a client.
    #[inline(always)]
    pub(super) fn first_hop<T: Tables>(&self, tables: &'a T, to: u8) -> Option<Target<'a>> {
        if self.is_forwarded(tables) {
            return None;
        }
        Some(Target { path: tables.peer(to)?, backend: 0, rank: 0 })
    }

    #[inline(always)]
    fn is_forwarded<T: Tables>(&self, tables: &T) -> bool {
        self.checked.source_mac().and_then(|mac| tables.peer_of_mac(mac)).is_some_and(|sender| !sender.is_none())
    }

    /// Returns the link-layer addresses for a path. `None` if only the slow path can send the packet there.
    #[inline(always)]
    pub(super) fn link_to<T: Tables>(&self, tables: &T, path: &Path) -> Option<Link> {
        match path.kind {
            kind::L2 | kind::IPIP | kind::GUE | kind::NODE => {}
            // The sender may have left the checksum to offloading, and only the slow path can compute it.
            kind::NAT if !nat::unfinished::is_unfinished(&self.checked.headers, &self.packet()) => {}
            // The kernel gets the frame as it is.
            kind::LOCAL => return Some(Link::new(0, 0)),
            _ => return None,
        }
        Link::of(tables, &self.packet(), path).ok()
    }

    /// Admits the packet, and updates the flow table. `None`: nothing has changed.
    #[inline(always)]
    pub(super) fn commit<T: Subprograms>(
        self,
        tables: &T,
        target: Target<'a>,
        decision: &Decision<'_>,
    ) -> Option<Outcome<'a>> {
        let Self { node, service, .. } = self;
        let link = self.link_to(tables, target.path)?;
        // Only the slow path can build the reply to a denied packet.
        if node.reply_to_denied != 0 && node.limits_new_flows() {
            return None;
        }
        match commit(tables, node, service, &self.packet(), decision, || self.is_forwarded(tables), |_| false) {
            Ok(true) if matches!(decision, Decision::New(..)) && path::counts_flows(service, &self.packet()) => {
                tables.count_connection(service.id, target.backend);
            }
            Ok(_) => {}
            Err(why) => {
                tables.count_denied(DeniedKey::new(service.id, admission::class(service, &self.packet()), why));
                return Some(Err(finish(tables, why.reason(), tables.ingress()?.0)));
            }
        }
        Some(self.deliver(tables, target, link))
    }

    /// Samples an admitted packet for the passive check, and changes its headers for its path.
    #[inline(always)]
    pub(super) fn deliver<T: Subprograms>(mut self, tables: &T, target: Target<'a>, link: Link) -> Outcome<'a> {
        let Target { path, backend, .. } = target;
        if backend != 0 && passive_check::is_relevant(&self.packet(), path) {
            if self.packet().is_syn() {
                if queue::holds_syn(tables, self.service.id, path) {
                    return Err(finish(tables, Reason::ConnectionQueued, 0));
                }
                tables.count_connection(self.service.id, backend);
            }
            self.sample(tables, &target);
        }

        if path.kind == kind::NAT {
            let packet = self.packet();
            nat::translate_plain(&mut self.checked.headers, &packet, path, packet.v6);
        }
        if path.kind != kind::LOCAL {
            let packet = self.packet();
            transmit::decrement_ttl(&mut self.checked.headers, &packet);
        }
        Ok(Departure { packet: self.checked.in_frame(), service: self.service, sum: self.sum, target, link })
    }

    /// Shows the packet to the passive check.
    #[inline(always)]
    pub(super) fn sample<T: Subprograms>(&self, tables: &T, target: &Target<'_>) {
        let target = SampleTarget::new(self.service.id, target.backend, target.rank);
        passive_check::record_request(&self.checked.headers, tables, &self.packet(), target);
    }
}
