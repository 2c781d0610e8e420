//! `cargo xtask chaos`: random faults and changes in real clusters, evaluated by what clients see.
//!
//! ```text
//! round: one site ─► episode ─► episode ─► …
//!                    redundant ─► one or two faults ─► healing ─► redundant ─► verdict
//! ```
//!
//! Seed and round select site and faults. Timing and ports differ from run to run.

mod draw;
mod layout;
mod promise;
mod router;
mod site;
mod standby;
mod status;
pub mod sweep;
mod verdict;

use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use clap::ValueEnum;
use fastrand::Rng;
pub use layout::Layout;
use promise::{BAD_LINKS, Promise};
use promises::{Tally, outage};
use site::{Shape, Site};
pub use standby::run_standby_round;
use status::DIAGNOSIS_TIME;
use verdict::Episode;
use xtask::step;

use crate::testbed::{Fault, FaultKind, HostProfile};
use crate::traffic::{CONNECTION_TIMEOUT, ECHO_PORT, HTTP_PORT, Pattern, RESPONSE_TIMEOUT};
use crate::workload::Workload;

/// Episodes in each round. Later ones meet the migrations and idle connections of earlier ones.
const EPISODES: usize = 4;

/// Further idle connections before the faults of each episode, and during them.
const IDLE_CONNECTIONS: usize = 60;

/// Every so many rounds, each change of the network gets an episode instead. The shapes repeat with another period.
const NETWORK_ROUNDS: u64 = 3;

/// How long faults last. The last one is long enough for the cluster to commit that a node is down.
const DURATIONS_S: [u64; 4] = [4, 5, 7, 13];

/// The site without a [`Layout`]. It promises that no acknowledged write is lost.
const STANDBY_SITE: &str = "standby";

/// How long and what to run.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Start no further round after this time. Eight rounds cover all shapes of a cluster, in about twelve minutes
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
}

/// Runs rounds, and prints each failure with the command that replays it.
pub(crate) fn command(args: &Args) -> Result<()> {
    let started = Instant::now();
    let layout = Layout::from_str(&args.site, false).ok();
    let mut failures = Vec::new();
    let mut tally = Tally::default();
    for round in args.round.unwrap_or(1).. {
        failures.extend(match layout {
            Some(layout) => run_round(layout, args.seed, round, &args.episode, &mut tally)?,
            None if args.episode.is_empty() => run_standby_round(args.seed, round)?,
            None => bail!("the site `{STANDBY_SITE}` has a fixed set of episodes: leave --episode out"),
        });
        if args.round.is_some() || started.elapsed().as_secs() / 60 >= args.minutes {
            break;
        }
    }
    if layout.is_some() {
        println!("{tally}");
    }
    failures.iter().for_each(|failure| println!("\n{failure}"));
    ensure!(failures.is_empty(), "failed episodes: {}", failures.len());
    println!("no failure in {:.1} minutes", started.elapsed().as_secs_f64() / 60.0);
    Ok(())
}

/// Runs one round, with the `chosen` episodes if there are any. Returns a report for each episode that has failed.
pub fn run_round(layout: Layout, seed: u64, round: u64, chosen: &[String], tally: &mut Tally) -> Result<Vec<String>> {
    let mut planned = chosen.iter().rev().map(|text| parse_faults(text)).collect::<Result<Vec<_>>>()?;
    let mut random = Rng::with_seed(seed << 32 ^ round);
    let shape = Shape::nth(layout, seed.wrapping_add(round));
    println!("round {round}: {shape}");
    let site = Site::up(shape, &HostProfile::draw(!random.get_seed()))?;
    let mut workload = start_workload(&site)?;
    let logs = step::target().join(format!("chaos/{layout}-{seed}-{round}"));
    let mut reports = Vec::new();
    if chosen.is_empty() && round.is_multiple_of(NETWORK_ROUNDS) {
        planned.extend(draw::network_changes(shape, &site.config, &mut random).into_iter().map(|change| vec![change]));
    }
    let episodes = if chosen.is_empty() { EPISODES.max(planned.len()) } else { chosen.len() };
    for _ in 0..episodes {
        let faults = planned.pop().unwrap_or_else(|| draw::faults(shape, &mut random));
        let names = faults.iter().map(ToString::to_string).collect::<Vec<_>>().join(" + ");
        let (failures, can_go_on) = match run_episode(&site, &mut workload, faults, &mut random) {
            Ok(episode) => {
                println!("  {names}: {}", episode.summary());
                (episode.failures(tally), true)
            }
            Err(error) => (vec![format!("{error:#}")], false),
        };
        if !failures.is_empty() {
            println!("  FAILED: {}", failures.join("; "));
            let options: String = chosen.iter().map(|text| format!(" --episode '{text}'")).collect();
            let replay = format!("cargo xtask chaos --site {layout} --seed {seed} --round {round}{options}");
            let failures = failures.join("\n  ");
            let logs = logs.display();
            reports.push(format!("{shape}: {names}\n  {failures}\n  logs: {logs}\n  replay: {replay}"));
        }
        if !can_go_on {
            break;
        }
    }
    if !reports.is_empty() {
        site.lab.save_logs(&logs)?;
    }
    Ok(reports)
}

