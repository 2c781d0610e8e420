//! The VIP thread: runs the [`AddressHolder`] state machine, writes held VIPs to the maps, and does ARP and ND I/O.
//!
//! It sleeps until a new view, a frame from a neighbour or a timer wakes it up. It is a thread instead of a tokio task,
//! so that the agent's other work does not delay the first announcement.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam::channel::Sender;
use parking_lot::Mutex;
use redirector_base::clock::{TimeExt as _, timespec};
use redirector_base::error::with_causes;
use redirector_base::net::arp_nd::packet::Mac;
use redirector_base::net::arp_nd::socket::{AddressClaim, Segment};
use redirector_base::real_time::be_real_time;
use redirector_base::{net, worker};
use redirector_config::Config;
use redirector_dataplane::maps::Maps;
use redirector_dataplane::maps::held_vips;
use redirector_dataplane::program::load;
use redirector_ebpf::tables::NodeSet;
use redirector_ebpf::tables::held_vip::{EVICTION_MARK, HeldVip};
use redirector_node::addresses::holder::{AddressHolder, AddressInput, AddressOutput, Claim};
use redirector_node::addresses::liveness::ClusterLiveness;
use redirector_node::addresses::settings::AddressSettings;
use redirector_policy::event::Event;
use redirector_tables::address::mac_bytes;
use redirector_tables::error::MapsError;
use redirector_tables::liveness::LivenessTables as _;
use redirector_types::node::NodeId;
use redirector_types::time::Time;
use rustix::event::{EventfdFlags, PollFd, PollFlags, eventfd, poll};
use tokio::sync::mpsc::error::TryRecvError;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::floating::{self, FloatingSettings, LocalGroup};
use super::foreign;
use super::foreign::ReportedMacs;
use crate::event_log::EventLog;

/// Least time between two new sockets of a failing interface. Closing a packet socket takes many milliseconds.
const REOPEN_INTERVAL: Duration = Duration::from_secs(1);

/// Part of the configuration that the thread needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct VipSettings {
    /// Directory of the pinned maps.
    pub(crate) pins: PathBuf,
    /// The addresses, and their planned holders.
    pub(crate) addresses: AddressSettings,
    /// Interface of each VIP, also of the floating ones.
    pub(crate) interfaces: BTreeMap<IpAddr, String>,
    /// Interfaces on which foreign hosts can be distinguished from members.
    pub(crate) known_interfaces: BTreeSet<String>,
    /// The VIPs of a controller.
    pub(crate) managed: BTreeSet<IpAddr>,
    /// The source addresses of all members.
    pub(super) sources: BTreeSet<IpAddr>,
    /// Interfaces that forward IPv6.
    pub(crate) routers: BTreeSet<String>,
}

impl VipSettings {
    /// Creates the settings from a configuration and the committed plan.
    pub(crate) fn of(config: &Config, committed: &BTreeMap<String, Vec<NodeId>>) -> Self {
        let held = config.vips.iter().filter(|vip| vip.has_holder());
        let names = config.interfaces.iter().map(|interface| &interface.name);
        Self {
            pins: load::directory(&config.node.pin_dir),
            addresses: AddressSettings::of(config, committed),
            interfaces: held.map(|vip| (vip.address.address(), vip.interface_on(config).to_owned())).collect(),
            known_interfaces: foreign::known_interfaces(config),
            managed: config.vips.iter().filter(|vip| vip.is_managed).map(|vip| vip.address.address()).collect(),
            sources: config.members.iter().flat_map(|member| &member.sources).copied().collect(),
            routers: names.filter(|name| net::interface::is_ipv6_router(name)).cloned().collect(),
        }
    }
}

/// This node has acquired or released a VIP.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HolderChange {
    pub(crate) vip: IpAddr,
    /// Whether it is a source address instead of a VIP.
    pub(crate) is_source: bool,
    /// Whether the node holds it now.
    pub(crate) is_held: bool,
    /// Whether it is a temporary holder, in place of a holder that does not respond.
    pub(crate) is_temporary_holder: bool,
    /// Peers that could take no VIP over at that time, since their agents were inactive.
    pub(crate) without_agent: NodeSet,
    /// When, by the monotonic clock.
    pub(crate) at_ms: u64,
}

