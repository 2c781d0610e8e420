//! The kinds of sites in `redirector/examples/`, with real servers.

mod closed;
mod containers;
mod convert;
mod database;
mod fenced_sessions;
mod floating;
mod floating_interface;
mod floating_subnet;
mod getting_started;
mod keepalived;
mod local_clients;
mod nat;
mod readme;
mod snat;
mod three_paths;
mod two_servers;

use anyhow::Result;
use lab::testbed::{Lab, Role, vip4, vip6};
use xtask::step;

use crate::harness::examples::SiteFiles;

/// Reads `examples/two-servers`, with the lab's addresses.
pub(crate) fn two_servers_example() -> Result<SiteFiles> {
    Ok(SiteFiles::example("two-servers")?.with_addresses(&[
        ("192.0.2.1", Role::Node(1).v4().into()),
        ("192.0.2.2", Role::Node(2).v4().into()),
        ("192.0.2.10", vip4(1).into()),
        ("2001:db8::10", vip6(1).into()),
    ]))
}

/// Runs a script on a host, and returns its output.
fn shell(lab: &Lab, host: &str, script: &str) -> Result<String> {
    step::read(lab.host(host)?.command("sh").args(["-ec", script]))
}
