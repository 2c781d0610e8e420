//! `cargo xtask bench`: how fast is Redirector, compared with what, and how long does a failover take?
//!
//! Each measurement yields rows of JSON. The module `report` turns them into the screen, the page and the README's
//! figures.

mod compare;
mod host_death;
pub mod machine;
pub mod percentiles;
mod report;
pub mod rows;
mod run;
mod suite;

use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum;
use report::{Results, Screen};
use rows::{ROUNDS_MIN, Rows};
use run::Run;
use suite::Suite;
use xtask::build::Profile;
use xtask::setup::{self, Purpose};
use xtask::step;

/// Options of `cargo xtask bench`.
#[derive(clap::Args)]
pub struct Args {
    /// Measurements to run. Default: the first four
    #[arg(value_enum, value_name = "NAME")]
    names: Vec<Name>,
    /// Run fewer rounds and steps, and no keepalived: enough to compare two builds
    #[arg(long)]
    short: bool,
    /// Rounds of `packet`, `nic` and `compare`, and deaths of `host-death`
    #[arg(long, value_name = "N")]
    rounds: Option<NonZeroUsize>,
    /// Only cells of `packet`, and balancers of `nic`, whose name starts with this. May be repeated
    #[arg(long = "cell", value_name = "NAME", requires = "names")]
    cells: Vec<String>,
    /// Only this number of flows in `packet`
    #[arg(long, value_parser = ["1", "10000", "1000000"], requires = "names")]
    flows: Option<String>,
    /// Measure the release build. It has the same XDP program
    #[arg(long)]
    release: bool,
    /// Write the guide "Benchmarks", its chart and the figures of the README from the results
    #[arg(long, conflicts_with_all = ["names", "short"])]
    publish: bool,
    /// Write the results to this file. Default: bench.json in the target directory
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Read the results from this file instead of measuring
    #[arg(long, value_name = "FILE", conflicts_with_all = ["names", "json"])]
    from: Option<PathBuf>,
    #[command(flatten)]
    comparison: compare::Args,
}

/// The measurements, in the order in which they run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Name {
    /// Time and instructions of the XDP programs for a packet, and for a connection.
    Packet,
    /// CPU time for a frame in a model of a NIC, beside nftables, IPVS and plain routing.
    Nic,
    /// Real clients and servers behind Redirector and other balancers.
    Compare,
    /// Gap and broken connections when the VIP holder dies, beside keepalived.
    HostDeath,
    /// Replicated flows per second, replication lag, and bytes per flow.
    Replicate,
    /// CPU and memory of agents, idle and during replication.
    Cpu,
    /// Memory of agents during 5,000 changes and a million connections.
    Soak,
}

/// The measurements of the guide.
const DEFAULT_RUN: [Name; 4] = [Name::Packet, Name::Nic, Name::Compare, Name::HostDeath];

impl Name {
    /// Returns the cargo bench that contains it, if any.
    fn bench(self) -> Option<&'static str> {
        match self {
            Self::Packet | Self::Nic => Some("packet"),
            Self::Replicate | Self::Cpu | Self::Soak => Some("agents"),
            Self::Compare | Self::HostDeath => None,
        }
    }
}

impl Args {
    fn selected(&self) -> Vec<Name> {
        if self.names.is_empty() {
            return DEFAULT_RUN.into();
        }
        Name::value_variants().iter().copied().filter(|name| self.names.contains(name)).collect()
    }

    /// Returns whether a measurement runs other balancers, or their clients and servers.
    fn needs_peers(&self, name: Name) -> bool {
        matches!(name, Name::Nic | Name::Compare) || (name == Name::HostDeath && !self.short)
    }

    /// Returns the number of rounds, unless each measurement chooses its own.
    fn rounds(&self) -> Option<usize> {
        self.rounds.map(usize::from).or(self.short.then_some(ROUNDS_MIN))
    }

    /// Returns the arguments of the cargo bench that contains a measurement.
    fn for_bench(&self, name: Name) -> Vec<String> {
        let mut arguments = vec![name_of(name)];
        if !matches!(name, Name::Packet | Name::Nic) {
            arguments.extend(self.short.then(|| "--short".to_owned()));
            return arguments;
        }
        arguments.extend(self.cells.iter().map(|cell| format!("--cell={cell}")));
        arguments.extend(self.flows.iter().map(|flows| format!("--flows={flows}")));
        arguments.extend(self.rounds().map(|rounds| format!("--rounds={rounds}")));
        arguments
    }

    /// Runs a measurement, which writes its rows to `file`.
    fn measure(&self, name: Name, suite: &Suite, file: &Path) -> Result<()> {
        if let Some(bench) = name.bench() {
            return suite.run(bench, &self.for_bench(name), file);
        }
        let mut rows = Rows::new(file.into());
        match name {
            Name::Compare => compare::run(&self.comparison, self.rounds(), &mut rows),
            _ if self.short => host_death::run_without_peers(self.rounds(), &mut rows),
            _ => host_death::run(self.rounds(), &mut rows),
        }
    }
}

/// Returns the name of a value as on the command line.
fn name_of(value: impl ValueEnum) -> String {
    value.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
}

/// Installs missing tools, runs the measurements, and shows their results.
pub(crate) fn command(args: Args) -> Result<()> {
    // A README without a place for the figures must not cost a whole run.
    if args.publish {
        report::check_readme(step::workspace())?;
    }

    let results = match &args.from {
        Some(file) => Results::read(file)?,
        None => measure_all(&args)?,
    };
    print!("\n{}", Screen(&results));
    ensure!(results.run.failed.is_empty(), "these measurements failed: {}", results.run.failed.join(", "));

    if args.publish {
        println!("\nwrote {}", report::publish(&results, step::workspace())?.join(", "));
    }
    Ok(())
}

/// Runs the selected measurements, and saves the results after each. Continues after a failure.
fn measure_all(args: &Args) -> Result<Results> {
    let names = args.selected();
    if names.iter().any(|name| args.needs_peers(*name)) {
        setup::install_programs(Purpose::Bench)?;
    }
    let profile = if args.release { Profile::Release } else { Profile::Dev };
    let suite = Suite::build(profile, names.iter().filter_map(|name| name.bench()))?;

    let json = args.json.clone().unwrap_or_else(|| step::target().join("bench.json"));
    let directory = tempfile::tempdir().context("cannot make a temporary directory")?;
    let mut results = Results::new(Run::describe(profile));
    let started = Instant::now();
    for (at, &measurement) in names.iter().enumerate() {
        let name = name_of(measurement);
        let file = directory.path().join(&name);
        println!("[{} of {}] {name}, after {} s", at + 1, names.len(), results.run.seconds);
        if let Err(error) = args.measure(measurement, &suite, &file) {
            println!("  FAILED: {error:#}");
            results.run.failed.push(name.clone());
        }
        // A failure keeps the rows from before it.
        if file.exists() {
            results.add(&name, &file)?;
        }
        results.run.seconds = started.elapsed().as_secs();
        results.write(&json)?;
    }
    println!("all figures are in {}", json.display());
    Ok(results)
}
