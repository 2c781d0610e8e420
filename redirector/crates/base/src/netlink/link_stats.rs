//! Reads the receive counters of interfaces.

use netlink_packet_core::Parseable as _;
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::stats::{StatsAttribute, StatsFilterMask, StatsHeader, StatsMessage};

use super::Error;
use super::connection::{Connection, ignore};
use super::wire::{Message, Request};

/// Receive counters from `struct rtnl_link_stats64`, since the interface exists.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Received {
    /// Packets that the driver received.
    pub packets: u64,
    /// Packets that the NIC had no buffer for (`rx_missed_errors`). Not included in `packets`.
    pub missed: u64,
    /// Packets lost to overruns of the NIC's queues (`rx_fifo_errors`). Some drivers count them in `missed` too.
    pub overruns: u64,
    /// Received packets that were dropped before any program saw them, or that no protocol handled (`rx_dropped`). Some
    /// drivers include packets dropped by XDP.
    pub dropped: u64,
}

/// Returns the receive counters by interface index. Interfaces that do not exist are left out.
pub async fn received(indices: &[u32]) -> Result<Vec<(u32, Received)>, Error> {
    let mut connection = Connection::rtnetlink()?;
    let mut all = Vec::with_capacity(indices.len());
    for index in indices {
        let mut stats = StatsMessage::default();
        stats.header.ifindex = *index;
        stats.header.filter_mask = StatsFilterMask::Link64;
        let reply = connection.query(Request::new("count packets", RouteNetlinkMessage::GetStats(stats)), counts).await;
        all.extend(ignore(&[libc::ENODEV], reply)?.into_iter().map(|counts| (*index, counts)));
    }
    Ok(all)
}

fn counts(message: Message<'_>) -> Option<Received> {
    let (_, mut attributes) = message.split(StatsHeader::parse)?;
    attributes.find_map(|attribute| match StatsAttribute::parse(&attribute) {
        Ok(StatsAttribute::Link64(stats)) => Some(Received {
            packets: stats.rx_packets,
            missed: stats.rx_missed_errors,
            overruns: stats.rx_fifo_errors,
            dropped: stats.rx_dropped,
        }),
        _ => None,
    })
}
