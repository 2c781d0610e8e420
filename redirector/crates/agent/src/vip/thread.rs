//! Thread that executes the actions of the VIP state machine: it writes maps and sends and receives frames.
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

use redirector_base::clock::{TimeExt as _, timespec};
use redirector_base::error::with_causes;
use redirector_base::event_log::EventLog;
use redirector_base::net::arp_nd::socket::Segment;
use redirector_base::real_time::be_real_time;
use redirector_base::{net, worker};
use redirector_config::Config;
use redirector_dataplane::maps::{Maps, written};
use redirector_dataplane::program::load;
use redirector_ebpf::tables::NodeSet;
use redirector_ebpf::tables::held_vip::{EVICTION_MARK, HeldVip};
use redirector_node::addresses::announcements::{AnnouncementSchedule, Repetition};
use redirector_node::addresses::election::{Timing, VipAction, VipStateMachine};
use redirector_node::addresses::liveness::{ClusterLiveness, Eligibility};
use redirector_node::addresses::watch::HolderWatch;
use redirector_policy::event::Event;
use redirector_policy::vip_plan;
use redirector_policy::vip_plan::HolderPlan;
use redirector_tables::address::{address, mac_bytes};
use redirector_tables::error::MapsError;
use redirector_tables::liveness::LivenessTables as _;
use redirector_types::node::NodeId;
use redirector_types::time::Time;
use rustix::event::{EventfdFlags, PollFd, PollFlags, eventfd, poll};
use tokio::sync::mpsc::error::TryRecvError;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::floating::{FloatingHolder, FloatingSettings};
use super::foreign::{self, ForeignClaims};
use super::held_vips;
use crate::history::log;

/// Least time between two new sockets of a failing interface. Closing a packet socket takes many milliseconds.
const REOPEN_INTERVAL: Duration = Duration::from_secs(1);

/// Part of the configuration that the thread needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VipSettings {
    /// Id of this node.
    pub me: NodeId,
    /// Directory of the pinned maps.
    pub pins: PathBuf,
    /// Plan of VIP holders.
    pub plan: HolderPlan,
    /// Interface of each VIP, also of the floating ones.
    pub interfaces: BTreeMap<IpAddr, String>,
    /// Interfaces on which foreign hosts can be told from members.
    pub known_interfaces: BTreeSet<String>,
    /// Interfaces that forward IPv6.
    pub routers: BTreeSet<String>,
    /// VIPs that the cluster takes although a foreign host answers.
    pub preempting: BTreeSet<IpAddr>,
    /// The member of each source address.
    sources: BTreeMap<IpAddr, NodeId>,
    /// Timing of the state machine.
    pub timing: Timing,
}

impl VipSettings {
    /// Creates the settings from a configuration and the committed plan.
    pub(crate) fn of(config: &Config, committed: &BTreeMap<String, Vec<NodeId>>) -> Self {
        let held = config.vips.iter().filter(|vip| vip.has_holder());
        let names = config.interfaces.iter().map(|interface| &interface.name);
        let sources = config.members.iter().flat_map(|member| member.sources.iter().map(|source| (*source, member.id)));
        Self {
            me: config.node.id,
            pins: load::directory(&config.node.pin_dir),
            plan: vip_plan::committed(config, committed),
            interfaces: held.map(|vip| (vip.address.address(), vip.interface_on(config).to_owned())).collect(),
            known_interfaces: foreign::known_interfaces(config),
            routers: names.filter(|name| net::interface::is_ipv6_router(name)).cloned().collect(),
            preempting: config.vips.iter().filter(|vip| vip.preempt).map(|vip| vip.address.address()).collect(),
            sources: sources.collect(),
            timing: Timing::default(),
        }
    }

    /// Returns how each source address is announced, by this view of the cluster.
    fn repetitions(&self, view: Option<&ClusterLiveness>) -> BTreeMap<IpAddr, Repetition> {
        // A member that drains holds no address. The node that stands in for it can still forward its replies.
        let is_draining = |member: NodeId| {
            view.is_some_and(|view| view.alive.is_alive(member.0) && view.ineligible.contains(member.0))
        };
        let repetition = |member: NodeId| {
            if member == self.me || is_draining(member) { Repetition::OwnSource } else { Repetition::PeerSource }
        };
        self.sources.iter().map(|(source, member)| (*source, repetition(*member))).collect()
    }
}

