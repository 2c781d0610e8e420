//! Heartbeat replies from the far ends of paths. A reply is accepted once. It must have the nonce of a recent
//! request over its path monitor, and this host's boot id.

use crate::heartbeat::{Heartbeat, HeartbeatKind};
use crate::reason::{Reason, StageResult};
use crate::tables::Tables;
use crate::tables::liveness::{REMEMBERED, slot};

/// Processes a reply.
///
/// # Errors
/// Fails if the reply is for another node or an unknown path monitor, fails [`Heartbeat::check_path`], or is replayed
/// or too old. Also fails if a configuration map is missing.
#[inline(always)]
pub fn receive<T: Tables>(tables: &T, heartbeat: &Heartbeat) -> StageResult<Reason> {
    let node = tables.node().ok_or(Reason::TablesMissing)?;
    let config = tables.heartbeat_config().ok_or(Reason::TablesMissing)?;
    let monitor_config = tables.monitor_config().ok_or(Reason::TablesMissing)?;
    if heartbeat.target() != node.id {
        return Err(Reason::HeartbeatUnknownSender);
    }
    heartbeat.check_path(&monitor_config.key, monitor_config.key_id, node.cluster, HeartbeatKind::PathReply)?;
    let monitor = heartbeat.monitor();
    let tx = tables.monitor_tx(monitor).ok_or(Reason::HeartbeatUnknownSender)?;
    let rx = tables.monitor_rx(monitor).ok_or(Reason::HeartbeatUnknownSender)?;
    let last_request = tx.sequence.load();
    let number = heartbeat.nonce().wrapping_sub(tx.nonce_base.load());
    if number == 0
        || last_request.wrapping_sub(number) >= REMEMBERED as u64
        || heartbeat.requester_boot_id() != config.boot_id
    {
        return Err(Reason::HeartbeatReplayed);
    }
    if !rx.answered.fetch_max(number) {
        return Err(Reason::HeartbeatReplayed);
    }
    let now = tables.now_precise();
    slot(&rx.times, number).store(now);
    rx.at.store(now);
    rx.boot_id.store(heartbeat.boot_id());
    Ok(Reason::HeartbeatAccepted)
}
