//! Netlink access to the kernel's interfaces, neighbours, routes and XDP features.
//!
//! Besides reading and watching, this module makes only these changes to the host:
//!
//! - It maintains neighbour entries, and blackhole routes in a table of its own.
//! - [`loopback`] adds and removes VIPs on `lo`, and [`subnet`] does so on other interfaces.
//! - [`nftables`] maintains Redirector's own firewall tables.
//! - [`veth_pair`] and [`policy_routing`] send this host's own packets through XDP.
//!
//! ```text
//! interfaces, neighbours, routes, features ─► Request ─► Connection ─► kernel
//!                                    Watch ◄── Event ◄── (link and neighbour groups)
//! ```
//!
//! A socket belongs to the network namespace of the thread that opens it. That is the thread that first polls one of
//! these functions, or that calls [`watch()`].
//!
//! `netlink-packet-route` builds the requests. Replies are decoded attribute by attribute, and only those that are
//! needed. `rtnetlink` decodes all, so one attribute that a newer kernel changed fails the whole dump. It also queues
//! events without limit. Here the kernel's socket buffer is the limit, and [`Event::Missed`] reports its overflow.

mod address;
mod address_record;
mod connection;
mod features;
pub mod interface;
mod link_setup;
pub mod link_stats;
pub mod loopback;
pub mod multicast;
mod neighbour;
pub mod nftables;
mod own_route;
pub mod policy_routing;
mod route;
mod route_lookup;
pub mod route_prefixes;
pub mod subnet;
#[cfg(test)]
mod tests;
pub mod veth_pair;
pub mod veth_peer;
pub mod watch;
mod wire;

use std::io;

pub use features::{XdpFeatures, xdp_features};
pub use interface::{interface, interfaces};
pub use link_setup::{add_address, set_interface_up};
pub use link_stats::{Received, received};
pub use neighbour::{Kept, Neighbour, delete_neighbour, maintain_neighbour, neighbours};
pub use netlink_packet_route::neighbour::NeighbourState;
pub use own_route::{add_blackhole, delete_blackhole, owned_routes};
pub use route::{DefaultRoute, Routes, routes};
pub use route_lookup::look_up_routes;
pub use veth_peer::{Place, VethPeer, far_end};
pub use watch::{Event, Watch, watch};

/// A netlink request failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The socket cannot be opened or used.
    #[error("netlink: cannot {doing}")]
    Socket {
        /// The step that failed.
        doing: &'static str,
        #[source]
        source: io::Error,
    },
    /// The kernel rejected the request.
    #[error("the kernel cannot {request}{}", explanation(message))]
    Rejected {
        /// The request, as an infinitive.
        request: &'static str,
        /// The kernel's explanation, if it sent one.
        message: Option<String>,
        #[source]
        source: io::Error,
    },
    /// The tables changed during every attempt to read them.
    #[error("cannot {0}: the kernel's tables change faster than they can be read")]
    Inconsistent(
        /// The request, as an infinitive.
        &'static str,
    ),
    /// An address was not added, since nothing would remove it again.
    #[error("cannot record a new address in {directory}: make that directory writable")]
    Record {
        directory: &'static str,
        #[source]
        source: io::Error,
    },
    /// The interface does not exist.
    #[error("there is no interface `{name}`{}", alternatives(near, others))]
    NoInterface {
        name: String,
        /// Existing names that look like a typo of the requested one.
        near: Vec<String>,
        /// All the other names.
        others: Vec<String>,
    },
}

impl Error {
    /// Returns whether the kernel rejected the request with one of these error codes.
    fn is_rejected_with(&self, codes: &[i32]) -> bool {
        match self {
            Self::Rejected { source, .. } => source.raw_os_error().is_some_and(|code| codes.contains(&code)),
            _ => false,
        }
    }
}

fn explanation(message: &Option<String>) -> String {
    message.as_ref().map(|message| format!(" ({message})")).unwrap_or_default()
}

fn alternatives(near: &[String], others: &[String]) -> String {
    // Hosts with many containers have hundreds of interfaces; `ip link` shows those.
    const LISTED_MAX: usize = 8;
    match (near, others) {
        ([], []) => String::new(),
        ([], all) if all.len() <= LISTED_MAX => format!("; there are {}", all.join(", ")),
        ([], _) => "; run `ip link` to list interfaces".to_owned(),
        (near, _) => format!("; did you mean {}?", near.join(" or ")),
    }
}
