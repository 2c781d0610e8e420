//! `cargo xtask chaos`: random faults and changes in real clusters, evaluated by what clients see.
//!
//! ```text
//! round: one site ─► episode ─► episode ─► …
//!                    redundant ─► one or two faults ─► repair ─► redundant ─► quiet time ─► verdict
//! ```
//!
//! Seed and round select site and faults. Timing and ports differ from run to run. The [`sweep`] is another source of
//! faults for the same episodes.

mod draw;
mod episode;
mod faults;
mod layout;
mod results;
mod router;
mod site;
mod standby;
mod status;
pub mod sweep;
mod verdict;

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use clap::ValueEnum;
use episode::{Episode, LASTING, REPORT_TIME};
use fastrand::Rng;
use faults::{BAD_LINKS, Faults};
pub use layout::Layout;
use promises::{AGE_FOR_SEVERAL_FAULTS, EventKind, Exemption, QUIET_TIME, RECOVERY_TIME, outage};
use results::{Origin, Results};
use site::{Shape, Site};
use status::DIAGNOSIS_TIME;
use verdict::Verdict;

use crate::testbed::HostProfile;
use crate::traffic::{Clients, ECHO_PORT, HTTP_PORT, Pattern};

/// Episodes in each round. Later ones meet the migrations and idle connections of earlier ones.
const EPISODES: usize = 4;

/// Further idle connections before the faults of each episode, and during them.
const IDLE_CONNECTIONS: usize = 60;

/// Every so many rounds, each change of the network gets an episode instead. The shapes repeat with another period.
const NETWORK_ROUNDS: u64 = 3;

/// How long faults last at least. The last one is long enough for the cluster to commit that a node is down.
const DURATIONS_S: [u64; 4] = [4, 5, 7, 13];

/// The site without a [`Layout`]. It promises that no acknowledged write is lost.
const STANDBY_SITE: &str = "standby";

/// How long and what to run.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Start no further round after this time. Eight rounds cover all shapes of a cluster, in about a quarter of an hour
    #[arg(long, default_value_t = 10)]
    minutes: u64,
    /// Select the faults
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Run only this round of the seed
    #[arg(long, conflicts_with = "minutes")]
    round: Option<u64>,
    /// The kind of site
    #[arg(long, default_value = "tier")]
    #[arg(value_parser = Layout::names_and(STANDBY_SITE, "A standby group with PostgreSQL, and power cuts"))]
    site: String,
    /// Inject these faults in place of drawn ones, such as 'kill-agent n1 + loss n2 20'. Repeat it for further episodes
    #[arg(long, requires = "round")]
    episode: Vec<String>,
    /// Count the known faults of the product as failures
    #[arg(long)]
    strict: bool,
}

/// The faults of an episode, and their timing.
struct Plan {
    faults: Faults,
    /// Time between two faults.
    pause: Duration,
    duration: Duration,
}

/// Runs rounds, and prints each failure with the command that replays it.
pub(crate) fn command(args: &Args) -> Result<()> {
    let started = Instant::now();
    let layout = Layout::from_str(&args.site, false).ok();
    let mut results = Results::default();
    for round in args.round.unwrap_or(1).. {
        match layout {
            Some(layout) => run_round(layout, args, round, &mut results)?,
            None if args.episode.is_empty() => standby::run_round(args.seed, round, &mut results)?,
            None => bail!("the site `{STANDBY_SITE}` has a fixed set of episodes: leave --episode out"),
        }
        if args.round.is_some() || started.elapsed().as_secs() / 60 >= args.minutes {
            break;
        }
    }
    results.conclude()
}

fn run_round(layout: Layout, args: &Args, round: u64, results: &mut Results) -> Result<()> {
    let seed = args.seed;
    let mut planned = args.episode.iter().rev().map(|text| Faults::parse(text)).collect::<Result<Vec<_>>>()?;
    let mut random = Rng::with_seed(seed << 32 ^ round);
    let shape = Shape::nth(layout, seed.wrapping_add(round));
    println!("round {round}: {shape}");
    let profiles = HostProfile::draw(!random.get_seed());
    let drops_forwarded = profiles.contains(&HostProfile::Docker);
    let site = Site::up(shape, &profiles)?;
    let mut clients = start_clients(&site)?;

    let mut replay = format!("chaos --site {layout} --seed {seed} --round {round}");
    replay.extend(args.episode.iter().map(|text| format!(" --episode '{text}'")));
    replay.extend(args.strict.then_some(" --strict"));
    let origin = Origin { lab: &site.lab, logs: format!("chaos/{layout}-{seed}-{round}"), replay };

    if args.episode.is_empty() && round.is_multiple_of(NETWORK_ROUNDS) {
        planned.extend(draw::network_changes(shape, &site.config, &mut random).into_iter().map(|change| vec![change]));
    }
    let episodes = if args.episode.is_empty() { EPISODES.max(planned.len()) } else { planned.len() };
    for number in 1..=episodes {
        let all = planned.pop().unwrap_or_else(|| draw::faults(shape, &mut random));
        let plan = Plan::draw(Faults { shape, all, drops_forwarded, is_strict: args.strict }, &mut random);
        // The first fault of the next episode must come alone.
        let has_fault = plan.faults.all.iter().any(|fault| fault.kind.event() == EventKind::Fault);
        let quiet_time = if has_fault && number < episodes { QUIET_TIME } else { REPORT_TIME };

        let outcome = plan.run(&site, &mut clients, quiet_time);
        let can_go_on = outcome.is_ok();
        results.record(&origin, &plan.faults, outcome)?;
        if !can_go_on {
            break;
        }
    }
    Ok(())
}

