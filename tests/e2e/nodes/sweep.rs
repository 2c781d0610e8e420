//! A sample of `cargo xtask sweep`. The long tests run all its cases.

use anyhow::Result;
use lab::chaos::Layout;
use lab::chaos::sweep::{Args, command};

fn sweep(layout: Layout, cases: &[&str]) -> Result<()> {
    command(&Args {
        site: vec![layout.to_string()],
        filter: cases.iter().map(ToString::to_string).collect(),
        list: false,
    })
}

#[test]
fn tier_ignores_an_icmp_limit_and_reports_a_backend_without_its_route() -> Result<()> {
    sweep(Layout::Tier, &["b1 loses the route default via fd77::1", "ICMP rate limit"])
}

#[test]
fn floating_vip_ignores_a_second_nic_and_leaves_a_holder_without_its_address() -> Result<()> {
    sweep(Layout::Floating, &["second NIC", "n1 loses the address 10.77.1.1/"])
}

#[test]
fn one_of_two_servers_leaves_if_it_loses_large_frames() -> Result<()> {
    sweep(Layout::TwoServers, &["second NIC", "n1 loses large outbound frames"])
}

#[test]
fn one_of_two_servers_gets_no_packets_while_it_cannot_send_to_its_peer() -> Result<()> {
    sweep(Layout::TwoServers, &["n2 has a wrong neighbour entry for 10.77.1.1"])
}

#[test]
fn source_nat_avoids_a_backend_that_fails_only_clients() -> Result<()> {
    sweep(Layout::Snat, &["b1 has a wrong neighbour entry for 10.77.100.", "b1 loses large outbound frames"])
}

mod long {
    use super::*;

    #[test]
    fn tier_passes_all_cases() -> Result<()> {
        sweep(Layout::Tier, &[])
    }

    #[test]
    fn nat_passes_all_cases() -> Result<()> {
        sweep(Layout::Nat, &[])
    }

    #[test]
    fn source_nat_passes_all_cases() -> Result<()> {
        sweep(Layout::Snat, &[])
    }

    #[test]
    fn site_with_tunnels_passes_all_cases() -> Result<()> {
        sweep(Layout::Tunnels, &[])
    }

    #[test]
    fn database_passes_all_cases() -> Result<()> {
        sweep(Layout::Database, &[])
    }

    #[test]
    fn pair_of_servers_passes_all_cases() -> Result<()> {
        sweep(Layout::TwoServers, &[])
    }

    #[test]
    fn floating_vip_passes_all_cases() -> Result<()> {
        sweep(Layout::Floating, &[])
    }
}
