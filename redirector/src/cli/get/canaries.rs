//! `get canaries`: both sides of each canary.

use anyhow::Result;

use crate::api::view::{self, Canary};
use crate::cli::output::{Output, cell, text_table};
use crate::cli::target::Target;

const HEADER: &str = "SERVICE SIDE POOL SHARE CLIENTS HEALTHY FLOWS PACKETS";

pub(super) fn show(target: &Target, output: Output) -> Result<()> {
    let canaries = target.view("/v1/canaries", view::canaries)?;
    output.one(&canaries, || text_table(HEADER, canaries.iter().flat_map(rows).collect()))
}

fn rows(canary: &Canary) -> [Vec<String>; 2] {
    canary.sides().map(|(name, side)| {
        vec![
            canary.service.clone(),
            name.to_owned(),
            side.pool.clone(),
            format!("{}%", side.share),
            cell((name == "canary" && !canary.clients.is_empty()).then(|| canary.clients.join(","))),
            format!("{}/{}", side.healthy_backends, side.backends),
            side.flows.to_string(),
            side.packets.to_string(),
        ]
    })
}
