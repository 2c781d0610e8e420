//! Runs seeds on all cores. Exits with status 1 if one fails.

use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Instant;

use clap::{Parser, ValueEnum as _};
use simulation::injected_bugs::InjectedBug;
use simulation::sites::{Kind, endpoints};
use simulation::standby::{self, Flaw};
use simulation::{replay, run};

/// Simulate five nodes under virtual time with random faults.
#[derive(Parser)]
struct Args {
    /// Number of seeds.
    #[arg(long, default_value_t = 100)]
    seeds: u64,
    /// The first seed.
    #[arg(long = "seed", value_name = "FIRST", default_value_t = 1)]
    first: u64,
    /// Number of fault episodes in each run.
    #[arg(long, default_value_t = 3)]
    episodes: usize,
    /// Simulate a group with hot standby instead.
    #[arg(long)]
    standby: bool,
    /// Simulate sites of all kinds instead, with changing pools and failing backends.
    #[arg(long, conflicts_with = "standby")]
    sites: bool,
    /// Simulate only sites of this kind.
    #[arg(long, requires = "sites")]
    kind: Option<Kind>,
}

fn main() -> ExitCode {
    let Args { seeds, first, episodes, standby, sites, kind } = Args::parse();
    if standby {
        return run_standby(first, seeds);
    }
    let began = Instant::now();
    let next = AtomicU64::new(first);
    let failed = AtomicU64::new(0);
    let seconds = AtomicU64::new(0);
    let suspicions = AtomicU64::new(0);
    let packets = AtomicU64::new(0);
    let work = || loop {
        let seed = next.fetch_add(1, Ordering::Relaxed);
        if seed >= first + seeds {
            return;
        }
        let result = if !sites {
            run(seed, episodes, InjectedBug::None)
        } else if endpoints::is_chosen(seed, kind) {
            endpoints::run(seed)
        } else {
            simulation::sites::run(seed, kind)
        };
        match result {
            Ok(summary) => {
                seconds.fetch_add(summary.virtual_seconds, Ordering::Relaxed);
                suspicions.fetch_add(summary.suspicions, Ordering::Relaxed);
                packets.fetch_add(summary.packets, Ordering::Relaxed);
                if seeds == 1 {
                    println!("{summary:?}");
                }
            }
            Err(failure) => {
                failed.fetch_add(1, Ordering::Relaxed);
                let mut flags = String::from(if sites { " --sites" } else { "" });
                if let Some(kind) = kind.and_then(|kind| kind.to_possible_value()) {
                    flags += &format!(" --kind {}", kind.get_name());
                }
                println!("seed {seed} fails:\n{failure}\nreplay it with: {}{flags}\n", replay(seed));
            }
        }
    };
    let cores = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| (0..cores).for_each(|_| drop(scope.spawn(work))));
    let failed = failed.into_inner();
    println!(
        "{seeds} seeds from {first}, {failed} failed; {} s of virtual time, {} suspicions, {} packets, in {:.1} s",
        seconds.into_inner(),
        suspicions.into_inner(),
        packets.into_inner(),
        began.elapsed().as_secs_f64()
    );
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn run_standby(first: u64, seeds: u64) -> ExitCode {
    let began = Instant::now();
    let next = AtomicU64::new(first);
    let results = Mutex::new(Vec::new());
    let work = || loop {
        let seed = next.fetch_add(1, Ordering::Relaxed);
        if seed >= first + seeds {
            return;
        }
        let result = standby::run(seed, Flaw::None);
        if let Err(failure) = &result {
            println!("seed {seed} fails:\n{failure}\nreplay it with: {} --standby\n", replay(seed));
        }
        results.lock().expect("no thread panics").push(result.ok());
    };
    let cores = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| (0..cores).for_each(|_| drop(scope.spawn(work))));
    let passed: Vec<_> = results.into_inner().expect("no thread panics").into_iter().flatten().collect();
    let sum = |of: fn(&standby::Summary) -> usize| passed.iter().map(of).sum::<usize>();
    let failed = seeds as usize - passed.len();
    println!(
        "standby: {seeds} seeds from {first}, {failed} failed; {} faults, {} promotions, {} acknowledged commits; {} runs lost \
         all copies in sync, and stayed down; in {:.1} s",
        sum(|run| run.faults),
        sum(|run| run.promotions),
        sum(|run| run.commits),
        sum(|run| usize::from(run.has_lost_all_copies)),
        began.elapsed().as_secs_f64()
    );
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
