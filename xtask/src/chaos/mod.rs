//! `cargo xtask chaos`: random faults and changes in real clusters, judged by what clients see.
//!
//! ```text
//! round: one site ─► episode ─► episode ─► …
//!                    redundant ─► one or two faults ─► healing ─► redundant ─► verdict
//! ```
//!
//! Seed and round select site and faults. Timing and ports differ from run to run.

mod clients;
mod fault;
mod layout;
mod router;
mod site;
mod verdict;

use std::time::{Duration, Instant};
use std::{env, fs, thread};

use anyhow::{Context as _, Result, ensure};
use clients::Clients;
use fastrand::Rng;
use fault::Fault;
pub use layout::Layout;
use site::{Shape, Site};
use verdict::Episode;

use crate::setup::{self, Purpose};
use crate::{step, user};

/// Episodes in each round. Later ones meet the migrations and idle connections of earlier ones.
const EPISODES: usize = 4;

/// Every so many rounds, each change of the network gets an episode instead. The shapes repeat with another period.
const NETWORK_ROUNDS: u64 = 3;

/// How long faults last. The last one is long enough for the cluster to commit that a node is down.
const DURATIONS_S: [u64; 4] = [4, 5, 7, 13];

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
    #[arg(long, value_enum, default_value_t = Layout::Tier)]
    site: Layout,
}

/// Runs rounds, and prints each failure with the command that replays it.
pub fn command(args: &Args) -> Result<()> {
    user::become_root(setup::WHY_ROOT)?;
    setup::command(Purpose::Test)?;
    if env::var_os("REDIRECTOR_BIN").is_none() {
        step::run(step::cargo().args(["build", "--package", "redirector"]))?;
    }
    let (started, mut failures) = (Instant::now(), Vec::new());
    for round in args.round.unwrap_or(1).. {
        failures.extend(run_round(args.site, args.seed, round)?);
        if args.round.is_some() || started.elapsed().as_secs() / 60 >= args.minutes {
            break;
        }
    }
    failures.iter().for_each(|failure| println!("\n{failure}"));
    ensure!(failures.is_empty(), "failed episodes: {}", failures.len());
    println!("no failure in {:.1} minutes", started.elapsed().as_secs_f64() / 60.0);
    Ok(())
}

/// Runs one round. Returns a report for each episode that has failed.
///
/// # Errors
/// The lab does not start.
pub fn run_round(layout: Layout, seed: u64, round: u64) -> Result<Vec<String>> {
    let mut random = Rng::with_seed(seed << 32 ^ round);
    let shape = Shape::nth(layout, seed.wrapping_add(round));
    println!("round {round}: {shape}");
    let site = Site::up(shape)?;
    let mut clients = Clients::start(&site)?;
    let logs = step::target().join(format!("chaos/{layout}-{seed}-{round}"));
    let mut reports = Vec::new();
    let mut changes = match round.is_multiple_of(NETWORK_ROUNDS) {
        true => fault::draw_network_changes(shape, &mut random),
        false => Vec::new(),
    };
    for _ in 0..EPISODES.max(changes.len()) {
        let faults = changes.pop().map_or_else(|| fault::draw(shape, &mut random), |change| vec![change]);
        let names = faults.iter().map(ToString::to_string).collect::<Vec<_>>().join(" + ");
        let (failures, can_go_on) = match run_episode(&site, &mut clients, faults, &mut random) {
            Ok(episode) => {
                println!("  {names}: {}", episode.summary());
                (episode.failures(), true)
            }
            Err(error) => (vec![format!("{error:#}")], false),
        };
        if !failures.is_empty() {
            println!("  FAILED: {}", failures.join("; "));
            let replay = format!("cargo xtask chaos --site {layout} --seed {seed} --round {round}");
            let (failures, logs) = (failures.join("\n  "), logs.display());
            reports.push(format!("{shape}: {names}\n  {failures}\n  logs: {logs}\n  replay: {replay}"));
        }
        if !can_go_on {
            break;
        }
    }
    if !reports.is_empty() {
        user::with_file_rights(|| {
            fs::create_dir_all(&logs)?;
            for file in site.lab.nodes().iter().map(|node| format!("{node}-agent.log")) {
                fs::write(logs.join(&file), fs::read(site.lab.directory().join(&file))?)?;
            }
            anyhow::Ok(())
        })
        .context("cannot keep the logs")?;
    }
    Ok(reports)
}

fn run_episode(site: &Site, clients: &mut Clients, faults: Vec<Fault>, random: &mut Rng) -> Result<Episode> {
    let duration = Duration::from_secs(DURATIONS_S[random.usize(..DURATIONS_S.len())]);
    let pause = Duration::from_millis(if random.bool() { 0 } else { random.u64(..2_000) });
    clients.open_idle(site)?;
    site.wait_until_whole()?;
    let (began, mut disturbances) = (Instant::now(), Vec::new());
    for (number, fault) in faults.iter().enumerate() {
        thread::sleep(pause * number as u32);
        let start = Instant::now();
        fault.inject(site).with_context(|| format!("cannot inject `{fault}`"))?;
        disturbances.push(start..Instant::now());
    }
    thread::sleep(duration - Duration::from_secs(1));
    clients.wake_some_idle();
    thread::sleep(Duration::from_secs(1));
    let healing = Instant::now();
    site.heal()?;
    disturbances.push(healing..Instant::now());
    faults.iter().try_for_each(|fault| fault.undo(site))?;
    site.wait_until_whole()?;
    let recovery = healing.elapsed();
    let observations = clients.collect();
    Ok(Episode { shape: site.shape, faults, began, disturbances, recovery, observations })
}
