//! `doctor --capacity`: measures how many packets per second this host can handle, from its current traffic. Load
//! shedding uses the result.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use redirector_base::clock::TimeExt as _;
use redirector_base::proc::CpuTime;
use redirector_config::Config;
use redirector_dataplane::maps::{Maps, ReasonCounts};
use redirector_dataplane::program::load;
use redirector_ebpf::reason::Reason;
use redirector_health::shedding::capacity::{Capacity, Reading, extrapolate};
use redirector_types::time::Time;

use super::output::text_pairs;
use crate::api;

/// The kernel counts CPU time in steps of 10 ms. A shorter measurement would be too coarse.
const MIN_DURATION: Duration = Duration::from_secs(1);

/// Counts packets and CPU time for a while.
pub(super) fn measure(config: &Config, time: Duration) -> Result<Capacity> {
    if !(MIN_DURATION..=Duration::from_secs(3600)).contains(&time) {
        bail!("a duration of {time:?} is not within 1s to 1h");
    }
    let maps = Maps::open(&load::directory(&config.node.pin_dir))?;
    let before = read(&maps)?;
    std::thread::sleep(time);
    let interfaces = config.interfaces.iter().map(|interface| interface.name.clone()).collect();
    Ok(extrapolate(&before, &read(&maps)?, interfaces)?)
}

/// Saves a result in the node's data directory, and makes the agent use it.
pub(super) fn save(config: &Config, capacity: &Capacity) -> Result<()> {
    let saved = capacity.save(&config.node.data_dir);
    saved.with_context(|| format!("cannot save the result in {}", config.node.data_dir.display()))?;
    eprintln!("{}", notify_agent(config));
    Ok(())
}

/// Requests that the agent uses the saved result. Returns a message about the outcome.
fn notify_agent(config: &Config) -> String {
    if config.shedding.capacity != 0 {
        return "saved, but not used: the configuration sets a capacity in [shedding]".to_owned();
    }
    match api::Client::new(api::path(&config.node)).post("/v1/capacity/reload").map_err(anyhow::Error::new) {
        Ok(_) => "saved: the agent uses it from now on".to_owned(),
        Err(error) => format!("saved: the agent uses it from its next start on ({error:#})"),
    }
}

/// Reads the packet counters and CPU times.
fn read(maps: &Maps) -> Result<Reading> {
    let verdicts = Reason::ALL.iter().copied().filter(|reason| !reason.is_note());
    let packets = ReasonCounts::read(maps).sum(verdicts);
    let cpus = CpuTime::per_cpu().context("cannot read /proc/stat")?;
    Ok(Reading { at: Time::now(), packets, cpus })
}

pub(super) fn text(capacity: &Capacity) -> String {
    text_pairs(vec![
        ("capacity", format!("{} packets/s", capacity.packets_per_second)),
        (
            "measured",
            format!(
                "{} for {:.1}s: {} packets/s on {} took {:.1} % of the busiest CPU",
                capacity.at(),
                capacity.seconds,
                capacity.seen_per_second,
                capacity.interfaces.join(", "),
                capacity.softirq_percent
            ),
        ),
        ("steal", format!("{:.1} %", capacity.steal_percent)),
    ])
}
