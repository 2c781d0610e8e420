//! VIPs: which node holds each one, and how the network learns about it.
//!
//! ```text
//!                      committed members and VIPs ─► plan
//!                                                     │
//! liveness: views ─►   VipHandle  ─► thread: machine ─┴─► HELD4, HELD6 (XDP answers ARP and ND)
//!                                       ▲    │
//!                       replies to probes    └─► announcements, probes (packet sockets)
//!      eligibility ─► Vips::view ─► routes, for BIRD or FRR
//! ```
//!
//! How the agent uses it:
//!
//! - [`Vips::start`] after the data plane is attached,
//! - [`Vips::view`] when the alive nodes, the peers' views or this node's eligibility change, *before* the peers learn
//!   about that eligibility,
//! - [`Vips::configure`] after each applied configuration,
//! - [`Vips::end`] when the agent stops.
//!
//! The liveness thread sends its views directly to a [`VipHandle`], which is faster. If the agent is killed, VIPs and
//! routes stay as they are.
//!
//! [`floating`] VIPs have a state machine of their own, on the same thread.
//!
//! This module never decides which node is alive.

pub(crate) mod floating;
mod foreign;
mod thread;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use crossbeam::channel::{Receiver, unbounded};
use floating::eviction_watcher::EvictionWatcher;
use floating::{FloatingSettings, LocalChecks, LocalGroup};
pub(crate) use foreign::ReportedMacs;
use redirector_base::breaker::{Breaker, Breakers, Policy};
use redirector_base::error::with_causes;
use redirector_base::net;
use redirector_config::{Config, Prefix};
use redirector_dataplane::network::own_addresses::OwnAddresses;
use redirector_dataplane::network::vip_routes;
use redirector_dataplane::program::host_setup;
use redirector_health::backend::probe::Prober;
use redirector_health::host::interfaces::InterfaceStates;
use redirector_node::addresses::floating::HostEligibility;
use redirector_node::addresses::liveness::{ClusterLiveness, Eligibility};
use redirector_policy::event::Event;
use redirector_policy::state::ClusterState;
use redirector_status::problem::ClusterProblem;
use redirector_tables::desired;

use crate::event_log::EventLog;
use crate::hooks::Eligibilities;
pub(crate) use thread::{HolderChange, VipHandle, VipInput, VipSettings};

/// Circuit breaker for the kernel's routing table. It is checked every few seconds, and when the alive nodes change.
const ROUTING: Policy = Policy {
    failures: 3,
    window: Duration::from_secs(60),
    timeout: Duration::from_secs(4),
    call_timeout: Duration::from_secs(10),
};

/// All VIPs of a node.
pub(crate) struct Vips {
    handle: VipHandle,
    changes: Receiver<HolderChange>,
    held_at_start: BTreeSet<IpAddr>,
    /// Whether the interface of each VIP with a holder has a carrier. `None` until the interfaces are read.
    carriers: BTreeMap<IpAddr, Option<bool>>,
    routed: BTreeSet<Prefix>,
    /// The routed VIPs that have no route, since their services are down.
    withdrawn: BTreeSet<Prefix>,
    /// The VIPs that this node neither holds nor announces.
    unserved: BTreeSet<Prefix>,
    view: ClusterLiveness,
    reported: ReportedMacs,
    routing: Arc<Breaker>,
    /// Whether the kernel may have routes to VIPs.
    announces: bool,
    local_checks: LocalChecks,
    floating: Vec<LocalGroup>,
    eviction_watcher: EvictionWatcher,
    own_addresses: OwnAddresses,
    /// Whether the last attempt to join the multicast groups has failed.
    lacks_groups: bool,
}

impl Vips {
    /// Starts with a configuration whose data plane is attached. Needs a tokio runtime.
    pub(crate) fn start(config: &Config, breakers: &Breakers, event_log: EventLog) -> Result<Self> {
        let (changed, changes) = unbounded();
        let settings = VipSettings::of(config, &BTreeMap::new());
        let mut local_checks = LocalChecks::new(&settings.pins);
        let floating = local_checks.configure(config, &[]);
        let carriers = carriers(&settings, None);
        let (handle, held_at_start) =
            thread::start(settings, FloatingSettings { groups: floating.clone(), moves: None }, event_log, changed)
                .context("cannot start the VIP thread")?;
        let routing = breakers.breaker("routing", ROUTING);
        let routed = vip_routes::announced(config);
        Ok(Self {
            handle,
            changes,
            held_at_start,
            carriers,
            routed,
            withdrawn: BTreeSet::new(),
            unserved: BTreeSet::new(),
            view: ClusterLiveness::default(),
            reported: ReportedMacs::default(),
            routing,
            // A killed agent leaves its routes in the kernel.
            announces: true,
            local_checks,
            floating,
            eviction_watcher: EvictionWatcher::new(&config.node.pin_dir),
            own_addresses: OwnAddresses::default(),
            lacks_groups: false,
        })
    }

