//! `get stats`: packet counters by reason, and how full the flow tables are.

use std::time::Duration;

use anyhow::{Result, ensure};
use redirector_base::clock::TimeExt as _;
use redirector_ebpf::reason::Reason;
use redirector_types::time::Time;

use crate::api::view::{self, DeniedPackets, Fill, FlowTables, Stats};
use crate::cli::output::{Output, Reader, text_table};
use crate::cli::target::Target;

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct GetStats {
    /// Also show reasons that no packet had.
    #[arg(long)]
    all: bool,
    /// Repeat at this interval, such as 1s, and show packets per second.
    #[arg(long, value_name = "TIME", value_parser = interval)]
    watch: Option<Duration>,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    output: Output,
}

fn interval(text: &str) -> Result<Duration> {
    let time = redirector_config::parse_duration(text)?;
    ensure!(time >= Duration::from_secs(1), "write at least 1s");
    Ok(time)
}

impl GetStats {
    pub(super) fn run(self) -> Result<()> {
        let read = || self.target.view("/v1/stats", view::stats);
        let mut before = read()?;
        let Some(every) = self.watch else {
            return self.output.one(&before, || self.text(&before, None));
        };
        let mut read_at = Time::now();
        loop {
            std::thread::sleep(every);
            let now = read()?;
            let seconds = read_at.elapsed().as_secs_f64();
            read_at = Time::now();
            if self.output.line(&now, || self.text(&now, Some((&before, seconds))))? == Reader::Gone {
                return Ok(());
            }
            before = now;
        }
    }

    /// Formats the counters as tables. With earlier counters and their age in seconds, adds the rate per second.
    fn text(&self, counters: &Stats, since: Option<(&Stats, f64)>) -> String {
        let mut rows = Vec::new();
        let mut add = |name: &str, count: u64, previous: &dyn Fn(&Stats) -> u64, meaning: String| {
            if count == 0 && !self.all {
                return;
            }
            let mut row = vec![name.to_owned(), count.to_string()];
            row.extend(
                since
                    .map(|(before, seconds)| format!("{:.0}", count.saturating_sub(previous(before)) as f64 / seconds)),
            );
            row.push(meaning);
            rows.push(row);
        };
        for reason in Reason::ALL.iter() {
            let count = |stats: &Stats| stats.reasons.get(reason.name()).copied().unwrap_or(0);
            add(reason.name(), count(counters), &count, reason.meaning().to_owned());
            if *reason == Reason::Served {
                for (interface, drops) in &counters.driver_drops {
                    let previous = |before: &Stats| before.driver_drops.get(interface).copied().flatten().unwrap_or(0);
                    let meaning = format!(
                        "Sent, then dropped by the driver of {interface}: run `redirector doctor {interface}`."
                    );
                    add("driver-dropped", drops.unwrap_or(0), &previous, meaning);
                }
            }
        }
        let header = if since.is_some() { "REASON COUNT PER-SECOND MEANING" } else { "REASON COUNT MEANING" };
        let fill = |name: &str, fill: &Fill| {
            // Spare buckets and older generations hold flows beyond the capacity.
            let percent = fill.used.min(fill.capacity) as f64 * 100.0 / fill.capacity.max(1) as f64;
            vec![name.to_owned(), fill.used.to_string(), fill.capacity.to_string(), format!("{percent:.1}%")]
        };
        let FlowTables { ipv4, ipv6 } = &counters.flows;
        let flows = text_table("FLOWS USED CAPACITY FILL", vec![fill("ipv4", ipv4), fill("ipv6", ipv6)]);
        let denied = |one: &DeniedPackets| {
            vec![one.service.clone(), one.priority.clone(), one.reason.clone(), one.packets.to_string()]
        };
        let denied = if counters.denied.is_empty() {
            String::new()
        } else {
            let rows = counters.denied.iter().map(denied).collect();
            format!("\n{}", text_table("DENIED PRIORITY REASON PACKETS", rows))
        };
        format!("{}{denied}\n{flows}", text_table(header, rows))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stats(all: bool) -> GetStats {
        GetStats { all, watch: None, target: Target::default(), output: Output::default() }
    }

    fn counted(served: u64) -> Stats {
        let count = |reason: &Reason| if *reason == Reason::Served { served } else { 0 };
        let reasons = Reason::ALL.iter().map(|reason| (reason.name().to_owned(), count(reason))).collect();
        let denied = vec![DeniedPackets {
            service: "web".into(),
            priority: "low".into(),
            reason: "shed-new-flow".into(),
            packets: 3,
        }];
        let driver_drops = [("eth0".to_owned(), Some(served / 5)), ("eth1".to_owned(), None)].into();
        Stats {
            reasons,
            driver_drops,
            denied,
            flows: FlowTables { ipv4: Fill { used: 2, capacity: 8 }, ipv6: Fill::default() },
        }
    }

    #[test]
    fn table_omits_zero_counters_and_json_has_all() {
        let text = stats(false).text(&counted(5), None);
        let served = text.lines().position(|line| line.starts_with("served           5       Sent to its backend."));
        let dropped = text.lines().position(|line| line.starts_with("driver-dropped   1       Sent, then dropped by"));
        assert!(served.is_some() && dropped == served.map(|line| line + 1), "{text}");
        assert!(!text.contains("eth1"), "{text}");
        assert!(text.contains("ipv4    2      8          25.0%"), "{text}");
        assert!(!text.contains("no-path"), "{text}");
        assert!(text.contains("web      low        shed-new-flow   3"), "{text}");
        assert!(stats(true).text(&counted(5), None).contains("no-path"));
        let json = serde_json::to_value(counted(5)).unwrap();
        assert_eq!(json["reasons"]["served"], 5);
        assert_eq!(json["reasons"]["no-path"], 0);
        assert_eq!(json["driver_drops"], serde_json::json!({"eth0": 1, "eth1": null}));
        assert_eq!(json["flows"]["ipv4"], serde_json::json!({"used": 2, "capacity": 8}));
    }

    #[test]
    fn watch_mode_shows_packets_per_second() {
        let text = stats(false).text(&counted(25), Some((&counted(5), 2.0)));
        assert!(text.contains("served           25      10           Sent"), "{text}");
    }
}
