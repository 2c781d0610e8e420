//! Prints the routes of flows on the terminal.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;

use super::flow_routes::{Check, FlowRoute, FlowRoutes, count};
use super::maps::Maps;
use crate::testbed::{Lab, binary, vip4};

/// Draws the routes by service, one example, the services, and the packet counters.
pub(super) fn draw(routes: &FlowRoutes, maps: &Maps) {
    for (index, service) in routes.services.iter().enumerate() {
        let flows: Vec<&FlowRoute> = routes.of(index).collect();
        let mode = routes.mode(service);
        let how = if mode == "l2" { "no tunnel".to_owned() } else { mode.to_uppercase() };
        let kind = if service.stateful { "stateful" } else { "stateless" };
        println!("{}  {}  {kind}, {how}: {} flows", service.name, service.vip, flows.len());
        let entered = column("enters", count(flows.iter().map(|route| route.entered())));
        let served = column("owner", count(flows.iter().map(|route| route.served())));
        let backend = column("backend", count(flows.iter().map(|route| route.delivered())));
        let columns = if service.stateful { vec![entered, served, backend] } else { vec![entered, backend] };
        side_by_side(&columns);
        if service.stateful {
            let forwarded = flows.iter().filter(|route| route.entered() != route.served()).count();
            println!("    {forwarded} of them entered at another node than their owner, and were forwarded once");
        }
        println!();
    }
    if let Some(route) = routes.forwarded().next() {
        let (client, vip) = route.flow;
        println!("one of them, as seen on the network\n    {client} to {vip}");
        println!("    c1 → {}, which replies to c1 directly\n", route.observed.hops.join(" → "));
    }
    if let Some(why) = &maps.why {
        println!("`redirector why` for it");
        why.lines().for_each(|line| println!("    {line}"));
        println!();
    }
    println!("`redirector maps services`");
    maps.services.lines().for_each(|line| println!("    {line}"));
    println!("\npackets by reason");
    let nodes: Vec<&String> = maps.counters.keys().collect();
    let reasons = maps.counters.values().flat_map(BTreeMap::keys).collect::<BTreeSet<_>>();
    println!("    {:<24}{}", "", nodes.iter().map(|node| format!("{node:>10}")).collect::<String>());
    for reason in reasons {
        let counts = maps.counters.values().map(|counts| format!("{:>10}", counts.get(reason).unwrap_or(&0)));
        println!("    {reason:<24}{}", counts.collect::<String>());
    }
    println!();
}

pub(super) fn checks(checks: &[Check]) {
    for check in checks {
        println!("{} {}", if check.wrong.is_empty() { "✓" } else { "✗" }, check.what);
        check.wrong.iter().for_each(|wrong| println!("    {wrong}"));
    }
}

/// Starts the console of a kept lab, and prints example commands.
pub(super) fn examples(lab: &Lab) -> Result<()> {
    let name = &lab.topology().name;
    let exec = format!("cargo xtask lab exec --name {name}");
    let program = binary()?;
    let config = lab.config_file("n1");
    println!("\nthe lab `{name}` stays up, and its console is at http://{}/", lab.start_console()?);
    println!("watch it while you try:");
    println!("    {exec} c1 -- curl http://{}/", vip4(1));
    println!("    {exec} n1 -- {} maps slots --watch --config {}", program.display(), config.display());
    println!("    cargo xtask lab fault --name {name} kill n1; cargo xtask lab heal --name {name}");
    println!("    cargo xtask lab down --name {name}");
    Ok(())
}

fn column(title: &str, counts: BTreeMap<String, u64>) -> Vec<String> {
    let rows = counts.into_iter().map(|(name, count)| format!("{name:<4}{count:>5}"));
    std::iter::once(format!("{title:<9}")).chain(rows).collect()
}

/// Prints columns of names and counts, with crossing lines between them.
fn side_by_side(columns: &[Vec<String>]) {
    let height = columns.iter().map(Vec::len).max().unwrap_or(0);
    for row in 0..height {
        let cells: Vec<String> =
            columns.iter().map(|column| format!("{:<9}", column.get(row).map_or("", String::as_str))).collect();
        let joint = match row {
            0 => "      ",
            1 if height == 2 => " ──── ",
            1 => " ─┐┌─ ",
            row if row + 1 == height => " ─┘└─ ",
            _ => " ─┼┼─ ",
        };
        println!("    {}", cells.join(joint).trim_end());
    }
}
