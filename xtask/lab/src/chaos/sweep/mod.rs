//! `cargo xtask sweep`: breaks each piece of a site's network in turn, and evaluates what clients and `status` see.
//!
//! ```text
//! each host ─► its real state ─► cases ─► break one ─► verdict ─► repair ─► clients are served, and all is well
//! ```
//!
//! There is no list of faults: a new address, route or listening port of a site gives new cases.

mod case;
mod clients;
mod expectation;
mod generate;
mod verdict;

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use xtask::step;

use self::case::Case;
use self::clients::Clients;
use self::expectation::Expectation;
use self::verdict::Sample;
use super::layout::Layout;
use super::site::Site;

/// Time within which clients must be served again, and `status` must be right.
const RECOVERY_TIME: Duration = Duration::from_secs(8);
/// Least time for which a fault lasts. It must show its effects.
const FAULT_TIME: Duration = Duration::from_millis(2_500);
/// The same for a harmless change, to which nodes might react only slowly.
const HARMLESS_TIME: Duration = Duration::from_secs(6);
/// A site that is not whole this long after a repair is replaced. Flap damping would delay each further case more.
const HOLD_DOWN_MAX: Duration = Duration::from_secs(8);
const POLL: Duration = Duration::from_millis(300);

/// Which cases to run.
#[derive(Debug, Default, clap::Args)]
pub struct Args {
    /// The kinds of sites; by default all
    #[arg(long, value_enum, value_delimiter = ',')]
    pub site: Vec<Layout>,
    /// Run only the cases whose name contains one of these texts
    pub filter: Vec<String>,
    /// Print the cases, and run none
    #[arg(long)]
    pub list: bool,
}

/// Runs the cases, and prints the result of each.
///
/// # Errors
/// A case fails, a filter matches none, or the lab does not start.
pub fn command(args: &Args) -> Result<()> {
    let layouts = if args.site.is_empty() { Layout::value_variants() } else { &args.site };
    let mut tally = Tally::default();
    for &layout in layouts {
        sweep_site(layout, args, &mut tally)?;
    }
    println!("{} cases, {} failed", tally.names.len(), tally.failed.len());
    for text in &args.filter {
        ensure!(tally.names.iter().any(|name| name.contains(text)), "no case matches `{text}`: --list shows all");
    }
    ensure!(tally.failed.is_empty(), "replay the failed cases with:\n{}", tally.failed.join("\n"));
    Ok(())
}

#[derive(Default)]
struct Tally {
    /// The names of all selected cases.
    names: Vec<String>,
    /// The command that replays each failed one.
    failed: Vec<String>,
}

fn sweep_site(layout: Layout, args: &Args, tally: &mut Tally) -> Result<()> {
    let mut running = RunningSite::start(layout)?;
    for (number, case) in generate::cases(&running.site)?.into_iter().enumerate() {
        let name = format!("{layout} {case}");
        if !args.filter.is_empty() && !args.filter.iter().any(|text| name.contains(text)) {
            continue;
        }
        tally.names.push(name.clone());
        let expectation = Expectation::of(&case, layout);
        if args.list {
            println!("{name}: {expectation}");
            continue;
        }
        if !holds_within(HOLD_DOWN_MAX, || running.is_whole()) {
            drop(running);
            running = RunningSite::start(layout)?;
        }
        match running.run(&case, expectation) {
            Ok(sample) => println!("ok      {name}: {sample}"),
            Err(error) => {
                let logs = step::target().join(format!("sweep/{layout}-{number}"));
                running.site.lab.save_logs(&logs)?;
                println!("FAILED  {name}: {error:#}\n        logs: {}", logs.display());
                tally.failed.push(format!("cargo xtask sweep --site {layout} '{case}'"));
            }
        }
    }
    Ok(())
}

struct RunningSite {
    clients: Clients,
    site: Site,
}

impl RunningSite {
    fn start(layout: Layout) -> Result<Self> {
        let site = Site::behind_router(layout)?;
        let clients = Clients::start(&site)?;
        ensure!(holds_within(RECOVERY_TIME, || clients.are_served()), "the site {layout} fails without any fault");
        Ok(Self { clients, site })
    }

    fn is_whole(&self) -> bool {
        self.clients.are_served()
            && self.clients.reach_first_server()
            && self.site.status("n2").is_ok_and(|status| status.problems.is_empty())
    }

    fn run(&self, case: &Case, expectation: Expectation) -> Result<Sample> {
        let takeovers = self.count_takeovers()?;
        let began = Instant::now();
        case.inject(&self.site.lab).context("cannot inject it")?;
        thread::sleep(if expectation == Expectation::NoEffect { HARMLESS_TIME } else { FAULT_TIME });
        let verdict = loop {
            let is_last = began.elapsed() >= RECOVERY_TIME + clients::WINDOW;
            let sample = Sample {
                are_clients_served: self.clients.are_served(),
                outage: self.clients.last_failure().and_then(|sent| sent.checked_duration_since(began)),
                statuses: self.site.statuses(),
                takeovers: self.count_takeovers()? - takeovers,
            };
            let verdict = sample.evaluate(case, expectation);
            if verdict.is_ok() || is_last || expectation == Expectation::NoEffect {
                break verdict.with_context(|| sample.to_string()).map(|()| sample);
            }
            thread::sleep(2 * POLL);
        };

        case.repair(&self.site.lab).context("cannot repair it")?;
        let sample = verdict?;
        let has_recovered = holds_within(RECOVERY_TIME + clients::WINDOW, || self.clients.are_served());
        ensure!(has_recovered, "clients still fail {RECOVERY_TIME:?} after the repair");
        Ok(sample)
    }

    fn count_takeovers(&self) -> Result<usize> {
        let logs = self.site.lab.processes()?.into_iter().map(|process| process.output());
        Ok(logs.map(|log| log.matches("VIP acquired").count()).sum())
    }
}

fn holds_within(time: Duration, condition: impl Fn() -> bool) -> bool {
    let started = Instant::now();
    while !condition() {
        if started.elapsed() > time {
            return false;
        }
        thread::sleep(POLL);
    }
    true
}
