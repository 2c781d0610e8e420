//! The state machine that decides which VIPs and source addresses this node answers ARP and ND for. It is separate from
//! the rest of the node, so that the agent can run it on a real-time thread. A *view* is a [`ClusterLiveness`].
//!
//! ```text
//! views, settings ─┐                  ┌─► poll_output: hold, release, probe, set up the host
//! ARP and ND ──────┼─► AddressHolder ─┼─► poll_announcements
//! timeouts ────────┘                  └─► poll_timeout
//! ```

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use redirector_policy::state::VipMove;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::announcements::{AnnouncementSchedule, Repetition};
use super::election::{VipAction, VipStateMachine, has_quorum};
use super::floating::groups::FloatingGroups;
use super::floating::{FloatingGroup, HostEligibility};
use super::foreign::{ForeignClaims, Mac};
use super::liveness::{ClusterLiveness, Eligibility, OwnLink};
use super::settings::AddressSettings;
use super::stranded::Stranded;
use super::watch::HolderWatch;

/// Least time between two defences of a peer's source address. The five announcements of one defence take this long.
const SOURCE_HOLD_DOWN: Duration = Duration::from_millis(100);

/// A peer counts as the holder of an address for this long after its claim. A node that wants the address probes more often.
const PEER_CLAIM_LIFETIME: Duration = Duration::from_secs(1);

/// Another host has answered for an address, or has announced it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Claim {
    /// The claimed VIP or source address.
    pub vip: IpAddr,
    /// The member that claims it, if its MAC address is known.
    pub peer: Option<NodeId>,
    /// The host's MAC address.
    pub sender: Mac,
    /// Whether the host is known not to be a member.
    pub is_foreign: bool,
    /// Whether the frame arrived on the interface of that address.
    pub is_on_own_interface: bool,
    /// Whether the frame went to all hosts, so that the clients have got it too.
    pub is_broadcast: bool,
}

/// An event for the [`AddressHolder`].
#[derive(Debug)]
pub enum AddressInput {
    /// The liveness of the nodes has changed.
    View(ClusterLiveness),
    /// The configuration or the committed plan has changed.
    Settings(AddressSettings),
    /// The groups of floating VIPs, and their last moves if a committed state is known. It must be the first input.
    FloatingGroups(Vec<FloatingGroup>, Option<BTreeMap<IpAddr, VipMove>>),
    /// Whether this host can serve the group with this first VIP.
    HostEligibility(IpAddr, HostEligibility),
    /// The result of [`AddressOutput::SetUpHost`].
    HostSetUp(anyhow::Result<()>),
    /// XDP has released these floating VIPs while the agent was inactive.
    Evicted(BTreeSet<IpAddr>),
    /// This node must not hold these addresses of the plan.
    Unserved(BTreeSet<IpAddr>),
    /// A failover drill, which makes this node unreachable on purpose, begins or ends.
    Drill(bool),
    /// Another host claims an address.
    Claim(Claim),
    /// A peer has sent [`AddressOutput::RequestRelease`] for this address.
    ReleaseRequested(IpAddr),
    /// A frame for this address could not be sent, so a missing response means nothing.
    SendFailed(IpAddr),
    /// An interface has a new MAC address, which the neighbours must learn.
    InterfacesChanged,
    /// Time has passed. The caller must have passed on all claims that arrived until then.
    Timeout,
}

/// What the caller of the [`AddressHolder`] must do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressOutput {
    /// Let the kernel accept [`AddressHolder::held_floating`], and no other floating VIP.
    SetUpHost,
    /// Start to answer for the address.
    Hold(IpAddr),
    /// Stop answering for the address.
    Release(IpAddr),
    /// Ask the segment whether another host answers for the address.
    Probe(IpAddr),
    /// Ask a holder without an agent to release the floating VIP.
    Evict(IpAddr),
    /// Ask the holder with this MAC address to release the address, in case it cannot serve it.
    RequestRelease(IpAddr, Mac),
}

/// Decides which addresses this node holds, and when it probes for them and announces them.
pub struct AddressHolder {
    settings: AddressSettings,
    election: VipStateMachine,
    floating: FloatingGroups,
    watch: HolderWatch,
    announcements: AnnouncementSchedule,
    foreign_claims: ForeignClaims,
    /// The addresses that a peer has lately claimed, and when.
    peer_claims: BTreeMap<IpAddr, Time>,
    unserved: BTreeSet<IpAddr>,
    stranded: Stranded,
    view: Option<ClusterLiveness>,
    is_in_drill: bool,
    outputs: VecDeque<AddressOutput>,
}

