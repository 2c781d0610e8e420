//! Simulation of a group: two instances with one to three witnesses, or three instances.
//!
//! Raft, the planner, the voters, the instances and the rule for acknowledgements are the product's. So are the rules that
//! start, promote and demote the application. That is a model: it commits numbers, and its hooks may fail.
//!
//! | checked | when |
//! |---|---|
//! | at most one application acts | at each step |
//! | at most one host has what the hook `promote` gives | at each step |
//! | tokens rise, and the new instance has every acknowledged commit that faults have left | at each promotion |
//! | no acknowledged commit is removed from a disk without being set aside | at each resync |
//! | an instance serves again, unless an operator must choose a copy | after the faults |
//! | commits go on within 2 s if the active host dies | at the end |
//! | or they go on, though the active host is isolated from one other host | at the end |
//! | with witnesses, all standby groups are then active on a host with a quorum, so that they get traffic | at the end |

mod application;
mod faults;
mod host;
mod replica;
mod replication;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use faults::Repair;
use fixtures::random::Random;
use host::{Host, Message};
use promises::{Event, Exemption, History, Packets, Tally, outage};
use redirector_policy::lease::{Condition, Copies, NoRecovery, Origin, Token, recoverable};
use redirector_types::node::NodeId;

use crate::checks::mix;
use crate::{Failure, MS, SECOND, nanos};

const STEP: u64 = 5 * MS;

/// Faults happen between these times.
const FAULTS_FROM: u64 = 6 * SECOND;
const FAULTS_UNTIL: u64 = 36 * SECOND;
/// By this time, the group must serve again.
const END: u64 = 90 * SECOND;
/// How long the group may take to recover from a lasting cut, by [`Exemption::GROUP_MOVES_SLOWLY`].
const CUT_TIMEOUT: u64 = 10 * SECOND;
/// A voter takes part in a failover 3 s after its agent has started, by its own clock.
const CALM_TIME: u64 = 4 * SECOND;
/// The lease for which the guide's figure holds.
const DEFAULT_LEASE: u64 = 500 * MS;

/// A broken assumption, which the checks must find.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Flaw {
    #[default]
    None,
    /// One clock runs at half the rate.
    SlowClock,
    /// The active instance does not wait until the cluster knows that its standby is stale.
    ActiveGoesOnAlone,
    /// A copy does not count its syncs, so it cannot tell that it is an older image.
    PositionIsNotStored,
    /// An instance releases the lease though its hook `demote` has failed.
    ReleaseWithoutDemotion,
}

/// Result of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    pub faults: usize,
    pub promotions: usize,
    /// Acknowledged commits.
    pub commits: usize,
    /// Digest of all events. Equal runs have equal digests.
    pub digest: u64,
    /// What the run has excused.
    pub tally: Tally,
}

#[derive(Default)]
struct World {
    now: u64,
    random: Random,
    /// Draws the faults. One more message of the product must not change the later faults of a seed.
    script: Random,
    flaw: Flaw,
    hosts: Vec<Host>,
    /// Messages by their arrival and their number, with sender and receiver.
    in_flight: BTreeMap<(u64, u64), (NodeId, NodeId, Message)>,
    sent: u64,
    /// Blocked directions.
    cuts: BTreeSet<(NodeId, NodeId)>,
    /// Percentage of lost messages, and the longest delay of the others.
    loss: usize,
    delay: u64,
    repairs: Vec<(u64, Repair)>,
    acknowledged: BTreeSet<u64>,
    /// Those that were lost with their copies, or by an operator's order.
    given_up: BTreeSet<u64>,
    /// Those that no copy had after some fault. An image may bring them back when the group has already chosen a copy.
    vanished: BTreeSet<u64>,
    last_commit: u64,
    last_token: Token,
    /// Index of the host that was promoted last.
    last_active: usize,
    /// How often a copy was restored, emptied or damaged.
    harmed_copies: usize,
    /// The hosts that the operator has tried to promote by force.
    forced: BTreeSet<NodeId>,
    /// Whether faults have destroyed all copies that were in sync. Then no instance may be promoted.
    has_lost_all_copies: bool,
    summary: Summary,
    events: Vec<String>,
}

pub fn run(seed: u64, flaw: Flaw) -> Result<Summary, Failure> {
    let mut random = Random::new(seed);
    let hosts = Host::cluster(&mut random, flaw);
    let mut world = World { hosts, script: Random::new(random.number()), random, flaw, ..World::default() };
    match world.run() {
        Ok(()) => Ok(Summary { commits: world.acknowledged.len(), ..world.summary }),
        Err(what) => Err(Failure { at: world.now, what, events: world.events }),
    }
}

