//! `cargo xtask sweep`: breaks each piece of a site's network in turn, and evaluates what clients and `status` see.
//!
//! ```text
//! each host ─► its real state ─► cases ─► break one ─► verdict ─► repair ─► clients are served, and all is well
//! ```
//!
//! There is no list of faults: a new address, route or listening port of a site gives new cases.

mod case;
mod clients;
mod connections;
mod expectation;
mod generate;
mod kubernetes;
mod verdict;

use std::fmt::Display;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use promises::{Exemption, Tally, outage};
use xtask::step;

use self::case::{Case, Piece};
use self::clients::Clients;
use self::connections::Connections;
use self::expectation::Expectation;
use self::verdict::{Sample, Service};
use super::layout::Layout;
use super::site::Site;
use crate::testbed::Lab;
use crate::traffic::{HTTP_PORT, KeptConnection};

/// Time within which clients must count as served again, and `status` must be right.
const RECOVERY_TIME: Duration = outage::PARTIAL_FAILURE.saturating_add(clients::WINDOW);
/// A site that is not whole this long after a repair is replaced. Flap damping would delay each further case more.
const HOLD_DOWN_MAX: Duration = Duration::from_secs(8);
const POLL: Duration = Duration::from_millis(300);

/// Which cases to run.
#[derive(Debug, Default, clap::Args)]
pub struct Args {
    /// The kinds of sites; by default all
    #[arg(long, value_delimiter = ',')]
    #[arg(value_parser = Layout::names_and(kubernetes::SITE, "The Helm chart on real kubelets"))]
    pub site: Vec<String>,
    /// Run only the cases whose name contains one of these texts
    pub filter: Vec<String>,
    /// Print the cases, and run none
    #[arg(long)]
    pub list: bool,
}

impl Args {
    fn has_site(&self, name: &str) -> bool {
        self.site.is_empty() || self.site.iter().any(|site| site == name)
    }
}

/// Runs the cases, and prints the result of each.
pub fn command(args: &Args) -> Result<()> {
    let mut results = Results::default();
    for &layout in Layout::value_variants().iter().filter(|layout| args.has_site(&layout.to_string())) {
        sweep_site(layout, args, &mut results)?;
    }
    if args.has_site(kubernetes::SITE) {
        kubernetes::sweep(args, &mut results)?;
    }
    if !args.list {
        println!("{}", results.tally);
    }
    println!("{} cases, {} failed", results.names.len(), results.failed.len());
    for text in &args.filter {
        ensure!(results.names.iter().any(|name| name.contains(text)), "no case matches `{text}`: --list shows all");
    }
    ensure!(results.failed.is_empty(), "replay the failed cases with: {}", results.failed.join("; "));
    Ok(())
}

#[derive(Default)]
struct Results {
    /// The names of all selected cases.
    names: Vec<String>,
    /// The command that replays each failed one.
    failed: Vec<String>,
    tally: Tally,
}

impl Results {
    /// Counts a case if the filter selects it, and returns whether to run it.
    fn select(&mut self, args: &Args, name: String, expectation: impl Display) -> bool {
        if !args.filter.is_empty() && !args.filter.iter().any(|text| name.contains(text)) {
            return false;
        }
        if args.list {
            println!("{name}: {expectation}");
        }
        self.names.push(name);
        !args.list
    }

    /// Prints the outcome of a case, and saves the logs of a failed one.
    fn record(
        &mut self,
        lab: &Lab,
        site: impl Display,
        case: impl Display,
        outcome: Result<impl Display>,
    ) -> Result<()> {
        match outcome {
            Ok(sample) => println!("ok      {site} {case}: {sample}"),
            Err(error) => {
                let logs = step::target().join(format!("sweep/{site}-{}", self.names.len()));
                lab.save_logs(&logs)?;
                println!("FAILED  {site} {case}: {error:#}\n        logs: {}", logs.display());
                self.failed.push(format!("cargo xtask sweep --site {site} '{case}'"));
            }
        }
        Ok(())
    }
}

