//! The three tiers of tests, as filtersets of nextest. Each tier contains the one before it.

use std::hash::{BuildHasher as _, RandomState};

use crate::build::Profile;
use crate::setup::Purpose;

/// The cluster tests of the default tier: one for each promise of the README.
pub(super) const PROMISES: &[&str] = &[
    // Its first section works as it is written.
    "sites::readme::first_section_serves_a_request_and_prints_what_it_shows",
    // Connections survive the death of a node.
    "nodes::failures::silent_node_failure_breaks_no_connection",
    // Flows that need state are copied.
    "connections::replicated::replicated_flows_survive_failure_of_any_node",
    // Every node can serve, for IPv4 and IPv6.
    "traffic::services::all_services_reply",
    // A cluster with one command on each host.
    "sites::getting_started::getting_started_leads_to_a_redundant_cluster_that_serves",
    // Each kind of site.
    "sites::two_servers::two_servers_share_the_load_and_survive_each_other",
    "sites::floating::floating_addresses_follow_the_application_and_do_not_move_back",
    "sites::database::only_one_server_takes_writes",
    "standby::example::example_fails_over_with_an_application_of_another_user",
    "sites::nat::translated_connections_survive_a_node",
    "sites::snat::nginx::connections_to_untouched_servers_survive_their_node",
    "vips::bgp::router_sends_only_to_nodes_that_announce_routes",
    "sites::convert::converted_pair_serves_and_fails_over",
    // Every node has a console and metrics.
    "monitoring::listener::listener_only_reads_and_survives_hostile_clients",
    // The everyday commands: `get` and `why`, `apply`, `drain`, `upgrade`.
    "cli::matches_traffic::commands_match_traffic_during_node_failure",
    "cluster::consensus::config_change_reaches_all_nodes_and_migrations_end",
    "nodes::drain::drained_node_fails_and_returns_without_loss",
    "upgrades::two_nodes_and_a_witness_are_upgraded_without_a_broken_connection",
];

/// Tests that take many minutes, boot systemd, or build the product again.
const LONG_TESTS: &str = "test(/(^|::)long::/) | test(=known_bugs_are_found)";

/// Cluster tests that CI leaves out. Each is slow, and varies a case that another test or the simulation has.
const SLOW_VARIANTS: &[&str] = &[
    "agents::bpf_log::table_that_was_missing_without_an_agent_is_logged_by_the_next",
    "agents::clock::jumps_of_the_wall_clock_affect_nothing",
    "agents::down::udp_flows_stay_when_an_agent_returns_long_after_a_pool_change",
    "backends::failover_table::failover_table",
    "backends::recovery::backend_drains_while_an_agent_is_away",
    "backends::removed::flows_leave_a_removed_backend_when_it_dies",
    "cluster::disk::bit_flip_on_disk_is_repaired_from_peers",
    "cluster::join::single_node_grows_without_a_broken_connection_and_is_outlived",
    "cluster::reinstall::reinstalled_hosts_return_by_join_or_from_a_backup",
    "cluster::removed_member::agent_does_not_start_with_the_file_of_another_host",
    "cluster::removed_member::cluster_begins_again_after_all_raft_logs_are_lost",
    "cluster::removed_member::cluster_recovers_after_two_of_three_nodes_have_lost_their_data",
    "cluster::removed_member::node_that_cannot_join_serves_nothing",
    "cluster::removed_member::node_that_gets_no_new_state_hands_over",
    "cluster::removed_member::two_drained_nodes_can_be_removed_while_one_of_them_leads",
    "config::half_applied::probe_of_a_vip_without_tun_is_reported_until_it_starts",
    "connections::pool_changes::migration_lasts_until_old_flows_end",
    "connections::replicated::copies_of_active_flows_do_not_time_out",
    "connections::replicated::unreplicated_flows_break",
    "history::incidents::incidents_and_downtime_match_what_a_client_saw",
    "monitoring::prometheus::prometheus_fires_for_a_dead_node_and_a_dead_service",
    "nodes::links::node_is_suspected_only_if_both_links_fail",
    "nodes::partition::last_remaining_node_serves_all_connections",
    "nodes::unhealthy::node_with_failed_disk_drains_and_returns",
    "sites::snat::postgres::database_sessions_survive_their_node",
    "standby::failures::agents_come_and_go_and_only_an_operator_moves_the_instance",
    "upgrades::single_node_returns_to_its_old_binary_and_keeps_its_connections",
];

/// The tests of the simulation use the seeds before this one.
const FIRST_SEED: u64 = 5;

/// How much a run covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Tier {
    /// Lint, all tests without a cluster, the simulation, and [`PROMISES`].
    Default,
    /// Also most other cluster tests, two kernels, and a rebuild of the BPF objects.
    Ci,
    /// Also the long tests, [`SLOW_VARIANTS`], all kernels and NICs, and the rules for dependencies.
    Full,
}

impl Tier {
    /// Returns the filterset of its tests.
    pub(super) fn filter(self) -> String {
        match self {
            Self::Default => format!("(not (binary(e2e) | {LONG_TESTS}) | {})", any_of(PROMISES)),
            Self::Ci => format!("(not ({LONG_TESTS} | {}))", any_of(SLOW_VARIANTS)),
            Self::Full => "all()".to_owned(),
        }
    }

    pub(super) fn profile(self) -> Profile {
        if self == Self::Default { Profile::Dev } else { Profile::Optimised }
    }

    pub(super) fn purpose(self) -> Purpose {
        match self {
            Self::Default => Purpose::Test,
            Self::Ci => Purpose::Ci,
            Self::Full => Purpose::Full,
        }
    }

    /// Returns the first seed of the simulation, which prints it. Only the full tier draws one, so that the result of the
    /// others depends on the commit alone.
    pub(super) fn first_seed(self) -> u64 {
        if self == Self::Full { RandomState::new().hash_one(()) >> 32 } else { FIRST_SEED }
    }

    /// Returns the number of seeds for the simulation, besides those that its tests use.
    pub(super) fn seeds(self) -> u64 {
        match self {
            Self::Default => 4,
            Self::Ci => 50,
            Self::Full => 200,
        }
    }

    /// Returns how many clusters share a CPU. The default tier must also pass on a busy machine.
    pub(super) fn clusters_per_cpu(self) -> usize {
        if self == Self::Default { 1 } else { 2 }
    }
}

/// Returns the filterset of these tests.
fn any_of(names: &[&str]) -> String {
    let tests: Vec<String> = names.iter().map(|name| format!("test(={name})")).collect();
    tests.join(" | ")
}
