//! What Raft commits about a [standby group](super): its holder, its fencing token, and the copies that are in sync.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use redirector_types::node::{NodeId, name};
use serde::{Deserialize, Serialize};

use super::history::{Origin, Position};
use super::token::Token;

/// Lower bound of [`GroupRecord::longest_lease`]. It covers usual leases even if a group is removed and added again.
const ASSUMED_LEASE: Duration = Duration::from_secs(3);

/// Identifies one copy of the application's state. It changes with each start of a supervisor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyId(pub u64);

impl CopyId {
    /// The copy of an instance without checkpoints and files. It cannot miss anything.
    pub const NONE: Self = Self(0);
}

/// The instance that may ask for the lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Holder {
    pub node: NodeId,
    /// Identifies its claim. An instance that has given up a claim never uses it again.
    pub claim: u64,
}

/// The instance that should be the next holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Successor {
    pub node: NodeId,
    /// What the operator accepts.
    pub force: Force,
}

/// Which copy an operator allows to be promoted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Force {
    /// Only a copy in sync.
    #[default]
    None,
    /// Also one that has missed changes.
    Stale,
    /// Also one that is inconsistent or damaged.
    Damaged,
}

impl Force {
    /// Converts the options `--force` and `--accept-damage`. The second one has no effect without the first.
    pub fn from_options(force: bool, accept_damage: bool) -> Self {
        match (force, accept_damage) {
            (false, _) => Self::None,
            (true, false) => Self::Stale,
            (true, true) => Self::Damaged,
        }
    }
}

/// The committed state of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GroupRecord {
    /// Log index of the last change.
    pub revision: u64,
    /// The fencing token of the last claim.
    pub token: Token,
    /// `None` before the first claim, and after a release.
    pub holder: Option<Holder>,
    /// Whether the holder's application is ready for traffic.
    pub is_serving: bool,
    /// The last fencing token whose holder has said that its application has stopped. Its grants need not expire.
    pub released: Token,
    /// The copies that have every acknowledged change. Only they may be promoted.
    pub in_sync: BTreeMap<NodeId, CopyId>,
    /// A position that the files of those copies have reached. A copy behind it was restored from an older image.
    pub floor: Option<Position>,
    /// Why the only copy in sync was chosen, until its holder has stored that in its history.
    pub origin: Origin,
    /// Set by a switchover or a release, until the next claim.
    pub successor: Option<Successor>,
    /// Nodes that have lost the lease without a release, since an application last served.
    pub unfenced: BTreeSet<NodeId>,
    /// The longest lease that was configured since all leases last ended. A holder may not know of a shorter one.
    pub longest_lease_ms: u64,
}

/// What an instance asks the cluster to commit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Change {
    /// The change fails unless the record has this revision.
    pub revision: u64,
    pub step: Step,
}

/// A change of the record. Any instance may take the first three steps, and only the holder's node the others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Step {
    /// Makes the instance the holder, with a new fencing token.
    Claim { claim: u64, copy: CopyId },
    /// The same for a copy that is not in sync, but [recoverable](super::recoverable). Its position is the new floor.
    Recover { claim: u64, copy: CopyId, floor: Option<Position> },
    /// Removes an unreachable holder that this instance cannot replace. So the group gets no traffic, and counts as
    /// down.
    Expire,
    /// Sets whether the application serves, and the copies that are in sync.
    Update { is_serving: bool, in_sync: BTreeMap<NodeId, CopyId>, floor: Option<Position> },
    /// Ends a switchover whose target cannot take over.
    Decline,
    /// Gives up the lease. The application has stopped.
    Release { successor: Option<NodeId> },
    /// Ends the traffic to an application that does not serve, and keeps the holder. A live holder can undo it.
    Withdraw,
}

/// Why a record rejects a change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    #[error("the group has changed since this was proposed")]
    Outdated,
    #[error("{} is already active", name(*.0))]
    IsHolder(NodeId),
    #[error("{} may have missed changes: wait until it is a standby, or accept their loss with --force", name(*.0))]
    Stale(NodeId),
}

impl GroupRecord {
    /// Returns the node of the holder.
    pub fn holder_node(&self) -> Option<NodeId> {
        self.holder.map(|holder| holder.node)
    }

    /// Returns the nodes that the holder on a node must fence. It has demoted its own host before its claim.
    pub fn to_fence(&self, holder: NodeId) -> impl Iterator<Item = NodeId> {
        self.unfenced.iter().copied().filter(move |node| *node != holder)
    }

