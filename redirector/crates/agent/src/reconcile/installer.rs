//! The data plane of this host: its maps, the tables that they should hold, and its XDP programs.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fs::File;
use std::net::IpAddr;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use redirector_base::bpf::link::Mode;
use redirector_base::clock::TimeExt as _;
use redirector_base::error::with_causes;
use redirector_base::netlink;
use redirector_base::netlink::Neighbour;
use redirector_config::{Config, Prefix, XdpMode};
use redirector_dataplane::bpf::pin_lock;
use redirector_dataplane::flows::resize;
use redirector_dataplane::host_addresses;
use redirector_dataplane::maps::held_vips;
use redirector_dataplane::maps::install::GcStats;
use redirector_dataplane::maps::{Maps, install, overlay};
use redirector_dataplane::network::routes::{RouteWatch, Routed};
use redirector_dataplane::network::{next_hops, routes, stacked};
use redirector_dataplane::program::filter_watch::FilterWatch;
use redirector_dataplane::program::loader::{self, Loader, Timer};
use redirector_dataplane::program::local_clients_watch::LocalClientsWatch;
use redirector_dataplane::program::log::BpfLog;
use redirector_dataplane::program::reattach::Attachments;
use redirector_dataplane::program::shared::ProgramSet;
use redirector_dataplane::program::{attach, host_setup, load, local_clients, offloads};
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::names::kind;
use redirector_node::ownership::reconciler;
use redirector_policy::backend::overlay::Overlay;
use redirector_tables::desired;
use redirector_tables::desired::local_clients::{CLIENT_END, XDP_END};
use redirector_tables::desired::routes::RouteError;
use redirector_tables::desired::{DesiredTables, HostInterface, Links, NextHop, Vlan};
use redirector_tables::scan_result::ScanResult;
use redirector_types::net::interface::Interface;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::new_programs::NewPrograms;
use super::resets::BackendResets;
use crate::error::ApplyError;
use crate::event_log::EventLog;
use crate::event_log::counters::CounterWatch;

/// The agent's handle on the data plane. Maps and programs are pinned, so forwarding continues after it is dropped.
pub(crate) struct DataPlane {
    pub(crate) maps: Maps,
    /// What the maps should hold.
    pub(crate) desired: DesiredTables,
    /// Whether this process has loaded it. If not, it has adopted one that was forwarding.
    pub(crate) is_new: bool,
    /// The shared programs that are known to be loaded.
    programs: ProgramSet,
    /// Whether the last change was written only in part.
    is_incomplete: bool,
    /// Whether the last write of the overlay (the runtime state of backends) has failed.
    is_overlay_incomplete: bool,
    /// The tables of the last configuration that was checked.
    checked: Mutex<Option<Checked>>,
    /// Directory of the pinned maps and programs.
    pub(crate) directory: PathBuf,
    /// Next hops that the kernel does not keep resolved.
    refreshed_by_agent: Vec<NextHop>,
    /// Whether the kernel may have deleted its entries of next hops.
    may_lack_next_hops: bool,
    /// Whether any device has changed since the offloads were checked.
    may_have_offloads: bool,
    routes: RouteWatch,
    pub(crate) host_filter: FilterWatch,
    pub(crate) resets: BackendResets,
    pub(crate) local_clients: LocalClientsWatch,
    attachments: Attachments,
    pub(crate) timer: Timer,
    pub(crate) log: BpfLog,
    /// Lock on `directory`, so that only one agent manages the data plane.
    _lock: File,
}

/// A configuration that this host can run, with its tables and what they were computed from.
struct Checked {
    config: Config,
    links: Links,
    /// Number of changes of the registry.
    registry: u64,
    desired: DesiredTables,
}

/// Computes the desired tables of a configuration that replaces the one of `before`.
fn compile(
    maps: &Maps,
    config: &Config,
    key: [u8; 16],
    links: &Links,
    before: &DesiredTables,
) -> Result<DesiredTables, ApplyError> {
    let desired = desired::compile_after(config, key, links, before)?;
    install::check_limits(&desired)?;
    install::check_map_sizes(maps, &desired)?;
    Ok(desired)
}

