//! `cargo xtask bench`: how fast is Redirector, compared with what, and how long does a failover take?
//!
//! Each measurement yields rows of JSON. The module `report` turns them into the screen, the page and the README's
//! figures.

mod compare;
mod failover;
pub mod machine;
pub mod percentiles;
mod report;
pub mod rows;
mod run;
mod snat_death;
mod standby;
mod suite;

use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum;
use report::{Results, Screen};
use rows::Rows;
use run::Run;
use suite::Suite;
use xtask::build::Profile;
use xtask::setup::{self, Purpose};
use xtask::step;

/// Options of `cargo xtask bench`.
#[derive(clap::Args)]
pub struct Args {
    /// Measurements to run, at full length. Default: the main parts of the first four, in about 8 minutes
    #[arg(value_enum, value_name = "NAME")]
    names: Vec<Name>,
    /// Run all measurements, most of them in their short version
    #[arg(long, conflicts_with = "names")]
    all: bool,
    /// Run the short version of the named measurements, with fewer rounds and steps
    #[arg(long, requires = "names")]
    short: bool,
    /// Rounds of `packet`, `nic` and `compare`, and deaths of `host-death`
    #[arg(long, value_name = "N")]
    rounds: Option<NonZeroUsize>,
    /// Measure the release build. It takes long to compile, and has the same XDP program
    #[arg(long)]
    release: bool,
    /// Write the guide "Benchmarks", its plots and the figures of the README from the results. With names, run them as
    /// the page needs them, and keep the other published results
    #[arg(long)]
    publish: bool,
    /// Write the results to this file. Default: bench.json in the target directory
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Compare with the results in this file. Exit with status 1 if anything got worse
    #[arg(long, value_name = "FILE")]
    compare: Option<PathBuf>,
    /// Read the results from this file instead of measuring
    #[arg(long, value_name = "FILE", conflicts_with_all = ["names", "all", "json"])]
    from: Option<PathBuf>,
    /// Only cells whose name starts with this, and only such balancers of `nic`. May be repeated
    #[arg(long = "cell", value_name = "NAME", help_heading = "Options of packet")]
    cells: Vec<String>,
    /// Only this number of flows
    #[arg(long, value_parser = ["1", "10000", "1000000"], help_heading = "Options of packet")]
    flows: Option<String>,
    #[command(flatten)]
    failover: failover::Args,
    #[command(flatten)]
    comparison: compare::Args,
}

/// The measurements, in the order in which they run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Name {
    /// Time per packet of the loaded program.
    Packet,
    /// CPU time for a frame in a model of a NIC, beside nftables, IPVS and plain routing.
    Nic,
    /// Real clients and servers behind Redirector and other balancers.
    Compare,
    /// Gap and broken connections when the VIP holder dies, beside keepalived.
    HostDeath,
    /// Replicated flows per second, replication lag, and bytes per flow.
    Replicate,
    /// Time per packet, and memory, by number of flows, services, backends and nodes.
    Scale,
    /// Start, changes and CPU time of a node with up to 2,300 services and 36,800 backends, alive and dead.
    Sites,
    /// CPU and memory of agents, idle and during replication.
    Cpu,
    /// Memory of agents during 5,000 changes and a million connections.
    Soak,
    /// Interruption of a stream by each kind of fault.
    Failover,
    /// Source NAT: the youngest connections that the death of a node breaks.
    SnatDeath,
    /// Hot standby: the gap of a failover, and the cost of checkpoints and of file writes.
    Standby,
}

/// How much of a measurement runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scope {
    /// What the screen shows.
    Overview,
    /// Fewer rounds and steps.
    Short,
    Full,
}

/// The measurements that answer the three questions.
const OVERVIEW: [Name; 4] = [Name::Packet, Name::Nic, Name::Compare, Name::HostDeath];

