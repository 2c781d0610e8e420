//! Announces this host's own addresses after its MAC address has changed. By default the kernel does not, so routers, peers
//! and backends would send to the old one until their entries age.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::time::Duration;

use redirector_base::net::arp_nd::packet::{Mac, announcement};
use redirector_base::net::interface::is_ipv6_router;
use redirector_base::net::packet_socket::PacketSocket;
use redirector_tables::desired::{HostInterface, Links};
use tokio::task::AbortHandle;

/// The pauses before the announcements, in ms. Frames may be lost, and a switch port may need time to forward.
const PAUSES_MS: [u64; 8] = [0, 25, 25, 50, 400, 1_000, 1_000, 2_000];

/// What the neighbours know about this host's interfaces.
#[derive(Debug, Default)]
pub struct OwnAddresses {
    interfaces: BTreeMap<String, KnownInterface>,
}

#[derive(Debug)]
struct KnownInterface {
    index: u32,
    mac: Mac,
    /// The last MAC address of each IP address. None is removed: a recreated interface gets them back one by one.
    addresses: HashMap<IpAddr, Mac>,
    announcements: Option<AbortHandle>,
}

impl OwnAddresses {
    /// Announces the addresses of interfaces with a new MAC address, as soon as they have a carrier. Returns whether any of
    /// them has a new MAC address or index. Needs a tokio runtime.
    pub fn update(&mut self, interfaces: &Links, without_carrier: &[String]) -> bool {
        let mut has_changed = false;
        for (name, interface) in interfaces {
            let HostInterface { index, mac, addresses, .. } = interface;
            let known = self.interfaces.entry(name.clone()).or_insert_with(|| KnownInterface {
                index: *index,
                mac: *mac,
                addresses: addresses.iter().map(|address| (*address, *mac)).collect(),
                announcements: None,
            });
            if without_carrier.contains(name) {
                continue;
            }
            has_changed |= (known.index, known.mac) != (*index, *mac);
            known.index = *index;
            known.mac = *mac;
            let has_moved = addresses.iter().any(|address| known.addresses.get(address).is_some_and(|old| old != mac));
            known.addresses.extend(addresses.iter().map(|address| (*address, *mac)));
            if has_moved {
                tracing::info!(interface = name, "MAC address changed: announcing this host's addresses");
                let task = tokio::spawn(announce(interface.clone(), is_ipv6_router(name))).abort_handle();
                if let Some(outdated) = known.announcements.replace(task) {
                    outdated.abort();
                }
            }
        }
        has_changed
    }
}

async fn announce(HostInterface { index, mac, addresses, .. }: HostInterface, is_router: bool) {
    let socket = match PacketSocket::open(index) {
        Ok(socket) => socket,
        Err(error) => return tracing::warn!(%error, "cannot announce this host's addresses"),
    };
    let mut frames: Vec<Vec<u8>> =
        addresses.iter().flat_map(|address| announcement(*address, mac, is_router)).collect();
    for pause in PAUSES_MS {
        tokio::time::sleep(Duration::from_millis(pause)).await;
        socket.send(&mut frames);
    }
    // Closing a packet socket blocks for many milliseconds.
    tokio::task::spawn_blocking(move || drop(socket));
}
