//! A sample of `cargo xtask sweep`. The long tests run all its cases, one test for each site.

use anyhow::Result;

use crate::harness::chaos::sweep;

#[test]
fn tier_ignores_an_icmp_limit_and_reports_a_backend_without_its_route() -> Result<()> {
    sweep("tier", &["b1 loses the route default via fd77::1", "ICMP rate limit"])
}

#[test]
fn floating_vip_ignores_a_second_nic_and_leaves_a_holder_without_its_address() -> Result<()> {
    sweep("floating", &["second NIC", "n1 loses the address 10.77.1.1/"])
}

#[test]
fn one_of_two_servers_leaves_if_it_loses_large_frames() -> Result<()> {
    sweep("two-servers", &["second NIC", "n1 loses large outbound frames"])
}

#[test]
fn one_of_two_servers_gets_no_packets_while_it_cannot_send_to_its_peer() -> Result<()> {
    sweep("two-servers", &["n2 has a wrong neighbour entry for 10.77.1.1"])
}

#[test]
fn source_nat_avoids_a_backend_that_fails_only_clients() -> Result<()> {
    sweep("snat", &["b1 has a wrong neighbour entry for 10.77.100.", "b1 loses large outbound frames"])
}

mod long {
    use super::*;

    #[test]
    fn tier_passes_all_cases() -> Result<()> {
        sweep("tier", &[])
    }

    #[test]
    fn nat_passes_all_cases() -> Result<()> {
        sweep("nat", &[])
    }

    #[test]
    fn source_nat_passes_all_cases() -> Result<()> {
        sweep("snat", &[])
    }

    #[test]
    fn site_with_tunnels_passes_all_cases() -> Result<()> {
        sweep("tunnels", &[])
    }

    #[test]
    fn database_passes_all_cases() -> Result<()> {
        sweep("database", &[])
    }

    #[test]
    fn pair_of_servers_passes_all_cases() -> Result<()> {
        sweep("two-servers", &[])
    }

    #[test]
    fn floating_vip_passes_all_cases() -> Result<()> {
        sweep("floating", &[])
    }
}
