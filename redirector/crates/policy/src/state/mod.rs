//! The state that Raft replicates, and how each committed command changes it.
//!
//! The state is a pure function of the log: the same commands at the same indexes give the same bytes on every node. So
//! the proposer does everything that needs a clock, a parser or an algorithm that may change, and puts the result into
//! the command.
//!
//! Commands and state reject unknown fields: a node that ignored one would get another state than the others.

mod apply;
mod apply_members;
mod apply_pools;
pub mod backup;
mod ca_rotation;
mod command;
mod content;
mod cut;
mod drill;
mod entry_set;
mod error;
mod groups;
mod heartbeat_keys;
mod history;
mod log_index;
mod member;
mod pool;
mod rename;
mod rollout;
mod slots;
#[cfg(test)]
mod tests;
mod text_change;
mod unsafe_recover;
mod used_sources;
mod versions;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

pub use ca_rotation::{CaRotation, CaStep, NewCa};
pub use command::{ActiveStep, Command, ConfigChange, PoolStep, PreviousPoolUpdate};
pub use content::{Content, ContentChange};
pub use drill::{Drill, DrillResult};
pub use entry_set::{EntrySelection, EntrySet};
pub use error::CommandError;
pub use heartbeat_keys::{HeartbeatKeys, KeySeed};
pub use history::{History, Origin};
pub use log_index::LogIndex;
pub use member::{Member, MemberState, RaftMembership, ServingState};
pub use pool::{
    DRAIN_PARTS, FailedBackends, MigrationPhase, MigrationStep, OneActive, Pool, PoolChange, PoolWeights,
    SLOW_START_STEPS,
};
use redirector_config::{ConfigVersion, ManagedObjects, ResolvedBackends};
use redirector_types::node::NodeId;
pub use rollout::{Rollout, RolloutOptions, RolloutProgress, RolloutRequest, RolloutState, Step, Turn};
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher24;
pub use slots::Slot;
use text_change::TextChange;

use crate::access::MemberKeys;
use crate::codec;
use crate::lease::GroupRecord;
use crate::slots::Ranks;
use crate::version::{ClusterVersion, SupportedVersions};

/// The committed state as of one log index.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterState {
    /// Index of the last applied log entry.
    pub index: LogIndex,
    /// Version of the formats that the members send and store.
    pub cluster_version: ClusterVersion,
    /// The cluster versions that members have reported. A member without an entry supports only `cluster_version`.
    pub supported_versions: BTreeMap<NodeId, SupportedVersions>,
    /// The last rolling upgrade.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollout: Option<Rollout>,
    /// The members of the cluster, by id.
    pub members: BTreeMap<NodeId, Member>,
    pub config: SharedConfig,
    /// The backends that DNS names have given.
    pub resolved: ResolvedBackends,
    /// The objects that a controller manages.
    #[serde(default, skip_serializing_if = "ManagedObjects::is_unused")]
    pub managed: ManagedObjects,
    /// The owners of each slot.
    #[serde(with = "codec::packed")]
    pub slots: Vec<Slot>,
    /// The definition and migration of each pool's Maglev table, by pool name. Two states share the pools that are the same
    /// in both: there may be thousands.
    pub pools: BTreeMap<String, Arc<Pool>>,
    /// Where the untracked flows of each service are, by its name.
    pub previous_pools: Arc<BTreeMap<String, PreviousPool>>,
    /// The nodes that may hold each VIP, in order of rank.
    pub vips: BTreeMap<String, Vec<NodeId>>,
    /// The members and weights for which `vips` was planned. Empty once a member has left, which asks for a new plan.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub vip_weights: BTreeMap<NodeId, u32>,
    /// The last move of each group of floating VIPs, by its first VIP. It does not say where the group is now.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub vip_moves: BTreeMap<IpAddr, VipMove>,
    /// Who holds the lease of each standby group, by the name of its pool.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub groups: BTreeMap<String, GroupRecord>,
    /// The records of standby groups that the configuration no longer has. Only a record says which copies are in sync, so
    /// a group needs it to come back with its data.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub removed_groups: BTreeMap<String, GroupRecord>,
    /// The last failover drill, with its result. It is committed first, so that two drills never begin at once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drill: Option<Drill>,
    /// UUIDs of the disks that an operator has removed. Their nodes must join with a new log.
    pub removed_disks: BTreeSet<u128>,
    /// Source NAT addresses that a former member or an earlier incarnation had. Backends may still have connections
    /// from them that their present member does not know.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub used_sources: BTreeSet<IpAddr>,
    /// Backends in slow start, by pool, and how many of [`SLOW_START_STEPS`] steps of their weight they have.
    pub slow_start: BTreeMap<String, BTreeMap<String, u8>>,
    /// Draining backends with a timeout, by pool, and how many of [`DRAIN_PARTS`] of that time have passed.
    pub drains: BTreeMap<String, BTreeMap<String, u8>>,
    /// Pools in panic mode, with the share of healthy backends in per cent when it began.
    pub pools_in_panic: BTreeMap<String, u8>,
    /// The keys with which members may connect.
    pub member_keys: MemberKeys,
    /// Set while the CA is being replaced.
    pub ca_rotation: Option<CaRotation>,
    /// The seeds of the heartbeat keys that nodes use and accept.
    pub heartbeat_keys: HeartbeatKeys,
    /// Names of nodes and witnesses. All others are called `n` and their id.
    pub names: BTreeMap<NodeId, String>,
    /// Earlier versions of the configuration, and whether the present one awaits its confirmation.
    pub history: History,
}

