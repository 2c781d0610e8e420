//! `cargo xtask sweep`: breaks each piece of a site's network in turn, as an episode of chaos.
//!
//! ```text
//! each host ─► its real state ─► cases ─► break one ─► `status` ─► repair ─► verdict
//! ```
//!
//! There is no list of faults: a new address, route or listening port of a site gives new cases. Each case begins when
//! the site is whole, and counts as a fault that comes alone. A quiet time before it would double the length of a sweep.

mod case;
mod expectation;
mod generate;
mod kubernetes;
mod status;

use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use promises::{AGE_FOR_ONE_FAULT, EventKind, History, Packets, outage};

use self::case::Case;
use self::expectation::{Expectation, Rules};
use super::episode::{Episode, LASTING, REPORT_TIME};
use super::layout::Layout;
use super::results::{Origin, Results};
use super::site::Site;
use super::verdict::Verdict;
use crate::testbed::Lab;
use crate::traffic::{Clients, ECHO_PORT, HTTP_PORT, Pattern};

/// Least time for which a fault lasts. Nodes may take this long to react, and a VIP must not move while a case is judged.
const FAULT_TIME: Duration = outage::PARTIAL_FAILURE;
/// A site that is not whole this long after a repair is replaced. Flap damping would delay each further case more.
const HOLD_DOWN_MAX: Duration = Duration::from_secs(8);
const REQUESTS_PER_SECOND: u32 = 66;
/// Enough for most pairs of an owner and a backend.
const CONNECTIONS_PER_VIP: usize = 12;

/// Which cases to run.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The kinds of sites; by default all
    #[arg(long, value_delimiter = ',')]
    #[arg(value_parser = Layout::names_and(kubernetes::SITE, "The Helm chart on real kubelets"))]
    site: Vec<String>,
    /// Run only the cases whose name contains one of these texts
    filter: Vec<String>,
    /// Print the cases, and run none
    #[arg(long)]
    list: bool,
}

impl Args {
    fn has_site(&self, name: &str) -> bool {
        self.site.is_empty() || self.site.iter().any(|site| site == name)
    }
}

/// Runs the cases, and prints the result of each.
pub(crate) fn command(args: &Args) -> Result<()> {
    let mut sweep = Sweep { args, names: Vec::new(), results: Results::default() };
    for &layout in Layout::value_variants().iter().filter(|layout| args.has_site(&layout.to_string())) {
        sweep_site(layout, &mut sweep)?;
    }
    if args.has_site(kubernetes::SITE) {
        kubernetes::sweep_site(&mut sweep)?;
    }
    for text in &args.filter {
        ensure!(sweep.names.iter().any(|name| name.contains(text)), "no case matches `{text}`: --list shows all");
    }
    if args.list {
        println!("{} cases", sweep.names.len());
        return Ok(());
    }
    sweep.results.conclude()
}

struct Sweep<'a> {
    args: &'a Args,
    /// The names of all selected cases.
    names: Vec<String>,
    results: Results,
}

impl Sweep<'_> {
    /// Counts a case if the filter selects it, and returns whether to run it.
    fn select(&mut self, name: String, expectation: impl Display) -> bool {
        let Args { filter, list, .. } = self.args;
        if !filter.is_empty() && !filter.iter().any(|text| name.contains(text)) {
            return false;
        }
        if *list {
            println!("{name}: {expectation}");
        }
        self.names.push(name);
        !list
    }

    fn record(&mut self, lab: &Lab, site: impl Display, case: impl Display, outcome: Result<Verdict>) -> Result<()> {
        let origin = Origin { lab, logs: format!("sweep/{site}"), replay: format!("sweep --site {site} '{case}'") };
        self.results.record(&origin, format!("{site} {case}"), outcome)
    }
}

fn sweep_site(layout: Layout, sweep: &mut Sweep) -> Result<()> {
    let mut running = RunningSite::start(layout)?;
    let mut is_fresh = true;
    for case in generate::cases(&running.site)? {
        let expectation = Expectation::of(&case, layout);
        if !sweep.select(format!("{layout} {case}"), expectation) {
            continue;
        }
        if !is_fresh && running.replace_clients(HOLD_DOWN_MAX).is_err() {
            drop(running);
            running = RunningSite::start(layout)?;
        }
        is_fresh = false;
        let outcome = running.run(&case, expectation);
        sweep.record(&running.site.lab, layout, &case, outcome)?;
    }
    Ok(())
}