/// This node has acquired or released a VIP.
#[derive(Clone, Copy, Debug)]
pub struct HolderChange {
    /// The VIP.
    pub vip: IpAddr,
    /// Whether the node holds it now.
    pub is_held: bool,
    /// Whether it is a temporary holder, in place of a holder that does not respond.
    pub is_temporary_holder: bool,
    /// Peers that could take no VIP over at that time, since their agents were inactive.
    pub without_agent: NodeSet,
    /// When, by the monotonic clock.
    pub at_ms: u64,
}

enum Input {
    View(ClusterLiveness),
    Settings(VipSettings, FloatingSettings),
    Unserved(BTreeSet<IpAddr>),
    ReopenInterfaces,
    RestoreHost,
}

/// Handle to the thread. When the last clone is dropped, the thread ends. The node keeps its VIPs, because XDP still
/// answers for them.
#[derive(Clone)]
pub struct Handle {
    inner: Arc<Inner>,
    pub(super) claims: ForeignClaims,
}

struct Inner {
    inputs: Option<UnboundedSender<Input>>,
    wake: Arc<OwnedFd>,
    thread: Option<JoinHandle<()>>,
}

impl Handle {
    /// Updates what this node knows about the cluster. Returns at once.
    pub(crate) fn view(&self, view: ClusterLiveness) {
        self.inner.send(Input::View(view));
    }

    /// Changes plan, interfaces and floating VIPs. Returns at once.
    pub(super) fn change(&self, settings: VipSettings, floating: FloatingSettings) {
        self.inner.send(Input::Settings(settings, floating));
    }

    /// Sets the VIPs of the plan that this node must not hold. Returns at once.
    pub(super) fn set_unserved(&self, vips: BTreeSet<IpAddr>) {
        self.inner.send(Input::Unserved(vips));
    }

    /// Sets up the host for the floating VIPs again. Returns at once.
    pub(super) fn restore_host(&self) {
        self.inner.send(Input::RestoreHost);
    }

    /// Takes over new indices and MAC addresses of the interfaces, and announces the held VIPs. Returns at once.
    pub(super) fn reopen_interfaces(&self) {
        self.inner.send(Input::ReopenInterfaces);
    }
}

impl Inner {
    fn send(&self, input: Input) {
        if self.inputs.as_ref().is_none_or(|inputs| inputs.send(input).is_err()) {
            tracing::error!("the VIP thread has ended: restart the agent");
        }
        self.wake_thread();
    }

    fn wake_thread(&self) {
        // The counter cannot overflow, because each read resets it.
        let _ = rustix::io::write(&self.wake, &1u64.to_ne_bytes());
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.inputs = None;
        self.wake_thread();
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("the VIP thread panicked");
        }
    }
}

/// Starts the thread in the caller's network namespace. VIPs that are held stay held until the first view comes.
///
/// # Errors
/// The maps cannot be opened, or the thread cannot be started.
pub(super) fn start(
    settings: VipSettings,
    floating: FloatingSettings,
    event_log: EventLog,
    changes: crossbeam::channel::Sender<HolderChange>,
) -> anyhow::Result<Handle> {
    let maps = Maps::open(&settings.pins)?;
    let wake = Arc::new(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?);
    // The standard receiver spins while a sender is in the middle of a send. At real-time priority, it would starve that
    // sender. This one sleeps.
    let (sender, inputs) = unbounded_channel();
    let mut vip_thread = VipThread::new(settings, maps, event_log, changes)?;
    let actions = vip_thread.floating.configure(floating, Time::now());
    vip_thread.execute(actions);
    let woken = wake.clone();
    let claims = vip_thread.claims.clone();
    let thread = worker::spawn("vip", move || vip_thread.run(inputs, &woken))?;
    Ok(Handle { inner: Arc::new(Inner { inputs: Some(sender), wake, thread: Some(thread) }), claims })
}