impl AddressHolder {
    /// Starts with the addresses that an earlier agent has `held`. The caller must release those that the settings lack.
    pub fn new(settings: AddressSettings, held: &BTreeSet<IpAddr>, now: Time) -> Self {
        let mut announcements = AnnouncementSchedule::new(now);
        announcements.repetitions = settings.repetitions(None);
        Self {
            election: VipStateMachine::new(settings.me, &settings.plan, held),
            floating: FloatingGroups::new(settings.me, held & &settings.floating),
            watch: HolderWatch::new(now),
            announcements,
            foreign_claims: ForeignClaims::default(),
            peer_claims: BTreeMap::new(),
            unserved: BTreeSet::new(),
            stranded: Stranded::new(now),
            view: None,
            is_in_drill: false,
            outputs: VecDeque::new(),
            settings,
        }
    }

    /// Handles an event. The caller then carries out all outputs.
    pub fn handle(&mut self, input: AddressInput, now: Time) {
        match input {
            AddressInput::View(view) => {
                let is_first = self.view.replace(view).is_none();
                self.apply_view(now);
                if is_first {
                    self.apply_plan(now);
                }
            }
            AddressInput::Drill(is_in_drill) => {
                self.is_in_drill = is_in_drill;
                self.apply_view(now);
            }
            AddressInput::Settings(settings) if settings == self.settings => {}
            AddressInput::Settings(settings) => {
                self.announcements.repetitions = settings.repetitions(self.view.as_ref());
                self.settings = settings;
                self.apply_plan(now);
            }
            AddressInput::Unserved(addresses) => {
                self.unserved = addresses;
                self.apply_plan(now);
            }
            AddressInput::FloatingGroups(groups, moves) => {
                let actions = self.floating.configure(groups, moves, now);
                self.queue(actions, now);
            }
            AddressInput::Evicted(vips) => {
                let actions = self.floating.release_evicted(&vips, now);
                self.queue(actions, now);
            }
            AddressInput::HostEligibility(first, eligibility) => self.floating.set_host_eligibility(first, eligibility),
            AddressInput::HostSetUp(result) => self.floating.handle_host_setup(result, now),
            AddressInput::Claim(claim) => self.handle_claim(claim, now),
            AddressInput::ReleaseRequested(vip) => self.release_if_stranded(vip, now),
            AddressInput::SendFailed(vip) => {
                self.watch.forget(vip);
                self.floating.handle_unsent_frame(vip);
            }
            AddressInput::InterfacesChanged => {
                self.held().into_iter().for_each(|vip| self.announcements.start(vip, now))
            }
            AddressInput::Timeout => self.handle_timeout(now),
        }
    }

    /// Returns the next thing to do.
    pub fn poll_output(&mut self) -> Option<AddressOutput> {
        // The kernel must accept a floating VIP before XDP attracts its clients.
        if self.floating.take_host_setup() { Some(AddressOutput::SetUpHost) } else { self.outputs.pop_front() }
    }

    /// Returns the frames that the rate limit allows now. Each is an address, and an index into its announcement.
    ///
    /// # Panics
    /// If an output is left. Clients would be drawn to an address that XDP does not answer for yet.
    pub fn poll_announcements(&mut self, now: Time) -> Vec<(IpAddr, usize)> {
        assert!(self.outputs.is_empty(), "outputs must be carried out before announcements");
        if self.awaits_link_measurement() { Vec::new() } else { self.announcements.take_due(now) }
    }

    /// Returns when [`AddressInput::Timeout`] and [`Self::poll_announcements`] are due next.
    pub fn poll_timeout(&self) -> Option<Time> {
        if self.awaits_link_measurement() {
            return self.floating.due();
        }
        let watch = (!self.settings.plan.is_empty()).then(|| self.watch.due());
        let timers =
            [self.announcements.due(), self.election.due(), self.floating.due(), self.foreign_claims.due(), watch];
        timers.into_iter().flatten().min()
    }

