//! Publishes the results: the guide "Benchmarks", its chart, and the figures in the README.
//!
//! The texts here describe the method. Every result comes from a run.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};
use serde_json::Value;
use xtask::user;

use super::overview::{self, Answer};
use super::shape::{self, Figure, Shape, cell, number, text};
use super::table::Table;
use super::{Results, Target, nic};
use crate::bench::run::Run;

pub(super) const PAGE: &str = "redirector/docs/benchmarks.md";
/// The results from which the other files were written.
pub(in crate::bench) const RESULTS: &str = "redirector/docs/benchmarks.json";
const CHART: &str = "redirector/docs/benchmarks.svg";
const README: &str = "README.md";

const BEGIN: &str = "<!-- bench: begin -->\n";
const END: &str = "<!-- bench: end -->";

const INCOMPLETE: &str = "these results lack a part of the default run: publish one without names or filters";

/// Fails if the README has no place for the figures.
pub(in crate::bench) fn check_readme(root: &Path) -> Result<()> {
    readme_with(root, "").map(drop)
}

/// Writes all files, and returns their names.
pub(in crate::bench) fn publish(results: &Results, root: &Path) -> Result<[&'static str; 4]> {
    // After an error, the files must not be of different runs.
    let page = page(results).context(INCOMPLETE)?;
    let chart = nic::chart(results)?;
    let readme = readme_with(root, &readme_block(results).context(INCOMPLETE)?)?;

    results.write(&root.join(RESULTS))?;
    user::write(&root.join(PAGE), &page)?;
    user::write(&root.join(CHART), &chart)?;
    user::write(&root.join(README), &readme)?;
    Ok([RESULTS, PAGE, CHART, README])
}

/// Returns the README with this text between its markers.
fn readme_with(root: &Path, block: &str) -> Result<String> {
    let readme = fs::read_to_string(root.join(README)).context("cannot read README.md")?;
    let missing = || format!("README.md has no place for the figures: add the lines `{}` and `{END}`", BEGIN.trim());
    let (before, rest) = readme.split_once(BEGIN).with_context(missing)?;
    let (_, after) = rest.split_once(END).with_context(missing)?;
    Ok(format!("{before}{BEGIN}{block}{END}{after}"))
}

/// Returns the figures for the README. `None` if the results lack one.
pub(super) fn readme_block(results: &Results) -> Option<String> {
    let Answer { caption, table } = overview::failover(results)?;
    Some(format!(
        "\
A node's CPU time for a frame, in a [model of a NIC]({PAGE}#beside-other-balancers) ({nic_run}):

![CPU time for a frame: Redirector, nftables and plain routing]({CHART})

With DSR, replies bypass the balancer, so compare masquerading with source NAT.

{caption} ({failover_run}):

{table}
The pool change adds a backend before the death. A stateless hash then sends open connections to the wrong backend.
",
        nic_run = origin(results.run_of("nic")),
        failover_run = origin(results.run_of("host-death")),
        table = table.markdown(),
    ))
}

fn origin(run: &Run) -> String {
    format!("commit {}, on {}", run.commit, run.machine)
}

/// Returns the guide. `None` if the results do not answer all three questions.
pub(super) fn page(results: &Results) -> Option<String> {
    let mut sections = vec![
        introduction(results),
        packet_cost(results)?,
        model(results)?,
        comparison(results)?,
        failover(results)?,
        targets(results),
    ];
    sections
        .push("## All figures\n\nSteal is the share of CPU time that the hypervisor gave to other guests.\n".into());
    let measured = shape::ALL.iter().filter(|shape| !results.rows(shape.name).is_empty());
    sections.extend(measured.map(|shape| details(results, shape)));
    sections.push(include_str!("katran.md").into());
    Some(sections.join("\n"))
}

