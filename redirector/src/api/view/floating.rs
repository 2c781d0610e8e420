//! The view of floating VIPs, whose packets go to their holder's own network stack, as with keepalived. Their
//! holder is not planned in advance, so this view asks all nodes.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

use redirector_agent::request::floating::FloatingStatus;
use redirector_dataplane::maps::{Maps, held_vips};
use redirector_node::addresses::floating::FloatingGroup;
use redirector_types::node::NodeId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{LocalMaps, Source};
use crate::api::Problem;

const NO_AGENT: &str = "its agent does not respond";

/// Where a floating VIP is.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct FloatingVip {
    /// The node that holds it. `None` if no node that responds does.
    pub holder: Option<String>,
    /// The VIPs that move together, this one included.
    pub group: Vec<String>,
    /// Why nodes of its list would not take it now, by their names.
    pub ineligible_reasons: BTreeMap<String, String>,
}

/// Returns each floating VIP with the names of its nodes: the holder first, then the others in their order.
pub(crate) fn floating_vips(
    source: &dyn Source,
    LocalMaps { maps, names, node, .. }: &LocalMaps,
) -> Result<HashMap<IpAddr, (FloatingVip, Vec<String>)>, Problem> {
    let me = NodeId(node.id);
    let reports = reports(source, maps, me)?;
    let mut vips = HashMap::new();
    for FloatingStatus { group, .. } in reports.get(&me).into_iter().flatten() {
        let mut holder = None;
        let mut ineligible_reasons = BTreeMap::new();
        for node in &group.nodes {
            // A VIP is in only one group, so the first VIP identifies the group.
            let status =
                reports.get(node).into_iter().flatten().find(|status| status.group.vips.first() == group.vips.first());
            if status.is_some_and(|status| status.is_held) {
                holder.get_or_insert(node);
            }
            let reason = status.map_or_else(|| Some(NO_AGENT.to_owned()), |status| status.ineligible_reason.clone());
            ineligible_reasons.extend(reason.map(|reason| (names.node(*node), reason)));
        }

        let vip = FloatingVip {
            holder: holder.map(|node| names.node(*node)),
            group: group.vips.iter().map(IpAddr::to_string).collect(),
            ineligible_reasons,
        };
        let nodes = holder.into_iter().chain(group.nodes.iter().filter(|node| Some(*node) != holder));
        let nodes: Vec<String> = nodes.map(|node| names.node(*node)).collect();
        vips.extend(group.vips.iter().map(|address| (*address, (vip.clone(), nodes.clone()))));
    }
    Ok(vips)
}

/// Returns the VIP groups as each node reports them. Without the agent, only this node's file and maps are known.
fn reports(source: &dyn Source, maps: &Maps, me: NodeId) -> Result<HashMap<NodeId, Vec<FloatingStatus>>, Problem> {
    let Some(groups) = source.status_soon::<Vec<FloatingStatus>>() else {
        let held = held_vips::held(maps)?;
        let groups = source.config()?.map(|config| FloatingGroup::of(&config)).unwrap_or_default();
        let statuses = groups.into_iter().map(|group| FloatingStatus {
            passes_checks: None,
            is_held: group.vips.iter().any(|vip| held.contains(vip)),
            ineligible_reason: Some(NO_AGENT.to_owned()),
            group,
        });
        return Ok([(me, statuses.collect())].into());
    };
    let peers =
        if groups.is_empty() { Vec::new() } else { source.ask_peers::<Vec<FloatingStatus>>().unwrap_or_default() };
    let mut reports = HashMap::from([(me, groups)]);
    for peer in peers {
        if let Ok(groups) = peer.response {
            reports.insert(peer.node, groups);
        }
    }
    Ok(reports)
}
