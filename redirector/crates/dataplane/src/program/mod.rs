//! Loads the XDP programs, and attaches them to interfaces.
//!
//! [`load`] pins the maps, [`loader`] the programs, and [`attach`] the BPF links. The pins keep the data plane forwarding
//! without an agent. [`host_setup`] and [`offloads`] change settings of the host, which [`attach::unload`] restores.

pub mod attach;
pub mod drivers;
pub(crate) mod error;
pub mod filter_watch;
pub mod host_setup;
pub mod load;
pub mod loader;
pub mod local_clients;
pub mod local_clients_watch;
pub mod log;
pub mod offloads;
pub mod other_program;
mod private_directory;
pub mod reattach;
pub mod shared;