    /// Returns a handle to the thread that holds VIPs.
    pub(crate) fn handle(&self) -> VipHandle {
        self.handle.clone()
    }

    /// Returns what runs the probes of floating VIPs.
    pub(crate) fn prober(&self) -> &Prober {
        &self.local_checks.prober
    }

    /// Returns the VIPs that this node has acquired or released since the last call, in order.
    pub(crate) fn changes(&self) -> impl Iterator<Item = HolderChange> {
        self.changes.try_iter()
    }

    /// Returns the VIPs that this node held before the first of the [changes](Self::changes).
    pub(crate) fn held_at_start(&self) -> &BTreeSet<IpAddr> {
        &self.held_at_start
    }

    /// Returns whether this host could hold each VIP, by its carriers and local checks.
    pub(crate) fn eligibilities(&self) -> Eligibilities {
        let by_carrier = |carrier: &Option<bool>| match carrier {
            Some(true) => HostEligibility::Eligible,
            Some(false) => HostEligibility::Ineligible,
            None => HostEligibility::Pending,
        };
        let mut all: Eligibilities = self.carriers.iter().map(|(vip, carrier)| (*vip, by_carrier(carrier))).collect();
        for local in &self.floating {
            let of_group = local.eligibility_as_standby();
            for vip in &local.group.vips {
                if all.get(vip) == Some(&HostEligibility::Eligible) {
                    all.insert(*vip, of_group);
                }
            }
        }
        all
    }

    /// Names the VIPs for which a host outside the cluster answers.
    pub(crate) fn conflicts(&self) -> Vec<ClusterProblem> {
        let mut hosts = self.handle.other_holders.lock().foreign.clone();
        // A peer may have answered before its first report. It reports a conflict with its own address itself.
        hosts.retain(|(_, mac)| !self.reported.contains_key(mac));
        hosts.into_iter().map(|(vip, mac)| foreign::conflict(vip, mac)).collect()
    }

    /// Returns the addresses for which a peer has just answered.
    pub(crate) fn held_by_peers(&self) -> BTreeSet<IpAddr> {
        self.handle.other_holders.lock().peers.clone()
    }

    /// Sets the MAC addresses of the peers.
    pub(crate) fn set_reported_macs(&mut self, reported: ReportedMacs) {
        if reported != self.reported {
            self.reported.clone_from(&reported);
            self.handle.send(VipInput::ReportedMacs(reported));
        }
    }

    /// Updates what this node knows about the cluster. A draining node withdraws its routes at once, because the routes
    /// of the other nodes already exist.
    pub(crate) async fn view(&mut self, view: ClusterLiveness) {
        self.view.clone_from(&view);
        self.handle.send(VipInput::View(view));
        self.update_routes().await;
    }

    /// Withdraws the routes of VIPs that ask for it while their services are down, and restores the others.
    pub(crate) async fn update_withdrawn_routes(
        &mut self,
        config: &Config,
        down_services: &BTreeSet<String>,
        event_log: &EventLog,
    ) {
        let withdrawn = vip_routes::withdrawn(config, down_services);
        if withdrawn == self.withdrawn {
            return;
        }
        for &vip in withdrawn.symmetric_difference(&self.withdrawn) {
            let event = if withdrawn.contains(&vip) { Event::RouteWithdrawn(vip) } else { Event::RouteRestored(vip) };
            event_log.record(event);
        }
        self.withdrawn = withdrawn;
        self.update_routes().await;
    }

    /// Sets the addresses that this node neither holds nor announces.
    pub(crate) async fn set_unserved(&mut self, unserved: BTreeSet<Prefix>) {
        self.handle.send(VipInput::Unserved(unserved.iter().map(|vip| vip.address()).collect()));
        self.unserved = unserved;
        self.update_routes().await;
    }

    /// Returns the groups of floating VIPs, with their local checks.
    pub(crate) fn floating_groups(&self) -> &[LocalGroup] {
        &self.floating
    }

