//! `get flows`: the flows of the whole cluster, filtered and in pages.

use std::iter;

use anyhow::Result;
use redirector_config::Prefix;

use crate::api::view::{self, Flow, FlowFilter, FlowPage, FlowReader, PAGE_MAX, Source as _};
use crate::cli::endpoint::Endpoint;
use crate::cli::output::{Output, cell, cells, counted, duration, warn_missing, yes};
use crate::cli::target::Target;

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Flows {
    /// Show only flows of the client with this address, or of the clients in this prefix.
    #[arg(value_name = "CLIENT", value_parser = client, conflicts_with = "source")]
    client: Option<Prefix>,
    #[command(flatten)]
    filter: FlowFilter,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    output: Output,
}

pub(in crate::cli) const HEADER: &str =
    "PROTO CLIENT VIP [SERVICE] [SNAT-SOURCE] BACKEND [PATH] STATE OWNER [SLOT] [NODES] [ASSURED] IDLE AGE";

fn client(text: &str) -> Result<Prefix, &'static str> {
    match Endpoint::parse(text) {
        Some(Endpoint { prefix, ports: None }) => Ok(prefix),
        _ => Err("write an address or a prefix without a port, such as `198.51.100.7` or `2001:db8::/32`"),
    }
}

impl Flows {
    pub(super) fn run(mut self) -> Result<()> {
        self.filter.source = self.filter.source.or(self.client);
        let untracked = if self.needs_pages()? { self.print_pages()? } else { self.print_from_maps()? };
        if let Some(note) = untracked_note(&untracked) {
            eprintln!("{}", note.trim_end());
        }
        Ok(())
    }

    /// Each page costs a scan of the flow tables. A node without peers has nothing to merge, so one scan is enough there.
    fn needs_pages(&self) -> Result<bool> {
        if self.filter.limit.is_some() || self.filter.after.is_some() || self.target.client_without_root()?.is_some() {
            return Ok(true);
        }
        Ok(!self.target.local_maps()?.peers()?.is_empty())
    }

    /// Prints the flows while it reads them. Returns the stateless services that the filter includes.
    fn print_from_maps(&self) -> Result<Vec<String>> {
        let reader = FlowReader::open(self.target.local_maps()?)?;
        self.output.list(HEADER, reader.flows(&self.filter)?, row)?;
        Ok(reader.untracked(&self.filter)?)
    }

    /// As [`Flows::print_from_maps`], from as many pages as the limit needs.
    fn print_pages(&self) -> Result<Vec<String>> {
        let mut remaining = self.filter.limit.unwrap_or(usize::MAX);
        let FlowPage { flows, mut next, untracked, mut missing_nodes } = self.page(self.filter.after, remaining)?;
        remaining -= flows.len();

        let mut outcome = Ok(());
        let further_pages = iter::from_fn(|| {
            let after = next.filter(|_| remaining > 0)?;
            let mut page = self.page(Some(after), remaining).map_err(|error| outcome = Err(error)).ok()?;
            next = page.next;
            remaining -= page.flows.len();
            missing_nodes.append(&mut page.missing_nodes);
            Some(page.flows)
        });
        self.output.list(HEADER, flows.into_iter().chain(further_pages.flatten()), row)?;
        outcome?;

        warn_missing(&missing_nodes);
        if let Some(last) = next.filter(|_| remaining == 0) {
            eprintln!("there are more flows: continue with --after {last}");
        }
        Ok(untracked)
    }

    fn page(&self, after: Option<u64>, limit: usize) -> Result<FlowPage> {
        let filter = FlowFilter { after, limit: Some(limit.min(PAGE_MAX)), ..self.filter.clone() };
        let path = format!("/v1/flows?{}", serde_urlencoded::to_string(&filter)?);
        self.target.view(&path, |source| view::flow_page(source, &filter))
    }
}

pub(in crate::cli) fn row(flow: &Flow) -> Vec<String> {
    let Flow { protocol, source, destination, service, owner, slot, state, .. } = flow;
    let snat = cell(flow.translated_source);
    let backend = format!("{}/{}", flow.pool, flow.backend);
    let path = cell((flow.path != 0).then_some(flow.path));
    let nodes = flow.nodes.join(",");
    let assured = yes(flow.assured);
    let [idle, age] =
        [flow.idle_s, flow.since_s].map(|time| if time == 0 { "0s".into() } else { duration(time * 1000) });
    cells![protocol, source, destination, service, snat, backend, path, state, owner, slot, nodes, assured, idle, age]
}

/// Says why the flows of these services are missing.
pub(in crate::cli) fn untracked_note(services: &[String]) -> Option<String> {
    let count = counted(services.len(), "stateless service");
    (!services.is_empty()).then(|| format!("Flows of {count} are listed only while their pool changes.\n"))
}
