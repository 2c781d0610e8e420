//! Audit of the tables. Compares the maps with the committed state, and their digests with those in the peers'
//! heartbeats. Without I/O.
//!
//! Digests count as different if they differ for some time at the same log index.
//!
//! A large configuration has millions of Maglev entries. So each audit reads only the pools that have changed, and some
//! others in round-robin order. Expected tables and their digests are computed once for each change.
//!
//! | finding | reaction |
//! |---|---|
//! | a map differs from the committed state | rewrite the map |
//! | digests differ from the majority's | this node's state is wrong: fetch it from the leader again |
//! | the same, and this node leads | give up leadership, then fetch the state from the next leader |
//! | digests differ from a minority's | log it; those nodes repair themselves |

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use redirector_ebpf::tables::liveness::LinkRx;
use redirector_ebpf::tables::names::kind;
use redirector_ebpf::tables::{MaglevEntry, Slot};
use redirector_policy::state::{ClusterState, LogIndex, Pool};
use redirector_tables::committed;
use redirector_tables::committed::ClusterTables;
use redirector_tables::desired::ids::Registry;
use redirector_tables::desired::{DesiredPool, DesiredPools, DesiredTables};
use redirector_tables::error::MapsError;
use redirector_types::node::NodeId;
use redirector_types::time::Time;
use siphasher::sip::SipHasher24;

use super::reconciler::Reconciler;
use crate::heartbeats::controller::digest;

/// How long digests must differ at the same log index. This is well above the time between two audits of the
/// maps.
const MIN_DIFFERING: Duration = Duration::from_secs(3);

/// Most Maglev entries of unchanged pools that one audit reads. This takes some milliseconds.
const ENTRIES_AT_ONCE: usize = 1 << 16;

/// Table digests in a heartbeat.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TableDigests {
    /// Index of the last applied log entry; 0 without committed state.
    pub applied: LogIndex,
    /// Digest of the slot table.
    pub slots: u64,
    /// Digest of the Maglev tables.
    pub pools: u64,
}

impl TableDigests {
    /// Reads the digests from a peer's last heartbeat.
    pub fn of(rx: &LinkRx) -> Self {
        Self { applied: LogIndex(rx.applied.load()), slots: rx.slots.load(), pools: rx.pools.load() }
    }
}

/// A result of [`Audit::compare`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Finding {
    /// A peer's tables have differed for some time.
    Differs {
        /// The peer whose digests differ.
        node: NodeId,
        /// Index of the applied log entry.
        applied: LogIndex,
        /// Whether this node differs from the majority.
        is_mine: bool,
    },
    /// The tables are equal again.
    Agrees {
        /// The peer whose digests had differed.
        node: NodeId,
    },
}

/// The Maglev entries that a pool should have, cached with the inputs from which they were computed.
struct Expected {
    pool: Arc<Pool>,
    target: DesiredPool,
    maglev_entries: Vec<MaglevEntry>,
    /// Their digest, and the [`Registry::changes`] of the names that it is made of.
    digest: Option<(u64, u64)>,
}

impl Expected {
    fn digest(&mut self, registry: &Registry) -> u64 {
        self.digest.take_if(|(_, changes)| *changes != registry.changes());
        self.digest.get_or_insert_with(|| (digest_of_pool(&self.maglev_entries, registry), registry.changes())).0
    }
}

/// The state that the audit keeps between runs.
#[derive(Default)]
pub(crate) struct Audit {
    /// The expected Maglev entries, by pool id.
    expected: BTreeMap<u16, Expected>,
    /// The expected slot table, and its digest.
    expected_slots: Option<(Vec<Slot>, u64)>,
    /// The state and the pools from which both were computed.
    expected_for: Option<(Arc<ClusterState>, DesiredPools)>,
    /// Digest of each pool's Maglev entries when they were last read.
    digests: BTreeMap<u16, u64>,
    /// The combined digest of all pools. `None` if it must be computed again.
    digest: Option<u64>,
    /// The first unchanged pool that the next audit reads.
    next: u16,
    /// By peer: this node's digests, the peer's digests, and since when this pair has differed.
    differing: BTreeMap<NodeId, (TableDigests, TableDigests, Time)>,
    /// Peers whose difference was reported, so that each audit does not report it again.
    reported: BTreeSet<NodeId>,
}

