//! The kinds of sites in `redirector/examples/`, with real servers.

mod closed;
mod convert;
mod database;
mod floating;
mod floating_subnet;
mod getting_started;
mod local_clients;
mod long;
mod nat;
mod readme;
mod snat;
mod three_paths;
mod two_servers;
