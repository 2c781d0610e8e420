//! `get vips`: virtual addresses, the nodes that hold them, and their default actions.

use anyhow::Result;

use crate::api::view::{self, Vip};
use crate::cli::output::{Output, cells, list_cell};
use crate::cli::target::Target;

pub(super) fn show(target: &Target, output: Output) -> Result<()> {
    let mut vips = target.view("/v1/vips", view::vips)?;
    if output.is_table() && !output.is_wide() {
        vips.retain(|vip| vip.source_of.is_none());
    }
    output.list(HEADER, vips, row)
}

const HEADER: &str = "ADDRESS DEFAULT-ACTION [ECHO] HELD CANDIDATES SERVICES [INELIGIBLE]";

fn row(vip: &Vip) -> Vec<String> {
    let holder = vip.floating.as_ref().and_then(|floating| floating.holder.as_deref());
    let held = if vip.is_held { "here" } else { holder.unwrap_or("-") };
    let services = match (&vip.floating, &vip.source_of) {
        (Some(_), _) => "(floating)".to_owned(),
        (None, Some(member)) => format!("(source of {member})"),
        (None, None) => list_cell(&vip.services, ","),
    };
    let ineligible_reasons = vip.floating.iter().flat_map(|floating| &floating.ineligible_reasons);
    let ineligible: Vec<_> = ineligible_reasons.map(|(node, why)| format!("{node}: {why}")).collect();
    let holders = list_cell(&vip.holders, ",");
    cells![vip.address, vip.default_action, vip.icmp_echo, held, holders, services, list_cell(&ineligible, ",")]
}