/// Returns the interfaces of this host as the desired tables need them.
pub(super) fn links(interfaces: Vec<Interface>) -> Links {
    let link = |interface: &Interface| {
        let vlan = interface.below_vlan(&interfaces).zip(interface.vlan);
        let link = HostInterface {
            index: interface.index,
            mac: interface.mac,
            mtu: interface.mtu,
            addresses: interface.addresses.iter().map(|(address, _)| *address).collect(),
            is_reachable: host_addresses::is_reachable(interface),
            vlan: vlan.map(|(nic, id)| Vlan { nic: nic.name.clone(), id }),
            kernel_tag: interface.vlan.filter(|_| vlan.is_none()),
        };
        (interface.name.clone(), link)
    };
    interfaces.iter().map(link).collect()
}

/// Returns the interfaces that need a program. Several VLANs may share one.
fn nics<'a>(config: &Config, all: &'a [Interface]) -> Vec<(&'a Interface, XdpMode)> {
    let mut nics: Vec<(&Interface, XdpMode)> = Vec::new();
    for configured in &config.interfaces {
        let Some(nic) = all.iter().find(|it| it.name == configured.name).map(|it| it.nic(all)) else { continue };
        match nics.iter_mut().find(|(known, _)| known.index == nic.index) {
            Some((_, mode @ XdpMode::Auto)) => *mode = configured.mode,
            Some(_) => {}
            None => nics.push((nic, configured.mode)),
        }
    }
    if config.node.local_clients {
        let ends = all.iter().filter(|interface| [CLIENT_END, XDP_END].contains(&interface.name.as_str()));
        nics.extend(ends.map(|end| (end, XdpMode::Auto)));
    }
    nics
}

impl DataPlane {
    /// Loads or adopts the data plane, and attaches it. With `committed` state, slots, Maglev entries and the states of
    /// backends in the maps stay until this node learns the current state.
    pub(crate) async fn load(config: &Config, key: [u8; 16], committed: bool) -> Result<Self> {
        let directory = load::prepare(&config.node.pin_dir)?;
        let lock = pin_lock::hold(&directory)?;
        let is_first = std::fs::read_dir(&directory).is_ok_and(|mut pin_dir| pin_dir.next().is_none());
        let loaded = Self::load_locked(config, key, committed, directory, lock).await;
        if loaded.is_err() && is_first {
            // Unused maps would only occupy memory.
            attach::unload(&config.node.pin_dir)?;
        }
        loaded
    }

