//! The command line. It is in the library, so that a test can check the guides against it.

use anyhow::Result;
use clap::Parser;

use crate::{launch, package, refresh, setup, sim, test};

/// Development of Redirector.
#[derive(Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
pub enum Command {
    /// Install missing tools, and print what each is for.
    Setup {
        /// What to prepare this machine for.
        #[arg(long = "for", value_enum, default_value_t = setup::Purpose::Test)]
        purpose: setup::Purpose,
    },
    /// Compile the BPF objects, and replace the checked-in ones. Do this after a change of redirector-ebpf.
    BuildEbpf(refresh::Args),
    /// Build a .deb, an .rpm and a tarball. They get the binary in REDIRECTOR_BIN, or else a release build.
    ///
    /// Also build the image and the Helm chart of the controller for Kubernetes.
    Package(package::Args),
    /// Run the tests. With CI=true, add the cluster tests of all features.
    Test(test::Args),
    /// Simulate sites with virtual time and random faults. Prints how to replay a failed seed.
    Sim(sim::Args),
    /// Start a cluster, and kill a node under load. Installs tools and builds first.
    Demo(launch::Args),
    /// Run a cluster in network namespaces: up, down, exec, status, console, fault, heal.
    Lab(launch::Args),
    /// Inject random faults into real clusters, and check what clients see. Prints how to replay a failure.
    Chaos(launch::Args),
    /// Break each address, route, link and port of real sites in turn, and check clients and `status`.
    Sweep(launch::Args),
    /// Measure the cost of a packet, the rate beside other balancers, and the gap of a failover.
    Bench(launch::Args),
}

impl Command {
    pub fn run(self) -> Result<()> {
        match self {
            Self::Setup { purpose } => setup::command(purpose),
            Self::BuildEbpf(args) => refresh::command(&args),
            Self::Package(args) => package::command(&args),
            Self::Test(args) => test::command(&args),
            Self::Sim(args) => sim::command(&args),
            Self::Demo(args) => launch::demo(&args),
            Self::Lab(args) => launch::lab(&args),
            Self::Chaos(args) | Self::Sweep(args) => launch::chaos(&args),
            Self::Bench(args) => launch::bench(&args),
        }
    }
}
