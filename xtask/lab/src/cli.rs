//! The command line. It is in the library, so that a test can check the guides against it.

use std::path::PathBuf;

use clap::Parser;

use crate::{bench, chaos, demo, testbed, traffic};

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
    /// Start a cluster, send requests, and show their routes. Installs tools and builds first.
    Demo(demo::Args),
    /// Run the server of a lab's backend.
    #[command(hide = true)]
    Serve(traffic::ServeArgs),
    /// Run a test executable on the oldest and the newest kernel.
    #[command(hide = true)]
    Kernels {
        /// The executable.
        test: PathBuf,
        /// Add the other kernels, and the long tests.
        #[arg(long)]
        all: bool,
        /// Write the costs of the BPF programs as the new budget, and do not test the product.
        #[arg(long)]
        record: bool,
        /// List the skipped kernels in this file.
        #[arg(long)]
        skipped: PathBuf,
    },
    /// Test the product with emulated NICs.
    #[command(hide = true)]
    Nics {
        /// List the skipped NICs in this file.
        #[arg(long)]
        skipped: PathBuf,
    },
}
