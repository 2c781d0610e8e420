//! Decides which addresses this node holds: balanced VIPs and source addresses by an [`election`], and [`floating`] VIPs
//! by probes on their segment. The [`holder`] runs both.

mod announcements;
pub mod election;
pub mod floating;
mod foreign;
pub mod holder;
pub mod liveness;
pub mod paused;
pub(crate) mod rejoin;
pub mod settings;
pub mod watch;