struct VipThread {
    settings: VipSettings,
    maps: Maps,
    machine: VipStateMachine,
    /// VIPs of the plan that the machine does not get.
    unserved: BTreeSet<IpAddr>,
    floating: FloatingHolder,
    segments: BTreeMap<String, Segment>,
    announcements: AnnouncementSchedule,
    watch: HolderWatch,
    claims: ForeignClaims,
    /// Interfaces on which the last frame could not be sent, and when their sockets may be opened again.
    failing: BTreeMap<String, Time>,
    /// The last view, and whether a drill keeps this node unreachable.
    view: Option<ClusterLiveness>,
    is_in_drill: bool,
    event_log: EventLog,
    changes: crossbeam::channel::Sender<HolderChange>,
}

impl VipThread {
    fn new(
        settings: VipSettings,
        maps: Maps,
        event_log: EventLog,
        changes: crossbeam::channel::Sender<HolderChange>,
    ) -> Result<Self, MapsError> {
        let held = held_vips::held_or_evicted(&maps)?;
        let machine = VipStateMachine::new(settings.me, settings.timing, &settings.plan, &held);
        let is_floating = |vip: &IpAddr| settings.interfaces.contains_key(vip) && !settings.plan.contains_key(vip);
        let floating = held.iter().copied().filter(is_floating).collect();
        let floating = FloatingHolder::new(settings.me, settings.pins.clone(), floating);
        let mut announcements = AnnouncementSchedule::new(Time::now());
        announcements.repetitions = settings.repetitions(None);
        let mut vip_thread = Self {
            settings,
            maps,
            machine,
            unserved: BTreeSet::new(),
            floating,
            segments: BTreeMap::new(),
            announcements,
            watch: HolderWatch::new(Time::now()),
            claims: ForeignClaims::default(),
            failing: BTreeMap::new(),
            view: None,
            is_in_drill: false,
            event_log,
            changes,
        };
        let is_removed = |vip: &IpAddr| !vip_thread.settings.interfaces.contains_key(vip);
        for vip in held.into_iter().filter(is_removed).collect::<Vec<_>>() {
            vip_thread.release(vip)?;
        }
        vip_thread.open_segments();
        Ok(vip_thread)
    }

    fn run(&mut self, mut inputs: UnboundedReceiver<Input>, wake: &OwnedFd) {
        // Clients cannot reach a VIP without a holder, so a takeover must not wait.
        if let Err(error) = be_real_time() {
            tracing::warn!(%error, "VIP thread has no real-time priority: takeovers may take longer");
        }
        loop {
            let is_in_drill = self.maps.liveness.local_status().is_in_drill(Time::now().as_nanos());
            if std::mem::replace(&mut self.is_in_drill, is_in_drill) != is_in_drill {
                self.apply_view(Time::now());
            }
            loop {
                let now = Time::now();
                match inputs.try_recv() {
                    Ok(Input::View(view)) => {
                        if self.view.replace(view).is_none() {
                            // The agent has started. This ends the longer time that its floating VIPs have for that.
                            self.rewrite_held_vips();
                        }
                        self.apply_view(now);
                    }
                    Ok(Input::Settings(settings, floating)) => self.change(settings, floating, now),
                    Ok(Input::Unserved(vips)) => {
                        self.unserved = vips;
                        self.apply_plan(now);
                    }
                    Ok(Input::ReopenInterfaces) => {
                        self.open_segments();
                        self.rewrite_held_vips().into_iter().for_each(|vip| self.announcements.start(vip, now));
                    }
                    Ok(Input::RestoreHost) => self.floating.set_up_host(now),
                    Err(TryRecvError::Empty) => break,
                    Err(TryRecvError::Disconnected) => return,
                }
            }
            // This thread may stall. A reply that it has not read yet must not count as missing.
            let claims_read_at = Time::now();
            self.read_claims();
            if self.floating.due().is_some_and(|due| due <= claims_read_at) {
                self.release_evicted();
            }
            let actions = self.floating.handle_time(claims_read_at);
            self.execute(actions);
            let actions = self.machine.handle_time(Time::now());
            self.execute(actions);
            self.watch_holders();
            self.execute(self.claims.take_probes(Time::now()).into_iter().map(VipAction::Probe).collect());
            self.announce();
            self.sleep(wake);
        }
    }

