//! Lets TCP clients wait for a server that restarts. XDP cannot hold a packet, so it drops the SYN or the backend's
//! *refusal* (its RST), and the client's retransmission acts as the queue.
//!
//! | the health checks | with NAT or source NAT | with DSR |
//! |---|---|---|
//! | have noticed nothing | the refusal is dropped | the client is refused: no node sees that |
//! | have just found the port closed on all backends | the refusal is dropped | the SYN is dropped |
//! | have found that for some seconds | the client is refused | the client is refused |
//!
//! At the start of any [outage](crate::tables::Outage), a node also drops the SYNs that it would reject itself.

use super::context::PacketContext;
use super::destination::Destination;
use super::reply::Reply;
use crate::tables::outage::{REFUSAL_CELLS, cause};
use crate::tables::{Path, Tables};

/// How long the refusals of one connection are dropped. The limit is needed since its port may have no health check.
/// The client's retransmission after 3 s is then its last try, as with the three retries of HAProxy.
const REFUSAL_WAIT_MS: u32 = 2_500;

/// Whether a packet of the slow path is a SYN that must wait.
#[inline(always)]
pub(super) fn holds_packet<T: Tables>(tables: &T, context: &PacketContext) -> bool {
    if !context.packet.is_syn() {
        return false;
    }
    let service = context.service_id();
    if context.destination == Destination::BACKEND.word() {
        return tables.path(context.path).is_some_and(|path| holds_syn(tables, service, path));
    }
    context.destination == Destination::reply(Reply::FlowReset).word()
        && tables.outage(service).is_some_and(|outage| tables.now() < outage.queue_until)
}

/// Whether a SYN must wait instead of taking this path.
#[inline(always)]
pub(super) fn holds_syn<T: Tables>(tables: &T, service: u16, path: &Path) -> bool {
    let Some(outage) = tables.outage(service) else { return false };
    // If the refusal can be dropped instead, clients find the server again before the checks do.
    let would_fail = outage.cause == cause::BUSY || outage.cause == cause::REFUSING && !path.is_translated();
    would_fail && tables.now() < outage.queue_until
}

/// Whether a backend's refusal is dropped. `connection` is a hash of the flow, with the SYN's sequence number mixed
/// into its upper half.
#[inline(always)]
pub(super) fn holds_refusal<T: Tables>(tables: &T, service: u16, connection: u64) -> bool {
    if let Some(outage) = tables.outage(service)
        && outage.cause == cause::REFUSING
        && tables.now() >= outage.queue_until
    {
        return false;
    }

    // A cell has the upper half of `connection`, and the time of its first refusal in milliseconds.
    let Some(cell) = tables.refusal_cell(connection as u32 % REFUSAL_CELLS as u32) else { return false };
    let now_ms = tables.timestamp().milliseconds as u32;
    let first = cell.load();
    // The cell may be another connection's. If both overwrote it in turn, neither would ever get its refusal.
    if now_ms.wrapping_sub(first as u32) < REFUSAL_WAIT_MS {
        return true;
    }
    if first >> 32 == connection >> 32 {
        return false;
    }
    cell.store(connection >> 32 << 32 | u64::from(now_ms));
    true
}
