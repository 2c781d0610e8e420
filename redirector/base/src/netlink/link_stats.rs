//! Reads the receive counters of interfaces.

use netlink_sys::protocols::NETLINK_ROUTE;

use super::Error;
use super::connection::Connection;
use super::wire::{Message, Request, attribute, u64_at};

const RTM_NEWSTATS: u16 = 92;
const RTM_GETSTATS: u16 = 94;
const HEADER: usize = 12;
const IFLA_STATS_LINK_64: u16 = 1;
/// `IFLA_STATS_LINK_64` alone.
const FILTER: u32 = 1 << (IFLA_STATS_LINK_64 - 1);

/// Receive counters from `struct rtnl_link_stats64`, since the interface exists.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Received {
    /// Packets that the driver received.
    pub packets: u64,
    /// Packets that the card had no buffer for (`rx_missed_errors`). Not included in `packets`.
    pub missed: u64,
    /// Packets lost to overruns of the card's queues (`rx_fifo_errors`). Some drivers count them in `missed` too.
    pub overruns: u64,
    /// Received packets that were dropped before any program saw them, or that no protocol handled (`rx_dropped`). Some
    /// drivers include packets dropped by XDP.
    pub dropped: u64,
}

/// Returns the receive counters by interface index. Interfaces that do not exist are left out.
pub async fn received(indices: &[u32]) -> Result<Vec<(u32, Received)>, Error> {
    let mut connection = Connection::open(NETLINK_ROUTE, &[])?;
    let mut all = Vec::with_capacity(indices.len());
    for index in indices {
        let mut fixed = [0; HEADER];
        fixed[4..8].copy_from_slice(&index.to_ne_bytes());
        fixed[8..].copy_from_slice(&FILTER.to_ne_bytes());
        let request = Request::new("count packets", RTM_GETSTATS, 0, &fixed);
        match connection.query(request, |message| counts(&message)).await {
            Ok(counts) => all.extend(counts.into_iter().map(|counts| (*index, counts))),
            Err(Error::Rejected { source, .. }) if source.raw_os_error() == Some(libc::ENODEV) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(all)
}

fn counts(message: &Message<'_>) -> Option<Received> {
    if message.kind != RTM_NEWSTATS {
        return None;
    }
    let stats = attribute(message.body, HEADER, IFLA_STATS_LINK_64)?;
    let count = |place: usize| u64_at(stats, 8 * place);
    Some(Received { packets: count(0)?, dropped: count(6)?, overruns: count(14)?, missed: count(15)? })
}