    fn apply_view(&mut self, now: Time) {
        let Some(mut view) = self.view.clone() else { return };
        // A node in a drill hears no peer. It would take all VIPs, and claim them at the end of the drill.
        if self.is_in_drill {
            view.eligibility = Eligibility::Draining;
        }
        self.announcements.repetitions = self.settings.repetitions(Some(&view));
        self.floating.handle_view(&view, now);
        let actions = self.machine.handle_view(view, now);
        self.execute(actions);
    }

    fn apply_plan(&mut self, now: Time) {
        let mut plan = self.settings.plan.clone();
        plan.retain(|vip, _| !self.unserved.contains(vip));
        let actions = self.machine.handle_plan(&plan, now);
        self.execute(actions);
    }

    fn change(&mut self, settings: VipSettings, floating: FloatingSettings, now: Time) {
        let has_changed = self.settings != settings;
        if has_changed {
            self.announcements.repetitions = settings.repetitions(self.view.as_ref());
            self.settings = settings;
            self.open_segments();
        }
        let actions = self.floating.configure(floating, now);
        self.execute(actions);
        if !has_changed {
            return;
        }
        self.apply_plan(now);
        // A VIP may have moved to another interface, or from the plan to a floating group.
        self.rewrite_held_vips();
    }

    fn release_evicted(&mut self) {
        let actions = self.floating.release_evicted(|vip| held_vips::is_evicted(&self.maps, vip), Time::now());
        self.execute(actions);
    }

    /// Writes the interfaces of all held VIPs to the maps, and returns these VIPs.
    fn rewrite_held_vips(&mut self) -> Vec<IpAddr> {
        // A peer may hold an evicted VIP by now.
        self.release_evicted();
        let planned = self.machine.states().filter(|(_, state)| state.holds()).map(|(vip, _)| vip);
        let held: Vec<IpAddr> = planned.chain(self.floating.held().iter().copied()).collect();
        held.iter().for_each(|vip| self.apply("hold", *vip, Self::hold));
        held
    }

    fn execute(&mut self, actions: Vec<VipAction>) {
        for action in actions {
            match action {
                VipAction::Hold(vip) => {
                    tracing::info!(%vip, "VIP acquired");
                    log::record(&self.event_log, &Event::VipAcquired(vip));
                    self.apply("hold", vip, Self::hold);
                    self.report(vip, true);
                }
                VipAction::Release(vip) => {
                    tracing::info!(%vip, "VIP released");
                    log::record(&self.event_log, &Event::VipReleased(vip));
                    self.announcements.stop(vip);
                    self.apply("release", vip, Self::release);
                    self.report(vip, false);
                }
                VipAction::Probe(vip) => self.on_segment("probe for", vip, |segment| segment.probe(vip)),
                VipAction::Evict(vip) => {
                    self.on_segment("probe for", vip, |segment| segment.send_marked_probe(vip, EVICTION_MARK))
                }
                VipAction::Announce(vip) => self.announcements.start(vip, Time::now()),
            }
        }
    }

    fn report(&self, vip: IpAddr, is_held: bool) {
        let is_temporary_holder = is_held && self.machine.is_temporary_holder(vip);
        let without_agent = self.view.as_ref().map(|view| view.without_agent).unwrap_or_default();
        let change = HolderChange { vip, is_held, is_temporary_holder, without_agent, at_ms: Time::now().as_millis() };
        // The agent may be stopping.
        let _ = self.changes.send(change);
    }

    fn apply(&mut self, what: &str, vip: IpAddr, write: fn(&mut Self, IpAddr) -> Result<(), MapsError>) {
        if let Err(error) = write(self, vip) {
            tracing::error!("cannot {what} VIP {vip}: {}", with_causes(&error));
        }
    }

    fn hold(&mut self, vip: IpAddr) -> Result<(), MapsError> {
        let interface = self.settings.interfaces.get(&vip).map_or("", String::as_str);
        let index = net::interface::index(interface).map_err(|source| MapsError::System {
            name: "HELD_VIPS4 or HELD_VIPS6",
            doing: "written",
            source,
        })?;
        let flags = if vip.is_ipv6() && self.settings.routers.contains(interface) { HeldVip::ROUTER } else { 0 };
        held_vips::write(&mut self.maps, vip, HeldVip(index | flags))
    }