fn sweep_site(layout: Layout, args: &Args, results: &mut Results) -> Result<()> {
    let mut running = RunningSite::start(layout)?;
    for case in generate::cases(&running.site)? {
        let expectation = Expectation::of(&case, layout);
        if !results.select(args, format!("{layout} {case}"), expectation) {
            continue;
        }
        if !holds_within(HOLD_DOWN_MAX, || running.is_whole()) {
            drop(running);
            running = RunningSite::start(layout)?;
        }
        let outcome = running.run(&case, expectation, &mut results.tally);
        results.record(&running.site.lab, layout, &case, outcome)?;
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
        let clients = Clients::start(&site.lab, Vec::new(), |port| site.config.targets(port))?;
        ensure!(holds_within(RECOVERY_TIME, || clients.are_served()), "the site {layout} fails without any fault");
        Ok(Self { clients, site })
    }

    fn is_whole(&self) -> bool {
        self.clients.are_served()
            && self.is_first_server_used()
            && self.site.status("n2").is_ok_and(|status| status.problems.is_empty())
    }

    /// Returns whether the server whose pieces are broken gets requests. After a failover, a database does not.
    fn is_first_server_used(&self) -> bool {
        let servers = self.clients.servers();
        if self.site.shape.layout == Layout::Floating {
            // A VIP that is still moving back would break the connections of the next case.
            return servers.iter().all(|(server, _)| server == "n1");
        }
        servers.iter().any(|(server, _)| server == "b1" || server == "n1")
    }

    /// Runs a case, and returns what clients and `status` have seen.
    fn run(&self, case: &Case, expectation: Expectation, tally: &mut Tally) -> Result<String> {
        let lab = &self.site.lab;
        let targets = self.site.config.targets(HTTP_PORT);
        let mut connections = Connections::open(lab, &targets).context("cannot connect before the fault")?;
        let takeovers = self.count_takeovers()?;
        let began = Instant::now();
        case.inject(lab).context("cannot inject it")?;
        // In an outage until the repair, TCP would back off for longer than the whole case takes.
        if matches!(expectation, Expectation::NoEffect | Expectation::Recovery) {
            connections.wake_half();
        }

        let service = self.clients.watch(began);
        let takeovers = self.count_takeovers()? - takeovers;
        let (sample, verdict) = loop {
            let is_last = began.elapsed() >= RECOVERY_TIME || expectation == Expectation::NoEffect;
            let sample = Sample { service, statuses: self.site.statuses(), takeovers };
            let verdict = sample.evaluate(case, expectation);
            if verdict.is_ok() || is_last {
                break (sample, verdict.map(|exemptions| tally.add(&exemptions)));
            }
            thread::sleep(2 * POLL);
        };
        let confirmation = case.confirm(lab, tally);

        // Open connections must work as soon as new ones do.
        let exemption = self.connection_exemption(case);
        let summary = format!("{sample}{}", self.clients.describe_failures(began));
        let survival = if service == Service::Fails {
            self.repair(case).and_then(|()| connections.check(exemption, tally))
        } else {
            connections.check(exemption, tally).and(self.repair(case))
        };
        confirmation.and(verdict).and(survival).with_context(|| summary.clone())?;
        Ok(summary)
    }

    /// Returns the rule for connections that may break: the fault involves their server, and new requests miss it too, or
    /// it cannot send to the address by which it knows the connection. No node can change that address.
    fn connection_exemption(&self, case: &Case) -> impl Fn(&KeptConnection) -> Option<Exemption> {
        let servers = self.clients.servers();
        move |KeptConnection { backend, target, seen_source, .. }| {
            let is_faulty = case.piece != Piece::Extra && case.involves(backend);
            let is_out = !servers.contains(&(backend.clone(), *target));
            let cannot_reply = seen_source.is_some_and(|source| case.lost_address == Some(source.ip()));
            (is_faulty && (is_out || cannot_reply)).then_some(Exemption::BACKEND_FAILED)
        }
    }

    fn repair(&self, case: &Case) -> Result<()> {
        case.repair(&self.site.lab).context("cannot repair it")?;
        let has_recovered = holds_within(RECOVERY_TIME, || self.clients.are_served());
        ensure!(has_recovered, "clients still fail {:?} after the repair", outage::PARTIAL_FAILURE);
        Ok(())
    }

    fn count_takeovers(&self) -> Result<usize> {
        let logs = self.site.lab.processes()?.into_iter().map(|process| process.output());
        Ok(logs.map(|log| log.matches("VIP acquired").chain(log.matches("source address acquired")).count()).sum())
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
