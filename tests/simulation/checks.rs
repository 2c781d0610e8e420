//! Invariants that hold at all times, and conditions that hold again after recovery.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use promises::{AGE_FOR_ONE_FAULT, Exemption, Tally};
use redirector_cluster::flow_sync::key::FlowKey;
use redirector_cluster::raft::log::disk::key;
use redirector_config::ConfigVersion;
use redirector_ebpf::heartbeat::Heartbeat;
use redirector_ebpf::pipeline::hash_fallback;
use redirector_ebpf::pipeline::owner::first_alive;
use redirector_node::heartbeats::controller::digest;
use redirector_policy::codec;
use redirector_policy::codec::Kind;
use redirector_policy::raft_status::{RaftStatus, Role};
use redirector_policy::state::{ClusterState, LogIndex};
use redirector_tables::liveness::LivenessTables as _;
use redirector_types::node::NodeId;

use super::data_plane::Done;
use super::host::Host;
use super::world::World;
use super::{MS, SECOND, nanos};

/// Longest time until an assured flow has its copies, in ns.
pub(crate) const MAX_COPY_DELAY: u64 = SECOND;
/// Time limit for flow sync, in ns. After it, a syncing node serves without the missing flows.
const SYNC_TIMEOUT: u64 = 10 * SECOND;

#[derive(Clone, Copy, Debug)]
pub(crate) struct SentHeartbeat {
    pub nonce: u64,
    /// Send time, by the sender's clock.
    pub at: u64,
}

/// The latest heartbeat that the network has delivered from a peer.
#[derive(Clone, Copy, Debug, Default)]
struct ReceivedHeartbeat {
    heartbeat: Heartbeat,
    /// Arrival time, by the receiver's clock.
    at: u64,
    /// Arrival time of the first heartbeat with the same incarnation.
    incarnation_since: u64,
}

/// Raft term and vote of a disk.
type Vote = (u64, u64);

/// Records of what happened, and the first violation.
#[derive(Default)]
pub(crate) struct Checks {
    /// The first violated invariant.
    pub violation: Option<String>,
    /// The log of the run. A failure prints its end.
    pub events: Vec<String>,
    /// Unanswered heartbeats, by sender and peer.
    requests: BTreeMap<(NodeId, NodeId), VecDeque<SentHeartbeat>>,
    /// When each node sent its latest heartbeat, by its clock.
    last_sent: BTreeMap<NodeId, u64>,
    /// By receiver and sender.
    received: BTreeMap<(NodeId, NodeId), ReceivedHeartbeat>,
    /// Responses that arrived while their receiver was paused: nonce, and the latest time of delivery.
    waiting_responses: BTreeMap<(NodeId, NodeId), Vec<(u64, u64)>>,
    /// Each committed state with its digest, by version.
    states: BTreeMap<LogIndex, (Arc<ClusterState>, u64)>,
    /// Digest of the Maglev tables, by the versions in which the pools last changed.
    rows: BTreeMap<Vec<u64>, u64>,
    /// Votes, by disk.
    votes: BTreeMap<(NodeId, Vec<u8>), Vote>,
    leaders: BTreeMap<u64, NodeId>,
    /// Versions in each node's slot table.
    slots: BTreeMap<NodeId, Vec<u64>>,
    /// Log index and version of the last acknowledged change.
    last: (LogIndex, ConfigVersion),
    /// Text of each acknowledged version.
    acknowledged: BTreeMap<ConfigVersion, String>,
    /// Digest of all events.
    pub digest: u64,
    /// What was checked, and what was excused.
    pub tally: Tally,
    /// The clients of a site that have an open connection, which needs its replicas.
    pub open_clients: Vec<SocketAddr>,
    /// Those of them whose connection must survive a fault, whatever the flow tables say about it.
    pub guaranteed_clients: Vec<SocketAddr>,
}

