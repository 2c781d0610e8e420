//! Floods of source ports. Clients with real TCP stacks must get only their own data.

use simulation::sites::endpoints::{Attack, run_flood};

use crate::scenarios::Result;

#[test]
fn scan_of_all_ports_meets_sockets_that_the_backend_has_kept() -> Result {
    run_flood(Attack::Scan, false)
}

#[test]
fn queries_use_up_the_ports_while_replies_are_slow() -> Result {
    run_flood(Attack::Query, false)
}

#[test]
fn queries_with_one_reply_reuse_ports() -> Result {
    run_flood(Attack::Query, true)
}

#[test]
fn one_network_hoards_connections() -> Result {
    run_flood(Attack::Hoard, false)
}
