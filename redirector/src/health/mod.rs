//! Observes peers, backends, routers and this host, and decides which of them are healthy.

pub mod backend;
pub(crate) mod bfd;
pub mod doctor;
mod flap_damping;
pub mod heartbeat;
pub mod host;
pub mod path_frame;
pub(crate) mod shedding;