/// An operator's move of floating VIPs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VipMove {
    /// The node that the VIPs were moved to.
    pub node: NodeId,
    /// Its log index. It distinguishes two moves to the same node.
    pub index: LogIndex,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SharedConfig {
    /// Grows by one with each change.
    pub version: ConfigVersion,
    /// The objects and the text of this version.
    pub content: Content,
}

/// The committed part of a service's [`PoolOverride`](redirector_ebpf::tables::PoolOverride).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PreviousPool {
    /// The pool that has the service's untracked flows. It becomes the configured pool once no such flow can be left.
    pub pool: String,
    /// Whether all nodes track its flows.
    pub has_override: bool,
    /// Whether the service has stopped being [scheduled](redirector_ebpf::pipeline::schedule) during the override.
    /// Scheduled flows share one slot per VIP. They keep that slot, and so their owner, until the override ends.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_scheduled: bool,
    /// Log index of the last change.
    pub since: LogIndex,
}

impl ClusterState {
    /// Creates the first state of a cluster: one node, which owns every slot.
    pub fn genesis(id: NodeId, member: Member, slots: u32, content: Content) -> Self {
        let pools = PoolWeights::of_all(&content.objects, &ManagedObjects::default(), &ResolvedBackends::default());
        let ranks: Ranks = [id, NodeId::NONE, NodeId::NONE, NodeId::NONE];
        let mut state = Self {
            index: LogIndex::FIRST,
            cluster_version: SupportedVersions::OWN.newest,
            members: BTreeMap::from([(id, member)]),
            config: SharedConfig { version: ConfigVersion::FIRST, content },
            slots: vec![Slot { ranks, previous: NodeId::NONE, since: LogIndex::FIRST }; slots as usize],
            pools: pools
                .into_iter()
                .map(|(name, definition)| (name, Pool::settled(definition, LogIndex::FIRST).into()))
                .collect(),
            ..Self::default()
        };
        apply_pools::follow_one_active(&mut state, LogIndex::FIRST);
        // No backend has shown its role yet.
        let with_roles = apply_pools::pools_with_roles(&state.config.content.objects);
        state.pools_in_panic = with_roles.map(|name| (name.clone(), 0)).collect();
        state
    }

    /// Returns whether a pool's probe selects a role, and no backend is known to have it. Only a passed probe ends that.
    ///
    /// A role is, for example, primary or replica. The wait is recorded in `pools_in_panic`, as for any pool without a
    /// healthy backend. But such a pool rejects clients, instead of using all its backends.
    pub(crate) fn awaits_role(&self, pool: &str) -> bool {
        self.pools_in_panic.contains_key(pool)
            && apply_pools::pools_with_roles(&self.config.content.objects).any(|name| name == pool)
    }

    /// Adds to a [genesis](Self::genesis) state the managed objects that its node already serves. `sizes` are those of
    /// the node's Maglev tables, which must not shrink.
    pub fn adopt_managed(&mut self, managed: &ManagedObjects, sizes: &BTreeMap<String, u32>) {
        if managed.is_unused() {
            return;
        }
        let objects = &self.config.content.objects;
        self.managed = managed.without_conflicts(objects.vips(), objects.named());
        // Other nodes may still have a later revision from a lost cluster, and would ignore a lower one.
        self.managed.revision += unsafe_recover::GAP;
        for (name, definition) in PoolWeights::of_all(objects, &self.managed, &self.resolved) {
            let settled = Pool::settled(definition, LogIndex::FIRST);
            let size = settled.size.max(sizes.get(&name).copied().unwrap_or(0));
            self.pools.entry(name).or_insert_with(|| Arc::new(Pool { size, ..settled }));
        }
    }

    /// Adds to a [genesis](Self::genesis) state the backends from DNS that its node already uses.
    pub fn adopt_resolved(&mut self, resolved: &ResolvedBackends) {
        let objects = &self.config.content.objects;
        self.resolved = resolved.updated(&BTreeMap::new(), objects.pools());
        for (name, definition) in PoolWeights::of_all(objects, &self.managed, &self.resolved) {
            if let Some(pool) = self.pools.get_mut(&name).filter(|pool| pool.configured != definition) {
                let settled = Pool::settled(definition, LogIndex::FIRST);
                *pool = Arc::new(Pool { size: settled.size.max(pool.size), ..settled });
            }
        }
    }

