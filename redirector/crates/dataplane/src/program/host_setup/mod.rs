//! Prepares this host's network stack for VIPs, and undoes that. All functions block.
//!
//! - `addresses` puts balanced VIPs on `lo`, and floating ones on their interface.
//! - `settings` changes sysctls, for example so that the kernel does not answer ARP for VIPs on `lo`.
//! - `filter` writes the nftables rules for VIPs.
//! - `backend` prepares a backend that is not a node.
//!
//! Addresses and routes carry a protocol number, so those of the operator stay as they are. A pinned map (`undo_log`)
//! records the original value of each sysctl. Both outlive the agent, and `unload` undoes both.

mod addresses;
mod backend;
mod filter;
mod settings;
mod sysctl;
mod undo_log;

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use aya::maps::MapError;
use redirector_base::netlink;
use redirector_base::netlink::loopback::LocalPrefix;
use redirector_base::netlink::nftables::{self, Table};
use redirector_config::Prefix;

use self::addresses::{is_managed_by_agent, local_prefixes};
pub use self::addresses::{
    keep_floating_vips, keep_local_vips, keep_multicast_groups, remove_floating_vips, sync_subnets,
};
pub use self::backend::{FormerSettings, add_backend_vips, note_backend_settings, remove_backend_vips};
pub use self::filter::sync_filter;
pub(super) use self::settings::keep_src_valid_mark;
pub use self::settings::{keep_accept_local, keep_arp_settings, keep_route_lookups};
use self::sysctl::{ACCEPT_LOCAL, ARP_ANNOUNCE, ARP_IGNORE, FORWARDING, FORWARDING6, interface_names};
pub use self::undo_log::repaired_at;
pub(super) use self::undo_log::{is_changed, note_change};
use self::undo_log::{key_of, open_undo_log};

/// The host cannot be prepared for a VIP.
#[derive(Debug, thiserror::Error)]
pub enum HostSetupError {
    /// An address, a route, a multicast group or the filter cannot be changed.
    #[error("cannot set up the kernel for the VIPs")]
    Netlink(#[from] netlink::Error),
    #[error("cannot set {path} to {value}: set it yourself, or let the agent write it")]
    Setting { path: PathBuf, value: u32, source: io::Error },
    /// An end of the veth pair for local clients cannot be configured.
    #[error("cannot change the offloads or sysctls of {name}")]
    Veth { name: String, source: io::Error },
    #[error("the agent of this node manages {0} on lo: a backend on a node needs no preparation")]
    ManagedByAgent(Prefix),
    #[error("cannot save the original settings of this host")]
    Record(#[from] MapError),
}

/// Removes the VIPs and the filter that agents have added, and restores the settings that nobody has changed since.
pub(super) fn undo(directory: &Path) -> Result<(), HostSetupError> {
    if !is_changed(directory)? {
        return Ok(());
    }
    let former = open_undo_log(directory)?;
    local_prefixes()?.iter().filter(|prefix| is_managed_by_agent(prefix)).try_for_each(LocalPrefix::remove)?;
    for interface in interface_names() {
        for setting in
            [ARP_IGNORE, ARP_ANNOUNCE, ACCEPT_LOCAL, FORWARDING, FORWARDING6].map(|setting| setting.on(&interface))
        {
            if let Some(value) = key_of(&setting).and_then(|key| former.get(&key, 0).ok()) {
                setting.restore(value)?;
            }
        }
    }
    netlink::multicast::sync_memberships(&BTreeSet::new())?;
    sync_subnets(directory, &[])?;
    Ok(nftables::remove(Table::HostFilter)?)
}