    /// Changes maps only after all interfaces have accepted a program and the kernel has loaded the data plane's. So if
    /// this fails, a running data plane continues unchanged.
    async fn load_locked(
        config: &Config,
        key: [u8; 16],
        committed: bool,
        directory: PathBuf,
        lock: File,
    ) -> Result<Self> {
        held_vips::note_restart(&directory, config)?;
        let had_maps = directory.join("PROGRAMS").exists();
        resize::set_aside(&directory, config)?;
        let mut opened = load::open(load::OBJECT, &directory, config)?;
        let log = BpfLog::open(&mut opened).context("cannot open the log of the BPF programs")?;
        let mut maps = Maps::open(&directory)?;
        let present = overlay::read_present(&maps)?;
        if config.node.local_clients {
            local_clients::create_veth(&directory).context("cannot set up `local_clients`")?;
        }

        let all = routes::interfaces(config, &present).await?;
        host_addresses::check_interfaces(config, &all)?;
        host_addresses::check_ports(config, &all)?;
        let mut route_watch = RouteWatch::new(&config.node.data_dir, &present);
        let routed = route_watch.complete(config, &all, &present).await?;
        // A route or a bond may have changed since the configuration was committed. That must not stop this node.
        if !committed {
            stacked::check_bonds(config, &all)?;
            routes::check(&routed.errors)?;
        }
        let mut desired = compile(&maps, &routed.config, key, &links(all.clone()), &present)?;

        let mut claim = attach::claim(&directory, &nics(config, &all))?;
        // Only a claim shows the mode, and the mode decides where VLANs are served.
        let mut all = all.clone();
        if claim.mode() == Mode::Generic && stacked::separate_vlans(config, &mut all) {
            drop(claim);
            desired = compile(&maps, &routed.config, key, &links(all.clone()), &present)?;
            let generic: Vec<_> = nics(config, &all).into_iter().map(|(nic, _)| (nic, XdpMode::Generic)).collect();
            claim = attach::claim(&directory, &generic)?;
        }
        desired.routes = routed.routes;
        let wanted = nics(config, &all);
        let is_new = !attach::is_attached(&directory)?;
        // Flows of an earlier configuration may still need programs that this one does not.
        let shared = ProgramSet::installed(&directory) | ProgramSet::needed_by(&desired);
        if is_new && had_maps {
            load::remove_program_array(&directory)?;
            opened = load::open(load::OBJECT, &directory, config)?;
        }

        let mode = claim.mode();
        let mut loader = Loader::new(load::OBJECT, &directory, mode, Some(opened))?;
        let mut programs = Vec::new();
        for (interface, _) in &wanted {
            if interface.name == CLIENT_END {
                // Without a program, a veth does not receive the resets and ICMP errors of its peer's native XDP.
                programs.push((interface.name.clone(), loader.passing()?));
                continue;
            }
            let number = desired.interface_id(&interface.name);
            let number = number.with_context(|| format!("interface {} has no id", interface.name))?;
            programs.push((interface.name.clone(), loader.fast_path(number.into())?));
        }
        let timer = loader.timer()?;
        loader.load(shared)?;

        reconciler::adopt(committed, &mut desired, maps.slots()?, &mut maps.liveness)?;
        reconciler::adopt_overlay(&mut desired, present, Time::now());
        let refreshed_by_agent = next_hops::resolve(&next_hops::added(&BTreeMap::new(), &desired.neighbours)).await;
        next_hops::write_new_macs(&mut maps, &desired, &BTreeMap::new()).await;
        let mut host_filter = FilterWatch::default();
        host_filter.keep(&directory, &desired.host_filter).await;
        host_setup::keep_arp_settings(&directory, &desired.arp_interfaces)?;
        host_setup::keep_route_lookups(&directory, &desired.node.snat_sources)?;
        host_setup::keep_local_vips(&directory, &desired.local_vips())?;

        let pause = resize::move_flows(&directory, &mut maps)?;
        loader.install(shared)?;
        install::install(&mut maps, &desired)?;
        desired.forget_old_names();
        claim.hand_over(&directory, &programs)?;
        if let Some(pause) = pause {
            pause.end(&mut maps)?;
        }

        loader.unpin_outdated()?;
        if !config.node.local_clients {
            local_clients::remove(&directory).context("cannot undo `local_clients`")?;
        }
        attach::detach_others(&directory, &wanted.iter().map(|(interface, _)| *interface).collect::<Vec<_>>())?;
        route_watch.note_installed(&desired);
        let mut data_plane = Self {
            maps,
            desired,
            is_new,
            programs: shared,
            is_incomplete: false,
            is_overlay_incomplete: false,
            checked: Mutex::default(),
            directory,
            refreshed_by_agent,
            may_lack_next_hops: false,
            may_have_offloads: true,
            routes: route_watch,
            host_filter,
            resets: BackendResets::default(),
            local_clients: LocalClientsWatch::default(),
            attachments: Attachments::new(mode, wanted.iter().map(|(interface, _)| *interface)),
            timer,
            log,
            _lock: lock,
        };
        data_plane.keep_offloads();
        data_plane.restore_local_clients().await;
        Ok(data_plane)
    }

    /// Returns this host's interfaces as XDP serves them in its mode.
    async fn host_interfaces(&self, config: &Config) -> Result<Vec<Interface>, netlink::Error> {
        let mut all = routes::interfaces(config, &self.desired).await?;
        if self.mode() == Mode::Generic {
            stacked::separate_vlans(config, &mut all);
        }
        Ok(all)
    }

    /// Computes the desired tables of a configuration, which may replace the present ones.
    pub(crate) async fn compile(&self, config: &Config, key: [u8; 16]) -> Result<DesiredTables, ApplyError> {
        let interfaces = self.host_interfaces(config).await?;
        let Routed { config, routes, .. } = self.routes.complete(config, &interfaces, &self.desired).await?;
        let links = links(interfaces.clone());
        let is_same = |checked: &Checked| {
            checked.registry == self.desired.registry.changes() && checked.links == links && checked.config == *config
        };
        let checked = self.checked.lock().take();
        let desired = match checked.filter(is_same) {
            Some(checked) => checked.desired,
            None => compile(&self.maps, &config, key, &links, &self.desired)?,
        };
        Ok(DesiredTables { routes, ..desired })
    }

    /// Checks that this host can run a configuration. Keeps its tables, since it will probably be committed. The
    /// caller completes the check by loading the returned programs.
    pub(crate) async fn check(&self, config: &Config, key: [u8; 16]) -> Result<NewPrograms, ApplyError> {
        let interfaces = self.host_interfaces(config).await?;
        let config = self.routes.complete(config, &interfaces, &self.desired).await?.config.into_owned();
        let links = links(interfaces);
        let registry = self.desired.registry.changes();
        let desired = compile(&self.maps, &config, key, &links, &self.desired)?;
        let programs = self.new_programs(&desired);
        *self.checked.lock() = Some(Checked { config, links, registry, desired });
        Ok(programs)
    }