impl World {
    fn run(&mut self) -> Result<(), String> {
        while self.now <= FAULTS_UNTIL || !self.repairs.is_empty() || !self.is_settled() {
            if self.now >= END {
                return Err(format!("the group is not whole again: {:?}", self.hosts[0].record()));
            }
            self.step()?;
        }
        if self.has_lost_all_copies {
            self.summary.tally.excuse(Exemption::COPIES_LOST);
            return Ok(());
        }
        (0..CALM_TIME / STEP).try_for_each(|_| self.step())?;
        if self.script.once_in(2) { self.cut_for_good() } else { self.kill_active_host() }
    }

    fn step(&mut self) -> Result<(), String> {
        self.now += STEP;
        self.repair();
        if (FAULTS_FROM..FAULTS_UNTIL).contains(&self.now) && self.script.once_in(300) {
            self.inject_fault();
        }
        self.deliver();
        for index in 0..self.hosts.len() {
            self.step_host(index)?;
        }
        let acting: Vec<NodeId> = self.hosts.iter().filter(|host| host.may_act(self.now)).map(|host| host.id).collect();
        if acting.len() > 1 {
            return Err(format!("two valid leases, on {acting:?}"));
        }
        self.check_resource()
    }

    /// Cuts the active host off from one other host, which may be the leader. The rest reach both.
    fn cut_for_good(&mut self) -> Result<(), String> {
        let index = self.last_active;
        let other = self.draw_other(index);
        if self.script.once_in(2) {
            // With leases on both sides of the cut, this group moves, which takes a standby that can be promoted.
            self.await_ready_standby()?;
            self.hosts[other].claim_other_group();
        }
        let active = self.hosts[index].id;
        let other = self.hosts[other].id;
        self.cuts.extend([(active, other), (other, active)]);
        self.note(format!("{active} is isolated from {other}"));
        let promised = self.promised_end_of_outage(active);
        let deadline = self.now + CUT_TIMEOUT;
        self.await_commit(deadline)?;
        while self.has_witness() && !self.do_all_groups_get_traffic() {
            if self.now >= deadline {
                return Err(format!("a group gets no traffic while {active} is isolated from {other}"));
            }
            self.step()?;
        }
        self.summary.tally.excuse(if self.now > promised {
            Exemption::GROUP_MOVES_SLOWLY
        } else {
            Exemption::FAILOVER
        });
        Ok(())
    }

    /// Lets the host of the active instance die in a calm group. Another one must commit within the guide's figure.
    fn kill_active_host(&mut self) -> Result<(), String> {
        self.await_ready_standby()?;
        self.kill_host(self.last_active);
        self.summary.tally.excuse(Exemption::FAILOVER);
        self.await_commit(self.promised_end_of_outage(self.hosts[self.last_active].id))
    }

    /// Returns until when commits may wait, after a fault of one host that comes alone and begins now.
    fn promised_end_of_outage(&self, faulty: NodeId) -> u64 {
        let instances = self.hosts.iter().filter(|host| !host.is_witness()).count();
        let switchover = Duration::from_nanos(nanos(outage::SWITCHOVER) + self.hosts[0].lease - DEFAULT_LEASE);
        let mut history = History::new(instances as u8, Packets::Simulated);
        history.voters = Some(self.hosts.len() as u8);
        history.events.push(Event::fault(Duration::from_nanos(self.now), switchover, [faulty.0]));

        let promise = history.promise();
        let [outage] = promise.outages() else { panic!("one fault leaves a group a good host and its quorum") };
        nanos(outage.time.end)
    }

    /// An application that has failed several times waits up to 30 s before its next start.
    fn await_ready_standby(&mut self) -> Result<(), String> {
        while !self.has_ready_standby() {
            if self.now >= END {
                return Err("no standby becomes ready".to_owned());
            }
            self.step()?;
        }
        Ok(())
    }

    fn has_ready_standby(&self) -> bool {
        let mut standbys = self.hosts.iter().filter(|host| !host.may_act(self.now));
        standbys.any(|host| host.supervisor.as_ref().is_some_and(|supervisor| supervisor.can_take_over))
    }

    /// Runs until a new commit is acknowledged.
    fn await_commit(&mut self, deadline: u64) -> Result<(), String> {
        let last_before = self.last_commit;
        while self.acknowledged.last().is_none_or(|commit| *commit <= last_before) {
            if self.now >= deadline {
                return Err("commits still wait after the last fault".to_owned());
            }
            self.step()?;
        }
        Ok(())
    }

    fn do_all_groups_get_traffic(&self) -> bool {
        let Some(active) = self.hosts.iter().find(|host| host.may_act(self.now)) else { return false };
        active.has_quorum() && self.hosts.iter().filter_map(Host::holder_of_other_group).all(|it| it == active.id)
    }