    fn release(&mut self, vip: IpAddr) -> Result<(), MapsError> {
        match vip {
            IpAddr::V4(_) => self.maps.held4.remove(&address(vip).words[0]).map_err(written("HELD_VIPS4")),
            IpAddr::V6(_) => self.maps.held6.remove(&address(vip)).map_err(written("HELD_VIPS6")),
        }
    }

    fn read_claims(&mut self) {
        let mut claimed = BTreeSet::new();
        for (name, segment) in &self.segments {
            for (vip, mac) in segment.claims() {
                let Some(interface) = self.settings.interfaces.get(&vip) else { continue };
                // Another interface on the same segment hears this node's own announcements.
                if interface == name {
                    self.floating.handle_response(vip);
                }
                let is_foreign = self.settings.known_interfaces.contains(name) && !foreign::is_member(&self.maps, mac);
                if is_foreign {
                    self.claims.note(vip, mac, Time::now());
                }
                claimed.insert((vip, is_foreign && !self.settings.preempting.contains(&vip)));
            }
        }
        for (vip, must_yield) in claimed {
            self.watch.forget(vip);
            let actions = if must_yield {
                self.machine.handle_foreign_response(vip, Time::now())
            } else {
                self.machine.handle_response(vip, Time::now())
            };
            self.execute(actions);
        }
    }

    fn watch_holders(&mut self) {
        let now = Time::now();
        if now < self.watch.due() {
            return;
        }
        let mut watched = self.machine.watched();
        // A lost member may still hear probes, and hold all addresses. With IPv6 its response reaches all hosts, and would
        // take the backends' replies away from a source address's member.
        if self.view.as_ref().is_some_and(|view| view.members.iter().any(|member| !view.alive.is_alive(member.0))) {
            watched.retain(|vip| vip.is_ipv4() || !self.settings.sources.contains_key(vip));
        }
        let round = self.watch.run_round(&watched, now);
        self.execute(round.probes.into_iter().map(VipAction::Probe).collect());
        for vip in round.unreachable {
            tracing::warn!(%vip, "holder is alive but does not answer for the VIP: check the interface on both nodes");
            let actions = self.machine.handle_unreachable_vip(vip, now);
            self.execute(actions);
        }
    }

    fn announce(&mut self) {
        for (vip, frame) in self.announcements.take_due(Time::now()) {
            self.on_segment("announce", vip, |segment| segment.announce(vip, frame));
        }
    }

    /// Does something on the segment of a VIP. After an error, the segment's sockets are opened again. A node in a
    /// drill does nothing.
    fn on_segment(&mut self, what: &str, vip: IpAddr, action: impl FnOnce(&mut Segment) -> io::Result<()>) {
        let Some(name) = self.settings.interfaces.get(&vip).filter(|_| !self.is_in_drill).cloned() else { return };
        let result = if self.segments.contains_key(&name) { Ok(()) } else { self.open_segment(&name) };
        let Err(error) = result.and_then(|()| self.segments.get_mut(&name).map_or(Ok(()), action)) else {
            self.failing.remove(&name);
            return;
        };
        self.watch.forget(vip);
        self.floating.handle_unsent_frame(vip);
        let now = Time::now();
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
        let xdp_interface = nic.and_then(|nic| self.maps.interfaces.get(&nic, 0).ok());
        let xdp_interface = xdp_interface.ok_or_else(|| io::Error::other("XDP is not attached to it"))?;
        let segment = Segment::open(name, mac_bytes(xdp_interface.mac))?;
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
        let watch = (!self.settings.plan.is_empty()).then(|| self.watch.due());
        let due = [self.announcements.due(), self.machine.due(), self.floating.due(), self.claims.due(), watch]
            .into_iter()
            .flatten()
            .min();
        let left = due.map(|at| at - Time::now());
        let sockets = self.segments.values().flat_map(Segment::descriptors);
        let all = std::iter::once(wake.as_fd()).chain(sockets);
        let mut all: Vec<_> = all.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)).collect();
        // Errors need no handling: the caller checks all inputs after each wake-up.
        let _ = poll(&mut all, left.map(timespec).as_ref());
        let _ = rustix::io::read(wake, &mut [0u8; 8]);
    }
}
