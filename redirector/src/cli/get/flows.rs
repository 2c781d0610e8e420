//! `get flows`: the flows that this node tracks, filtered and in pages.

use anyhow::Result;

use crate::api::Client;
use crate::api::view::{Flow, FlowFilter, FlowPage, FlowReader, PAGE_MAX, Source as _};
use crate::cli::output::{Output, cell, cells, counted, duration, yes};
use crate::cli::target::Target;

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Flows {
    #[command(flatten)]
    filter: FlowFilter,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    output: Output,
}

pub(in crate::cli) const HEADER: &str =
    "PROTO CLIENT VIP [SERVICE] [SNAT-SOURCE] BACKEND [PATH] OWNER [SLOT] STATE [ASSURED] IDLE AGE";

impl Flows {
    pub(super) fn run(self) -> Result<()> {
        let (next, untracked) = match self.target.client_without_root()? {
            Some(client) => self.print_from_api(&client)?,
            None => self.print_from_maps()?,
        };
        if let Some(last) = next.filter(|_| self.filter.limit.is_some()) {
            eprintln!("there are more flows: continue with --after {last}");
        }
        if let Some(note) = untracked_note(&untracked) {
            eprintln!("{}", note.trim_end());
        }
        Ok(())
    }

    /// Prints the flows while it reads them. Returns `next` and `untracked`, as in a [`FlowPage`].
    fn print_from_maps(&self) -> Result<(Option<u64>, Vec<String>)> {
        let reader = FlowReader::open(self.target.local_maps()?)?;
        let mut flows = reader.flows(&self.filter)?;
        let mut last = 0;
        let page = flows.by_ref().take(self.filter.limit.unwrap_or(usize::MAX)).map(|(position, flow)| {
            last = position;
            flow
        });
        self.output.list(HEADER, page, row)?;
        Ok((flows.next().map(|_| last), reader.untracked(&self.filter)?))
    }

    /// As [`Flows::print_from_maps`], from as many pages as the limit needs.
    fn print_from_api(&self, client: &Client) -> Result<(Option<u64>, Vec<String>)> {
        let limit = self.filter.limit.unwrap_or(usize::MAX);
        let mut filter = self.filter.clone();
        let mut flows = Vec::new();
        loop {
            filter.limit = Some((limit - flows.len()).min(PAGE_MAX));
            let page: FlowPage = client.get(&format!("/v1/flows?{}", serde_urlencoded::to_string(&filter)?))?;
            flows.extend(page.flows);
            filter.after = page.next;
            if page.next.is_none() || flows.len() >= limit {
                self.output.list(HEADER, flows, row)?;
                return Ok((page.next, page.untracked));
            }
        }
    }
}

pub(in crate::cli) fn row(flow: &Flow) -> Vec<String> {
    let Flow { protocol, source, destination, service, owner, slot, state, assured, .. } = flow;
    let snat = cell(flow.translated_source);
    let backend = format!("{}/{}", flow.pool, flow.backend);
    let path = cell((flow.path != 0).then_some(flow.path));
    let [idle, age] =
        [flow.idle_s, flow.since_s].map(|time| if time == 0 { "0s".into() } else { duration(time * 1000) });
    cells![protocol, source, destination, service, snat, backend, path, owner, slot, state, yes(*assured), idle, age]
}

/// Says why the flows of these services are missing.
pub(in crate::cli) fn untracked_note(services: &[String]) -> Option<String> {
    let count = counted(services.len(), "stateless service");
    (!services.is_empty()).then(|| format!("Flows of {count} are listed only while their pool changes.\n"))
}
