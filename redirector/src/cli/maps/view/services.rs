//! `maps services`: each service with its backends and their paths below it.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use anyhow::{Result, ensure};
use redirector_base::clock::TimeExt as _;
use redirector_config::CanaryShare;
use redirector_policy::backend::record::BackendPhase;
use redirector_status::service_state::ServiceState;
use serde::Serialize;

use super::{Earlier, Options, Origin, View};
use crate::api::view::{CanaryRule, LocalMaps, Path, Service, services_in_maps};
use crate::cli::endpoint::{Endpoint, with_ports};
use crate::cli::maps::backend::{self, JoinedBackend, is_unresolved};
use crate::cli::output::{Output, Table, bytes, cell, cells, count, counted};

/// Ranges of ports that a service shows without `-o wide`.
const RANGES_SHOWN: usize = 2;

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Services {
    /// Show only this service, or the services of this pool or VIP.
    #[arg(value_name = "NAME")]
    only: Option<String>,
    #[command(flatten)]
    options: Options,
}

#[derive(Serialize)]
struct ServicesView {
    #[serde(flatten)]
    origin: Origin,
    services: Vec<Service>,
    backends: Vec<JoinedBackend>,
}

/// Connections, packets and bytes.
type Counters = [u64; 3];

impl Services {
    pub(in crate::cli::maps) fn run(self) -> Result<()> {
        self.options.show(|local| self.read(local))
    }

    fn read(&self, local: &LocalMaps) -> Result<ServicesView> {
        let mut backends = backend::read_all(local)?;
        let mut services = services_in_maps(&local.maps, &local.names)?;
        if let Some(only) = &self.only {
            services.retain(|service| service.name == *only || service.pool == *only || has_vip(service, only));
            let pools: Vec<&String> = services.iter().flat_map(pools_of).chain([only]).collect();
            backends.retain(|joined| pools.contains(&&joined.backend.pool));
            ensure!(
                !services.is_empty() || !backends.is_empty(),
                "there is no service, pool or VIP {only}: `redirector maps services` shows all"
            );
        }
        let pools = by_pool(&backends);
        for service in &mut services {
            let mut pool = pools.get(&service.pool).copied().into_iter().flatten();
            // The maps do not show which backends pass their checks in panic mode.
            service.is_up = Some(service.is_panic_mode || pool.any(|backend| serves(backend, service)));
        }
        Ok(ServicesView { origin: Origin::read(local), services, backends })
    }
}

fn has_vip(service: &Service, wanted: &str) -> bool {
    Endpoint::parse(wanted).zip(Endpoint::parse(&service.vip)).is_some_and(|(wanted, vip)| wanted.overlaps(&vip))
}

fn pools_of(service: &Service) -> impl Iterator<Item = &String> {
    [&service.pool].into_iter().chain(service.canary.as_ref().map(|canary| &canary.pool))
}

fn by_pool(backends: &[JoinedBackend]) -> BTreeMap<&String, &[JoinedBackend]> {
    let pools = backends.chunk_by(|one, next| one.backend.pool == next.backend.pool);
    pools.map(|pool| (&pool[0].backend.pool, pool)).collect()
}

fn serves(JoinedBackend { backend, closed_services, .. }: &JoinedBackend, service: &Service) -> bool {
    backend.state == BackendPhase::Alive && backend.entries > 0 && !closed_services.contains(&service.name)
}

impl View for ServicesView {
    fn text(&self, output: Output, earlier: Option<&Earlier<Self>>) -> String {
        let Self { origin, services, backends } = self;
        let heading =
            format!("{origin}: {}, {}\n", counted(services.len(), "service"), counted(backends.len(), "backend"));
        if services.is_empty() && backends.is_empty() {
            return heading;
        }
        let (counters, [connections, packets, size]) = match earlier {
            None => (self.counters(), ["CONNS", "PACKETS", "BYTES"]),
            Some(earlier) => (self.rates(earlier), ["CONN/S", "PKT/S", "BYTES/S"]),
        };
        let is_wide = output.is_wide();
        let header = format!("NAME ADDRESS MODE SCHEDULER STATE WEIGHT SHARE [FLOWS] {connections} {packets} {size}");
        let mut tree = Tree { table: Table::new(&header, is_wide), counters, is_wide };
        tree.add_all(self);
        let note = tree.table.fit([size, connections, "SHARE", packets, "MODE"]);
        heading + &tree.table.render() + &note.unwrap_or_default()
    }
}

impl ServicesView {
    /// Returns the counters of all services, backends and paths, by their names.
    fn counters(&self) -> HashMap<String, Counters> {
        let mut all = HashMap::new();
        for service in &self.services {
            all.insert(service.name.clone(), [service.connections.unwrap_or(0), service.packets, service.bytes]);
        }
        for JoinedBackend { backend, path, .. } in &self.backends {
            all.insert(backend.full_name(), [backend.connections, backend.packets, backend.bytes]);
            all.extend(path.iter().map(|path| (path_name(path), [0, path.packets, path.bytes])));
        }
        all
    }

