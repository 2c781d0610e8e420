//! `cargo xtask bench`: measures forwarding, replication and failover, and compares them with a minimal program and
//! with alternatives.

mod compare;
mod failover;
pub mod machine;
pub mod percentiles;
mod report;
pub mod rows;
mod snat_death;
mod standby;
mod suite;

use std::env;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum;
use report::{Results, Summary};
use rows::Rows;
use suite::Suite;
use xtask::setup::{self, Purpose};
use xtask::step::{self, Report};
use xtask::user;

use crate::testbed;

/// Options of `cargo xtask bench`.
#[derive(clap::Args)]
pub struct Args {
    /// Measurements to run. Default: a short version of all
    #[arg(value_enum, value_name = "NAME")]
    names: Vec<Name>,
    /// Run the short version, with fewer rounds and steps
    #[arg(long)]
    short: bool,
    /// Write the results to this file: a list for a single measurement, else an object of lists
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Write a self-contained page with plots to this file
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Write each plot to a file in this directory
    #[arg(long, value_name = "DIRECTORY")]
    plots: Option<PathBuf>,
    /// Compare with the results in this file. Exit with status 1 if anything got worse
    #[arg(long, value_name = "FILE")]
    compare: Option<PathBuf>,
    /// Read the results from this file instead of measuring
    #[arg(long, value_name = "FILE", conflicts_with_all = ["short", "json"])]
    from: Option<PathBuf>,
    #[command(flatten)]
    failover: failover::Args,
    #[command(flatten)]
    comparison: compare::Args,
}

/// The measurements, in the order in which they run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
enum Name {
    /// Time per packet of the loaded program, relative to a minimal program.
    Packet,
    /// Packets per second over a veth pair, relative to a minimal program and to nftables DNAT.
    Forward,
    /// Replicated flows per second, replication lag, and bytes per flow.
    Replicate,
    /// Time from a committed membership change to the new slot table in the data plane.
    Rewrite,
    /// Time per packet, and memory, by number of flows, services, backends and nodes. Then `sites`.
    Scale,
    /// Start, changes and idle CPU time of a node with up to 2,300 services and 36,800 backends.
    Sites,
    /// CPU time of an agent with 10,000 dead backends.
    DeadBackends,
    /// CPU and memory of agents, idle and during replication.
    Cpu,
    /// Interruption of a stream by faults, compared with keepalived.
    Failover,
    /// Real clients and servers behind Redirector, HAProxy, nginx, nftables and IPVS. Then `host-death`.
    Compare,
    /// Gap and broken connections when the active host dies, compared with keepalived and HAProxy.
    HostDeath,
    /// Source NAT: the youngest connections that the death of a node breaks.
    SnatDeath,
    /// Hot standby: time from a host's death to the first response, time until there is a standby again, and the cost
    /// of checkpoints and of file writes.
    Standby,
}

impl Name {
    /// Returns the cargo bench that contains it, if any.
    fn bench(self) -> Option<&'static str> {
        match self {
            Self::Packet | Self::Forward | Self::Rewrite | Self::Scale => Some("packet"),
            Self::Replicate | Self::Sites | Self::DeadBackends | Self::Cpu => Some("agents"),
            Self::Failover | Self::Compare | Self::HostDeath | Self::SnatDeath | Self::Standby => None,
        }
    }

    /// Returns the time after which a short version takes fewer rounds. `None`: it always takes the fewest.
    fn time(self) -> Option<Duration> {
        match self {
            Self::Packet | Self::Scale => Some(Duration::from_secs(40)),
            Self::Forward => Some(Duration::from_secs(80)),
            Self::Rewrite => Some(Duration::from_secs(30)),
            _ => None,
        }
    }

    /// Runs it, and writes its rows to `file`.
    fn measure(self, suite: &Suite, options: &Args, short: bool, file: &Path) -> Result<()> {
        let Some(bench) = self.bench() else {
            let mut rows = Rows::new(Some(file.into()), None);
            return match self {
                Self::Compare => compare::run(&options.comparison, short, &mut rows),
                Self::HostDeath => failover::host_death::run(&options.failover, short, &mut rows),
                Self::SnatDeath => snat_death::run(short, &mut rows),
                Self::Standby => standby::run(short, &mut rows),
                _ => failover::run(&options.failover, short, &mut rows),
            };
        };
        // The bench `packet` runs this measurement by default.
        let mut args = Vec::from_iter((self != Self::Packet).then(|| name_of(self)));
        if short {
            args.push("--short".to_owned());
            if let Some(time) = self.time() {
                args.extend(["--within".to_owned(), time.as_secs().to_string()]);
            }
        }
        suite.run(bench, &args, file)
    }
}