/// Returns a digest with one more value.
pub(crate) fn mix(digest: u64, value: u64) -> u64 {
    (digest.rotate_left(5) ^ value).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

impl Checks {
    pub(super) fn fail(&mut self, what: impl std::fmt::Display) {
        self.violation.get_or_insert_with(|| what.to_string());
    }

    /// Reports a broken promise, or counts the exemption that covers it.
    pub(super) fn fail_unless(&mut self, exemption: Option<Exemption>, what: impl std::fmt::Display) {
        match exemption {
            Some(exemption) => self.tally.excuse(exemption),
            None => self.fail(what),
        }
    }

    /// Counts the first exemption of a connection, and clears the connection's flag.
    pub(super) fn exempt(&mut self, is_checked: &mut bool, exemption: Exemption) {
        if std::mem::take(is_checked) {
            self.tally.exempt_checked_connection(exemption);
        }
    }

    /// Adds an event to the digest.
    pub(super) fn mix(&mut self, value: u64) {
        self.digest = mix(self.digest, value);
    }

    /// Adds what a node has made of a packet to the digest.
    pub(super) fn mix_packet(&mut self, done: &Done) {
        self.mix(done.reason as u64);
        for word in done.bytes.as_chunks().0 {
            self.mix(u64::from_le_bytes(*word));
        }
    }

    /// Forgets what depended on a node's old tables.
    pub(super) fn forget(&mut self, id: NodeId) {
        self.slots.remove(&id);
        self.last_sent.remove(&id);
        self.received.retain(|(receiver, _), _| *receiver != id);
        self.requests.retain(|(sender, _), _| *sender != id);
        self.waiting_responses.retain(|(sender, _), _| *sender != id);
    }

    pub(super) fn record_request(&mut self, sender: NodeId, peer: NodeId, request: SentHeartbeat) {
        self.last_sent.insert(sender, request.at);
        let all = self.requests.entry((sender, peer)).or_default();
        all.push_back(request);
        if all.len() > 64 {
            all.pop_front();
        }
    }

    /// Records a heartbeat that a node has accepted. Only a reply proves a new incarnation, since a request may be a
    /// replay.
    pub(super) fn record_received(&mut self, receiver: NodeId, sender: NodeId, heartbeat: Heartbeat, at: u64) {
        let latest = self.received.entry((receiver, sender)).or_default();
        let is_known = heartbeat.incarnation() == latest.heartbeat.incarnation();
        if !is_known && heartbeat.is_request() {
            return;
        }
        let incarnation_since = if is_known { latest.incarnation_since } else { at };
        *latest = ReceivedHeartbeat { heartbeat, at, incarnation_since };
        let nonce = if heartbeat.is_request() { heartbeat.answered_nonce() } else { heartbeat.nonce() };
        self.record_response(receiver, sender, nonce);
    }

    fn record_response(&mut self, sender: NodeId, peer: NodeId, nonce: u64) {
        if let Some(all) = self.requests.get_mut(&(sender, peer))
            && let Some(at) = all.iter().position(|sent| sent.nonce == nonce)
        {
            all.drain(..=at);
        }
    }

    pub(super) fn record_waiting_response(&mut self, sender: NodeId, peer: NodeId, nonce: u64, until: u64) {
        self.waiting_responses.entry((sender, peer)).or_default().push((nonce, until));
    }

    /// Returns whether a response still waits for delivery. It does not count if a later one has arrived, or if it
    /// was lost in its last millisecond.
    fn has_waiting_response(&mut self, sender: NodeId, peer: NodeId, now: u64) -> bool {
        let Some(responses) = self.waiting_responses.get_mut(&(sender, peer)) else { return false };
        responses.retain(|(_, until)| *until >= now);
        let sent = self.requests.get(&(sender, peer));
        responses.iter().any(|(nonce, _)| sent.is_some_and(|all| all.iter().any(|sent| sent.nonce == *nonce)))
    }

    /// Checks that a term has one leader.
    pub(super) fn check_leader(&mut self, id: NodeId, status: &RaftStatus) {
        if status.role != Role::Leader {
            return;
        }
        let leader = *self.leaders.entry(status.term).or_insert(id);
        if leader != id {
            self.fail(format_args!("n{leader} and n{id} both led in term {}", status.term));
        }
    }

    pub(super) fn acknowledged(&mut self, index: LogIndex, version: ConfigVersion, text: String) {
        self.last = self.last.max((index, version));
        self.mix(index.0 ^ version.0 << 32);
        if let Some(other) = self.acknowledged.insert(version, text.clone())
            && other != text
        {
            self.fail(format_args!("two different changes were acknowledged as version {version}"));
        }
    }
}

impl World {
    pub(super) fn check_invariants(&mut self) {
        for at in 0..self.hosts.len() {
            self.check_state(at);
        }
        if self.now.is_multiple_of(10 * MS) {
            for at in 0..self.hosts.len() {
                self.check_vote(at);
            }
            self.check_leaders();
        }
        if self.now.is_multiple_of(100 * MS) {
            self.check_vip_is_served();
            self.check_foreign_host();
        }
    }

    /// Checks that equal versions are equal states, that they contain acknowledged changes, and that the tables match
    /// them.
    fn check_state(&mut self, at: usize) {
        let Host { id, agent: Some(agent), plane: Some(plane), seen, .. } = &mut self.hosts[at] else { return };
        let id = *id;
        let state = agent.coordinator.state().clone();
        if Arc::ptr_eq(seen, &state) {
            return;
        }
        seen.clone_from(&state);
        if state.index == LogIndex::NONE {
            return;
        }
        let checks = &mut self.checks;
        let (known, state_digest) =
            checks.states.entry(state.index).or_insert_with(|| (state.clone(), state.digest())).clone();
        checks.mix(state_digest ^ u64::from(id.0));
        // Comparing is much faster than a digest.
        if known != state && state_digest != state.digest() {
            checks.fail(format_args!("n{id} has a different state {} than other nodes", state.index));
        }
        let (index, version) = checks.last;
        if state.index >= index && state.config.version < version {
            checks.fail(format_args!("n{id} lost the acknowledged version {version} at {}", state.index));
        }
        if checks.acknowledged.get(&state.config.version).is_some_and(|text| **text != *state.config.content.text) {
            let version = state.config.version;
            checks.fail(format_args!("n{id}: version {version} is not what was acknowledged"));
        }
        let applied = plane.board.local_status().applied.load();
        if applied == state.index.0 {
            let committed = state.slot_table();
            if digest(plane.slots()) != digest(&committed)
                || plane.board.local_status().slots.load() != digest(&committed)
            {
                checks.fail(format_args!("n{id} applied {applied}, but its slot table differs"));
            }
        }
        // After a reboot, the configuration may be ahead of the log for a moment.
        if agent.node.reconciler().installed() == state.index
            && agent.node.reconciler().running_version() == state.config.version
        {
            // Nodes that have reverted a version by themselves agree only with each other, until the cluster has followed.
            let config = [state.config.version.0, agent.node.reconciler().has_reverted().into()];
            let since: Vec<u64> = state.pools.values().map(|pool| pool.since.0).chain(config).collect();
            let rows = plane.maglev_digest();
            if *checks.rows.entry(since).or_insert(rows) != rows {
                checks.fail(format_args!("n{id} applied {applied}, but its Maglev tables differ"));
            }
        }
        let versions: Vec<u64> = plane.slots().iter().map(|slot| slot.version).collect();
        if agent.node.reconciler().followed().is_some() {
            let before = checks.slots.insert(id, versions.clone()).unwrap_or_default();
            if before.iter().zip(&versions).any(|(before, after)| before > after) {
                checks.fail(format_args!("n{id}: the version of a slot decreased"));
            }
        }
    }

    /// Checks that terms never decrease, and that a disk has one vote per term.
    fn check_vote(&mut self, at: usize) {
        let Host { id, disk, agent: Some(_), .. } = &self.hosts[at] else { return };
        let (Some(identity), Some(position)) =
            (disk.record(key(Kind::Identity, 0)), disk.record(key(Kind::Position, 0)))
        else {
            return;
        };
        // The format of the log: term, vote, commit, base, snapshot, last.
        type Position = (u64, u64, u64, (u64, u64), (u64, u64), u64);
        let Ok((term, vote, ..)) = codec::open_packed::<Position>(Kind::Position, 0, &position) else { return };
        let before = self.checks.votes.insert((*id, identity), (term, vote)).unwrap_or_default();
        if term < before.0 || term == before.0 && before.1 != 0 && vote != before.1 {
            let what = format!("n{id} changed its vote from {before:?} to {:?}", (term, vote));
            self.checks.fail(what);
        }
    }

    fn check_leaders(&mut self) {
        for host in &self.hosts {
            let Some(agent) = &host.agent else { continue };
            self.checks.check_leader(host.id, &agent.status());
        }
    }

    /// Checks that a suspected peer has missed enough heartbeats, and that no response waits for delivery. A node
    /// without an agent may follow its peers instead.
    pub(super) fn check_suspicion(&mut self, at: usize, peer: NodeId) {
        let host = &self.hosts[at];
        let Some(plane) = &host.plane else { return };
        let Ok(watch) = plane.board.heartbeat_config() else { return };
        let time = host.time(self.now);
        let due = watch.multiplier as usize;
        let sent = self.checks.requests.get(&(host.id, peer));
        let is_timed_out = sent.is_some_and(|sent| {
            let age = |place: usize| sent.get(place).map_or(0, |sent| time.saturating_sub(sent.at));
            let long = (due as u64 - 1) * watch.interval + watch.reply_timeout_ns;
            sent.len() >= due && age(0) + MS >= long && age(due - 1) + MS >= watch.reply_timeout_ns
        });
        let has_other_reason = self.may_suspect_early(host, peer, due as u64 * watch.interval);
        let id = host.id;
        let waits = self.checks.has_waiting_response(id, peer, self.now);
        self.checks.mix(u64::from(id.0) << 8 | u64::from(peer.0));
        self.summary.suspicions += 1;
        if has_other_reason {
            return;
        }
        if !is_timed_out {
            self.checks.fail(format_args!("n{id} suspects n{peer} without enough unanswered heartbeats"));
        } else if waits {
            self.checks.fail(format_args!("n{id} suspects n{peer}, although a response waits for delivery"));
        }
    }

    /// Returns whether a fault lets a host suspect a peer without a timeout of its own. The network must have delivered
    /// the signs of that fault too. `timeout` is the detection time, in ns.
    fn may_suspect_early(&self, host: &Host, peer: NodeId, timeout: u64) -> bool {
        let is_overdue = |at: u64| host.time(self.now).saturating_sub(at) + MS > timeout;
        let received = |sender: NodeId| self.checks.received.get(&(host.id, sender));

        let has_rebooted = self.now - self.host(peer).booted_at < SYNC_TIMEOUT;
        if has_rebooted && received(peer).is_some_and(|latest| !is_overdue(latest.incarnation_since)) {
            return true;
        }

        let is_agent_away = self.now - host.agent_running_since < SECOND
            && self.checks.last_sent.get(&host.id).is_none_or(|at| is_overdue(*at));
        let is_silent = received(peer).is_none_or(|latest| is_overdue(latest.at));
        let mut from_others = self.nodes().filter(|other| *other != peer).filter_map(received);
        let is_reported_dead =
            from_others.any(|latest| !is_overdue(latest.at + 2 * MS) && latest.heartbeat.view()[0] >> peer.0 & 1 == 0);
        is_agent_away && is_silent && is_reported_dead
    }

    /// Checks that a peer has all flows that it needs when a node marks it alive.
    pub(super) fn check_marked_alive(&mut self, at: usize, peer: NodeId) {
        let host = &self.hosts[at];
        let other = &self.hosts[usize::from(peer) - 1];
        self.checks.mix(u64::from(host.id.0) << 16 | u64::from(peer.0));
        // A node that does not serve yet marks peers alive one by one. It gets no packets of clients.
        // A peer without an agent cannot store copies. It is last on the lists, and passes on what it does not know.
        let needs_copies = host.is_serving && other.is_agent_running();
        let Some(missing) = self.missing(host, other).filter(|_| needs_copies) else { return };
        let exemption =
            (self.now - host.agent_running_since < MAX_COPY_DELAY).then_some(Exemption::NO_COPIES_WITHOUT_AGENT);
        let id = host.id;
        self.checks.fail_unless(exemption, format_args!("n{id} marks n{peer} alive, which lacks the flow {missing}"));
    }

    /// Returns an open connection of `host` that belongs to `other` by the slot table of `host`, but is missing there.
    ///
    /// Every guaranteed connection counts. The flow table can only add others: those that it has had time to replicate.
    fn missing(&self, host: &Host, other: &Host) -> Option<String> {
        let plane = host.plane.as_ref()?;
        let theirs = other.plane.as_ref()?;
        let memory = &plane.tables.memory;
        let time = host.time(self.now);
        let hash = memory.desired.node.hash_key;
        let idle = memory.desired.node.idle;
        let mask = memory.desired.slots.len() as u32 - 1;
        memory.flows.iter(&hash).find_map(|flow| {
            // Only assured flows are replicated. A flow that was copied to this host may have become assured later than
            // its record says.
            let is_young = |since: &u64| self.now - since <= MAX_COPY_DELAY;
            let is_old = time.saturating_sub(flow.record.since) > MAX_COPY_DELAY
                && !self.assured_at(host, flow.source()).is_some_and(is_young)
                && flow.entry.idle(time) + 1 < 16;
            let live = flow.entry.is_assured() && !flow.entry.expired(&idle, time) && is_old;
            let flow_key = FlowKey::new(&flow.record.tuple, flow.v6);
            let slot = flow_key.slot(&hash, mask) as usize;
            // A later owner may still be waiting for its copies.
            if first_alive(&memory.desired.slots[slot], &memory.desired.alive) != other.id.0 {
                return None;
            }
            let copy = theirs.tables.memory.flows.find(&hash, &flow.record.tuple, flow.v6);
            let copied = copy.and_then(|copy| theirs.backend(copy.entry.backend()));
            let own = plane.backend(flow.entry.backend());
            // A handshake has no copies, those of a young or closed connection are deferred, and full buckets keep their
            // entries for the flows that need one. Such a flow needs no copy if the peer's hash finds the same backend.
            let may_be_deferred =
                flow.entry.is_closed() || time.saturating_sub(flow.record.since) < nanos(AGE_FOR_ONE_FAULT);
            let buckets = || theirs.tables.memory.flows.buckets(&hash, &flow.record.tuple, flow.v6);
            let has_no_room = || buckets().as_flattened().iter().all(Option::is_some);
            let by_hash = || hash_fallback::backend_by_hash(&theirs.tables.memory, || Some(flow.record), flow.v6);
            let works_by_hash = || own.is_some() && by_hash().and_then(|id| theirs.backend(id)) == own;
            (copied.is_none()
                && !((!flow.entry.is_assured() || flow.entry.is_deferred() && may_be_deferred || has_no_room())
                    && works_by_hash())
                && (self.checks.guaranteed_clients.contains(&flow.source())
                    || live && self.checks.open_clients.contains(&flow.source())))
            .then(|| {
                let age_ms = time.saturating_sub(flow.record.since) / MS;
                let assured = if flow.entry.is_assured() { "assured" } else { "unassured" };
                format!(
                    "{} on {own:?}, of slot {slot}: {:?}, {assured}, {age_ms} ms old, {:?}",
                    flow.source(),
                    flow.state(),
                    flow.binding()
                )
            })
        })
    }

    /// Returns when a client's flow became assured on a host. For a replica, that is when it first did on any host.
    fn assured_at<'a>(&'a self, host: &'a Host, client: SocketAddr) -> Option<&'a u64> {
        host.assured.get(&client).or_else(|| self.hosts.iter().filter_map(|other| other.assured.get(&client)).min())
    }

    /// Returns the nodes that hold the VIP of the services.
    pub(super) fn holders(&self) -> Vec<NodeId> {
        self.holders_of(self.vip)
    }

    pub(super) fn holders_of(&self, vip: IpAddr) -> Vec<NodeId> {
        let holds = |host: &&Host| host.plane.as_ref().is_some_and(|plane| plane.answers_for(vip));
        self.hosts.iter().filter(|host| host.forwards()).filter(holds).map(|host| host.id).collect()
    }

    /// Returns whether there is one leader, one slot table, and two owners of each slot.
    pub(super) fn is_stable(&self) -> bool {
        let Some(first) = self.hosts[0].agent.as_ref() else { return false };
        let leader = first.status().leader;
        let version = first.coordinator.state().index;
        let slots = self.hosts[0].plane.as_ref().map(|plane| digest(plane.slots()));
        leader.is_some()
            && self.hosts.iter().all(|host| {
                let Some((agent, plane)) = host.agent.as_ref().zip(host.plane.as_ref()) else { return false };
                let status = agent.status();
                let leads = status.role == Role::Leader;
                status.leader == leader
                    && leads == (leader == Some(host.id))
                    && (!leads
                        || status.has_quorum && agent.coordinator.state().has_two_owners_each()
                        || self.hosts.len() < 3)
                    && agent.coordinator.state().index == version
                    && Some(digest(plane.slots())) == slots
            })
    }
}
