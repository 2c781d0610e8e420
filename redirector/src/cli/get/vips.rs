//! `get vips`: virtual addresses, the nodes that hold them, and their default actions.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;

use redirector_ebpf::packet::Address;
use redirector_ebpf::tables::Vip as Line;
use serde::Serialize;

use super::{View, all, ranges};
use crate::api::{Answer, Status};
use crate::cli::output::{Output, Row, echo, unmatched};
use crate::cli::target::Target;
use crate::config::Prefix;
use crate::dataplane::maps::address::ip;
use crate::dataplane::maps::{Maps, MapsError};
use crate::vip;
use crate::vip::plan::{self, HolderPlan};

#[derive(Serialize)]
pub(super) struct Vip {
    address: Prefix,
    default_action: &'static str,
    icmp_echo: &'static str,
    /// Whether this node answers ARP or neighbour discovery for it.
    is_held: bool,
    /// Nodes that should hold it, best first. Empty if no node holds it, or if no configuration was given.
    holders: Vec<String>,
    services: Vec<String>,
}

impl Row for Vip {
    const HEADER: &'static str = "ADDRESS DEFAULT-ACTION ECHO HELD HOLDERS SERVICES";

    fn cells(&self) -> Vec<String> {
        let list = |names: &[String]| if names.is_empty() { "-".to_owned() } else { names.join(",") };
        let held = if self.is_held { "here" } else { "-" };
        let (plan, services) = (list(&self.holders), list(&self.services));
        vec![
            self.address.to_string(),
            self.default_action.to_owned(),
            self.icmp_echo.to_owned(),
            held.to_owned(),
            plan,
            services,
        ]
    }
}

/// Shows all VIPs.
pub(super) fn show(view: &View, target: &Target, output: Output) -> anyhow::Result<()> {
    let (held, plan) = (vip::held(&view.maps)?, holders(target)?);
    let ranks = |address: IpAddr| plan.get(&address).into_iter().flatten().map(|node| view.names.node(*node)).collect();
    let mut services: HashMap<u32, BTreeSet<String>> = HashMap::new();
    let single = all(view.maps.services.iter(), "SERVICES")?.into_iter().map(|(key, line)| (key.vip, line.id));
    for (vip, service) in single.chain(ranges(&view.maps)?.into_iter().map(|(key, _, line)| (key.vip, line.id))) {
        services.entry(vip).or_default().insert(view.names.service(service));
    }
    let row = |(address, line): (Prefix, Line)| Vip {
        address,
        default_action: unmatched(line.unmatched),
        icmp_echo: echo(line.echo),
        is_held: address.is_single() && held.contains(&address.address()),
        holders: if address.is_single() { ranks(address.address()) } else { Vec::new() },
        services: services.remove(&line.id).unwrap_or_default().into_iter().collect(),
    };
    output.list(lines(&view.maps)?.into_iter().map(row))
}

/// Returns the planned holders: from the agent, or from the configuration if the agent does not answer.
fn holders(target: &Target) -> anyhow::Result<HolderPlan> {
    match target.status_soon(Status::Nodes) {
        Some(Answer::Nodes { consensus: Some(consensus), .. }) if consensus.version != 0 => {
            Ok(consensus.vips.into_iter().filter_map(|(vip, holders)| Some((vip.parse().ok()?, holders))).collect())
        }
        _ => Ok(target.config()?.map(|config| plan::of(&config)).unwrap_or_default()),
    }
}

/// Returns all VIPs and prefixes of VIPs, in order.
pub(crate) fn lines(maps: &Maps) -> Result<BTreeMap<Prefix, Line>, MapsError> {
    let v4 = |word: u32| IpAddr::from(word.to_ne_bytes());
    let v6 = |words: [u32; 4]| ip(&Address { words }, true);
    let mut lines = BTreeMap::new();
    lines.extend(all(maps.vips4.iter(), "VIPS4")?.into_iter().map(|(word, line)| (v4(word).into(), line)));
    lines.extend(all(maps.vips6.iter(), "VIPS6")?.into_iter().map(|(key, line)| (ip(&key, true).into(), line)));
    let prefix = |address, bits: u32| Prefix::around(address, bits.min(128) as u8);
    let prefixes4 = all(maps.prefixes4.iter(), "VIP_PREFIXES4")?;
    lines.extend(prefixes4.into_iter().map(|(key, line)| (prefix(v4(key.data()), key.prefix_len()), line)));
    let prefixes6 = all(maps.prefixes6.iter(), "VIP_PREFIXES6")?;
    lines.extend(prefixes6.into_iter().map(|(key, line)| (prefix(v6(key.data()), key.prefix_len()), line)));
    Ok(lines)
}
