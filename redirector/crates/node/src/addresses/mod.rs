//! Decides which node holds each VIP: by [`election`] for balanced VIPs, and by [`floating`] for the others.

pub mod announcements;
pub mod election;
pub mod floating;
pub mod liveness;
pub mod paused;
pub mod watch;