    /// Returns the programs that must be loaded before the maps get these tables.
    pub(crate) fn new_programs(&self, next: &DesiredTables) -> NewPrograms {
        let programs = ProgramSet::needed_by(next) - self.programs;
        NewPrograms { programs, directory: self.directory.clone(), mode: self.mode() }
    }

    /// Returns the new paths of a configuration that have no usable route.
    pub(crate) async fn unrouted_paths(&self, config: &Config) -> Result<Vec<RouteError>, netlink::Error> {
        let interfaces = self.host_interfaces(config).await?;
        Ok(self.routes.complete(config, &interfaces, &self.desired).await?.errors)
    }

    /// Compares some routes to backends with the kernel's, and learns their MTUs. Returns whether the tables must be
    /// computed again.
    pub(crate) async fn check_routes(&mut self, event_log: &EventLog) -> bool {
        self.routes.update(&self.desired, |event| event_log.record(event)).await
    }

    /// Records which peers answer heartbeats, and whether this node has left the cluster. Returns whether the tables must
    /// be computed again.
    pub(crate) fn note_membership(&mut self, responding: impl Iterator<Item = NodeId>, has_left: bool) -> bool {
        let mut has_changed = std::mem::replace(&mut self.desired.passes_managed_vips, has_left) != has_left;
        for peer in responding {
            has_changed |= self.desired.starting_peers.remove(&peer);
        }
        let is_stale = has_changed && !self.desired.managed_vips.is_empty();
        self.routes.has_changed |= is_stale;
        is_stale
    }

    /// Returns the addresses of this host that VIPs cover, if the host's interfaces or routes have changed since the tables
    /// were computed: their MAC and IP addresses are in the tables.
    pub(crate) async fn changed_interfaces(&self, config: &Config) -> Result<Option<BTreeSet<Prefix>>, netlink::Error> {
        let all = self.host_interfaces(config).await?;
        let has_new = all.iter().any(|interface| self.attachments.is_new(interface));
        let now = links(all);
        let own = desired::own_addresses(config, &now);
        let known = self.desired.vips.iter().filter(|(_, vip)| vip.id == 0).map(|(address, _)| *address);
        let has_changed = |(name, known): (&String, &HostInterface)| now.get(name).is_some_and(|link| link != known);
        let is_same = known.eq(own.iter().copied()) && !self.desired.host_interfaces.iter().any(has_changed);
        let is_stale = !is_same || has_new || self.routes.has_changed || self.desired.lacks_vlan(&now);
        Ok(is_stale.then_some(own))
    }

    /// Replaces the desired tables, and writes them to the maps. `refreshed_by_agent` are the new next hops that the
    /// kernel does not keep resolved.
    pub(crate) async fn install(
        &mut self,
        mut desired: DesiredTables,
        refreshed_by_agent: Vec<NextHop>,
    ) -> Result<(), ApplyError> {
        // A committed change has loaded them already. But a new address or route can also bring a service into the tables.
        self.new_programs(&desired).load().await?;
        self.programs |= ProgramSet::needed_by(&desired);
        self.routes.lower_peer_mtus(&mut desired);
        next_hops::write_new_macs(&mut self.maps, &desired, &self.desired.neighbours).await;
        let is_used: HashSet<&NextHop> = desired.neighbours.values().collect();
        self.refreshed_by_agent.retain(|hop| is_used.contains(hop));
        self.refreshed_by_agent.extend(refreshed_by_agent);
        self.host_filter.keep(&self.directory, &desired.host_filter).await;
        host_setup::keep_arp_settings(&self.directory, &desired.arp_interfaces)?;
        host_setup::keep_route_lookups(&self.directory, &desired.node.snat_sources)?;
        // Must precede adding a new VIP to `lo`, or local clients would bypass the balancer and reach the local server.
        if desired.local_clients != self.desired.local_clients {
            self.local_clients.keep(&self.directory, desired.local_clients.as_ref()).await;
        }
        // Keep the old VIPs on the host too, since XDP passes their packets up until the maps have changed.
        let local_vips = desired.local_vips();
        let earlier = self.desired.local_vips();
        if !local_vips.is_subset(&earlier) {
            host_setup::keep_local_vips(&self.directory, &(&local_vips | &earlier))?;
        }
        // After a failed write, the content of the maps is unknown.
        let before = if std::mem::replace(&mut self.is_incomplete, true) { None } else { Some(&self.desired) };
        install::install_after(&mut self.maps, &desired, before)?;
        self.is_incomplete = false;
        if !earlier.is_subset(&local_vips) {
            host_setup::keep_local_vips(&self.directory, &local_vips)?;
        }
        desired.forget_old_names();
        next_hops::release(&self.desired.neighbours, &desired.neighbours).await;
        let before = std::mem::replace(&mut self.desired, desired);
        self.resets.start(&self.directory, &self.desired, &before.overlay);
        self.routes.note_installed(&self.desired);
        self.keep_offloads();
        self.read_next_hops().await;
        Ok(())
    }

