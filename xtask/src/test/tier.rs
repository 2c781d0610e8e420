//! The three tiers of tests, as filtersets of nextest. Each tier contains the one before it.

use std::hash::{BuildHasher as _, RandomState};

use crate::setup::Purpose;

/// The cluster tests of the default tier: the first section of the README, failover, replication and each kind of site.
pub(super) const PROMISES: &[&str] = &[
    // Its first section works as it is written.
    "sites::readme::first_section_serves_a_request_and_prints_what_it_shows",
    // Connections survive the death of a node.
    "nodes::failures::failure_of_a_vip_holder_breaks_no_connection",
    // Flows that need state are copied.
    "connections::replicated::replicated_flows_survive_their_node",
    // Each kind of site.
    "sites::two_servers::two_servers_share_the_load_and_survive_each_other",
    "sites::floating::floating_addresses_follow_the_application_and_do_not_move_back",
    "sites::database::only_one_server_takes_writes",
    "standby::example::example_fails_over_with_an_application_of_another_user",
    "sites::nat::translated_connections_survive_a_node",
    "sites::snat::nginx::connections_to_untouched_servers_survive_their_node",
    "vips::bgp::router_sends_only_to_nodes_that_announce_routes",
];

/// Further cases of features that CI covers: the whole sweep, the largest cluster, most of Kubernetes, upgrades to a
/// second build, and many seeds.
const LONG_TESTS: &str = "test(/(^|::)long::/) | test(=known_bugs_are_found)";

/// The slowest tests without a cluster: most scenarios of the simulation, the differential tests and the model checker.
const SLOW_TESTS: &str = "test(/(^|::)more_seeds::/) | binary(differential) | binary(interleavings)";

/// Replays of faults that are not fixed yet. They fail, so they run only by name.
pub(super) const KNOWN_FAULTS: &str = "test(/(^|::)known_faults::/)";

/// The tests of the simulation use the seeds before this one.
const FIRST_SEED: u64 = 5;

/// How much a run covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Tier {
    /// Formatting, the quick tests without a cluster, the simulation, and [`PROMISES`].
    Default,
    /// Also clippy, a test of every feature, the controller for Kubernetes, and a rebuild of the BPF objects.
    Ci,
    /// Also the long tests, other kernels and NICs, and the rules for dependencies.
    Full,
}

impl Tier {
    /// Returns the filterset of its tests.
    pub(super) fn filter(self) -> String {
        let tests = match self {
            Self::Default => format!("not (binary(e2e) | {LONG_TESTS} | {SLOW_TESTS}) | {}", any_of(PROMISES)),
            Self::Ci => format!("not ({LONG_TESTS})"),
            Self::Full => "all()".to_owned(),
        };
        format!("(({tests}) - {KNOWN_FAULTS})")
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
            Self::Ci => 20,
            Self::Full => 200,
        }
    }
}

/// Returns the filterset of these tests.
fn any_of(names: &[&str]) -> String {
    let tests: Vec<String> = names.iter().map(|name| format!("test(={name})")).collect();
    tests.join(" | ")
}
