//! Simulation of a group: two instances with one to three witnesses, or three instances.
//!
//! Raft, the planner, the voters, the instances and the rule for acknowledgements are the product's. The application is a
//! model: it commits numbers, and stops only when it is killed.
//!
//! | checked | when |
//! |---|---|
//! | at most one application acts | at each step |
//! | tokens rise, and the new instance has every acknowledged commit | at each promotion |
//! | an instance serves again, if a copy in sync is left | after the faults |
//! | commits go on, though the active host is cut off from one other host | at the end |
//! | with witnesses, all groups are then active on a host with a majority, so that they get traffic | at the end |

mod faults;
mod host;
mod replication;

use std::collections::{BTreeMap, BTreeSet};

use faults::Repair;
use host::{Host, Message};
use redirector_base::node::NodeId;
use redirector_standby::lease::Token;
use suite::random::Random;

use crate::{Failure, MS, SECOND};

const STEP: u64 = 5 * MS;

/// Faults happen between these times.
const FAULTS_FROM: u64 = 6 * SECOND;
const FAULTS_UNTIL: u64 = 36 * SECOND;
/// By this time, the group must serve again.
const END: u64 = 90 * SECOND;
/// How long the group may take to recover from a lasting cut.
const CUT_TIMEOUT: u64 = 10 * SECOND;

/// A broken assumption, which the checks must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flaw {
    None,
    /// One clock runs at half the rate.
    SlowClock,
    /// The active instance does not wait until the cluster knows that its standby is stale.
    ActiveGoesOnAlone,
}

/// Result of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    pub faults: usize,
    pub promotions: usize,
    /// Acknowledged commits.
    pub commits: usize,
    /// Whether faults have destroyed all copies that were in sync. Then no instance may be promoted.
    pub has_lost_all_copies: bool,
}

struct World {
    now: u64,
    random: Random,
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
    acknowledged: Vec<u64>,
    last_commit: u64,
    last_token: Token,
    summary: Summary,
    events: Vec<String>,
}

/// Runs a seed.
///
/// # Errors
/// The first violated invariant.
pub fn run(seed: u64, flaw: Flaw) -> Result<Summary, Failure> {
    let mut random = Random::new(seed);
    let mut world = World {
        now: 0,
        hosts: Host::cluster(&mut random, flaw),
        random,
        flaw,
        in_flight: BTreeMap::new(),
        sent: 0,
        cuts: BTreeSet::new(),
        loss: 0,
        delay: 0,
        repairs: Vec::new(),
        acknowledged: Vec::new(),
        last_commit: 0,
        last_token: Token(0),
        summary: Summary::default(),
        events: Vec::new(),
    };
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
        self.cut_for_good()
    }

    fn step(&mut self) -> Result<(), String> {
        self.now += STEP;
        self.repair();
        if (FAULTS_FROM..FAULTS_UNTIL).contains(&self.now) && self.random.once_in(300) {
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
        Ok(())
    }

    /// Cuts the active host off from one other host, which may be the leader. The rest reach both.
    fn cut_for_good(&mut self) -> Result<(), String> {
        let Some(index) = self.hosts.iter().position(|host| host.may_act(self.now)) else { return Ok(()) };
        if !self.do_all_vote() {
            return Ok(());
        }
        let other = self.draw_other(index);
        if self.random.once_in(2) {
            self.hosts[other].claim_other_group();
        }
        let (active, other) = (self.hosts[index].id, self.hosts[other].id);
        self.cuts.extend([(active, other), (other, active)]);
        self.note(format!("{active} is cut off from {other}"));
        let (deadline, last_before) = (self.now + CUT_TIMEOUT, self.last_commit);
        while self.acknowledged.last().is_none_or(|commit| *commit <= last_before) {
            if self.now >= deadline {
                return Err(format!("commits wait while {active} is cut off from {other}"));
            }
            self.step()?;
        }
        let has_witness = self.hosts.iter().any(|host| host.supervisor.is_none());
        while has_witness && !self.do_all_groups_get_traffic() {
            if self.now >= deadline {
                return Err(format!("a group gets no traffic while {active} is cut off from {other}"));
            }
            self.step()?;
        }
        Ok(())
    }

    fn do_all_groups_get_traffic(&self) -> bool {
        let Some(active) = self.hosts.iter().find(|host| host.may_act(self.now)) else { return false };
        active.has_majority() && self.hosts.iter().filter_map(Host::holder_of_other_group).all(|it| it == active.id)
    }

    /// Returns whether one instance serves and all others are in sync, or none can any more.
    fn is_settled(&mut self) -> bool {
        let Some(record) =
            self.hosts[0].record().filter(|record| self.hosts.iter().all(|it| it.record() == Some(record)))
        else {
            return false;
        };
        let copies = || self.hosts.iter().filter_map(|host| Some((host.id, host.supervisor.as_ref()?.copy)));
        let in_sync = copies().filter(|(node, copy)| record.is_in_sync(*node, *copy)).count();
        self.summary.has_lost_all_copies = in_sync == 0;
        in_sync == 0
            || in_sync == copies().count() && record.is_serving && self.hosts.iter().any(|host| host.may_act(self.now))
    }

    fn note(&mut self, event: String) {
        self.events.push(format!("{:9.3} s  {event}", self.now as f64 / SECOND as f64));
    }

    fn is_open(&self, from: NodeId, to: NodeId) -> bool {
        !self.cuts.contains(&(from, to))
    }

    fn step_host(&mut self, index: usize) -> Result<(), String> {
        let promoted = self.hosts[index].step(self.now, &mut self.random, self.flaw);
        let from = self.hosts[index].id;
        if let Some(token) = promoted {
            self.note(format!("{from} is promoted with {token:?}"));
            self.summary.promotions += 1;
            if token <= std::mem::replace(&mut self.last_token, token) {
                return Err(format!("{token:?} does not rise"));
            }
            if let Some(lost) = self.acknowledged.iter().find(|commit| !self.hosts[index].data.contains(commit)) {
                return Err(format!("{from} lacks the acknowledged commit {lost}"));
            }
        }
        self.replicate(index);
        for (to, message) in std::mem::take(&mut self.hosts[index].outbox) {
            if from == to || self.is_open(from, to) && self.random.below(100) >= self.loss {
                self.sent += 1;
                let at = self.now + self.random.number() % (self.delay + MS);
                self.in_flight.insert((at, self.sent), (from, to, message));
            }
        }
        Ok(())
    }

    fn deliver(&mut self) {
        while let Some(entry) = self.in_flight.first_entry().filter(|entry| entry.key().0 <= self.now) {
            let (from, to, message) = entry.remove();
            self.hosts[usize::from(to) - 1].inbox.push((from, message));
        }
    }
}