    /// Writes the overlay's changes since `before`. After a failed write, writes the whole overlay again.
    pub(crate) fn write_overlay(&mut self, before: Option<&Overlay>) {
        if before.is_none() && !self.is_overlay_incomplete {
            return;
        }
        let result = self.try_write_overlay(before.filter(|_| !self.is_overlay_incomplete));
        self.is_overlay_incomplete = result.is_err();
        if let Some(before) = before {
            self.resets.start(&self.directory, &self.desired, before);
        }
        if let Err(error) = result {
            tracing::error!("cannot write the states of backends, will retry: {}", with_causes(&error));
        }
    }

    /// Writes the changes since `before`, or else the whole overlay.
    fn try_write_overlay(&mut self, before: Option<&Overlay>) -> Result<(), ApplyError> {
        // The overlay keeps a service scheduled for a while after it has lost its scheduler. A node that has booted since
        // lacks that program, and would drop the service's SYNs. Loading blocks the agent, but is needed once per boot.
        let missing = ProgramSet::needed_by(&self.desired) - self.programs;
        if !missing.is_empty() {
            loader::add(&self.directory, self.mode(), missing).map_err(Box::new)?;
            self.programs |= missing;
        }
        match before {
            Some(before) => overlay::write_changes(&mut self.maps, &self.desired, before)?,
            None => overlay::write_all(&mut self.maps, &self.desired)?,
        }
        Ok(())
    }

    /// Writes the host filter again if the kernel has lost it.
    pub(crate) async fn check_host_filter(&mut self) {
        self.host_filter.keep(&self.directory, &self.desired.host_filter).await;
    }

    /// Adds what the host lacks of the setup for its own clients.
    pub(super) async fn restore_local_clients(&mut self) {
        self.local_clients.keep(&self.directory, self.desired.local_clients.as_ref()).await;
    }

    /// Adds the VIPs of backends on this node again if the kernel has lost them, and their settings.
    pub(super) fn restore_local_vips(&self) -> Result<(), host_setup::HostSetupError> {
        host_setup::keep_arp_settings(&self.directory, &self.desired.arp_interfaces)?;
        host_setup::keep_route_lookups(&self.directory, &self.desired.node.snat_sources)?;
        let local_vips = self.desired.local_vips();
        // After a failed change, the maps may need more VIPs than these.
        if local_vips.is_empty() || self.is_incomplete {
            return Ok(());
        }
        host_setup::keep_local_vips(&self.directory, &local_vips)
    }

    /// Switches offloads off again after a device has changed, as by `ethtool -K` or by joining a bridge.
    pub(super) fn restore_offloads(&mut self) {
        if self.may_have_offloads {
            self.keep_offloads();
        }
    }

    fn keep_offloads(&mut self) {
        self.may_have_offloads = false;
        let attached: Vec<u32> = self.desired.interfaces.iter().map(|interface| interface.ifindex).collect();
        if let Err(error) = offloads::keep(&self.directory, &attached, self.mode(), |nic| self.desired.has_vlans(nic)) {
            tracing::warn!("cannot check the offloads of the interfaces: {}", with_causes(&error));
        }
    }

    /// Returns the place of an interface in the desired tables, by its ifindex.
    fn interface(&self, index: u32) -> Option<u8> {
        // The list has an empty place for each unused interface id.
        self.desired.interfaces.iter().position(|one| one.ifindex == index && index != 0).map(|place| place as u8)
    }

    /// Records that the kernel may have deleted its entries of next hops. [`Self::read_next_hops`] adds them again.
    pub(crate) fn mark_next_hops_stale(&mut self) {
        self.may_lack_next_hops = true;
    }