    /// Applies a log entry without a command.
    pub fn skip(&mut self, index: LogIndex) {
        self.index = index;
    }

    /// Applies a command as a whole. An invalid one changes only the index.
    ///
    /// # Errors
    /// Fails if the command is invalid for this state: for example, it is outdated, names an unknown node, or would
    /// remove the last voter. Every node gets the same result.
    pub fn apply(&mut self, index: LogIndex, command: &Command) -> Result<(), CommandError> {
        self.index = index;
        apply::apply(self, index, command)
    }

    /// Returns the nodes that should own slots, with their relative shares.
    pub fn weights(&self) -> Vec<(NodeId, u32)> {
        let weights = self.members.iter().map(|(&id, member)| (id, member.target_weight()));
        weights.filter(|&(_, weight)| weight > 0).collect()
    }

    /// Returns the name of a node or witness.
    pub fn name(&self, id: NodeId) -> String {
        let name = self.configured_name(id).or(self.names.get(&id).map(String::as_str));
        name.map_or_else(|| format!("n{id}"), str::to_owned)
    }

    /// Returns the name in the configuration. A node that serves alone has none, nor has one that is leaving.
    pub(crate) fn configured_name(&self, id: NodeId) -> Option<&str> {
        self.config.content.objects.names().find(|(listed, _)| *listed == id).map(|(_, name)| name)
    }

    /// Returns the names of all nodes and witnesses, also of those that have not joined yet.
    pub fn all_names(&self) -> BTreeMap<NodeId, String> {
        let configured = self.config.content.objects.names().map(|(id, name)| (id, name.to_owned()));
        self.names.clone().into_iter().chain(configured).collect()
    }

    /// Returns whether a node is *present*: up or syncing, so that other nodes may forward packets to it.
    pub fn is_present(&self, id: NodeId) -> bool {
        self.members.get(&id).is_some_and(Member::is_present)
    }

    /// Returns the nodes that other nodes may forward packets to.
    pub fn present_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.members.iter().filter(|(_, member)| member.is_present()).map(|(id, _)| *id)
    }

    /// Returns the members that vote.
    pub fn voters(&self) -> impl Iterator<Item = NodeId> {
        self.members.iter().filter_map(|(&id, member)| member.membership?.votes.then_some(id))
    }

    /// Returns whether a node serves and has its flows.
    pub fn is_up(&self, id: NodeId) -> bool {
        self.members.get(&id).is_some_and(|member| member.serving_state == ServingState::Up)
    }

    /// Returns whether this incarnation of a node is up. A newer one has lost the flows, although the node is listed as up.
    pub fn is_up_as(&self, id: NodeId, incarnation: impl Into<u64>) -> bool {
        self.is_up(id) && self.members[&id].incarnation == incarnation.into()
    }

    /// Returns whether an operator drains a node, or has drained it.
    pub fn is_draining(&self, id: NodeId) -> bool {
        self.members.get(&id).is_some_and(|member| member.draining)
    }

    /// Returns whether a member has a data plane.
    pub fn is_node(&self, id: NodeId) -> bool {
        self.members.get(&id).is_some_and(|member| !member.is_witness())
    }

    /// Returns how many of [`DRAIN_PARTS`] of a backend's drain timeout have passed.
    pub(crate) fn drain_parts(&self, pool: &str, backend: &str) -> u8 {
        self.drains.get(pool).and_then(|parts| parts.get(backend)).copied().unwrap_or(0)
    }

    /// Returns whether no slot lists a node in its ranks.
    pub fn owns_nothing(&self, id: NodeId) -> bool {
        !self.slots.iter().any(|slot| slot.ranks.contains(&id))
    }

    /// Returns whether every slot has two owners that serve.
    pub fn has_two_owners_each(&self) -> bool {
        self.has_two_owners_of(|_| true)
    }

    /// Returns whether every slot has two owners that serve and for which `counts` returns true.
    pub fn has_two_owners_of(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        let mut up = [false; 256];
        self.members.keys().for_each(|&id| up[usize::from(id)] = self.is_up(id) && counts(id));
        self.slots.iter().all(|slot| slot.ranks.iter().filter(|&&id| up[usize::from(id)]).count() >= 2)
    }

    /// Returns a digest of the whole state.
    pub fn digest(&self) -> u64 {
        let json = serde_json::to_vec(self).expect("all keys of maps are strings or numbers");
        SipHasher24::new_with_keys(0x7265_6469, 0x7374_6174).hash(&json)
    }
}