impl Name {
    /// Returns the cargo bench that contains it, if any.
    fn bench(self) -> Option<&'static str> {
        match self {
            Self::Packet | Self::Nic | Self::Scale => Some("packet"),
            Self::Replicate | Self::Sites | Self::Cpu | Self::Soak => Some("agents"),
            Self::Failover | Self::Compare | Self::HostDeath | Self::SnatDeath | Self::Standby => None,
        }
    }
}

impl Args {
    fn selected(&self) -> Vec<Name> {
        let named = if self.names.is_empty() { &OVERVIEW[..] } else { &self.names };
        Name::value_variants().iter().copied().filter(|name| self.all || named.contains(name)).collect()
    }

    fn scope(&self, name: Name) -> Scope {
        // With `--all`, the screen must have as many rounds as without.
        if self.short || (self.all && !matches!(name, Name::Packet | Name::Nic)) {
            Scope::Short
        } else if self.all || !(self.names.is_empty() || self.publish) {
            Scope::Full
        } else {
            Scope::Overview
        }
    }

    /// Returns the arguments of the cargo bench that contains a measurement.
    fn for_bench(&self, name: Name) -> Vec<String> {
        let mut arguments = vec![name_of(name)];
        match self.scope(name) {
            Scope::Overview if name == Name::Packet => {
                arguments.push(format!("--flows={}", report::FLOWS));
                arguments.extend(report::PACKETS.map(|packet| format!("--cell={}", packet.cell)));
            }
            Scope::Overview if name == Name::Nic => {}
            Scope::Overview | Scope::Short => arguments.push("--short".to_owned()),
            Scope::Full => {}
        }
        if matches!(name, Name::Packet | Name::Nic) {
            arguments.extend(self.cells.iter().map(|cell| format!("--cell={cell}")));
            arguments.extend(self.flows.iter().map(|flows| format!("--flows={flows}")));
            arguments.extend(self.rounds.map(|rounds| format!("--rounds={rounds}")));
        }
        arguments
    }

    /// Runs a measurement, which writes its rows to `file`.
    fn measure(&self, name: Name, suite: &Suite, file: &Path) -> Result<()> {
        let scope = self.scope(name);
        if let Some(bench) = name.bench() {
            return suite.run(bench, &self.for_bench(name), scope, file);
        }
        let mut rows = Rows::new(&name_of(name), Some(file.into()));
        let rounds = self.rounds.map(usize::from);
        let short = scope != Scope::Full;
        match name {
            Name::Compare => compare::run(&self.comparison, scope, rounds, &mut rows),
            Name::HostDeath => failover::host_death::run(rounds, &mut rows),
            Name::SnatDeath => snat_death::run(short, &mut rows),
            Name::Standby => standby::run(short, &mut rows),
            _ => failover::run(&self.failover, short, &mut rows),
        }
    }
}

/// Returns the name of a value as on the command line.
fn name_of(value: impl ValueEnum) -> String {
    value.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
}

/// Installs missing tools, runs the measurements, and shows their results. Fails if a result is worse than in
/// the file of `--compare`.
pub(crate) fn command(args: Args) -> Result<()> {
    // A wrong file must not cost a whole run.
    let earlier = args.compare.as_deref().map(Results::read).transpose()?;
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
        println!();
        let mut published = results.clone();
        if !args.names.is_empty() {
            published.complete_from(Results::read(&step::workspace().join(report::RESULTS))?);
        }
        report::publish(&published, step::workspace())?.iter().for_each(|file| println!("wrote {file}"));
    }
    if let Some(earlier) = &earlier {
        let worse = results.compare(earlier);
        ensure!(worse == 0, "{worse} results are worse than in the earlier run");
    }
    Ok(())
}

/// Runs the selected measurements, and saves the results after each. Continues after a failure.
fn measure_all(args: &Args) -> Result<Results> {
    let names = args.selected();
    if names.iter().any(|name| matches!(name, Name::Nic | Name::Failover | Name::Compare | Name::HostDeath)) {
        setup::install_programs(Purpose::Bench)?;
    }
    let profile = if args.release { Profile::Release } else { Profile::Optimised };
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
