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
use redirector_types::node::NodeId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::names::{echo, unmatched};
use super::services::all_entries;
use super::{FloatingVip, Source, entries_of, floating_vips};
use crate::api::Problem;

/// A virtual address, or a prefix of them.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Vip {
    pub address: String,
    pub default_action: String,
    pub icmp_echo: String,
    /// Whether this node answers ARP or neighbour discovery for it.
    pub is_held: bool,
    /// Nodes that should hold it, best first. Empty if no node holds it, or if no configuration was given. A floating
    /// VIP has its present holder first.
    pub holders: Vec<String>,
    pub services: Vec<String>,
    /// `None` unless it is a floating VIP.
    pub floating: Option<FloatingVip>,
    /// The member whose source address it is, for pools in mode `snat`.
    pub source_of: Option<String>,
}

pub(crate) fn vips(source: &dyn Source) -> Result<Vec<Vip>, Problem> {
    let local = source.local_maps()?;
    let held = held_vips::held(&local.maps)?;
    let plan = holders(source)?;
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
        vips.push(Vip {
            address: address.to_string(),
            default_action: unmatched(entry.unmatched).to_owned(),
            icmp_echo: echo(entry.echo).to_owned(),
            is_held: single.is_some_and(|vip| held.contains(&vip)),
            holders: floating_holders.unwrap_or_else(|| planned.map(|node| local.names.node(*node)).collect()),
            services: services.remove(&entry.id).unwrap_or_default().into_iter().collect(),
            floating,
            source_of: member.map(|member| local.names.node(NodeId(member))),
        });
    }
    Ok(vips)
}

/// Returns the planned holders: from the agent, or from the configuration if the agent does not respond.
fn holders(source: &dyn Source) -> Result<HolderPlan, Problem> {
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