/// What the maps contain.
pub struct AuditResult {
    /// Digest of the slot table.
    pub slots: u64,
    /// Digest of the Maglev tables. It uses the backends' names, since each node has its own ids.
    pub pools: u64,
    /// Differences from the committed state, one text each.
    pub wrong: Vec<String>,
}

impl Audit {
    /// Reads the slots and some pools from the maps, and compares them with the committed state.
    pub(crate) fn check(
        &mut self,
        reconciler: &Reconciler,
        desired: &DesiredTables,
        tables: &impl ClusterTables,
    ) -> Result<AuditResult, MapsError> {
        let slots = tables.slots()?;
        let mut wrong = Vec::new();
        let known_pools = self.digests.len();
        self.digests.retain(|id, _| desired.pools.contains_key(id));
        // A removed pool is never read again, so it would stay in the combined digest.
        self.digest.take_if(|_| self.digests.len() != known_pools);

        let mut due: BTreeSet<u16> =
            desired.pools.keys().copied().filter(|id| !self.digests.contains_key(id)).collect();
        let mut slots_digest = None;
        if let Some(state) = reconciler.followed() {
            let is_known = self.expected_for.as_ref().is_some_and(|(known_state, known_pools)| {
                Arc::ptr_eq(known_state, state) && Arc::ptr_eq(known_pools, &desired.pools)
            });
            if !is_known {
                due.extend(self.update_expected(state, reconciler, desired));
                self.expected_slots = None;
                self.expected_for = Some((state.clone(), desired.pools.clone()));
            }
            let (committed, known_digest) = self.expected_slots.get_or_insert_with(|| {
                let table = state.slot_table();
                let digest = digest(&table);
                (table, digest)
            });
            match differences(&slots, committed) {
                Some(count) => wrong.push(format!("{count} slots differ from the committed state {}", state.index)),
                None => slots_digest = Some(*known_digest),
            }
        }
        self.add_round_robin_pools(&mut due, desired);
        for id in due {
            let maglev_entries = tables.maglev_entries(&tables.pool(id)?)?;
            let mut known_digest = None;
            if let Some(expected) = self.expected.get_mut(&id) {
                let name = desired.registry.name(kind::POOL, u32::from(id)).unwrap_or("?");
                match differences(&maglev_entries, &expected.maglev_entries) {
                    Some(count) => {
                        wrong.push(format!("{count} entries of pool {name} differ from the committed state"))
                    }
                    None => known_digest = Some(expected.digest(&desired.registry)),
                }
            }
            let digest = known_digest.unwrap_or_else(|| digest_of_pool(&maglev_entries, &desired.registry));
            if self.digests.insert(id, digest) != Some(digest) {
                self.digest = None;
            }
        }
        let pools = *self.digest.get_or_insert_with(|| digest_of_pools(&self.digests, &desired.registry));
        Ok(AuditResult { slots: slots_digest.unwrap_or_else(|| digest(&slots)), pools, wrong })
    }

    /// Adds the next pools in round-robin order, until they have [`ENTRIES_AT_ONCE`].
    fn add_round_robin_pools(&mut self, due: &mut BTreeSet<u16>, desired: &DesiredTables) {
        let before = desired.pools.range(..self.next);
        let after = desired.pools.range(self.next..);
        let mut count = 0;
        for (&id, pool) in after.chain(before) {
            if count >= ENTRIES_AT_ONCE {
                self.next = id;
                return;
            }
            count += pool.maglev_entries;
            due.insert(id);
        }
    }

    /// Forgets the expected tables, since a backend may have another id now.
    pub(crate) fn forget(&mut self) {
        self.expected.clear();
        self.expected_for = None;
        self.digests.clear();
        self.digest = None;
    }