    /// Returns whether one instance serves and all others are in sync, or none can any more.
    fn is_settled(&mut self) -> bool {
        let Some(record) =
            self.hosts[0].record().filter(|record| self.hosts.iter().all(|it| it.record() == Some(record)))
        else {
            return false;
        };
        let instances = || self.hosts.iter().filter_map(|host| Some((host, host.supervisor.as_ref()?.copy)));
        if instances().any(|(host, _)| host.replica.is_damaged() && !host.replica.knows_damage) {
            return false;
        }
        let is_good = |(host, copy): &(&Host, _)| {
            let is_consistent = host.replica.state().is_none_or(|files| files.condition == Condition::Consistent);
            record.is_in_sync(host.id, *copy) && is_consistent
        };
        let in_sync = instances().filter(is_good).count();

        let copies: Copies =
            instances().filter_map(|(host, copy)| Some((host.id, (copy, host.replica.state()?)))).collect();
        let Some(view) = self.hosts[0].view().filter(|view| view.record == *record) else { return false };
        let needs_operator = copies.is_empty() || recoverable(view, &copies) == Err(NoRecovery::NeedsOperator);
        // Only a harmed copy permits an outage. The group must then say that it needs an operator.
        self.has_lost_all_copies =
            instances().any(|(host, _)| host.replica.is_harmed) && in_sync == 0 && needs_operator;
        let is_serving =
            record.is_serving && record.successor.is_none() && self.hosts.iter().any(|host| host.may_act(self.now));
        self.has_lost_all_copies || in_sync == instances().count() && is_serving
    }

    fn note(&mut self, event: String) {
        self.summary.digest = event.bytes().map(u64::from).fold(self.summary.digest, mix);
        self.events.push(format!("{:9.3} s  {event}", self.now as f64 / SECOND as f64));
    }

    fn is_open(&self, from: NodeId, to: NodeId) -> bool {
        !self.cuts.contains(&(from, to))
    }

    fn step_host(&mut self, index: usize) -> Result<(), String> {
        let replica = &mut self.hosts[index].replica;
        if replica.is_on_disk && self.random.once_in(1_000) {
            replica.save_image();
        }
        replica.knows_damage |= replica.is_damaged() && self.random.once_in(100);
        let promoted = self.hosts[index].step(self.now, &mut self.random, self.flaw);
        let from = self.hosts[index].id;
        if let Some((token, origin)) = promoted {
            self.check_promotion(index, token, origin)?;
        }
        self.fence_for(index);
        self.replicate(index)?;
        for (to, message) in std::mem::take(&mut self.hosts[index].outbox) {
            if from == to || self.is_open(from, to) && self.random.below(100) >= self.loss {
                self.sent += 1;
                let at = self.now + self.random.number() % (self.delay + MS);
                self.in_flight.insert((at, self.sent), (from, to, message));
            }
        }
        Ok(())
    }

    fn check_promotion(&mut self, index: usize, token: Token, origin: Origin) -> Result<(), String> {
        let node = self.hosts[index].id;
        self.note(format!("{node} is promoted with {token:?}, as {origin:?}"));
        self.summary.promotions += 1;
        self.last_active = index;
        if token <= std::mem::replace(&mut self.last_token, token) {
            return Err(format!("{token:?} does not rise"));
        }

        let expected = self.acknowledged.difference(&self.given_up).copied();
        let missing: Vec<u64> = expected.filter(|it| !self.hosts[index].replica.present.commits.contains(it)).collect();
        if let Some(lost) = missing.first() {
            // Two older images outvote a third host that is stale and absent. Its files are set aside later.
            let is_outvoted = !self.has_witness() && self.harmed_copies >= 2;
            let is_destroyed =
                self.harmed_copies > 0 && missing.iter().all(|it| self.vanished.contains(it) || !self.survives(*it));
            // Only the faults permit a loss. The promotion must admit it too, by its origin.
            let exemption = match origin {
                Origin::Forced if self.forced.contains(&node) => Exemption::FORCED_PROMOTION,
                Origin::Recovered if is_outvoted || is_destroyed => Exemption::COPIES_LOST,
                _ => return Err(format!("{node} lacks the acknowledged commit {lost}")),
            };
            self.summary.tally.excuse(exemption);
        }
        self.given_up.extend(missing);
        Ok(())
    }

    /// Returns whether a consistent copy has a commit.
    fn survives(&self, commit: u64) -> bool {
        let mut images = self.hosts.iter().map(|host| &host.replica.present);
        images.any(|image| !image.history.is_inconsistent && image.has(commit))
    }

    fn has_witness(&self) -> bool {
        self.hosts.iter().any(Host::is_witness)
    }

    fn deliver(&mut self) {
        while let Some(entry) = self.in_flight.first_entry().filter(|entry| entry.key().0 <= self.now) {
            self.summary.digest = mix(self.summary.digest, entry.key().0 ^ self.last_commit);
            let (from, to, message) = entry.remove();
            self.hosts[usize::from(to) - 1].inbox.push((from, message));
        }
    }
}
