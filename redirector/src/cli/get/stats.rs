//! `get stats`: packet counters by reason, and how full the flow tables are.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::Result;
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::names::kind;
use serde::Serialize;

use super::View;
use crate::cli::output::{Names, Output, Reader, class, ordered, text_table};
use crate::cli::target::Target;
use crate::dataplane::maps::{Maps, MapsError};
use crate::health::doctor::driver_drops;

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Stats {
    /// Also show reasons that no packet had.
    #[arg(long)]
    all: bool,
    /// Repeat at this interval, and show packets per second.
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u32).range(1..))]
    watch: Option<u32>,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    output: Output,
}

#[derive(Serialize)]
struct Counters {
    /// Packets by reason, in the order of [`Reason::ALL`].
    #[serde(serialize_with = "ordered")]
    reasons: Vec<(&'static str, u64)>,
    /// Packets that the driver dropped after XDP had sent them, by interface. `reasons` counts them as sent. `None` if
    /// the driver does not count them.
    driver_drops: BTreeMap<String, Option<u64>>,
    /// Packets denied because of load or rate limits.
    denied: Vec<DeniedPackets>,
    flows: Tables,
}

/// Packets of one service denied because of load or rate limits.
#[derive(Debug, Serialize)]
pub(crate) struct DeniedPackets {
    pub(crate) service: String,
    /// Their priority, which can differ from their service's.
    pub(crate) priority: &'static str,
    pub(crate) reason: &'static str,
    pub(crate) packets: u64,
}

#[derive(Serialize)]
struct Tables {
    ipv4: Fill,
    ipv6: Fill,
}

#[derive(Default, Serialize)]
struct Fill {
    used: usize,
    capacity: usize,
}

impl Stats {
    pub(super) fn run(self) -> Result<()> {
        let view = View::open(&self.target)?;
        let mut before = counters(&view)?;
        let Some(every) = self.watch else {
            return self.output.one(&before, || self.text(&before, None));
        };
        let mut read_at = Instant::now();
        loop {
            std::thread::sleep(Duration::from_secs(u64::from(every)));
            let now = counters(&view)?;
            let seconds = read_at.elapsed().as_secs_f64();
            read_at = Instant::now();
            if self.output.line(&now, || self.text(&now, Some((&before, seconds))))? == Reader::Gone {
                return Ok(());
            }
            before = now;
        }
    }

    /// Formats the counters as tables. With earlier counters and their age in seconds, adds the rate per second.
    fn text(&self, counters: &Counters, since: Option<(&Counters, f64)>) -> String {
        let mut rows = Vec::new();
        let mut add = |name: &str, count: u64, previous: &dyn Fn(&Counters) -> u64, meaning: String| {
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
        for (index, (reason, (name, count))) in Reason::ALL.iter().zip(&counters.reasons).enumerate() {
            let previous = |before: &Counters| before.reasons.get(index).map_or(0, |(_, count)| *count);
            add(name, *count, &previous, reason.meaning().to_owned());
            if *reason == Reason::Served {
                for (interface, drops) in &counters.driver_drops {
                    let previous =
                        |before: &Counters| before.driver_drops.get(interface).copied().flatten().unwrap_or(0);
                    let meaning = format!(
                        "Sent, then dropped by the driver of {interface}: run `redirector doctor {interface}`."
                    );
                    add("driver-dropped", drops.unwrap_or(0), &previous, meaning);
                }
            }
        }
        let header = if since.is_some() { "REASON COUNT PER-SECOND MEANING" } else { "REASON COUNT MEANING" };
        let fill = |name: &str, fill: &Fill| {
            let percent = fill.used as f64 * 100.0 / fill.capacity.max(1) as f64;
            vec![name.to_owned(), fill.used.to_string(), fill.capacity.to_string(), format!("{percent:.1}%")]
        };
        let Tables { ipv4, ipv6 } = &counters.flows;
        let flows = text_table("FLOWS USED CAPACITY FILL", vec![fill("ipv4", ipv4), fill("ipv6", ipv6)]);
        let denied = |one: &DeniedPackets| {
            vec![one.service.clone(), one.priority.into(), one.reason.into(), one.packets.to_string()]
        };
        let denied = match counters.denied.is_empty() {
            true => String::new(),
            false => {
                let rows = counters.denied.iter().map(denied).collect();
                format!("\n{}", text_table("DENIED PRIORITY REASON PACKETS", rows))
            }
        };
        format!("{}{denied}\n{flows}", text_table(header, rows))
    }
}

fn counters(view: &View) -> Result<Counters, MapsError> {
    let counts = view.maps.all_reasons.sums(|cpus| cpus.iter().sum())?;
    let count = |reason: &Reason| counts.get(*reason as usize).copied().unwrap_or_default();
    let reasons = Reason::ALL.iter().map(|reason| (reason.name(), count(reason))).collect();
    let (capacity4, capacity6) = view.maps.flows.capacity();
    let mut flows = Tables { ipv4: Fill { used: 0, capacity: capacity4 }, ipv6: Fill { used: 0, capacity: capacity6 } };
    for flow in view.maps.flows.iter(&view.node.hash_key) {
        let fill = if flow.v6 { &mut flows.ipv6 } else { &mut flows.ipv4 };
        fill.used += 1;
    }
    let interfaces = view.names.registry.names().filter(|(key, _)| key.kind == kind::INTERFACE);
    let driver_drops = interfaces.map(|(_, name)| (name.to_owned(), driver_drops(name))).collect();
    Ok(Counters { reasons, driver_drops, denied: denied(&view.maps, &view.names)?, flows })
}

/// Returns the denied packets so far, by service, priority and reason.
pub(crate) fn denied(maps: &Maps, names: &Names) -> Result<Vec<DeniedPackets>, MapsError> {
    let denied = maps.denied()?.into_iter().map(|(key, packets)| {
        let (service, kind, why) = key.parts();
        DeniedPackets { service: names.service(service), priority: class(kind), reason: why.reason().name(), packets }
    });
    Ok(denied.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stats(all: bool) -> Stats {
        Stats { all, watch: None, target: Target::default(), output: Output::default() }
    }

    fn counted(served: u64) -> Counters {
        let count = |reason: &Reason| if *reason == Reason::Served { served } else { 0 };
        let reasons = Reason::ALL.iter().map(|reason| (reason.name(), count(reason))).collect();
        let denied =
            vec![DeniedPackets { service: "web".into(), priority: "low", reason: "shed-new-flow", packets: 3 }];
        let driver_drops = [("eth0".to_owned(), Some(served / 5)), ("eth1".to_owned(), None)].into();
        Counters {
            reasons,
            driver_drops,
            denied,
            flows: Tables { ipv4: Fill { used: 2, capacity: 8 }, ipv6: Fill::default() },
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
