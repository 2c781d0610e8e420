//! The application's commits, and the connections that carry them to the standbys.

use std::collections::{BTreeMap, VecDeque};

use redirector_policy::lease::{Follower, Position, Token};
use redirector_standby::stream::Acks;
use redirector_types::node::NodeId;

use super::replica::Image;
use super::{Flaw, World};
use crate::MS;

/// A connection ends after this long without an acknowledgement.
const PATIENCE: u64 = 500 * MS;

enum Operation {
    /// A resync has begun, and the copy is of no use until it ends.
    Listing(Image),
    Blocks(Image),
    Commit(u64, Position),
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
    pub(super) fn replicate(&mut self, index: usize) -> Result<(), String> {
        if !self.hosts[index].may_write(self.now) {
            return Ok(());
        }
        let Some(mut source) = self.hosts[index].supervisor.as_mut().and_then(|it| it.source.take()) else {
            return Ok(());
        };
        if source.is_serving && source.waiting.len() < 8 && self.random.once_in(4) {
            self.last_commit += 1;
            source.last += 1;
            let replica = &mut self.hosts[index].replica;
            let mut position = replica.present.history.position.expect("its generation has begun");
            position.syncs += u64::from(self.flaw != Flaw::PositionIsNotStored);
            replica.commit(self.last_commit, position);
            source.waiting.push_back((source.last, self.last_commit));
            source
                .links
                .values_mut()
                .for_each(|link| link.queue.push_back((source.last, Operation::Commit(self.last_commit, position))));
        }
        for other in (0..self.hosts.len()).filter(|other| *other != index) {
            self.connect(&mut source, index, other);
            self.transfer(&mut source, index, other)?;
        }
        while let Some((_, commit)) = source.waiting.pop_front_if(|(number, _)| source.acks.is_replicated(*number)) {
            self.acknowledged.insert(commit);
        }
        self.hosts[index].supervisor.as_mut().expect("it has run just now").source = Some(source);
        Ok(())
    }

    fn connect(&mut self, source: &mut Source, index: usize, other: usize) {
        let from = self.hosts[index].id;
        let to = self.hosts[other].id;
        let Some(standby) = self.hosts[other].supervisor.as_ref().filter(|it| !it.is_paused) else { return };
        let is_reached = self.is_open(from, to) && self.is_open(to, from) && standby.following.0 == Some(source.token);
        if !is_reached || source.links.contains_key(&to) || source.acks.awaits(to) || !self.random.once_in(20) {
            return;
        }
        source.last += 2;
        let image = &self.hosts[index].replica.present;
        let queue =
            [(source.last - 1, Operation::Listing(image.clone())), (source.last, Operation::Blocks(image.clone()))];
        let link = Link {
            follower: Follower { copy: standby.copy, is_eligible: standby.can_take_over },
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

    fn transfer(&mut self, source: &mut Source, index: usize, other: usize) -> Result<(), String> {
        let from = self.hosts[index].id;
        let to = self.hosts[other].id;
        let forth = self.is_open(from, to);
        let back = self.is_open(to, from);
        let (Some(link), host) = (source.links.get_mut(&to), &mut self.hosts[other]) else { return Ok(()) };
        // A standby that knows of damage connects again, and so does one whose resync has failed.
        let mut has_failed = link.applied >= link.complete_at && host.replica.is_damaged() && host.replica.knows_damage;
        if let Some(standby) = host.supervisor.as_ref().filter(|it| !it.is_paused && it.following.1 == link.epoch) {
            if let Some((number, operation)) = link.queue.pop_front_if(|_| forth && self.random.once_in(2)) {
                link.applied = number;
                match operation {
                    Operation::Listing(image) => {
                        let destroyed = host.replica.begin_resync(&image);
                        if let Some(commit) =
                            destroyed.intersection(&self.acknowledged).next().filter(|_| host.replica.is_on_disk)
                        {
                            return Err(format!("a resync destroys the acknowledged commit {commit} on {to}"));
                        }
                    }
                    Operation::Blocks(image) => has_failed = !host.replica.end_resync(&image),
                    Operation::Commit(commit, position) => host.replica.commit(commit, position),
                }
            }
            if forth && back && !has_failed {
                link.acknowledged = link.applied;
                link.heard_at = self.now;
                link.follower.is_eligible = standby.can_take_over;
                source.acks.acknowledge(to, link.applied);
            }
        }
        if has_failed || self.now - link.heard_at > PATIENCE {
            source.links.remove(&to);
            source.acks.disconnect(to);
        }
        Ok(())
    }
}
