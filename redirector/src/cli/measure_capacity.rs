//! `measure-capacity`: measures how many packets per second this host can handle, from its current traffic. Load
//! shedding uses the result.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use redirector_base::clock::Time;
use redirector_base::proc::CpuTime;
use redirector_config::Config;
use redirector_dataplane::maps::Maps;
use redirector_dataplane::program::load;
use redirector_ebpf::reason::Reason;
use redirector_health::shedding::capacity::{Capacity, Reading, learn};

use super::connect::NodeAgent;
use super::output::{Output, text_pairs};
use super::target::{Node, require_capabilities};
use crate::api::Request;

/// The kernel counts CPU time in steps of 10 ms. A shorter measurement would be too coarse.
const MIN_DURATION: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
pub(super) struct Learn {
    /// How long to count packets and the CPU time that they take.
    #[arg(long = "duration", value_name = "TIME", default_value = "10s", value_parser = redirector_config::parse_duration)]
    time: Duration,
    /// Print the result without saving it in the node's data directory, for the agent.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    node: Node,
    #[command(flatten)]
    output: Output,
}

impl Learn {
    pub(super) fn run(self) -> Result<()> {
        require_capabilities()?;
        if !(MIN_DURATION..=Duration::from_secs(3600)).contains(&self.time) {
            bail!("a duration of {:?} is not within 1s to 1h", self.time);
        }
        let config = self.node.config()?;
        let maps = Maps::open(&load::directory(&config.node.pin_dir))?;
        let before = read(&maps)?;
        std::thread::sleep(self.time);
        let interfaces = config.interfaces.iter().map(|interface| interface.name.clone()).collect();
        let capacity = learn(&before, &read(&maps)?, interfaces)?;
        self.output.one(&capacity, || text(&capacity))?;
        if self.dry_run {
            return Ok(());
        }
        let saved = capacity.keep(&config.node.data_dir);
        saved.with_context(|| format!("cannot save the result in {}", config.node.data_dir.display()))?;
        eprintln!("{}", notify_agent(&config));
        Ok(())
    }
}

/// Requests that the agent uses the saved result. Returns a message about the outcome.
fn notify_agent(config: &Config) -> String {
    if config.shedding.capacity != 0 {
        return "saved, but not used: the configuration sets a capacity in [shedding]".to_owned();
    }
    match NodeAgent(config.node.clone()).change(&Request::Learn) {
        Ok(_) => "saved: the agent uses it from now on".to_owned(),
        Err(error) => format!("saved: the agent uses it from its next start on ({error:#})"),
    }
}

/// Reads the packet counters and CPU times.
fn read(maps: &Maps) -> Result<Reading> {
    let counts = maps.all_reasons.sums(|cpus| cpus.iter().sum())?;
    let ends = Reason::ALL.iter().filter(|reason| !reason.is_note());
    let packets = ends.filter_map(|reason| counts.get(*reason as usize)).sum();
    let cpus = CpuTime::per_cpu().context("cannot read /proc/stat")?;
    Ok(Reading { at: Time::now(), packets, cpus })
}

fn text(capacity: &Capacity) -> String {
    text_pairs(vec![
        ("capacity", format!("{} packets/s", capacity.packets_per_second)),
        (
            "measured",
            format!(
                "{} for {:.1} s: {} packets/s on {} took {:.1} % of the busiest CPU",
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