impl HolderChange {
    pub(crate) fn event(&self) -> Event {
        match (self.is_source, self.is_held) {
            (false, true) => Event::VipAcquired(self.vip),
            (false, false) => Event::VipReleased(self.vip),
            (true, true) => Event::SourceAcquired(self.vip),
            (true, false) => Event::SourceReleased(self.vip),
        }
    }
}

/// The addresses for which other hosts answer.
#[derive(Default)]
pub(super) struct OtherHolders {
    /// Those of hosts outside the cluster, each with the host's MAC address.
    pub(super) foreign: Vec<(IpAddr, Mac)>,
    pub(super) peers: BTreeSet<IpAddr>,
}

/// What the agent sends to the thread.
pub(crate) enum VipInput {
    View(ClusterLiveness),
    Settings(VipSettings, FloatingSettings),
    /// The VIPs of the plan that this node must not hold.
    Unserved(BTreeSet<IpAddr>),
    ReportedMacs(ReportedMacs),
    /// Reads the indices and MAC addresses of the interfaces again, and announces the held VIPs.
    ReopenInterfaces,
    /// Sets up the host for the floating VIPs again.
    RestoreHost,
}

/// Handle to the thread. When the last clone is dropped, the thread ends. The node keeps its VIPs, because XDP still
/// answers for them.
#[derive(Clone)]
pub(crate) struct VipHandle {
    inner: Arc<Inner>,
    pub(super) other_holders: Arc<Mutex<OtherHolders>>,
}

struct Inner {
    inputs: Option<UnboundedSender<VipInput>>,
    wake: Arc<OwnedFd>,
    thread: Option<JoinHandle<()>>,
}

impl VipHandle {
    /// Passes an input to the thread. Returns at once.
    pub(crate) fn send(&self, input: VipInput) {
        if self.inner.inputs.as_ref().is_none_or(|inputs| inputs.send(input).is_err()) {
            tracing::error!("the VIP thread has ended");
        }
        self.inner.wake_thread();
    }
}

