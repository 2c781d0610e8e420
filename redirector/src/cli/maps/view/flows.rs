//! `maps flows`: how full the flow tables are, what they hold, and the newest flows.

use std::collections::BTreeMap;

use anyhow::Result;
use serde::Serialize;

use super::{Earlier, Options, Origin, View};
use crate::api::view::{Fill, Flow, FlowFilter, FlowReader, FlowTables, LocalMaps, percent};
use crate::cli::get::flows::{HEADER, row, untracked_note};
use crate::cli::output::{Output, Table, counted, labelled};

/// Flows that are shown unless the user asks for another number: one screen.
const LIMIT_DEFAULT: usize = 20;

/// Width of the labels of the first lines.
const LABEL: usize = 8;

#[derive(Debug, clap::Args)]
#[command(mut_arg("limit", |limit| limit.help("Show at most this many flows [default: 20]")))]
#[command(mut_arg("after", |after| after.hide(true)))]
pub(in crate::cli) struct Flows {
    #[command(flatten)]
    filter: FlowFilter,
    #[command(flatten)]
    options: Options,
}

#[derive(Serialize)]
struct FlowsView {
    #[serde(flatten)]
    origin: Origin,
    #[serde(flatten)]
    tables: FlowTables,
    /// The number of flows that match the filter.
    matching: usize,
    by_state: BTreeMap<String, usize>,
    /// This node has copies of the flows that other nodes own.
    by_owner: BTreeMap<String, usize>,
    /// Stateless services. Their flows are tracked only while a Maglev entry is migrating.
    untracked: Vec<String>,
    /// The newest of the flows that match.
    flows: Vec<Flow>,
}

impl Flows {
    pub(in crate::cli::maps) fn run(self) -> Result<()> {
        self.options.show(|local| self.read(local))
    }

    fn read(&self, local: &LocalMaps) -> Result<FlowsView> {
        let reader = FlowReader::open(local.clone())?;
        let limit = self.filter.limit.unwrap_or(LIMIT_DEFAULT);
        let mut by_state = BTreeMap::new();
        let mut by_owner = BTreeMap::new();
        let mut flows = Vec::new();
        for flow in reader.flows(&self.filter)? {
            *by_state.entry(flow.state.clone()).or_default() += 1;
            *by_owner.entry(flow.owner.clone()).or_default() += 1;
            flows.push(flow);
            // A table may have millions of flows, so the list is trimmed while it grows.
            if flows.len() > limit.saturating_mul(2) {
                keep_newest(&mut flows, limit);
            }
        }
        keep_newest(&mut flows, limit);

        Ok(FlowsView {
            origin: Origin::read(local),
            tables: FlowTables::read(local),
            matching: by_state.values().sum(),
            by_state,
            by_owner,
            untracked: reader.untracked(&self.filter)?,
            flows,
        })
    }
}

fn keep_newest(flows: &mut Vec<Flow>, limit: usize) {
    flows.sort_by_key(|flow| flow.since_s);
    flows.truncate(limit);
}

impl View for FlowsView {
    fn text(&self, output: Output, _: Option<&Earlier<Self>>) -> String {
        let mut text = format!("{}: {}\n", self.origin, counted(self.matching, "tracked flow"));
        let FlowTables { ipv4, ipv6 } = &self.tables;
        text += &labelled("tables", LABEL, &format!("IPv4 {}, IPv6 {}", fill_text(ipv4), fill_text(ipv6)));
        if self.matching > 0 {
            text += &labelled("states", LABEL, &counts(&self.by_state));
            text += &labelled("owners", LABEL, &counts(&self.by_owner));
        }
        if !self.flows.is_empty() {
            text += &format!("\n{}", table(&self.flows, output));
        }
        if self.flows.len() < self.matching {
            let (shown, all) = (self.flows.len(), self.matching);
            text += &format!("The newest {shown} of {all} are shown. --limit N shows more, and --help has filters.\n");
        }
        text + &untracked_note(&self.untracked).unwrap_or_default()
    }
}

fn table(flows: &[Flow], output: Output) -> String {
    let mut table = Table::new(HEADER, output.is_wide());
    flows.iter().for_each(|flow| table.row(row(flow)));
    // An IPv6 address with its port needs up to 47 columns, so only one of the two may fit.
    let note = table.fit(["AGE", "IDLE", "OWNER", "VIP", "STATE"]);
    table.render() + &note.unwrap_or_default()
}

fn fill_text(&Fill { used, capacity }: &Fill) -> String {
    format!("{used} of {capacity} ({:.1}%)", percent(used, capacity))
}

fn counts(counts: &BTreeMap<String, usize>) -> String {
    counts.iter().map(|(name, count)| format!("{name} {count}")).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::output::LINE_MAX;

    #[test]
    fn flow_with_long_ipv6_addresses_fits_the_screen() {
        let address = "[2001:db8:1111:2222:3333:4444:5555:6666]:50000";
        let flow = Flow {
            source: address.parse().unwrap(),
            destination: address.parse().unwrap(),
            protocol: "udp".into(),
            service: "dns".into(),
            backend: "b1".into(),
            pool: "dns".into(),
            path: 1,
            owner: "n1".into(),
            slot: 123,
            state: "udp-stream".into(),
            assured: true,
            idle_s: 0,
            since_s: 12,
            translated_source: address.parse().ok(),
            nodes: vec!["n1".into()],
        };
        let text = table(&[flow], Output::default());
        assert!(text.lines().all(|line| line.len() <= LINE_MAX), "{text}");
        assert!(text.starts_with("PROTO") && text.contains("udp-stream") && text.contains("-o wide"), "{text}");
    }
}