    /// Returns whether a floating round is due. If so, the caller must pass fresh [`AddressInput::HostEligibility`] and
    /// [`AddressInput::Evicted`] inputs before the timeout.
    pub fn is_floating_round_due(&self, now: Time) -> bool {
        self.floating.due().is_some_and(|due| due <= now)
    }

    /// Returns all addresses that this node holds.
    pub fn held(&self) -> Vec<IpAddr> {
        let planned = self.election.states().filter(|(_, state)| state.holds()).map(|(vip, _)| vip);
        planned.chain(self.held_floating().iter().copied()).collect()
    }

    /// Returns the floating VIPs that this node holds.
    pub fn held_floating(&self) -> &BTreeSet<IpAddr> {
        self.floating.held()
    }

    /// Returns whether this node holds a VIP only because its planned holder does not answer.
    pub fn is_temporary_holder(&self, vip: IpAddr) -> bool {
        self.election.is_temporary_holder(vip)
    }

    /// Returns the last view.
    pub fn view(&self) -> Option<&ClusterLiveness> {
        self.view.as_ref()
    }

    /// Returns whether a drill keeps this node unreachable. It must send no frame then.
    pub fn is_in_drill(&self) -> bool {
        self.is_in_drill
    }

    /// Returns the VIPs for which a foreign host keeps answering, each with its MAC address.
    pub fn foreign_hosts(&self) -> Vec<(IpAddr, Mac)> {
        self.foreign_claims.persistent()
    }

    /// Returns the addresses for which a peer has just answered, even if its heartbeats do not arrive.
    pub fn held_by_peers(&self) -> BTreeSet<IpAddr> {
        self.peer_claims.keys().copied().collect()
    }

    /// Returns whether elections and announcements pause while new loss on this node's link is measured, which takes a
    /// few seconds at most. Otherwise each lost heartbeat would move the VIPs to a peer and back.
    fn awaits_link_measurement(&self) -> bool {
        self.view.as_ref().is_some_and(|view| view.own_link == OwnLink::Unsteady)
    }

    fn apply_view(&mut self, now: Time) {
        let Some(mut view) = self.view.clone() else { return };
        // A node in a drill hears no peer. It would take all VIPs, and claim them at the end of the drill.
        if self.is_in_drill {
            view.eligibility = Eligibility::Draining;
        }
        self.announcements.repetitions = self.settings.repetitions(Some(&view));
        // Clients may have the MAC address of a peer that has failed since, or is stranded now.
        let recovered = self.stranded.update(view.own_link, &self.settings, now);
        for vip in self.held().into_iter().filter(|vip| recovered.contains(vip)) {
            self.announcements.start(vip, now);
        }
        // This node may not hear that a peer serves, as with a send-only link, and would keep drawing its clients away.
        self.announcements.unrepeated.clone_from(self.stranded.addresses());
        if view.own_link == OwnLink::Stranded {
            self.announcements.unrepeated.extend(&self.settings.floating);
        }
        self.floating.handle_view(&view, now);
        let inherited = self.election.inherited_watches(&view);
        if !inherited.is_empty() {
            self.watch.replace_watcher(inherited, now);
        }
        let actions = self.election.handle_view(view, now);
        self.queue(actions, now);
    }

    fn apply_plan(&mut self, now: Time) {
        // Without a view, the node counts as ineligible. It would release the VIPs that the previous agent has held.
        if self.view.is_none() {
            return;
        }
        let mut plan = self.settings.plan.clone();
        plan.retain(|vip, _| !self.unserved.contains(vip));
        let actions = self.election.handle_plan(&plan, now);
        self.queue(actions, now);
    }

