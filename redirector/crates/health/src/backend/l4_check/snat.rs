//! Checks of backends in mode `snat`. They come from this node's source address, as its flows do. So they notice a
//! firewall that blocks that address, or a missing route to it.
//!
//! At times no node holds the address: at a cold start, during a failover, or while this node has paused its pools.
//! That must not mark backends down. So while a node does not hold its source address, it also sends each check from
//! its interface's address, and either response counts.
//!
//! But a failed service recovers only by a response to the source address. Otherwise the VIPs would flap: a node that
//! has handed them over because of a firewall would pass the checks and take them back.

use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context as _, Result};
use redirector_dataplane::maps::Maps;
use redirector_tables::address::address;
use socket2::Socket;

use super::CANNOT_START;
use super::packet::{RESPONSE_MAX, Secret};
use crate::backend::responses;

/// The extra sockets and maps of these checks. Each packet socket costs CPU time, so only mode `snat` opens them.
pub(super) struct SnatChecks {
    pub(super) responses: [Socket; 2],
    maps: Maps,
}

impl SnatChecks {
    /// Opens the sockets, and the maps that are pinned in `directory`.
    pub(super) fn open(directory: &Path, secret: Secret) -> Result<Self> {
        let responses = responses::sockets(secret.for_snat().ports(), RESPONSE_MAX as u32).context(CANNOT_START)?;
        Ok(Self { responses, maps: Maps::open(directory)? })
    }

    /// Returns whether this node answers ARP or ND for an address.
    pub(super) fn is_held(&self, source: IpAddr) -> bool {
        match source {
            IpAddr::V4(_) => self.maps.held4.get(&address(source).words[0], 0).is_ok(),
            IpAddr::V6(_) => self.maps.held6.get(&address(source), 0).is_ok(),
        }
    }
}