    /// Refreshes the next hops that the kernel does not keep resolved.
    pub(crate) async fn refresh_next_hops(&self) {
        for hop in &self.refreshed_by_agent {
            if let Err(error) = netlink::maintain_neighbour(hop.interface, hop.address).await {
                tracing::debug!(next_hop = %hop.address, %error, "cannot refresh the next hop");
            }
        }
    }

    /// Copies the next hops' MAC addresses from the kernel's neighbour table.
    pub(crate) async fn read_next_hops(&mut self) {
        if std::mem::take(&mut self.may_lack_next_hops) {
            self.refreshed_by_agent = next_hops::add_managed(self.desired.neighbours.values()).await;
        }
        next_hops::read(&mut self.maps, &self.desired).await;
    }

    /// Handles a changed entry of the neighbour table.
    pub(crate) fn handle_neighbour(&mut self, neighbour: &Neighbour) {
        next_hops::write_mac(&mut self.maps, &self.desired, neighbour);
    }

    /// Handles a deleted entry of the neighbour table.
    pub(crate) fn neighbour_gone(&mut self, index: u32, address: IpAddr) {
        // The kernel has not resolved this next hop so far.
        self.may_lack_next_hops |= next_hops::is_permanent(&self.maps, &self.desired, index, address);
    }

    /// Checks an interface's program soon: after a change, the driver may no longer run it. Returns the interface's place
    /// in the desired tables.
    pub(crate) fn interface_changed(&mut self, index: u32) -> Option<u8> {
        self.may_have_offloads = true;
        let interface = self.interface(index)?;
        self.attachments.check_soon(index);
        Some(interface)
    }

    /// Returns the names of the interfaces that have the XDP program. A VLAN uses that of its NIC.
    pub(crate) fn nics(&self) -> Vec<String> {
        let nics = self.desired.host_interfaces.iter().filter(|(_, link)| link.vlan.is_none());
        nics.map(|(name, _)| name.clone()).collect()
    }

    /// Returns the XDP mode of all interfaces.
    pub(crate) fn mode(&self) -> Mode {
        self.attachments.mode
    }

    /// Records that an interface is gone. Returns its place in the desired tables.
    pub(crate) fn interface_gone(&mut self, index: u32) -> Option<u8> {
        self.attachments.forget(index);
        self.interface(index)
    }

    /// Attaches the programs of interfaces that were created again. Returns whether there were any.
    pub(crate) async fn attach_new_interfaces(&mut self, event_log: &EventLog) -> Result<bool, netlink::Error> {
        Ok(self.attachments.attach_new(&self.directory, &netlink::interfaces().await?, |event| event_log.record(event)))
    }

    /// Checks whether changed interfaces still run their programs, and attaches the programs again where they do not.
    /// `frames` are the received frames by ifindex.
    pub(crate) async fn check_programs(&mut self, frames: &BTreeMap<u32, u64>, event_log: &EventLog) {
        self.attachments.check(&self.directory, frames, |event| event_log.record(event)).await;
    }

    /// Logs when XDP selects another interface for a peer.
    pub(crate) fn log_reroutes(&self, counters: &mut CounterWatch) {
        for (&node, first) in &self.desired.peers {
            // A peer with only one path cannot be rerouted.
            if self.desired.peer_paths.range((node, 0)..=(node, u8::MAX)).nth(1).is_none() {
                continue;
            }
            // If the map cannot be read, the next check reads it.
            let Ok(selected) = self.maps.peer_egress.get(&u32::from(node.0), 0) else { continue };
            let name = self.desired.registry.name(kind::INTERFACE, selected as u32 + 1).unwrap_or("another interface");
            counters.observe_peer_interface(node, name, selected == u64::from(first.interface));
        }
    }

    /// Logs the errors that XDP has counted.
    pub(crate) fn log_counters(&self, counters: &mut CounterWatch) {
        counters.observe_unknown_heartbeats(self.maps.counters.reason(Reason::HeartbeatBadVersion));
    }

    /// Deletes what the last scan found to be unused. Returns whether fewer paths need checks.
    pub(crate) fn collect_garbage(&mut self, scan: &ScanResult) -> bool {
        let checked = self.desired.watched.len();
        match install::collect_garbage(&mut self.maps, &mut self.desired, scan) {
            Ok(GcStats { deleted: 0, released: 0 }) => {}
            Ok(done) => tracing::debug!(flows = done.deleted, ids = done.released, "garbage collected"),
            Err(error) => tracing::error!("garbage collection failed, will retry: {}", with_causes(&error)),
        }
        self.desired.watched.len() < checked
    }
}
