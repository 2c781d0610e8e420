//! Runs seeds on all cores. Exits with status 1 if one fails.

use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Instant;

use clap::{Parser, ValueEnum as _};
use promises::Tally;
use simulation::coverage::Coverage;
use simulation::injected_bugs::InjectedBug;
use simulation::sites::{self, Kind};
use simulation::standby::{self, Flaw};
use simulation::{Failure, Summary};

/// Simulate sites under virtual time with random faults.
#[derive(Parser)]
struct Args {
    /// Number of seeds.
    #[arg(long, default_value_t = 100)]
    seeds: u64,
    /// The first seed.
    #[arg(long = "seed", value_name = "FIRST", default_value_t = 1)]
    first: u64,
    /// Simulate a group with hot standby instead.
    #[arg(long)]
    standby: bool,
    /// Simulate only sites of this kind.
    #[arg(long, conflicts_with = "standby")]
    kind: Option<Kind>,
    /// Give all nodes a known bug, to see which seeds find it.
    #[arg(long, default_value = "none", conflicts_with = "standby")]
    bug: InjectedBug,
    /// Fail if the seeds miss a state, a problem or a packet reason that they must reach.
    #[arg(long, conflicts_with = "standby")]
    require_coverage: bool,
    /// Run no seeds. Show what clients would suffer without each threat to redundancy.
    #[arg(long, exclusive = true)]
    threats: bool,
}

impl Args {
    /// Runs a seed, and prints its digest.
    fn run(&self, seed: u64) -> Result<(Tally, Coverage), Failure> {
        if self.standby {
            let standby::Summary { faults, promotions, commits, digest, tally } = standby::run(seed, Flaw::None)?;
            println!("seed {seed}: digest {digest:016x}; {faults} faults, {promotions} promotions, {commits} commits");
            return Ok((tally, Coverage::default()));
        }
        let Summary { virtual_seconds, packets, suspicions, digest, tally, coverage, .. } =
            sites::run(seed, self.kind, self.bug)?;
        println!("seed {seed}: digest {digest:016x}; {virtual_seconds} s, {suspicions} suspicions, {packets} packets");
        Ok((tally, coverage))
    }

    /// Returns the command that replays a seed.
    fn replay(&self, seed: u64) -> String {
        let mut command = format!("cargo xtask sim --seeds 1 --seed {seed}");
        command.extend(self.standby.then_some(" --standby"));
        if let Some(kind) = self.kind.and_then(|kind| kind.to_possible_value()) {
            command += &format!(" --kind {}", kind.get_name());
        }
        if let Some(bug) = self.bug.to_possible_value().filter(|_| self.bug != InjectedBug::None) {
            command += &format!(" --bug {}", bug.get_name());
        }
        command
    }
}

fn main() -> ExitCode {
    let args = Args::parse();
    if args.threats {
        return show_threats();
    }
    let began = Instant::now();
    let next = AtomicU64::new(args.first);
    let failed = AtomicU64::new(0);
    let total = Mutex::new(Tally::default());
    let reached = Mutex::new(Coverage::default());
    let work = || loop {
        let seed = next.fetch_add(1, Ordering::Relaxed);
        if seed >= args.first + args.seeds {
            return;
        }
        match args.run(seed) {
            Ok((tally, coverage)) => {
                total.lock().expect("no thread panics").add(&tally);
                reached.lock().expect("no thread panics").add(&coverage);
            }
            Err(failure) => {
                failed.fetch_add(1, Ordering::Relaxed);
                println!("seed {seed} fails:\n{failure}\nreplay it with: {}\n", args.replay(seed));
            }
        }
    };
    let cores = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| (0..cores).for_each(|_| drop(scope.spawn(work))));

    let failed = failed.into_inner();
    let reached = reached.into_inner().expect("no thread panics");
    println!("{reached}{}", total.into_inner().expect("no thread panics"));
    println!("{} seeds from {}, {failed} failed, in {:.1} s", args.seeds, args.first, began.elapsed().as_secs_f64());

    let gaps = if args.require_coverage { reached.gaps() } else { Vec::new() };
    for gap in &gaps {
        println!("no seed reaches {gap}: see tests/simulation/coverage/required.rs");
    }
    if failed == 0 && gaps.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn show_threats() -> ExitCode {
    let mut code = ExitCode::SUCCESS;
    for case in sites::threats::CASES {
        match case.run() {
            Ok(harm) => println!("without {}: `redundant`, and after one death {harm}", case.threat),
            Err(failure) => {
                println!("{failure}\nthe case of {} fails", case.threat);
                code = ExitCode::FAILURE;
            }
        }
    }
    code
}
