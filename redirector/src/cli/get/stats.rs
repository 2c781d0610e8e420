//! `get stats`: packet counters by reason, and how full the flow tables are.

use std::time::Duration;

use anyhow::{Result, ensure};
use redirector_base::clock::TimeExt as _;
use redirector_ebpf::reason::Reason;
use redirector_types::time::Time;

use crate::api::view::{self, DeniedPackets, Fill, FlowTables, Stats};
use crate::cli::output::{Output, Reader};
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
        let mut before = self.target.view("/v1/stats", view::stats)?;
        let Some(every) = self.watch else {
            return self.output.one(&before, || self.text(&before, None));
        };
        let mut read_at = Time::now();
        loop {
            std::thread::sleep(every);
            let now = self.target.view("/v1/stats", view::stats)?;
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
        let earlier = since.map(|(before, seconds)| (packet_counters(before), seconds));
        let mut rows = Vec::new();
        for Counter { name, count, meaning } in packet_counters(counters) {
            if count == 0 && !self.all {
                continue;
            }
            let mut row = vec![name.to_owned(), count.to_string()];
            if let Some((earlier, seconds)) = &earlier {
                // All interfaces share the name `driver-dropped`, so the meaning is compared too.
                let before =
                    earlier.iter().find(|old| old.name == name && old.meaning == meaning).map_or(0, |old| old.count);
                row.push(format!("{:.0}", count.saturating_sub(before) as f64 / seconds));
            }
            row.push(meaning);
            rows.push(row);
        }

        let header = if since.is_some() { "REASON COUNT PER-SECOND MEANING" } else { "REASON COUNT MEANING" };
        let mut tables = vec![self.output.table_text(header, rows)];
        if !counters.denied.is_empty() {
            tables.push(
                self.output.table_text("DENIED PRIORITY REASON PACKETS", counters.denied.iter().map(denied_cells)),
            );
        }
        let FlowTables { ipv4, ipv6 } = &counters.flows;
        tables.push(
            self.output.table_text("FLOWS USED CAPACITY FILL", [fill_cells("ipv4", ipv4), fill_cells("ipv6", ipv6)]),
        );
        tables.join("\n")
    }
}

struct Counter {
    name: &'static str,
    count: u64,
    meaning: String,
}

/// Returns the counter of each reason. The driver's drops follow `served`, since that counter includes them.
fn packet_counters(stats: &Stats) -> Vec<Counter> {
    let mut counters = Vec::new();
    for reason in Reason::ALL.iter() {
        let count = stats.reasons.get(reason.name()).copied().unwrap_or(0);
        counters.push(Counter { name: reason.name(), count, meaning: reason.meaning().to_owned() });
        if *reason == Reason::Served {
            counters.extend(stats.driver_drops.iter().map(|(interface, drops)| Counter {
                name: "driver-dropped",
                count: drops.unwrap_or(0),
                meaning: format!(
                    "Sent, then dropped by the driver of {interface}: run `redirector doctor {interface}`."
                ),
            }));
        }
    }
    counters
}

fn denied_cells(denied: &DeniedPackets) -> Vec<String> {
    vec![denied.service.clone(), denied.priority.clone(), denied.reason.clone(), denied.packets.to_string()]
}

fn fill_cells(family: &str, fill: &Fill) -> Vec<String> {
    // `used` can exceed the capacity: spare buckets, and those from before the table last grew, hold flows too.
    let percent = fill.used.min(fill.capacity) as f64 * 100.0 / fill.capacity.max(1) as f64;
    vec![family.to_owned(), fill.used.to_string(), fill.capacity.to_string(), format!("{percent:.1}%")]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counted(served: u64) -> Stats {
        Stats {
            reasons: [("served".to_owned(), served)].into(),
            driver_drops: [("eth0".to_owned(), Some(served / 5)), ("eth1".to_owned(), None)].into(),
            denied: Vec::new(),
            flows: FlowTables { ipv4: Fill { used: 2, capacity: 8 }, ipv6: Fill::default() },
        }
    }

    #[test]
    fn table_has_rates_and_omits_zero_counters() {
        for all in [false, true] {
            let command = GetStats { all, watch: None, target: Target::default(), output: Output::default() };
            let text = command.text(&counted(25), Some((&counted(5), 2.0)));
            let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
            assert!(words.contains("served 25 10 Sent to its backend. driver-dropped 5 2 Sent"), "{text}");
            assert!(words.contains("ipv4 2 8 25.0%"), "{text}");
            assert_eq!([text.contains("eth1"), text.contains("no-path")], [all; 2], "{text}");
        }
    }
}