    /// Returns a time that no running lease exceeds.
    pub fn longest_lease(&self) -> Duration {
        ASSUMED_LEASE.max(Duration::from_millis(self.longest_lease_ms))
    }

    /// Returns whether a copy has every acknowledged change.
    pub fn is_in_sync(&self, node: NodeId, copy: CopyId) -> bool {
        let has_nothing_to_miss = self.is_stateless() && (copy == CopyId::NONE || self.in_sync.is_empty());
        self.in_sync.get(&node) == Some(&copy) || has_nothing_to_miss
    }

    fn is_stateless(&self) -> bool {
        self.in_sync.values().all(|copy| *copy == CopyId::NONE)
    }

    /// Returns what an operator accepts for the promotion of a node.
    pub(crate) fn force(&self, node: NodeId) -> Force {
        self.successor.filter(|successor| successor.node == node).map_or(Force::None, |successor| successor.force)
    }

    /// Applies the change of a node's instance, at a log index.
    ///
    /// # Errors
    /// - [`Refusal::Outdated`] if the change is for another revision, or is reserved for the holder and `node` is not
    ///   the holder.
    /// - [`Refusal::Stale`] if `node` claims the lease, without force, for a copy that is not in sync.
    pub fn apply(&mut self, index: u64, node: NodeId, change: &Change) -> Result<(), Refusal> {
        match &change.step {
            _ if change.revision != self.revision => return Err(Refusal::Outdated),
            &Step::Claim { claim, copy } => self.claim(index, Holder { node, claim }, copy)?,
            &Step::Recover { claim, copy, floor } => {
                // A forced promotion that was interrupted must still begin its lineage.
                if self.origin != Origin::Forced {
                    self.origin = Origin::Recovered;
                    // The next recovery waits for no other host, so it must notice if this disk is restored meanwhile.
                    self.floor = floor;
                }
                self.in_sync.clear();
                self.set_holder(index, Holder { node, claim }, copy);
            }
            Step::Expire => {
                self.unfenced.extend(self.holder.take().map(|holder| holder.node));
                self.is_serving = false;
            }
            _ if self.holder_node() != Some(node) => return Err(Refusal::Outdated),
            Step::Update { is_serving, in_sync, floor } => {
                self.floor = *floor;
                self.origin = Origin::InSync;
                self.is_serving = *is_serving;
                self.in_sync = in_sync.clone();
                if *is_serving {
                    self.unfenced.clear();
                }
            }
            Step::Decline => self.successor = None,
            Step::Withdraw => self.is_serving = false,
            Step::Release { successor } => {
                // Only a holder that has served shows that the leases before its own have ended.
                if self.is_serving {
                    self.longest_lease_ms = 0;
                }
                self.holder = None;
                self.is_serving = false;
                self.released = self.token;
                self.successor = self.successor.or(successor.map(|node| Successor { node, force: Force::None }));
            }
        }
        self.revision = index;
        Ok(())
    }

    fn claim(&mut self, index: u64, holder: Holder, copy: CopyId) -> Result<(), Refusal> {
        let is_listed = self.in_sync.get(&holder.node) == Some(&copy);
        match self.force(holder.node) {
            Force::None if !self.is_in_sync(holder.node, copy) => return Err(Refusal::Stale(holder.node)),
            Force::None => {}
            Force::Stale if is_listed => {}
            Force::Stale | Force::Damaged => {
                self.in_sync.clear();
                self.floor = None;
                self.origin = Origin::Forced;
            }
        }
        self.set_holder(index, holder, copy);
        Ok(())
    }

    fn set_holder(&mut self, index: u64, holder: Holder, copy: CopyId) {
        self.in_sync.insert(holder.node, copy);
        self.unfenced.extend(self.holder_node());
        self.token = Token(index.max(self.token.0 + 1));
        self.holder = Some(holder);
        self.is_serving = false;
        self.successor = None;
    }

    /// Asks the holder to hand over, at a log index.
    pub(crate) fn switch_over(&mut self, index: u64, successor: Successor) -> Result<(), Refusal> {
        let node = successor.node;
        let is_forced = successor.force != Force::None;
        // The holder's supervisor may have been restarted, and have lost its copy.
        if self.holder_node() == Some(node) && !is_forced {
            return Err(Refusal::IsHolder(node));
        }
        if !self.in_sync.contains_key(&node) && !is_forced {
            return Err(Refusal::Stale(node));
        }
        self.successor = Some(successor);
        self.revision = index;
        Ok(())
    }
}