/// Returns the name of a value as on the command line.
fn name_of(value: impl ValueEnum) -> String {
    value.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
}

/// Describes the run: command, commit and date.
fn describe_run(short: bool) -> String {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let read = |program: &str, arguments: &[&str]| {
        let output = user::command(program).args(arguments).current_dir(step::workspace()).output().ok()?;
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    let commit = read("git", &["describe", "--always", "--dirty"]).unwrap_or_else(|| "no commit".to_owned());
    let day = read("date", &["-u", "+%F"]).unwrap_or_default();
    let version = if short { "the short version" } else { "at full length" };
    format!("`cargo xtask {}` ({version}), {commit}, {day}", arguments.join(" "))
}

/// Returns the name of the measurement if there is only one.
fn only(names: &[Name]) -> Option<String> {
    match names {
        [name] => Some(name_of(*name)),
        _ => None,
    }
}

/// Installs missing tools, runs the measurements, and writes the requested files.
///
/// # Errors
/// The installation, the build or a measurement fails, a file of results cannot be read or written, or a result is
/// worse than in the file of `--compare`.
pub fn command(args: Args) -> Result<()> {
    if let Some(file) = &args.from {
        return finish(&args, &Results::of(file, only(&args.names).as_deref())?);
    }
    let short = args.short || args.names.is_empty();
    let mut names = if args.names.is_empty() { Name::value_variants().to_vec() } else { args.names.clone() };
    if names.contains(&Name::Scale) {
        names.push(Name::Sites);
    }
    if names.contains(&Name::Compare) && args.comparison.has_all_balancers() {
        names.push(Name::HostDeath);
    }
    names.sort();
    names.dedup();
    if let Some(file) = &args.compare {
        // A wrong file must not cost a whole run.
        Results::of(file, only(&names).as_deref())?;
    }
    if names.iter().any(|name| matches!(name, Name::Failover | Name::Compare | Name::HostDeath)) {
        setup::install_programs(Purpose::Bench)?;
    }
    let machine = machine::describe();
    println!("on {machine}");
    let suite = Suite::build()?;
    testbed::BUILT_BINARY.get_or_init(|| suite.redirector.clone());

    let directory = tempfile::tempdir().context("cannot make a temporary directory")?;
    let mut results = Results::default();
    let mut report = Report::default();
    let started = Instant::now();
    results.describe(&format!("On {machine}, by {}", describe_run(short)));
    for (at, measurement) in names.iter().enumerate() {
        let name = &name_of(*measurement);
        let file = directory.path().join(name);
        let progress = format!("{} of {}, {:.0} s so far", at + 1, names.len(), started.elapsed().as_secs_f64());
        report.step(name, &progress, || {
            Results::how(name).iter().for_each(|how| println!("{how}"));
            let measured = measurement.measure(&suite, &args, short, &file);
            // Keep the rows from before a failure.
            if measured.is_ok() || file.exists() {
                results.read(name, &file)?;
            }
            measured
        });
        if let Some(json) = &args.json {
            results.write(json)?;
        }
    }
    report.finish().and(finish(&args, &results))
}

/// Prints the summary, writes page and plots, and compares with earlier results.
fn finish(args: &Args, results: &Results) -> Result<()> {
    print!("{}", Summary(results));
    if let Some(file) = &args.html {
        results.page(file)?;
    }
    if let Some(directory) = &args.plots {
        results.plots(directory)?;
    }
    if let Some(file) = &args.compare {
        let worse = results.compare(file)?;
        ensure!(worse == 0, "{worse} results are worse than in {}", file.display());
    }
    Ok(())
}