    /// Applies a configuration, the committed plan and moves, and the state of the interfaces.
    pub(crate) async fn configure(
        &mut self,
        config: &Config,
        committed: Option<&ClusterState>,
        links: Option<&InterfaceStates>,
    ) {
        self.floating = self.local_checks.configure(config, links.map_or(&[], |links| &links.without_carrier));
        if !self.floating.is_empty() {
            self.eviction_watcher.keep_running();
        }
        let no_plan = BTreeMap::new();
        let moves = committed.map(|state| state.vip_moves.clone());
        let settings = VipSettings::of(config, committed.map_or(&no_plan, |state| &state.vips));
        self.carriers = carriers(&settings, links);
        self.join_groups(&settings);
        self.handle.send(VipInput::Settings(settings, FloatingSettings { groups: self.floating.clone(), moves }));
        self.routed = vip_routes::announced(config);
        self.update_routes().await;
    }

    /// Adds the floating VIPs and the routes again that another program has removed.
    pub(crate) async fn restore(&mut self) {
        if !self.floating.is_empty() {
            self.handle.send(VipInput::RestoreHost);
            self.eviction_watcher.keep_running();
        }
        if self.announces {
            self.update_routes().await;
        }
    }

    /// Keeps this host in the multicast groups of all IPv6 VIPs with a holder. Without that, a switch with MLD snooping
    /// sends no solicitations to a holder whose agent is dead.
    fn join_groups(&mut self, settings: &VipSettings) {
        let mut indices = BTreeMap::new();
        let mut groups = BTreeSet::new();
        for (vip, name) in &settings.interfaces {
            if let IpAddr::V6(vip) = vip
                && let Some(index) = *indices.entry(name).or_insert_with(|| net::interface::index(name).ok())
            {
                groups.insert((index, *vip));
            }
        }
        let result = host_setup::keep_multicast_groups(&settings.pins, &groups);
        let had_failed = std::mem::replace(&mut self.lacks_groups, result.is_err());
        if !had_failed && let Err(error) = result {
            tracing::warn!("cannot join the multicast groups of VIPs, will retry: {}", with_causes(&error));
        }
    }

    /// Announces this host's addresses and its VIPs again if an interface has another MAC address, or was created again.
    /// The maps must have `interfaces`.
    pub(crate) fn announce_on_changed_interfaces(&mut self, interfaces: &desired::Links, links: &InterfaceStates) {
        if self.own_addresses.update(interfaces, &links.without_carrier) {
            self.handle.send(VipInput::ReopenInterfaces);
        }
    }

    /// Announces the held VIPs, since neighbours may have another MAC address for them.
    pub(crate) fn announce_again(&self) {
        self.handle.send(VipInput::ReopenInterfaces);
    }

    /// Stops, and withdraws the routes unless this node is the last to serve. The node keeps its VIPs, because XDP
    /// still answers for them.
    pub(crate) async fn end(mut self) {
        // Otherwise no node would have a route: a syncing peer announces none until this agent is back, since XDP still
        // replies to that peer's heartbeats.
        if self.view.is_last_to_serve() {
            if self.announces {
                tracing::warn!("keeping the routes to VIPs: no other node serves");
            }
            return;
        }
        self.view.eligibility = Eligibility::Ineligible;
        self.update_routes().await;
    }

    /// Returns whether the kernel may have routes to VIPs.
    pub(crate) fn announces(&self) -> bool {
        self.announces
    }

    async fn update_routes(&mut self) {
        // Before the first view, the routes of the previous agent stay. Otherwise every start would make them flap.
        if self.view.members.is_empty() {
            return;
        }
        let mut wanted = if self.view.should_serve() { &self.routed - &self.withdrawn } else { BTreeSet::new() };
        wanted.retain(|vip| !self.unserved.contains(vip));
        // Set before the call and cleared only after a success, since a failed update may leave routes behind.
        self.announces |= !wanted.is_empty();
        let permit = match self.routing.acquire() {
            Ok(permit) => permit,
            Err(open) => return tracing::debug!(%open, "VIP route update skipped: circuit breaker is open"),
        };
        let held = vip_routes::replace_all(&wanted).await;
        permit.report_result(&held);
        match held {
            Ok((0, 0)) => {}
            Ok((added, removed)) => tracing::info!(added, removed, "routes to VIPs changed"),
            Err(error) => return tracing::error!("cannot update the routes to VIPs: {}", with_causes(&error)),
        }
        self.announces = !wanted.is_empty();
    }
}

/// Returns whether the interface of each VIP has a carrier, if that is known.
fn carriers(settings: &VipSettings, links: Option<&InterfaceStates>) -> BTreeMap<IpAddr, Option<bool>> {
    let vips = settings.interfaces.iter().filter(|(vip, _)| !settings.sources.contains(vip));
    vips.map(|(vip, interface)| (*vip, links.map(|links| !links.without_carrier.contains(interface)))).collect()
}