fn introduction(results: &Results) -> String {
    let head = ["measurement", "command", "commit", "date", "machine", "installed peers"];
    let mut runs = Table { keys: head.len(), head: head.map(str::to_owned).into(), rows: Vec::new() };
    for name in results.measurements.keys() {
        let run = results.run_of(name);
        runs.rows.push(vec![
            format!("`{name}`"),
            format!("`{}`", run.command),
            format!("{}, {}", run.commit, run.build),
            run.date.clone(),
            run.machine.clone(),
            run.peers.join(", "),
        ]);
    }
    format!(
        "\
# Benchmarks

<!-- `cargo xtask bench --publish` writes this page. Its texts are in xtask/lab/src/bench/report/. -->

The figures on this page are from the runs below, whose raw results are in [benchmarks.json](benchmarks.json).
[Development](developers/development.md#benchmarks) says how to repeat them, and what else can be measured. Only the
comparison [with Katran](#beside-katran) was made by hand.

{}
All hosts are network namespaces that share the machine's CPUs. No packet crosses a NIC, so compare ratios, not rates.
Every build has the same XDP program. Only the agent is slower in a dev build.

Each ratio is that of two numbers in its table. It is shown as a *tie* if each side won at least a tenth of the rounds.
",
        runs.markdown()
    )
}

fn packet_cost(results: &Results) -> Option<String> {
    let Answer { caption, table } = overview::packet_cost(results)?;
    let table = table.markdown();
    Some(format!(
        "\
## Cost of a packet

{caption}:

{table}
- The times do not include a driver. The stateless packet and the tracked flow leave in an IPIP tunnel.
- The machine's speed varies, so the stateless packet is measured again in each round. A row shows the round with the
  median ratio.
- The ratios vary between machines. One commit had 1.4 for a tracked flow on one virtual machine, and 2.7 on another.
  The likely cause is memory latency, since the ratio is close to 1 with a single flow.
- A flow table starts small, and grows when it fills. A flow that was opened before that needs a second lookup.
- With DSR, a reply costs nothing.
"
    ))
}

fn model(results: &Results) -> Option<String> {
    let Answer { caption, table } = nic::answer(results)?;
    let table = table.markdown();
    let notes: String = results.not_measured("nic").iter().map(|why| format!("- Not measured: {why}.\n")).collect();
    Some(format!(
        "\
## Beside other balancers

Wire-sized frames arrive as XDP frames, in polls of 40. The time runs from the receive ring to a sink behind the transmit
ring, which checks every frame. The kernel's path keeps GRO and TSO. Rows that start with a mode are Redirector's.

{caption}:

{table}
![The times for small packets and for bulk as bars](benchmarks.svg)

- The *lead* is the time of the peer above a row, divided by the row's time.
- A small packet has 100 bytes of payload, and belongs to one of 10,000 flows.
- In bulk, a flow sends 40 frames of 1,514 bytes in a row, the best case for GRO. The time is for one frame. With NAT it is
  a download, and includes one ACK for each train.
- A connection has eight packets. Only the client's five pass DSR and plain routing.
- On 3 nodes, the time is that of all nodes, and the clients' frames arrive at one. It serves established flows from its
  replicas. In the rows with the *hop* it has no lease for that, so two of three frames also pass their owner's driver.
- A veth does not verify checksums, so GRO reads each payload, which it need not do with a NIC. That favours XDP in bulk.
  \"Bulk of small frames\" in [all figures](#all-figures) shows the lead without most of that work.
- Not included: DMA, interrupts, several queues, replication by the agents, and the expiry of flows.
{notes}"
    ))
}

fn comparison(results: &Results) -> Option<String> {
    let Answer { caption, table } = overview::comparison(results)?;
    let table = table.markdown();
    let notes: String = overview::comparison_notes(results).iter().map(|note| format!("- {note}\n")).collect();
    Some(format!(
        "\
## End to end

These rates mostly measure the lab: clients and servers share the CPUs with the balancer, and a veth copies each frame for
XDP, which no NIC does.

{caption}:

{table}
- With DSR, replies bypass the balancer. They pass through source NAT and proxies, so compare those with each other.
- Each balancer is in front of one backend. Only the cluster of three pays for the hop to the owner and for replication.
- All hosts without XDP have TSO and GRO. The switch segments their packets in software, as a NIC would in hardware.
{notes}"
    ))
}

fn failover(results: &Results) -> Option<String> {
    let Answer { caption, table } = overview::failover(results)?;
    let table = table.markdown();
    Some(format!(
        "\
## Failover

{caption}:

{table}
- The holder dies silently: its link stays up. The gap is the longest time without a reply to a UDP stream.
  A TCP connection also waits for its next retransmission.
- Heartbeats of 10 ms are Redirector's `\"fast\"`, and the shortest interval of VRRP.
- The stateless hash is a rule of nftables on every node. It has no state to lose, but HAProxy's connections end with
  their host.
- The last column is one more death, after a third backend was added under the open connections. The hash moves as few
  of them as it can, and these break at once. Redirector keeps them on their backend, also on the next node.
- keepalived with IPVS is not measured. IPVS keeps connections through a pool change in a table, which its sync daemon
  can copy to the other nodes.
"
    ))
}

fn targets(results: &Results) -> String {
    let line = |target: &Target| {
        vec![
            format!("`{}`", target.shape.name),
            target.row.clone(),
            target.figure.label.to_owned(),
            number(target.value),
            target.wanted(),
            if target.is_met() { "met" } else { "**missed**" }.to_owned(),
        ]
    };
    let table = Table {
        keys: 3,
        head: ["measurement", "of", "figure", "result", "target", "verdict"].map(str::to_owned).into(),
        rows: results.targets().iter().map(line).collect(),
    };
    format!("## Targets\n\nA target is a ratio within the run, or a count of zero.\n\n{}", table.markdown())
}

/// Returns the section with all rows of a measurement.
fn details(results: &Results, shape: &Shape) -> String {
    let rows: Vec<&Value> = results.rows(shape.name).iter().filter(|row| row["not_measured"].is_null()).collect();
    let has_value = |figure: &&Figure| rows.iter().any(|row| shape::figure(row, figure.path).is_some());
    let figures: Vec<&Figure> = shape.figures.iter().filter(has_value).collect();
    let line = |row: &&Value| -> Vec<String> {
        let keys = shape.keys.iter().map(|key| text(row, key));
        keys.chain(figures.iter().map(|figure| cell(row, figure.path))).collect()
    };
    let keys = shape.keys.iter().map(|key| key.replace('_', " "));
    let table = Table {
        keys: shape.keys.len(),
        head: keys.chain(figures.iter().map(|figure| figure.label.to_owned())).collect(),
        rows: rows.iter().map(line).collect(),
    };

    let mut section = format!("### {}\n\n`cargo xtask bench {}`. {}\n", shape.title, shape.name, shape.how);
    if !rows.is_empty() {
        section += &format!("\n{}", table.markdown());
    }
    for reason in results.not_measured(shape.name) {
        section += &format!("\nNot measured: {reason}.\n");
    }
    section
}
