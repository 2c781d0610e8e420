//! The application's commits, and the connections that carry them to the standbys.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use redirector_base::node::NodeId;
use redirector_standby::lease::{Follower, Token};
use redirector_standby::stream::Acks;

use super::World;
use crate::MS;

/// A connection ends after this long without an acknowledgement.
const PATIENCE: u64 = 500 * MS;

enum Operation {
    /// A resync has begun, and the copy is of no use until it ends.
    Spoil,
    Replace(BTreeSet<u64>),
    Commit(u64),
}

struct Link {
    follower: Follower,
    /// The standby's number when it connected. It takes nothing after that has changed.
    epoch: u64,
    queue: VecDeque<(u64, Operation)>,
    applied: u64,
    acknowledged: u64,
    complete_at: u64,
    heard_at: u64,
}

/// The stream of an active instance.
pub(super) struct Source {
    token: Token,
    pub(super) acks: Acks,
    pub(super) is_serving: bool,
    last: u64,
    links: BTreeMap<NodeId, Link>,
    /// Commits that wait for the standbys, with their numbers.
    waiting: VecDeque<(u64, u64)>,
}

impl Source {
    pub(super) fn new(token: Token, in_sync: impl Iterator<Item = NodeId>) -> Self {
        Self {
            token,
            acks: Acks::new(in_sync),
            is_serving: true,
            last: 0,
            links: BTreeMap::new(),
            waiting: VecDeque::new(),
        }
    }

    pub(super) fn followers(&self) -> BTreeMap<NodeId, Follower> {
        let complete = self.links.iter().filter(|(_, link)| link.acknowledged >= link.complete_at);
        complete.map(|(node, link)| (*node, link.follower)).collect()
    }

    pub(super) fn is_flushed(&self) -> bool {
        self.waiting.is_empty()
    }
}

impl World {
    /// Lets an active instance commit, and moves its changes.
    pub(super) fn replicate(&mut self, index: usize) {
        if !self.hosts[index].may_write(self.now) {
            return;
        }
        let Some(mut source) = self.hosts[index].supervisor.as_mut().and_then(|it| it.source.take()) else { return };
        if source.is_serving && source.waiting.len() < 8 && self.random.once_in(4) {
            (self.last_commit, source.last) = (self.last_commit + 1, source.last + 1);
            self.hosts[index].data.insert(self.last_commit);
            source.waiting.push_back((source.last, self.last_commit));
            source
                .links
                .values_mut()
                .for_each(|link| link.queue.push_back((source.last, Operation::Commit(self.last_commit))));
        }
        for other in (0..self.hosts.len()).filter(|other| *other != index) {
            self.connect(&mut source, index, other);
            self.transfer(&mut source, index, other);
        }
        while let Some((_, commit)) = source.waiting.pop_front_if(|(number, _)| source.acks.is_replicated(*number)) {
            self.acknowledged.push(commit);
        }
        self.hosts[index].supervisor.as_mut().expect("it has run just now").source = Some(source);
    }

    fn connect(&mut self, source: &mut Source, index: usize, other: usize) {
        let (from, to) = (self.hosts[index].id, self.hosts[other].id);
        let Some(standby) = self.hosts[other].supervisor.as_ref().filter(|it| !it.is_paused) else { return };
        let is_reached = self.is_open(from, to) && self.is_open(to, from) && standby.following.0 == Some(source.token);
        if !is_reached || source.links.contains_key(&to) || source.acks.awaits(to) || !self.random.once_in(20) {
            return;
        }
        source.last += 2;
        let queue =
            [(source.last - 1, Operation::Spoil), (source.last, Operation::Replace(self.hosts[index].data.clone()))];
        let link = Link {
            follower: Follower { copy: standby.copy, is_fit: standby.is_fit },
            epoch: standby.following.1,
            queue: queue.into(),
            applied: 0,
            acknowledged: 0,
            complete_at: source.last,
            heard_at: self.now,
        };
        source.links.insert(to, link);
        source.acks.add(to, 0);
    }

    fn transfer(&mut self, source: &mut Source, index: usize, other: usize) {
        let (from, to) = (self.hosts[index].id, self.hosts[other].id);
        let (forth, back) = (self.is_open(from, to), self.is_open(to, from));
        let (Some(link), host) = (source.links.get_mut(&to), &mut self.hosts[other]) else { return };
        if let Some(standby) = host.supervisor.as_ref().filter(|it| !it.is_paused && it.following.1 == link.epoch) {
            if let Some((number, operation)) = link.queue.pop_front_if(|_| forth && self.random.once_in(2)) {
                link.applied = number;
                match operation {
                    Operation::Spoil => host.data.clear(),
                    Operation::Replace(data) => host.data = data,
                    Operation::Commit(commit) => drop(host.data.insert(commit)),
                }
            }
            if forth && back {
                (link.acknowledged, link.heard_at, link.follower.is_fit) = (link.applied, self.now, standby.is_fit);
                source.acks.acknowledge(to, link.applied);
            }
        }
        if self.now - link.heard_at > PATIENCE {
            source.links.remove(&to);
            source.acks.disconnect(to);
        }
    }
}
