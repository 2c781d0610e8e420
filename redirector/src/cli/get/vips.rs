//! `get vips`: virtual addresses, the nodes that hold them, and their default actions.

use anyhow::Result;

use crate::api::view::{self, Vip};
use crate::cli::output::{Output, cells, list_cell, warn_missing};
use crate::cli::target::Target;

pub(super) fn show(target: &Target, output: Output) -> Result<()> {
    let mut vips = target.view("/v1/vips", view::vips)?;
    if output.is_table() && !output.is_wide() {
        vips.retain(|vip| vip.source_of.is_none());
    }
    let missing_nodes = vips.iter().flat_map(|vip| vip.missing_nodes.clone()).collect();
    output.list(HEADER, vips, row)?;
    warn_missing(&missing_nodes);
    Ok(())
}

const HEADER: &str = "ADDRESS HOLDER CANDIDATES DEFAULT-ACTION [ECHO] SERVICES [INELIGIBLE]";

fn row(vip: &Vip) -> Vec<String> {
    let services = match (&vip.floating, &vip.source_of) {
        (Some(_), _) => "(floating)".to_owned(),
        (None, Some(member)) => format!("(source of {member})"),
        (None, None) => list_cell(&vip.services, ","),
    };
    let ineligible_reasons = vip.floating.iter().flat_map(|floating| &floating.ineligible_reasons);
    let ineligible: Vec<_> = ineligible_reasons.map(|(node, why)| format!("{node}: {why}")).collect();
    let candidates = list_cell(&vip.holders, ",");
    cells![
        vip.address,
        holder(vip),
        candidates,
        vip.default_action,
        vip.icmp_echo,
        services,
        list_cell(&ineligible, ",")
    ]
}

fn holder(vip: &Vip) -> String {
    if !vip.held_by.is_empty() {
        return vip.held_by.join(",");
    }
    if !vip.missing_nodes.is_empty() {
        return "unknown".to_owned();
    }
    if vip.holders.is_empty() { "(routed)" } else { "none" }.to_owned()
}