    /// As [`Self::counters`], per second.
    fn rates(&self, earlier: &Earlier<Self>) -> HashMap<String, Counters> {
        let seconds = earlier.read_at.elapsed().as_secs_f64();
        let before = earlier.view.counters();
        let rates = self.counters().into_iter().map(|(name, now)| {
            let before = before.get(&name).unwrap_or(&now);
            (name, std::array::from_fn(|at| (now[at].saturating_sub(before[at]) as f64 / seconds).round() as u64))
        });
        rates.collect()
    }
}

/// The table while it is filled.
struct Tree {
    table: Table,
    counters: HashMap<String, Counters>,
    is_wide: bool,
}

impl Tree {
    fn add_all(&mut self, view: &ServicesView) {
        let pools = by_pool(&view.backends);
        let mut unlisted = pools.clone();
        let mut has_shared_pool = false;
        for service in &view.services {
            self.add_service(service, pools.get(&service.pool).copied().unwrap_or_default());
            for (pool, backends) in pools_of(service).filter_map(|pool| pools.get_key_value(pool)) {
                backends.iter().for_each(|backend| self.add_backend(backend));
                has_shared_pool |= unlisted.remove(pool).is_none();
            }
        }
        for (pool, backends) in unlisted {
            self.table.text(format!("pool {pool}: a backup, or unused"));
            backends.iter().for_each(|backend| self.add_backend(backend));
        }
        if has_shared_pool {
            self.table.text("The counters of a backend are those of all its services together.");
        }
        // A node that only holds replicas has flows but no connections, which looks like a fault.
        if self.is_wide {
            self.table.text("FLOWS includes replicas of peers' flows. The other counters are only this node's.");
        }
    }

    fn add_service(&mut self, service: &Service, backends: &[JoinedBackend]) {
        let Service { name, vip, protocol, ports, scheduler, .. } = service;
        let address = match ports.len() {
            0 => vip.clone(),
            ranges if ranges <= RANGES_SHOWN || self.is_wide => with_ports(vip, ports.join(",")),
            _ => with_ports(vip, ports[..RANGES_SHOWN].join(",") + ",…"),
        };
        // The modes differ if some backends run on nodes.
        let modes: BTreeSet<&str> = backends.iter().filter_map(|backend| Some(&*backend.path.first()?.mode)).collect();
        let unusual_tracking = match (protocol == "tcp", service.stateful) {
            (true, false) => " stateless",
            (false, true) => " stateful",
            _ => "",
        };
        let mode = Vec::from_iter(modes).join("/") + unusual_tracking;
        let state = ServiceState::on_node(service.is_up, service.is_panic_mode).as_str();
        let row = cells![name, format!("{protocol} {address}"), mode.trim(), scheduler, state, "", "", ""];
        self.add_row(row, name, service.connections.is_some());
        if let Some(CanaryRule { pool, share_parts, clients }) = &service.canary {
            let share = CanaryShare(*share_parts);
            let listed = if clients.is_empty() { "" } else { ", and those of listed clients" };
            self.table.text(format!("     canary: pool {pool} gets {share} of the new flows{listed}"));
        }
    }

    /// Adds a backend. Its only path is part of its row, unless the table is wide.
    fn add_backend(&mut self, JoinedBackend { backend, endpoint, closed_services, path: paths, .. }: &JoinedBackend) {
        let (mode, listed_paths) = match &paths[..] {
            [only] if !self.is_wide => (mode_and_interface(only), &[][..]),
            all => (cell(all.first().map(|path| &path.mode)), all),
        };
        let name = backend.full_name();
        let mut row = cells![format!("  -> {name}"), cell(endpoint.as_ref()), mode, "", backend.state];
        row.extend([cell(backend.weight), format!("{:.1}%", backend.share), count(backend.flows as u64)]);
        self.add_row(row, &name, true);

        let in_use = paths.iter().find(|path| path.alive).map(|path| path.rank);
        for path @ Path { rank, next_hop, .. } in listed_paths {
            let state = match (path.alive, path.has_carrier) {
                _ if in_use == Some(*rank) => "in-use",
                (true, _) => "alive",
                (false, true) => "down",
                (false, false) => "no-carrier",
            };
            let mode = mode_and_interface(path);
            let row = cells![format!("       path {rank}"), format!("via {next_hop}"), mode, "", state, "", "", ""];
            self.add_row(row, &path_name(path), false);
        }
        for path in paths.iter().filter(|path| is_unresolved(path)) {
            self.table.text(format!("       the MAC address of {} is unresolved", path.next_hop));
        }
        if !closed_services.is_empty() {
            self.table.text(format!("       down for {}", closed_services.join(", ")));
        }
    }

    /// Completes a row with the counters of the object `name`.
    fn add_row(&mut self, mut row: Vec<String>, name: &str, has_connections: bool) {
        let [connections, packets, size] = self.counters[name];
        row.extend([if has_connections { count(connections) } else { String::new() }, count(packets), bytes(size)]);
        self.table.row(row);
    }
}

fn path_name(path: &Path) -> String {
    format!("{}/{}/{}", path.pool, path.backend, path.rank)
}

fn mode_and_interface(path: &Path) -> String {
    let vlan = path.vlan.map(|vlan| format!(".{vlan}")).unwrap_or_default();
    format!("{} {}{vlan}", path.mode, path.interface)
}
