//! Asks the kernel for the routes to backends, and notices when they change.
//!
//! The agent polls the routes round-robin. It does not subscribe to changes: with BGP, unrelated ones never stop.

use std::borrow::Cow;
use std::ops::Bound;
use std::path::Path;

use redirector_base::netlink;
use redirector_config::Config;
use redirector_policy::event::Event;
use redirector_tables::desired::routes::{HostNetwork, RouteError, Routes, UnusableReason, order_addresses};
use redirector_tables::desired::{CompileError, DesiredTables};
use redirector_types::net::interface::Interface;
use redirector_types::net::route::Destination;

use super::path_mtus::PathMtus;
use super::saved_sources::SavedSources;

/// Most routes that one check asks for. So a large site does not delay the agent's loop.
const ROUTES_PER_CHECK: usize = 64;

/// A configuration whose paths follow this host's routes.
pub struct Routed<'a> {
    /// The configuration, with the interface, next hop and source of each path.
    pub config: Cow<'a, Config>,
    /// The kernel's routes that it follows.
    pub routes: Routes,
    /// The paths without a usable route.
    pub errors: Vec<RouteError>,
}

/// Compares the routes in the tables with the kernel's.
#[derive(Default)]
pub struct RouteWatch {
    /// The last route that was compared. `None`: the next check begins with the first one.
    last: Option<Destination>,
    /// Whether the tables lack a change of the routes or of their MTUs.
    pub has_changed: bool,
    mtus: PathMtus,
    sources: SavedSources,
}

impl RouteWatch {
    /// Starts with the sources of tunnels that are `present` in the maps, or else in the data directory.
    pub fn new(data_dir: &Path, present: &DesiredTables) -> Self {
        Self { sources: SavedSources::read(data_dir, present), ..Self::default() }
    }

    /// Compares some routes with the kernel's, and learns MTUs. Returns whether the tables must be computed again.
    pub async fn update(&mut self, desired: &DesiredTables, record: impl Fn(Event)) -> bool {
        self.sources.save();
        let has_new_mtu = self.mtus.update(desired, record);
        self.has_changed |= has_new_mtu;
        has_new_mtu || self.compare(&desired.routes).await
    }

    /// Lowers the MTU of the tunnels to other nodes.
    pub fn lower_peer_mtus(&self, desired: &mut DesiredTables) {
        self.mtus.lower_peers(desired);
    }

    /// Notes that the maps have these tables.
    pub fn note_installed(&mut self, desired: &DesiredTables) {
        self.has_changed = false;
        self.sources.note(desired);
    }

    /// Compares the next routes. Returns whether this finds the first change since the tables were written.
    async fn compare(&mut self, routes: &Routes) -> bool {
        if self.has_changed {
            return false;
        }
        let rest = routes.range((self.last.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        let (destinations, known): (Vec<_>, Vec<_>) =
            rest.take(ROUTES_PER_CHECK).map(|(destination, route)| (*destination, *route)).unzip();
        self.last = destinations.last().copied().filter(|_| destinations.len() == ROUTES_PER_CHECK);
        match netlink::look_up_routes(&destinations).await {
            Ok(now) => self.has_changed = now != known,
            Err(error) => tracing::warn!(%error, "cannot check the routes to backends"),
        }
        self.has_changed
    }

    /// Completes the paths of a configuration that replaces the one of `before`.
    pub async fn complete<'a>(
        &'a self,
        config: &'a Config,
        interfaces: &'a [Interface],
        before: &DesiredTables,
    ) -> Result<Routed<'a>, netlink::Error> {
        let network = HostNetwork::new(config, interfaces).with_saved_sources(&self.sources.before_boot);
        let mut routes = Routes::new();
        let mut unknown = Vec::new();
        for destination in network.destinations() {
            match before.routes.get(&destination) {
                Some(route) if !self.has_changed => drop(routes.insert(destination, *route)),
                _ => unknown.push(destination),
            }
        }
        let found = netlink::look_up_routes(&unknown).await?;
        routes.extend(unknown.into_iter().zip(found));
        let (mut config, errors) = network.complete(&routes, &before.registry);
        self.mtus.lower_backends(&mut config, interfaces);
        Ok(Routed { config, routes, errors })
    }
}

/// Returns this host's interfaces, with their addresses in the order of preference.
pub async fn interfaces(config: &Config, before: &DesiredTables) -> Result<Vec<Interface>, netlink::Error> {
    let mut interfaces = netlink::interfaces().await?;
    order_addresses(&mut interfaces, config, before);
    Ok(interfaces)
}

/// Rejects a new path whose route cannot carry its packets. A path without any route is accepted, and `status` names it.
pub fn check(errors: &[RouteError]) -> Result<(), CompileError> {
    match errors.iter().find(|error| error.reason != UnusableReason::NoRoute) {
        Some(error) => Err(CompileError::Route(error.clone())),
        None => Ok(()),
    }
}