    /// Computes the expected Maglev entries of the pools that have changed since the last audit. Returns their ids.
    fn update_expected(&mut self, state: &ClusterState, reconciler: &Reconciler, desired: &DesiredTables) -> Vec<u16> {
        self.expected.retain(|id, _| desired.pools.contains_key(id));
        let changed = reconciler.maglev_entries(state, desired, |name, id| {
            self.expected.get(&id).is_none_or(|known| {
                Some(&known.pool) != state.pools.get(name) || Some(&known.target) != desired.pools.get(&id)
            })
        });
        let ids = changed.keys().copied().collect();
        for (id, maglev_entries) in changed {
            let name = desired.registry.name(kind::POOL, u32::from(id)).unwrap_or_default();
            if let (Some(pool), Some(target)) = (state.pools.get(name), desired.pools.get(&id)) {
                let pool = pool.clone();
                let target = target.clone();
                self.expected.insert(id, Expected { pool, target, maglev_entries, digest: None });
            }
        }
        ids
    }

    /// Rewrites the maps from the committed state.
    pub(crate) fn repair(
        &mut self,
        reconciler: &Reconciler,
        desired: &mut DesiredTables,
        tables: &mut impl ClusterTables,
    ) -> Result<(), MapsError> {
        let Some(state) = reconciler.followed() else { return Ok(()) };
        self.forget();
        desired.slots = state.slot_table();
        desired.committed_entries = Some(reconciler.maglev_entries(state, desired, |_, _| true));
        let written = committed::follow(tables, desired);
        desired.committed_entries = Some(BTreeMap::new());
        written
    }

    /// Compares this node's digests with the peers'.
    pub(crate) fn compare(
        &mut self,
        own: TableDigests,
        leader: Option<NodeId>,
        me: NodeId,
        peers: &BTreeMap<NodeId, TableDigests>,
        time: Time,
    ) -> Vec<Finding> {
        let mut findings = Vec::new();
        self.differing.retain(|node, _| peers.contains_key(node));
        for (&node, &theirs) in peers {
            // A peer at another log index has other tables without any fault. Comparing them would raise a false alarm.
            if own.applied == LogIndex::NONE || theirs.applied != own.applied {
                self.differing.remove(&node);
            } else if theirs == own {
                self.differing.remove(&node);
                if self.reported.remove(&node) {
                    findings.push(Finding::Agrees { node });
                }
            } else {
                let known = self.differing.get(&node).filter(|&&(mine, other, _)| mine == own && other == theirs);
                let since = known.map_or(time, |(_, _, since)| *since);
                self.differing.insert(node, (own, theirs, since));
                if time - since >= MIN_DIFFERING && self.reported.insert(node) {
                    let is_mine = is_wrong(own, leader, me, peers);
                    findings.push(Finding::Differs { node, applied: own.applied, is_mine });
                }
            }
        }
        findings
    }
}

/// Returns how many entries differ. `None` if the tables are equal.
fn differences<T: PartialEq>(actual: &[T], committed: &[T]) -> Option<usize> {
    let count = actual.iter().zip(committed).filter(|(actual, committed)| actual != committed).count();
    (count > 0 || actual.len() != committed.len()).then_some(count)
}

/// Returns whether this node is probably the wrong one. It is if another digest has more votes at the same log index.
/// On a tie, the leader's digest wins.
fn is_wrong(own: TableDigests, leader: Option<NodeId>, me: NodeId, peers: &BTreeMap<NodeId, TableDigests>) -> bool {
    let mut votes: BTreeMap<TableDigests, (usize, bool)> = BTreeMap::from([(own, (1, leader == Some(me)))]);
    for (node, theirs) in peers.iter().filter(|(_, theirs)| theirs.applied == own.applied) {
        let (count, has_leader) = votes.entry(*theirs).or_default();
        *count += 1;
        *has_leader |= leader == Some(*node);
    }
    let own_vote = votes[&own];
    votes.into_values().any(|vote| vote > own_vote)
}