impl Inner {
    fn wake_thread(&self) {
        // The counter cannot overflow, because each read resets it.
        let _ = rustix::io::write(&self.wake, &1u64.to_ne_bytes());
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.inputs = None;
        self.wake_thread();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Starts the thread in the caller's network namespace. VIPs that are held stay held until the first view comes.
/// Returns those too, without the source addresses.
pub(super) fn start(
    settings: VipSettings,
    floating: FloatingSettings,
    event_log: EventLog,
    changes: Sender<HolderChange>,
) -> anyhow::Result<(VipHandle, BTreeSet<IpAddr>)> {
    let maps = Maps::open(&settings.pins)?;
    let wake = Arc::new(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?);
    // The receiver of `std::sync::mpsc` spins while a sender is in the middle of a send. At real-time priority, it
    // would starve that sender. The receiver of tokio sleeps.
    let (sender, inputs) = unbounded_channel();
    let mut vip_thread = VipThread::new(settings, maps, event_log, changes)?;
    // The release of one of these is reported as a change, so they are read before any input.
    let VipSettings { interfaces, sources, .. } = &vip_thread.settings;
    let held = vip_thread.holder.held().into_iter();
    let held = held.filter(|vip| interfaces.contains_key(vip) && !sources.contains(vip)).collect();
    vip_thread.configure_floating(floating);
    let woken = wake.clone();
    let other_holders = vip_thread.other_holders.clone();
    let thread = worker::spawn("vip", move || vip_thread.run(inputs, &woken))?;
    let inner = Arc::new(Inner { inputs: Some(sender), wake, thread: Some(thread) });
    Ok((VipHandle { inner, other_holders }, held))
}

struct VipThread {
    holder: AddressHolder,
    settings: VipSettings,
    /// The source addresses, also the removed ones: those are released after the settings have changed.
    sources: BTreeSet<IpAddr>,
    floating: Vec<LocalGroup>,
    maps: Maps,
    segments: BTreeMap<String, Segment>,
    /// Interfaces on which the last frame could not be sent, and when their sockets may be opened again.
    failing: BTreeMap<String, Time>,
    reported: ReportedMacs,
    other_holders: Arc<Mutex<OtherHolders>>,
    event_log: EventLog,
    changes: Sender<HolderChange>,
}

impl VipThread {
    fn new(
        settings: VipSettings,
        maps: Maps,
        event_log: EventLog,
        changes: Sender<HolderChange>,
    ) -> Result<Self, MapsError> {
        let held = held_vips::held_or_evicted(&maps)?;
        let mut vip_thread = Self {
            holder: AddressHolder::new(settings.addresses.clone(), &held, Time::now()),
            sources: settings.sources.clone(),
            settings,
            floating: Vec::new(),
            maps,
            segments: BTreeMap::new(),
            failing: BTreeMap::new(),
            reported: ReportedMacs::default(),
            other_holders: Arc::default(),
            event_log,
            changes,
        };
        for vip in held {
            if !vip_thread.settings.interfaces.contains_key(&vip) {
                held_vips::remove(&mut vip_thread.maps, vip)?;
            }
        }
        vip_thread.open_segments();
        Ok(vip_thread)
    }

    fn run(&mut self, mut inputs: UnboundedReceiver<VipInput>, wake: &OwnedFd) {
        // Clients cannot reach a VIP without a holder, so a takeover must not wait.
        if let Err(error) = be_real_time() {
            tracing::warn!(%error, "VIP thread has no real-time priority: takeovers may take longer");
        }
        loop {
            let is_in_drill = self.maps.liveness.local_status().is_in_drill(Time::now().as_nanos());
            if is_in_drill != self.holder.is_in_drill() {
                self.handle(AddressInput::Drill(is_in_drill));
            }
            loop {
                match inputs.try_recv() {
                    Ok(input) => self.handle_agent_input(input),
                    Err(TryRecvError::Empty) => break,
                    Err(TryRecvError::Disconnected) => return,
                }
            }

            // This thread may stall. A reply that it has not read yet must not count as missing.
            let claims_read_at = Time::now();
            self.read_claims();
            if self.holder.is_floating_round_due(claims_read_at) {
                self.read_evictions();
                self.read_local_checks();
            }
            self.holder.handle(AddressInput::Timeout, claims_read_at);
            self.execute_outputs();

            self.announce();
            *self.other_holders.lock() =
                OtherHolders { foreign: self.holder.foreign_hosts(), peers: self.holder.held_by_peers() };
            self.sleep(wake);
        }
    }

    fn handle_agent_input(&mut self, input: VipInput) {
        match input {
            VipInput::View(view) => {
                if self.holder.view().is_none() {
                    // The first view: the agent has started, so end the startup grace period of the floating VIPs.
                    self.rewrite_held_vips();
                }
                self.handle(AddressInput::View(view));
            }
            VipInput::Settings(settings, floating) if settings == self.settings => self.configure_floating(floating),
            VipInput::Settings(settings, floating) => {
                self.sources.retain(|source| !settings.interfaces.contains_key(source));
                self.sources.extend(&settings.sources);
                self.settings = settings;
                self.open_segments();
                self.configure_floating(floating);
                self.handle(AddressInput::Settings(self.settings.addresses.clone()));
                // A VIP may have moved to another interface, or from the plan to a floating group.
                self.rewrite_held_vips();
            }
            VipInput::Unserved(vips) => self.handle(AddressInput::Unserved(vips)),
            VipInput::ReportedMacs(reported) => self.reported = reported,
            VipInput::ReopenInterfaces => {
                self.open_segments();
                self.rewrite_held_vips();
                self.handle(AddressInput::InterfacesChanged);
            }
            VipInput::RestoreHost => self.set_up_host(),
        }
    }

    fn handle(&mut self, input: AddressInput) {
        self.holder.handle(input, Time::now());
        self.execute_outputs();
    }

    fn execute_outputs(&mut self) {
        while let Some(output) = self.holder.poll_output() {
            match output {
                AddressOutput::SetUpHost => self.set_up_host(),
                AddressOutput::Hold(vip) => {
                    self.hold(vip);
                    self.report(vip, true);
                }
                AddressOutput::Release(vip) => {
                    if let Err(error) = held_vips::remove(&mut self.maps, vip) {
                        tracing::error!("cannot release VIP {vip}: {}", with_causes(&error));
                    }
                    self.report(vip, false);
                }
                AddressOutput::Probe(vip) => self.on_segment("probe for", vip, |segment| segment.probe(vip)),
                AddressOutput::Evict(vip) => {
                    self.on_segment("probe for", vip, |segment| segment.send_marked_probe(vip, EVICTION_MARK))
                }
                AddressOutput::RequestRelease(vip, holder) => {
                    self.on_segment("probe for", vip, |segment| segment.request_release(vip, holder))
                }
            }
        }
    }

    fn configure_floating(&mut self, settings: FloatingSettings) {
        debug_assert!(settings.groups.iter().all(|local| !local.group.vips.is_empty()), "its first VIP names a group");
        self.floating = settings.groups;
        let groups = self.floating.iter().map(|local| local.group.clone()).collect();
        self.handle(AddressInput::FloatingGroups(groups, settings.moves));
    }

    fn set_up_host(&mut self) {
        let now = Time::now();
        let result = floating::set_up_host(&self.settings.pins, &self.floating, self.holder.held_floating());
        self.holder.handle(AddressInput::HostSetUp(result), now);
    }

    fn read_local_checks(&mut self) {
        for local in &self.floating {
            let input = AddressInput::HostEligibility(local.group.vips[0], local.host_eligibility());
            self.holder.handle(input, Time::now());
        }
    }

    fn read_evictions(&mut self) {
        let held = self.holder.held_floating().iter().copied();
        let evicted = held.filter(|vip| held_vips::is_evicted(&self.maps, *vip)).collect();
        self.handle(AddressInput::Evicted(evicted));
    }

    /// Writes the interfaces of all held VIPs to the maps.
    fn rewrite_held_vips(&mut self) {
        // A peer may hold an evicted VIP by now.
        self.read_evictions();
        for vip in self.holder.held() {
            self.hold(vip);
        }
    }

    fn report(&self, vip: IpAddr, is_held: bool) {
        let is_temporary_holder = is_held && self.holder.is_temporary_holder(vip);
        let without_agent = self.holder.view().map(|view| view.without_agent).unwrap_or_default();
        let is_source = self.sources.contains(&vip);
        let change = HolderChange {
            vip,
            is_source,
            is_held,
            is_temporary_holder,
            without_agent,
            at_ms: Time::now().as_millis(),
        };

        let verb = if is_held { "acquired" } else { "released" };
        if is_source {
            tracing::info!(address = %vip, "source address {verb}");
        } else {
            tracing::info!(%vip, "VIP {verb}");
        }
        self.event_log.record(change.event());
        // The agent may be stopping.
        let _ = self.changes.send(change);
    }

    fn hold(&mut self, vip: IpAddr) {
        if let Err(error) = self.write_entry(vip) {
            tracing::error!("cannot hold VIP {vip}: {error:#}");
        }
    }

    fn write_entry(&mut self, vip: IpAddr) -> anyhow::Result<()> {
        let interface = self.settings.interfaces.get(&vip).map_or("", String::as_str);
        let flags = if vip.is_ipv6() && self.settings.routers.contains(interface) { HeldVip::ROUTER } else { 0 };
        Ok(held_vips::write(&mut self.maps, vip, HeldVip(net::interface::index(interface)? | flags))?)
    }

    fn read_claims(&mut self) {
        let mut claims = BTreeSet::new();
        let mut requested = BTreeSet::new();
        for (name, segment) in &self.segments {
            for AddressClaim { address: vip, sender, is_broadcast, is_release_request } in segment.claims() {
                let Some(interface) = self.settings.interfaces.get(&vip) else { continue };
                let is_on_own_interface = interface == name;
                let is_foreign = self.is_foreign(name, sender, vip);
                if !is_release_request {
                    let peer = self.reported.get(&sender).map(|(peer, _)| *peer);
                    claims.insert(Claim { vip, peer, sender, is_foreign, is_on_own_interface, is_broadcast });
                } else if is_on_own_interface && !is_foreign {
                    requested.insert(vip);
                }
            }
        }
        for claim in claims {
            self.handle(AddressInput::Claim(claim));
        }
        for vip in requested {
            self.handle(AddressInput::ReleaseRequested(vip));
        }
    }

    fn is_foreign(&self, interface: &str, mac: Mac, vip: IpAddr) -> bool {
        self.settings.known_interfaces.contains(interface)
            && !foreign::is_holder(&self.maps, &self.reported, mac, vip, self.settings.managed.contains(&vip))
    }

    fn announce(&mut self) {
        for (vip, frame) in self.holder.poll_announcements(Time::now()) {
            self.on_segment("announce", vip, |segment| segment.announce(vip, frame));
        }
    }

    /// Runs `action` on the packet sockets of a VIP's interface, and reopens them after an error. No-op in a drill.
    fn on_segment(&mut self, what: &str, vip: IpAddr, action: impl FnOnce(&mut Segment) -> io::Result<()>) {
        if self.holder.is_in_drill() {
            return;
        }
        let Some(name) = self.settings.interfaces.get(&vip).cloned() else { return };
        let result = if self.segments.contains_key(&name) { Ok(()) } else { self.open_segment(&name) };
        let Err(error) = result.and_then(|()| self.segments.get_mut(&name).map_or(Ok(()), action)) else {
            self.failing.remove(&name);
            return;
        };
        let now = Time::now();
        self.holder.handle(AddressInput::SendFailed(vip), now);
        match self.failing.get(&name) {
            None => tracing::warn!(%vip, interface = name, %error, "cannot {what} the VIP"),
            Some(reopen_at) if now < *reopen_at => return,
            Some(_) => {}
        }
        self.segments.remove(&name);
        self.failing.insert(name, now + REOPEN_INTERVAL);
    }

    fn open_segments(&mut self) {
        let names: BTreeSet<String> = self.settings.interfaces.values().cloned().collect();
        self.segments.clear();
        for name in names {
            if let Err(error) = self.open_segment(&name) {
                tracing::warn!(interface = name, %error, "cannot announce VIPs on this interface yet, will retry");
            }
        }
    }

    fn open_segment(&mut self, name: &str) -> io::Result<()> {
        let index = net::interface::index(name)?;
        let nic = self.maps.ifindex_to_id.get(&index, 0).ok().map(|segment| u32::from(segment.interface()));
        let xdp_interface = nic.map(|nic| self.maps.interfaces.get(nic));
        let xdp_interface = xdp_interface.ok_or_else(|| io::Error::other("XDP is not attached to it"))?;
        let segment = Segment::open(name, mac_bytes(xdp_interface.mac))?;
        segment.ignore_claims_except(&self.settings.interfaces.keys().copied().collect::<Vec<_>>())?;
        for (vip, _) in self.settings.interfaces.iter().filter(|(_, interface)| *interface == name) {
            if let IpAddr::V6(vip) = vip
                && let Err(error) = segment.join(*vip)
            {
                let message = "cannot join the VIP's multicast group: neighbours may not find it";
                tracing::warn!(%vip, interface = name, %error, "{message}");
            }
        }
        self.segments.insert(name.to_owned(), segment);
        Ok(())
    }

    fn sleep(&self, wake: &OwnedFd) {
        let left = self.holder.poll_timeout().map(|at| at - Time::now());
        let sockets = self.segments.values().flat_map(Segment::descriptors);
        let all = std::iter::once(wake.as_fd()).chain(sockets);
        let mut all: Vec<_> = all.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)).collect();
        // Errors need no handling: the caller checks all inputs after each wake-up.
        let _ = poll(&mut all, left.map(timespec).as_ref());
        let _ = rustix::io::read(wake, &mut [0u8; 8]);
    }
}