    fn handle_claim(&mut self, claim: Claim, now: Time) {
        let Claim { vip, peer, sender, is_foreign, is_on_own_interface, is_broadcast } = claim;
        // Other interfaces do not count: on the same segment, they hear this node's own announcements.
        let is_from_peer = is_on_own_interface && !is_foreign;
        if is_on_own_interface {
            self.floating.handle_response(vip);
        }
        if is_foreign {
            self.foreign_claims.note(vip, sender, now);
        }
        if is_from_peer {
            self.note_peer_claim(vip, sender, is_broadcast, now);
        }

        // A peer that hands over will soon stop answering. If it is the temporary holder, its response would hide the
        // unreachable holder until the VIP has no holder at all.
        let is_leaving = self.view.as_ref().zip(peer).is_some_and(|(view, peer)| view.ineligible.contains(peer.0));
        if !is_leaving {
            self.watch.forget(vip);
        }

        // Nor must it start a hold-down on its successor: it would release the VIP before that ends.
        let is_successor = self.view.as_ref().zip(peer).is_some_and(|(view, peer)| view.replaces(peer));
        if is_leaving && is_successor && self.election.is_probing(vip) {
            return;
        }

        let actions = if !is_foreign {
            self.election.handle_response(vip, now)
        } else if self.settings.preempting.contains(&vip) {
            self.election.overrule_foreign_host(vip, now)
        } else {
            self.election.handle_foreign_response(vip, now)
        };
        // A member that has lost a carrier claims its source address until it suspects all peers. Its last claim must
        // be overridden soon, or backends would keep sending to it.
        let is_peer_source = self.announcements.repetitions.get(&vip) == Some(&Repetition::PeerSource);
        if is_peer_source && is_from_peer {
            self.election.end_hold_down_by(vip, now + SOURCE_HOLD_DOWN);
        }
        self.queue(actions, now);
    }

    fn note_peer_claim(&mut self, vip: IpAddr, sender: Mac, is_broadcast: bool, now: Time) {
        self.peer_claims.insert(vip, now);
        if is_broadcast {
            self.election.note_announcement(vip);
        }
        let lacks_quorum = !self.view.as_ref().is_some_and(has_quorum);
        if lacks_quorum && self.election.is_probing(vip) && self.stranded.may_request(vip, now) {
            self.outputs.push_back(AddressOutput::RequestRelease(vip, sender));
        }
        // Peers with a quorum take a VIP without a request. A source address stays: that peer may be stranded too, and
        // this node needs the address to notice that its backends are back.
        if !self.settings.sources.contains_key(&vip) {
            self.release_if_stranded(vip, now);
        }
    }

    fn release_if_stranded(&mut self, vip: IpAddr, now: Time) {
        self.stranded.note_peer_frame(vip, &self.settings, now);
        if self.stranded.must_release(vip, now) {
            let actions = self.election.release_to_peer(vip, now);
            self.queue(actions, now);
        }
    }

    fn handle_timeout(&mut self, now: Time) {
        self.peer_claims.retain(|_, at| now - *at < PEER_CLAIM_LIFETIME);
        let mut actions = self.floating.handle_time(now);
        if self.awaits_link_measurement() {
            return self.queue(actions, now);
        }
        actions.extend(self.election.handle_time(now));
        self.queue(actions, now);
        if now >= self.watch.due() {
            self.watch_holders(now);
        }
        self.outputs.extend(self.foreign_claims.take_probes(now).into_iter().map(AddressOutput::Probe));
    }

    fn watch_holders(&mut self, now: Time) {
        let mut watched = self.election.watched();
        // An unreachable member may still hear probes, and hold all addresses. Its IPv6 response would be multicast,
        // and draw the backends' replies away from the member that owns the source address.
        if self.view.as_ref().is_some_and(ClusterLiveness::has_lost_member) {
            watched.retain(|vip| vip.is_ipv4() || !self.settings.sources.contains_key(vip));
        }
        let round = self.watch.run_round(&watched, now);
        self.outputs.extend(round.probes.into_iter().map(AddressOutput::Probe));
        for vip in round.unreachable {
            tracing::warn!(%vip, "holder is alive but does not answer for the VIP: check the interface on both nodes");
            let actions = self.election.handle_unreachable_vip(vip, now);
            self.queue(actions, now);
        }
    }

    /// Returns whether this is the source address of a member that serves, but does not get this node's frames.
    fn is_source_of_unreached_member(&self, vip: IpAddr) -> bool {
        let (Some(view), Some(&member)) = (&self.view, self.settings.sources.get(&vip)) else { return false };
        view.serving_apart.contains(member.0) && view.suspecting(self.settings.me).any(|peer| peer == member)
    }

