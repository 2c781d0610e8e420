//! Decides which addresses this node *holds*, that is, answers ARP and neighbour discovery (ND) for.
//!
//! Load-balanced VIPs and the source addresses of source NAT get their holder by an [`election`]. [`floating`] VIPs get
//! theirs by ARP probes on their segment. The [`holder`] runs both.

mod announcements;
pub mod election;
pub mod floating;
mod foreign;
pub mod holder;
pub mod liveness;
pub mod paused;
pub(crate) mod rejoin;
pub mod settings;
mod stranded;
pub mod watch;