fn parse_faults(episode: &str) -> Result<Vec<Fault>> {
    let mut faults = Vec::new();
    for text in episode.split('+') {
        let mut words = text.split_whitespace();
        let kind = FaultKind::from_str(words.next().unwrap_or_default(), false).map_err(anyhow::Error::msg)?;
        let target = words.next().with_context(|| format!("`{text}` needs a target"))?;
        faults.push(Fault { argument: words.next().map(str::to_owned), ..Fault::new(kind, target) });
    }
    Ok(faults)
}

fn start_workload(site: &Site) -> Result<Workload> {
    let web = site.config.targets(HTTP_PORT);
    let echo = site.config.targets(ECHO_PORT);
    let web_pattern = if site.shape.layout.translates() { Pattern::NatWeb } else { Pattern::Web };

    let mut workload = Workload::new(&site.lab);
    workload.start_clients(web_pattern, &web, 8)?;
    workload.start_clients(Pattern::Dns, &echo, 8)?;
    workload.start_clients(Pattern::Sip, &echo, 24)?;
    workload.start_clients(Pattern::Busy, &web, 24)?;
    Ok(workload)
}

fn open_idle(web: &[SocketAddr], workload: &mut Workload) -> Result<()> {
    workload.open_idle(web, IDLE_CONNECTIONS, RESPONSE_TIMEOUT * 3, CONNECTION_TIMEOUT)
}

fn run_episode(site: &Site, workload: &mut Workload, faults: Vec<Fault>, random: &mut Rng) -> Result<Episode> {
    let mut duration = Duration::from_secs(DURATIONS_S[random.usize(..DURATIONS_S.len())]);
    if faults.iter().any(|fault| BAD_LINKS.contains(&fault.kind)) {
        duration += outage::LOSSY_LINK;
    }
    let pause = Duration::from_millis(if random.bool() { 0 } else { random.u64(..2_000) });
    let mut web = site.config.targets(HTTP_PORT);
    open_idle(&web, workload)?;
    // Their copies are on the way for some milliseconds.
    thread::sleep(Duration::from_millis(100));
    site.wait_until_whole()?;
    let holders = site.holders()?;
    let began = Instant::now();
    let mut disturbances = Vec::new();
    for (number, fault) in faults.iter().enumerate() {
        thread::sleep(pause * number as u32);
        let start = Instant::now();
        site.inject(fault).with_context(|| format!("cannot inject `{fault}`"))?;
        disturbances.push(start..Instant::now());
    }
    thread::sleep(duration - Duration::from_secs(1));
    workload.wake_some_idle();
    let promise = Promise { shape: site.shape, faults: &faults, holders: &holders, disturbances: &disturbances };
    web.retain(|target| promise.new_connection_exemption(target.ip()).is_none());
    let connect_error = if web.is_empty() { None } else { open_idle(&web, workload).err() };
    thread::sleep(Duration::from_secs(1));
    let statuses = if duration >= DIAGNOSIS_TIME { site.statuses() } else { Vec::new() };
    let healing = Instant::now();
    site.lab.heal()?;
    disturbances.push(healing..Instant::now());
    faults.iter().try_for_each(|fault| fault.undo(&site.lab))?;
    site.wait_until_whole()?;
    let recovery = healing.elapsed();
    let mut observations = workload.collect();
    // A reset behind a buffered response shows only with the next request. It must not count for the next episode.
    observations.extend(workload.collect());
    Ok(Episode {
        shape: site.shape,
        faults,
        holders,
        began,
        disturbances,
        recovery,
        observations,
        connect_error,
        statuses,
    })
}