    fn queue(&mut self, actions: Vec<VipAction>, now: Time) {
        for action in actions {
            match action {
                VipAction::Hold(vip) => self.outputs.push_back(AddressOutput::Hold(vip)),
                VipAction::Release(vip) => {
                    self.announcements.stop(vip);
                    self.outputs.push_back(AddressOutput::Release(vip));
                }
                // The probe would time out although that member serves, and this node would then draw its replies. So
                // treat the probe as answered.
                VipAction::Probe(vip) if self.is_source_of_unreached_member(vip) && !self.held().contains(&vip) => {
                    let actions = self.election.handle_response(vip, now);
                    self.queue(actions, now);
                }
                VipAction::Probe(vip) => self.outputs.push_back(AddressOutput::Probe(vip)),
                VipAction::Evict(vip) => self.outputs.push_back(AddressOutput::Evict(vip)),
                VipAction::Announce(vip) => self.announcements.start(vip, now),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 10));
    const START: Time = Time::from_secs(1000);
    const PEER_CLAIM: Claim = Claim {
        vip: VIP,
        peer: None,
        sender: [2; 6],
        is_foreign: false,
        is_on_own_interface: true,
        is_broadcast: false,
    };

    fn settings(ranks: &[u8]) -> AddressSettings {
        AddressSettings {
            me: NodeId(1),
            plan: [(VIP, ranks.iter().copied().map(NodeId).collect())].into(),
            sources: BTreeMap::new(),
            floating: BTreeSet::new(),
            nat_sides: Default::default(),
            preempting: BTreeSet::new(),
        }
    }

    fn all_alive() -> AddressInput {
        let mut view = ClusterLiveness { eligibility: Eligibility::Ready, ..ClusterLiveness::default() };
        for node in NodeId::up_to(3) {
            view.members.insert(node);
            view.alive.set(node.0, true);
        }
        AddressInput::View(view)
    }

    /// Runs for five seconds, in which a peer claims the VIP at `claims_ms`. Returns when this node last announced it.
    fn last_announcement_ms(holder: &mut AddressHolder, claims_ms: &[u64]) -> u64 {
        let mut announced_at_ms = 0;
        for ms in 0..5000 {
            let now = START + Duration::from_millis(ms);
            if claims_ms.contains(&ms) {
                holder.handle(AddressInput::Claim(PEER_CLAIM), now);
            }
            if holder.poll_timeout().is_some_and(|due| due <= now) {
                holder.handle(AddressInput::Timeout, now);
            }
            while holder.poll_output().is_some() {}
            if !holder.poll_announcements(now).is_empty() {
                announced_at_ms = ms;
            }
        }
        announced_at_ms
    }

    #[test]
    fn restarted_agent_keeps_its_vips_if_the_committed_plan_differs_from_the_configured_one() {
        for configured in [[1, 2, 3], [2, 1, 3]] {
            let mut holder = AddressHolder::new(settings(&configured), &[VIP].into(), START);
            holder.handle(AddressInput::Settings(settings(&[1, 3])), START);
            holder.handle(all_alive(), START);
            assert_eq!(holder.held(), [VIP], "{configured:?}");
        }
    }

    #[test]
    fn stranded_node_does_not_repeat_the_announcements_of_a_floating_vip() {
        for (own_link, repeats) in [(OwnLink::Steady, true), (OwnLink::Stranded, false)] {
            let settings = AddressSettings { plan: BTreeMap::new(), floating: [VIP].into(), ..settings(&[]) };
            let mut holder = AddressHolder::new(settings, &BTreeSet::new(), START);
            let group = FloatingGroup { vips: vec![VIP], nodes: vec![NodeId(1)], preempt: false };
            let view = ClusterLiveness { eligibility: Eligibility::Ready, own_link, ..ClusterLiveness::default() };
            holder.handle(AddressInput::FloatingGroups(vec![group], None), START);
            holder.handle(AddressInput::HostEligibility(VIP, HostEligibility::Eligible), START);
            holder.handle(AddressInput::View(view), START);
            let announced_at_ms = last_announcement_ms(&mut holder, &[]);
            assert_eq!(holder.held(), [VIP]);
            assert_eq!(announced_at_ms > 1000, repeats, "{own_link:?}: last announced after {announced_at_ms} ms");
        }
    }

    #[test]
    fn temporary_holder_has_the_last_word_after_a_lost_member_stops_claiming_its_source_address() {
        let settings = AddressSettings { sources: [(VIP, NodeId(2))].into(), ..settings(&[1, 3]) };
        let mut holder = AddressHolder::new(settings, &[VIP].into(), START);
        holder.handle(all_alive(), START);
        let announced_at_ms = last_announcement_ms(&mut holder, &[0, 300]);
        assert!((301..=1200).contains(&announced_at_ms), "last announced after {announced_at_ms} ms");
    }
}
