//! `get drains`: draining backends, how many flows are left on them, and for how long. The agent answers.

use anyhow::{Result, bail};
use serde::Serialize;

use super::View;
use crate::agent::{BackendStatus, DrainStatus};
use crate::api::{Answer, Status};
use crate::cli::connect::UNEXPECTED;
use crate::cli::output::{Output, Row, ago, cell};
use crate::cli::target::Target;

#[derive(Serialize)]
struct Drain {
    pool: String,
    name: String,
    #[serde(flatten)]
    status: DrainStatus,
    /// Names of the nodes that have not reported a count.
    #[serde(skip)]
    unreported: Vec<String>,
}

impl Row for Drain {
    const HEADER: &'static str =
        "POOL NAME STATE FLOWS FLOWS-HERE UNREPORTED EMPTY-IN TIMEOUT-IN LEFT-AT-TIMEOUT ACTION";

    fn cells(&self) -> Vec<String> {
        let status = &self.status;
        vec![
            self.pool.clone(),
            self.name.clone(),
            status.state().to_owned(),
            // It is not known before the nodes have counted.
            cell((status.flows > 0 || self.unreported.is_empty()).then_some(status.flows)),
            status.flows_here.to_string(),
            cell((!self.unreported.is_empty()).then(|| self.unreported.join(","))),
            cell(status.empty_in_ms.map(ago)),
            cell(status.timeout_in_ms.map(ago)),
            cell(status.flows_left_at_timeout),
            cell(status.action.as_ref()),
        ]
    }
}

pub(super) fn show(view: &View, target: &Target, output: Output) -> Result<()> {
    let Answer::Backends { backends } = target.status(Status::Backends)? else { bail!(UNEXPECTED) };
    let drain = |backend: BackendStatus| {
        let (pool, name) = view.names.backend(backend.backend);
        let status = backend.drain?;
        let unreported = status.unreported_nodes.iter().map(|id| view.names.node(*id)).collect();
        Some(Drain { pool, name, status, unreported })
    };
    let mut drains: Vec<Drain> = backends.into_iter().filter_map(drain).collect();
    drains.sort_by(|a, b| (&a.pool, &a.name).cmp(&(&b.pool, &b.name)));
    output.list(drains)
}