/// Returns a digest that is equal on all nodes with equal Maglev entries. It uses the backends' names, since each node has
/// its own ids.
fn digest_of_pool(maglev_entries: &[MaglevEntry], registry: &Registry) -> u64 {
    let hasher = SipHasher24::new();
    let mut names: HashMap<u16, u64> = HashMap::new();
    let mut bytes = Vec::with_capacity(maglev_entries.len() * 9);
    for maglev_entry in maglev_entries {
        let id = maglev_entry.backend();
        let backend = names
            .entry(id)
            .or_insert_with(|| hasher.hash(registry.name(kind::BACKEND, u32::from(id)).unwrap_or_default().as_bytes()));
        bytes.extend(backend.to_le_bytes());
        bytes.push(u8::from(maglev_entry.is_migrating()));
    }
    hasher.hash(&bytes)
}

/// Returns the digest of all pools.
fn digest_of_pools(digests: &BTreeMap<u16, u64>, registry: &Registry) -> u64 {
    let hasher = SipHasher24::new();
    let named = digests.iter().map(|(&id, &digest)| (registry.name(kind::POOL, id.into()).unwrap_or_default(), digest));
    let mut named: Vec<(&str, u64)> = named.collect();
    // Each node has its own pool ids. In their order, equal tables would have different digests.
    named.sort_unstable();
    let bytes: Vec<u8> = named
        .into_iter()
        .flat_map(|(name, digest)| [hasher.hash(name.as_bytes()).to_le_bytes(), digest.to_le_bytes()].concat())
        .collect();
    hasher.hash(&bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const RIGHT: TableDigests = TableDigests { applied: LogIndex(7), slots: 1, pools: 2 };
    const WRONG: TableDigests = TableDigests { applied: LogIndex(7), slots: 1, pools: 3 };
    const ME: NodeId = NodeId(1);

    /// Assigns the digests to the nodes 2, 3 and so on.
    fn peers(digests: &[TableDigests]) -> BTreeMap<NodeId, TableDigests> {
        (2..=u8::MAX).map(NodeId).zip(digests.iter().copied()).collect()
    }

    #[test]
    fn lasting_difference_is_reported_once() {
        let mut audit = Audit::default();
        let mut compare_with_node_3 = |theirs, after: Duration| {
            audit.compare(RIGHT, Some(NodeId(2)), ME, &peers(&[RIGHT, theirs]), Time::ZERO + after)
        };
        assert_eq!(compare_with_node_3(WRONG, Duration::ZERO), []);
        assert_eq!(compare_with_node_3(TableDigests { applied: LogIndex(6), ..WRONG }, MIN_DIFFERING / 2), []);
        assert_eq!(compare_with_node_3(WRONG, MIN_DIFFERING), []);
        let differs = Finding::Differs { node: NodeId(3), applied: LogIndex(7), is_mine: false };
        assert_eq!(compare_with_node_3(WRONG, 2 * MIN_DIFFERING), [differs]);
        assert_eq!(compare_with_node_3(WRONG, 3 * MIN_DIFFERING), []);
        assert_eq!(compare_with_node_3(RIGHT, 3 * MIN_DIFFERING), [Finding::Agrees { node: NodeId(3) }]);
    }

    #[test]
    fn majority_wins_and_the_leader_breaks_ties() {
        assert!(is_wrong(WRONG, Some(ME), ME, &peers(&[RIGHT, RIGHT])), "a leader alone is wrong");
        assert!(!is_wrong(RIGHT, Some(NodeId(2)), ME, &peers(&[WRONG, RIGHT])));
        assert!(is_wrong(WRONG, Some(NodeId(2)), ME, &peers(&[RIGHT])));
        assert!(!is_wrong(RIGHT, Some(ME), ME, &peers(&[WRONG])));
        let ahead = TableDigests { applied: LogIndex(8), ..WRONG };
        assert!(!is_wrong(RIGHT, Some(NodeId(3)), ME, &peers(&[WRONG, ahead])));
    }

    #[test]
    fn nothing_is_compared_without_committed_state() {
        let mut audit = Audit::default();
        let own = TableDigests { applied: LogIndex::NONE, ..RIGHT };
        let others = peers(&[TableDigests { applied: LogIndex::NONE, ..WRONG }]);
        assert!((0..9).all(|at| audit.compare(own, None, ME, &others, Time::ZERO + at * MIN_DIFFERING).is_empty()));
    }
}