/// Starts new requests. `targets` returns the addresses that serve a port.
fn start_clients(lab: &Lab, sources: Vec<IpAddr>, targets: impl Fn(u16) -> Vec<SocketAddr>) -> Result<Clients> {
    let clients = Clients::with_sources(lab, sources);
    clients.start_requests(&[HTTP_PORT, HTTP_PORT, ECHO_PORT].map(targets).concat(), REQUESTS_PER_SECOND)?;
    Ok(clients)
}

/// Watches the clients for a while, and returns the server of each request. Fails if a request does.
fn sample_servers(clients: &Clients, time: Duration) -> Result<Vec<String>> {
    thread::sleep(time);
    // Take all first, so that the next sample begins here.
    let requests: Vec<_> = clients.take().collect();
    requests.into_iter().map(|one| one.result.with_context(|| format!("the clients of {} fail", one.target))).collect()
}

struct RunningSite {
    clients: Clients,
    site: Site,
}

impl RunningSite {
    fn start(layout: Layout) -> Result<Self> {
        let site = Site::behind_router(layout)?;
        let mut running = Self { clients: Clients::new(&site.lab), site };
        running
            .replace_clients(2 * FAULT_TIME)
            .with_context(|| format!("the site {layout} fails without any fault"))?;
        Ok(running)
    }

    /// Ends the connections of the last case, some of which may hang. Waits until the site is whole.
    fn replace_clients(&mut self, time_limit: Duration) -> Result<()> {
        self.clients = start_clients(&self.site.lab, Vec::new(), |port| self.site.config.targets(port))?;
        let started = Instant::now();
        loop {
            match self.ensure_whole() {
                Err(_) if started.elapsed() < time_limit => {}
                result => return result,
            }
        }
    }

    fn ensure_whole(&self) -> Result<()> {
        let servers = sample_servers(&self.clients, REPORT_TIME * 3 / 2)?;
        let is_first_server_used = match self.site.shape.layout {
            // A VIP that is still moving back would break the connections of the next case.
            Layout::Floating => servers.iter().all(|server| server == "n1"),
            _ => servers.iter().any(|server| server == "b1" || server == "n1"),
        };
        // After a failover, a database does not use it.
        ensure!(is_first_server_used, "the server whose pieces are broken gets no requests");
        let problems = self.site.status("n2")?.problems;
        ensure!(problems.is_empty(), "`status` names problems: {problems:?}");
        Ok(())
    }

    fn run(&mut self, case: &Case, expectation: Expectation) -> Result<Verdict> {
        let Self { site, clients } = self;
        let web = site.config.targets(HTTP_PORT);
        clients.start_flows(Pattern::Idle, &web, CONNECTIONS_PER_VIP * web.len())?;
        let takeovers = count_takeovers(&site.lab)?;
        let rules = Rules { case, expectation };
        let history = History { voters: site.shape.voters(), ..History::new(site.shape.nodes, Packets::Real) };
        let mut episode = Episode::begin(history, &rules, clients, 2 * AGE_FOR_ONE_FAULT);

        let inject = || case.inject(&site.lab).context("cannot inject it");
        match expectation {
            Expectation::NoEffect => episode.record(EventKind::Change, Vec::new(), Duration::ZERO, inject)?,
            _ => episode.record(EventKind::Fault, case.nodes(), outage::PARTIAL_FAILURE, inject)?,
        }
        // In an outage until the repair, TCP would back off for longer than the whole case takes.
        if matches!(expectation, Expectation::NoEffect | Expectation::Recovery) {
            clients.wake_idle(2);
        }
        episode.watch(clients, FAULT_TIME - REPORT_TIME, LASTING);
        clients.wake_idle(1);
        episode.watch(clients, REPORT_TIME, LASTING);

        let mut verdict = status::wait_until_right(site, clients, &mut episode, &rules);
        if expectation == Expectation::NoEffect && count_takeovers(&site.lab)? > takeovers {
            verdict.failures.push("a harmless change moves a VIP".to_owned());
        }
        let confirmation = case.confirm(&site.lab, &mut verdict.tally);
        let repair = || case.repair(&site.lab).context("cannot repair it");
        episode.record(EventKind::Repair, case.nodes(), outage::PARTIAL_FAILURE, repair)?;
        confirmation?;
        episode.watch(clients, REPORT_TIME, REPORT_TIME);
        Ok(episode.finish(clients, verdict))
    }
}

fn count_takeovers(lab: &Lab) -> Result<usize> {
    let logs = lab.processes()?.into_iter().map(|process| process.output());
    Ok(logs.map(|log| log.matches("VIP acquired").chain(log.matches("source address acquired")).count()).sum())
}
