//! The command line. It is in the library, so that a test can check the guides against it.

use std::path::PathBuf;

use anyhow::Result;
use clap::Parser;

use crate::{bench, chaos, demo, kernel, nics, testbed, traffic};

/// The commands that `cargo xtask` passes on.
#[derive(Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
pub enum Command {
    /// Measure the cost of a packet, the rate beside other balancers, and the gap of a failover.
    Bench(bench::Args),
    /// Inject random faults into real clusters, and check what clients see. Prints how to replay a failure.
    Chaos(chaos::Args),
    /// Break each address, route, link and port of real sites in turn, and check clients and `status`.
    Sweep(chaos::sweep::Args),
    /// Run a cluster in network namespaces: up, down, exec, status, console, fault, heal.
    Lab(testbed::Args),
    /// Start a cluster, and kill a node while clients use it. Installs tools and builds first.
    Demo(demo::Args),
    /// Run the server of a lab's backend.
    #[command(hide = true)]
    Serve(traffic::ServeArgs),
    /// Run a test executable on the oldest and the newest kernel.
    #[command(hide = true)]
    Kernels(kernel::Args),
    /// Test the product with emulated NICs.
    #[command(hide = true)]
    Nics {
        /// List the skipped NICs in this file.
        #[arg(long)]
        skipped: PathBuf,
    },
}

impl Command {
    pub fn run(self) -> Result<()> {
        match self {
            Self::Bench(args) => bench::command(args),
            Self::Chaos(args) => chaos::command(&args),
            Self::Sweep(args) => chaos::sweep::command(&args),
            Self::Lab(args) => testbed::command(args),
            Self::Demo(args) => demo::command(args),
            Self::Serve(args) => traffic::serve(args),
            Self::Kernels(args) => kernel::command(&args),
            Self::Nics { skipped } => nics::command(&skipped),
        }
    }
}
