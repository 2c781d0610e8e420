//! The last step of the fast path: it gives a packet the headers for its next hop, and counts it.

use super::finish;
use crate::flow_hash::FlowHash;
use crate::packet::{Frame, Packet};
use crate::pipeline::mark::Mark;
use crate::pipeline::path::Target;
use crate::pipeline::transmit::{self, Link};
use crate::reason::{Reason, Verdict};
use crate::tables::path::kind;
use crate::tables::{Service, Tables};

/// A client's packet whose own headers are final.
pub(super) struct Departure<'a> {
    /// With its offsets in the frame.
    pub(super) packet: Packet,
    pub(super) service: &'a Service,
    /// The [sum](FlowHash::sum) of its hash.
    pub(super) sum: u64,
    pub(super) target: Target<'a>,
    pub(super) link: Link,
}

/// How a client's packet leaves the fast path: it is sent, or has been dropped with this verdict.
pub(super) type Outcome<'a> = Result<Departure<'a>, Verdict>;

/// Sends a packet unless it has been dropped, and returns its verdict.
#[inline(always)]
pub(super) fn leave<F: Frame, T: Tables>(frame: &mut F, tables: &T, outcome: Outcome<'_>) -> Verdict {
    let departure = match outcome {
        Ok(departure) => departure,
        Err(verdict) => return verdict,
    };
    let Target { path, backend, rank } = departure.target;
    let reason = match path.kind {
        kind::LOCAL => Reason::Delivered,
        _ if departure.add_headers(frame).is_none() => return finish(tables, Reason::ResizeFailed, 0),
        _ if backend == 0 => Reason::Forwarded,
        _ => Reason::Served,
    };
    tables.count_sent(reason, Some(departure.service.id), backend, rank, departure.packet.l3_len.into());
    Verdict { reason, interface: path.interface }
}

impl Departure<'_> {
    /// `None` if the frame cannot be resized.
    #[inline(always)]
    fn add_headers<F: Frame>(&self, frame: &mut F) -> Option<()> {
        let Self { packet, target: Target { path, .. }, link, .. } = self;
        transmit::add_headers(frame, packet, path, link, || FlowHash::of_sum(self.sum).entropy(), None)?;
        if path.kind == kind::NODE {
            transmit::write_mark(frame, path, packet.v6, Mark::DELIVER)?;
        }
        Some(())
    }
}
