//! UDP flow tracking for source NAT. It decides when the source port may be reused.
//!
//! A datagram does not show which client it is for. So a flow keeps its port for the whole timeout after its last
//! packet in either direction, unless its service has declared one reply for each request and all have come.

use super::bound_flow::BoundFlow;
use crate::pipeline::snat_context::{Action, Update};
use crate::tables::flow::Timestamp;
use crate::tables::snat::Phase;

/// A reply assures a flow only from this age on. Otherwise each query would be replicated, and hold a port for minutes.
const STREAM_AGE_NS: u64 = 1_000_000_000;

/// Returns the phase in which a flow gets its port.
#[inline(always)]
pub(super) fn first_phase(has_one_reply: bool) -> Phase {
    if has_one_reply { Phase::CLOSED } else { Phase::OPEN }
}

/// Follows a datagram of the client.
#[inline(always)]
pub(super) fn track_request(update: &mut Update, flow: &BoundFlow<'_>, has_one_reply: bool, now: Timestamp) {
    if flow.entry.is_assured() || !has_one_reply {
        update.phase = Phase::OPEN;
        update.is_assured = flow.entry.is_assured() || flow.entry.can_assure(now);
    } else if update.phase == Phase::CLOSED {
        // A resolver reuses its ports. Each query is then a flow of its own, and not a stream.
        update.action = Action::Restart;
        update.phase = update.phase.after_request();
    } else {
        update.is_assured = flow.age_ns(now.now) >= STREAM_AGE_NS;
        update.phase = if update.is_assured { Phase::OPEN } else { update.phase.after_request() };
    }
}

/// Follows a datagram of the backend.
#[inline(always)]
pub(super) fn track_reply(update: &mut Update, flow: &BoundFlow<'_>, now: Timestamp) {
    let is_stream = !update.phase.is_waiting() && flow.age_ns(now.now) >= STREAM_AGE_NS;
    update.is_assured = flow.entry.is_assured() || is_stream;
    update.phase = update.phase.after_reply();
}