fn start_clients(site: &Site) -> Result<Clients> {
    let web = site.config.targets(HTTP_PORT);
    let echo = site.config.targets(ECHO_PORT);
    let mut clients = Clients::new(&site.lab);
    clients.start_requests(&[web.as_slice(), &echo].concat(), 160)?;
    clients.start_flows(Pattern::Sip, &echo, 24)?;
    clients.start_flows(Pattern::Busy, &web, 24)?;
    Ok(clients)
}

impl Plan {
    fn draw(faults: Faults, random: &mut Rng) -> Self {
        let mut duration = Duration::from_secs(DURATIONS_S[random.usize(..DURATIONS_S.len())]);
        if faults.has(&BAD_LINKS) {
            duration += outage::LOSSY_LINK;
        }
        let pause = Duration::from_millis(if random.bool() { 0 } else { random.u64(..2_000) });
        Self { faults, pause, duration }
    }

    /// Runs the episode. It ends no sooner than `quiet_time` after the repair.
    fn run(&self, site: &Site, clients: &mut Clients, quiet_time: Duration) -> Result<Verdict> {
        let faults = &self.faults;
        let web = site.config.targets(HTTP_PORT);
        clients.start_flows(Pattern::Idle, &web, IDLE_CONNECTIONS)?;
        site.wait_until_whole()?;
        let mut episode = Episode::begin(faults.history(), faults, clients, AGE_FOR_SEVERAL_FAULTS);
        for (number, fault) in faults.all.iter().enumerate() {
            thread::sleep(self.pause * number as u32);
            let inject = || site.inject(fault).with_context(|| format!("cannot inject `{fault}`"));
            episode.record(fault.kind.event(), faults.touched_nodes(fault), faults.outage(fault), inject)?;
        }

        episode.watch(clients, self.duration - REPORT_TIME, LASTING);
        clients.wake_idle(3);
        if episode.promise.request_exemption(episode.began.elapsed()) != Some(Exemption::NO_GOOD_NODE) {
            clients.start_flows(Pattern::Idle, &web, IDLE_CONNECTIONS)?;
        }
        episode.watch(clients, REPORT_TIME, LASTING);
        let mut verdict = Verdict::default();
        if self.duration >= DIAGNOSIS_TIME {
            self.check_statuses(site, &episode, &mut verdict);
        }

        let repaired = self.repair(site, &mut episode)?;
        verdict.summary.push(format!("redundant {:.0?} after the repair", repaired.elapsed()));
        // A reset behind a buffered response shows only with the next request. It must not count for the next episode.
        for _ in 0..2 {
            episode.observations.extend(clients.collect());
        }
        episode.watch(clients, quiet_time.saturating_sub(repaired.elapsed()), REPORT_TIME);
        Ok(episode.finish(clients, verdict))
    }

    fn check_statuses(&self, site: &Site, episode: &Episode, verdict: &mut Verdict) {
        for status in site.statuses() {
            verdict.failures.extend(status.false_all_clear(&episode.observations));
            match status.wrong_blame(|host| self.faults.involves(host)) {
                Some(_) if self.faults.involves(&status.node) => verdict.tally.excuse(Exemption::VIEW_OF_FAULTY_NODE),
                blame => verdict.failures.extend(blame),
            }
        }
    }

    /// Ends the faults, and waits until the site is whole. Returns when the repair was done.
    fn repair(&self, site: &Site, episode: &mut Episode) -> Result<Instant> {
        let faults = &self.faults;
        let nodes: Vec<u8> = faults.all.iter().flat_map(|fault| faults.touched_nodes(fault)).collect();
        // Traffic moves back, and the end of a change is a change too. That may take as long as one fault costs.
        let outage = faults.all.iter().map(|fault| faults.outage(fault)).max().unwrap_or_default();
        episode.record(EventKind::Repair, nodes.clone(), outage, || {
            site.lab.heal()?;
            faults.all.iter().try_for_each(|fault| fault.undo(&site.lab))
        })?;
        episode.record(EventKind::Undrain, nodes, Duration::ZERO, || Ok(()))?;

        let repaired = Instant::now();
        site.wait_until_whole()?;
        let limit = episode.history.packets.allowance(RECOVERY_TIME);
        ensure!(repaired.elapsed() <= limit, "the cluster has not recovered within {limit:?}");
        episode.record(EventKind::Redundant, Vec::new(), Duration::ZERO, || Ok(()))?;
        Ok(repaired)
    }
}
