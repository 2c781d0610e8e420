//! `/metrics`: renders the API's views (`api::view`) for Prometheus. Each scrape reads them once; nothing is kept here.

mod cluster;
mod encoder;
mod host;
mod traffic;

use std::fmt;
use std::time::Duration;

use anyhow::Context as _;
use encoder::Encoder;
use prometheus_client::collector::Collector;
pub(super) use prometheus_client::encoding::prometheus_text::CONTENT_TYPE;
use prometheus_client::encoding::{DescriptorEncoder, prometheus_text};
use prometheus_client::registry::Registry;
use redirector_status::snapshot::NodeSnapshot;
use serde::Deserialize;

use super::Problem;
use super::view::{self, Source};

#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ScrapeOptions {
    omit: Option<Omit>,
}

/// Series that a large site can leave out, to limit cardinality.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Omit {
    /// Those of each path.
    Paths,
    /// Those of each backend and each path.
    Backends,
}

/// The views of one scrape. A witness has only the first three.
#[derive(Debug, Default)]
pub(super) struct Views {
    nodes: Vec<view::Node>,
    breakers: Vec<view::BreakerStatus>,
    certificate_expires_at_s: Option<u64>,
    summary: Option<view::Summary>,
    services: Vec<view::Service>,
    vips: Vec<view::Vip>,
    backends: Vec<view::Backend>,
    paths: Vec<view::Path>,
    owners: Vec<view::Owner>,
    stats: Option<view::Stats>,
    health: Option<view::HealthStatus>,
    replication: Option<view::Replication>,
    failovers: Option<view::FailoverTimes>,
    options: ScrapeOptions,
    /// Age of the agent's cached state, if the agent was too busy to respond.
    pub(super) age: Option<Duration>,
}

impl Views {
    /// Reads the views. Those that need the agent are missing if it has no response.
    pub(super) fn read(source: &dyn Source, is_witness: bool, options: ScrapeOptions) -> Result<Self, Problem> {
        let breakers = view::breakers(source).unwrap_or_default();
        if is_witness {
            let certificate_expires_at_s =
                source.status::<NodeSnapshot>().ok().and_then(|snapshot| snapshot.certificate_expires_at_s);
            return Ok(Self { nodes: view::nodes(source)?, breakers, certificate_expires_at_s, ..Self::default() });
        }
        let view::Survey { summary, nodes, services, vips, backends } = view::survey(source)?;
        Ok(Self {
            nodes,
            breakers,
            certificate_expires_at_s: summary.certificate_expires_at_s,
            summary: Some(summary),
            services,
            vips,
            backends,
            paths: if options.omit.is_none() { view::paths(source, &view::PoolFilter::ALL)? } else { Vec::new() },
            owners: view::owners(source)?,
            stats: Some(view::stats(source)?),
            health: view::health(source).ok(),
            replication: view::replication(source).ok(),
            failovers: view::failovers(source).ok(),
            options,
            age: None,
        })
    }

    /// Returns the metrics in Prometheus's text format.
    pub(super) fn encode(self) -> Result<String, Problem> {
        let mut registry = Registry::with_prefix("redirector");
        let mut text = String::new();
        registry.register_collector(Box::new(self));
        prometheus_text::encode(&mut text, &registry).context("cannot encode the metrics")?;
        Ok(text)
    }

    fn own(&self) -> Option<&view::Node> {
        self.nodes.iter().find(|node| node.is_self)
    }
}

impl Collector for Views {
    fn encode(&self, encoder: DescriptorEncoder) -> fmt::Result {
        let out = &mut Encoder(encoder);
        host::agent(out, self)?;
        host::health(out, self.health.as_ref())?;
        host::breakers(out, &self.breakers)?;
        cluster::summary(out, self.summary.as_ref())?;
        cluster::nodes(out, &self.nodes)?;
        cluster::heartbeats(out, self)?;
        cluster::slots(out, &self.owners)?;
        let consensus = self.own().and_then(|own| own.consensus.as_deref());
        cluster::consensus(out, consensus)?;
        cluster::upgrade(out, consensus.map(|status| &status.upgrade))?;
        cluster::replication(out, self)?;
        cluster::failovers(out, self.failovers.as_ref())?;
        cluster::groups(out, self.summary.as_ref().map_or(&[], |summary| &summary.groups))?;
        traffic::packets(out, self.stats.as_ref())?;
        traffic::services(out, &self.services)?;
        traffic::canaries(out, self.summary.as_ref().map_or(&[], |summary| &summary.canaries))?;
        traffic::vips(out, &self.vips)?;
        traffic::pools(out, &self.backends)?;
        if self.options.omit != Some(Omit::Backends) {
            traffic::backends(out, &self.backends)?;
        }
        traffic::paths(out, &self.paths)
    }
}
