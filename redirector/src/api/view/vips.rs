//! Virtual addresses, the nodes that hold them, and their default actions.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;

use redirector_agent::request::NodesStatus;
use redirector_config::{ConfigVersion, Prefix};
use redirector_dataplane::host_addresses::decide_advertise;
use redirector_dataplane::maps::{Maps, held_vips};
use redirector_ebpf::packet::Address;
use redirector_ebpf::tables::Vip as MapVip;
use redirector_ebpf::tables::service::unmatched::PASS;
use redirector_policy::vip_plan::{self, HolderPlan};
use redirector_tables::address::{self, ip};
use redirector_tables::error::MapsError;
use redirector_tables::liveness::LivenessTables as _;
use redirector_types::node::NodeId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::names::{echo, unmatched};
use super::services::all_entries;
use super::{FloatingVip, Source, entries_of, floating_vips};
use crate::api::Problem;
use crate::api::inspect::{Inspected, Inspection};

/// A virtual address, or a prefix of them.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Vip {
    pub address: String,
    pub default_action: String,
    pub icmp_echo: String,
    /// Whether this node answers ARP or neighbour discovery for it.
    pub is_held: bool,
    /// The nodes that answer ARP or neighbour discovery for it. There are several only during a fault.
    #[serde(default)]
    pub held_by: Vec<String>,
    /// If no node is known to hold it: why nodes that may hold it have not responded, by their names.
    #[serde(default)]
    pub missing_nodes: BTreeMap<String, String>,
    /// Nodes that should hold it, best first. Empty if no node holds it, or if no configuration was given. A floating
    /// VIP has its present holder first.
    pub holders: Vec<String>,
    pub services: Vec<String>,
    /// `None` unless it is a floating VIP.
    pub floating: Option<FloatingVip>,
    /// The member whose source address it is, for pools in mode `snat`.
    pub source_of: Option<String>,
}

/// Returns the VIPs, and asks the other nodes which ones they hold.
pub(crate) fn vips(source: &dyn Source) -> Result<Vec<Vip>, Problem> {
    let local = source.local_maps()?;
    let mut vips = vips_of_this_node(source)?;
    if vips.iter().all(|vip| vip.holders.is_empty() && vip.source_of.is_none()) {
        return Ok(vips);
    }

    // A dead node delays the response, and holds nothing. So it is only asked if a VIP seems to have no holder.
    let alive = local.maps.liveness.alive();
    let (live_peers, other_peers): (Vec<_>, Vec<_>) = local.peers()?.into_iter().partition(|id| alive.is_alive(id.0));
    add_holders(&mut vips, &Inspection::HeldVips.ask(source, &local.names, &live_peers));
    if vips.iter().any(|vip| !vip.holders.is_empty() && vip.held_by.is_empty()) {
        add_holders(&mut vips, &Inspection::HeldVips.ask(source, &local.names, &other_peers));
    }
    Ok(vips)
}

fn add_holders(vips: &mut [Vip], held: &Inspected<BTreeSet<IpAddr>>) {
    for vip in vips {
        let Ok(address) = vip.address.parse::<IpAddr>() else { continue };
        let holders = held.responses.iter().filter(|(_, addresses)| addresses.contains(&address));
        vip.held_by.extend(holders.map(|(node, _)| node.clone()));

        let candidates = held.missing_nodes.iter().filter(|(node, _)| vip.holders.contains(node));
        vip.missing_nodes.extend(candidates.map(|(node, reason)| (node.clone(), reason.clone())));
        if !vip.held_by.is_empty() {
            vip.missing_nodes.clear();
        }
    }
}

/// As [`vips`], but `held_by` has only this node.
pub(super) fn vips_of_this_node(source: &dyn Source) -> Result<Vec<Vip>, Problem> {
    let local = source.local_maps()?;
    let held = held_vips::held(&local.maps)?;
    let plan = planned_holders(source)?;
    let mut services: HashMap<u32, BTreeSet<String>> = HashMap::new();
    for (key, _, service) in all_entries(&local.maps)? {
        services.entry(key.vip).or_default().insert(local.names.service(service.id));
    }
    let entries = vips_in_maps(&local.maps)?;
    // A floating VIP passes its packets to the kernel. If no VIP does that, the request to all peers is skipped.
    let mut floating = if entries.values().any(|entry| entry.id != 0 && entry.unmatched == PASS) {
        floating_vips(source, &local)?
    } else {
        HashMap::new()
    };

    let mut vips = Vec::new();
    for (address, entry) in entries {
        let single = address.is_single().then(|| address.address());
        let (floating, floating_holders) = single.and_then(|vip| floating.remove(&vip)).unzip();
        let member = single.and_then(|vip| local.node.snat_sources.member_of(&address::address(vip), vip.is_ipv6()));
        let planned = single.and_then(|vip| plan.get(&vip)).into_iter().flatten();
        let is_held = single.is_some_and(|vip| held.contains(&vip));
        vips.push(Vip {
            address: address.to_string(),
            default_action: unmatched(entry.unmatched).to_owned(),
            icmp_echo: echo(entry.echo).to_owned(),
            is_held,
            held_by: is_held.then(|| local.names.node(NodeId(local.node.id))).into_iter().collect(),
            missing_nodes: BTreeMap::new(),
            holders: floating_holders.unwrap_or_else(|| planned.map(|node| local.names.node(*node)).collect()),
            services: services.remove(&entry.id).unwrap_or_default().into_iter().collect(),
            floating,
            source_of: member.map(|member| local.names.node(NodeId(member))),
        });
    }
    Ok(vips)
}

/// Returns the planned holders: from the agent, or from the configuration if the agent does not respond.
pub(crate) fn planned_holders(source: &dyn Source) -> Result<HolderPlan, Problem> {
    match source.status_soon::<NodesStatus>() {
        Some(NodesStatus { consensus: Some(consensus), .. }) if consensus.version != ConfigVersion::NONE => {
            Ok(consensus.vips.into_iter().filter_map(|(vip, holders)| Some((vip.parse().ok()?, holders))).collect())
        }
        _ => {
            let Some(mut config) = source.config()? else { return Ok(HolderPlan::new()) };
            decide_advertise(&mut config, &[]);
            Ok(vip_plan::of(&config))
        }
    }
}

/// Returns all VIPs and prefixes of VIPs, in order.
pub(crate) fn vips_in_maps(maps: &Maps) -> Result<BTreeMap<Prefix, MapVip>, MapsError> {
    let mut vips = BTreeMap::new();
    for (word, vip) in entries_of(maps.vips4.iter(), "VIPS4")? {
        vips.insert(IpAddr::from(word.to_ne_bytes()).into(), vip);
    }
    for (address, vip) in entries_of(maps.vips6.iter(), "VIPS6")? {
        vips.insert(ip(&address, true).into(), vip);
    }
    for (key, vip) in entries_of(maps.prefixes4.iter(), "VIP_PREFIXES4")? {
        vips.insert(Prefix::around(IpAddr::from(key.data().to_ne_bytes()), key.prefix_len() as u8), vip);
    }
    for (key, vip) in entries_of(maps.prefixes6.iter(), "VIP_PREFIXES6")? {
        vips.insert(Prefix::around(ip(&Address { words: key.data() }, true), key.prefix_len() as u8), vip);
    }
    Ok(vips)
}
