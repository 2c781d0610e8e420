//! Translates a configuration into the terms of consensus: commands, Raft configuration and the first state of a
//! cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use redirector_config::{Config, ConfigVersion, FlowTimeoutsConfig, PoolHealthConfig};
use redirector_policy::planner::{PlannerTimeouts, PoolTimers};
use redirector_policy::slots::Ranks;
use redirector_policy::state::{
    ClusterState, Command, ConfigChange, Content, ContentChange, Member, Origin, ServingState,
};
use redirector_policy::version::SupportedVersions;
use redirector_policy::vip_plan::DesiredHolders;
use redirector_types::node::NodeId;

use super::driver::Genesis;
use super::driver::coordinator::PlannerConfig;
use super::node;

/// Number of log entries after which a snapshot replaces them.
const SNAPSHOT_EVERY: u64 = 1000;

/// Returns the nodes' weights for the distribution of slots.
fn weights(config: &Config) -> BTreeMap<NodeId, u32> {
    config.members.iter().map(|member| (member.id, member.weight)).collect()
}

fn own_weight(config: &Config) -> u32 {
    weights(config).get(&config.node.id).copied().unwrap_or(1)
}

/// Returns the address of this agent. Without a `[[member]]`, only its port is known.
fn own_address(config: &Config) -> String {
    let own = config.voters().find(|(id, _)| *id == config.node.id);
    SocketAddr::new(own.map_or(Ipv4Addr::UNSPECIFIED.into(), |(_, own)| own), config.cluster.agent_port).to_string()
}

/// Returns the other nodes and witnesses in the configuration.
pub fn others(config: &Config) -> BTreeSet<NodeId> {
    config.voters().map(|(id, _)| id).filter(|id| *id != config.node.id).collect()
}

/// Returns whether the cluster has no other voter.
pub fn is_alone(config: &Config) -> bool {
    others(config).is_empty()
}

/// Returns the planner's part of the configuration. `version` is 0 if it was not committed.
pub fn planner(config: &Config, version: ConfigVersion) -> PlannerConfig {
    PlannerConfig {
        version,
        managed_revision: 0,
        allowed_members: others(config),
        awaits_confirmation: !config.confirm_within.is_zero(),
        vips: DesiredHolders::of(config),
        service_pools: config.services.iter().map(|service| (service.name.clone(), service.pool.clone())).collect(),
        times: pool_timers(config),
        timeouts: PlannerTimeouts { down: config.liveness.down_after, ..PlannerTimeouts::default() },
    }
}

/// Returns the planner's times and limits for pools: slow start, drain timeout, panic threshold, and the timeout of
/// flows with a single packet.
fn pool_timers(config: &Config) -> PoolTimers {
    let FlowTimeoutsConfig { tcp_syn, udp, .. } = config.flow_timeouts;
    PoolTimers {
        new_flows: tcp_syn.max(udp),
        panics: config.pools.iter().map(|pool| (pool.name.clone(), pool.health.panic_threshold)).collect(),
        slow_starts: per_pool(config, |health| Some(health.slow_start).filter(|time| !time.is_zero())),
        drains: per_pool(config, |health| health.drain_timeout),
    }
}

/// Returns one time setting of each pool that has it.
fn per_pool(config: &Config, time: fn(&PoolHealthConfig) -> Option<Duration>) -> BTreeMap<String, Duration> {
    config.pools.iter().filter_map(|pool| Some((pool.name.clone(), time(&pool.health)?))).collect()
}

/// Returns the Raft configuration of this node. The seed must differ with each start.
pub fn machine(config: &Config, incarnation: u64, seed: u128) -> node::RaftConfig {
    node::RaftConfig {
        cluster: config.cluster.id,
        node: config.node.id,
        name: config.node.name.clone(),
        peers: others(config).into_iter().collect(),
        address: own_address(config),
        weight: own_weight(config),
        witness: config.is_witness(),
        incarnation,
        seed,
        snapshot_every: SNAPSHOT_EVERY,
        versions: SupportedVersions::OWN,
    }
}

/// Returns the origin of a version that is proposed now. `by` says who asked for it.
pub fn origin(config: &Config, by: &str, summary: String) -> Origin {
    Origin { by: by.to_owned(), at_ms: unix_ms(), summary, confirm_within: config.confirm_within }
}

/// Returns the time in milliseconds since 1970.
pub fn unix_ms() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, |time| time.as_millis() as u64)
}

/// Returns the command that applies a configuration. If `state` has the expected version, the command has only what
/// differs from it.
pub fn apply(content: &Content, origin: Origin, expect: Option<ConfigVersion>, state: &ClusterState) -> Command {
    let content = if expect == Some(state.config.version) {
        ContentChange::between(&state.config.content, content)
    } else {
        ContentChange::whole(content)
    };
    Command::Apply(ConfigChange { expect, origin, content })
}

/// Checks that one command can change the content `old` to `new`.
pub fn check_size(old: &Content, new: &Content) -> Result<(), node::ProposalError> {
    let change = ConfigChange { expect: None, origin: Origin::default(), content: ContentChange::between(old, new) };
    if Command::Apply(change).seal().len() > node::COMMAND_BYTES { Err(node::ProposalError::TooLong) } else { Ok(()) }
}

/// Returns the first state of a cluster with this node only: its configuration, the version, and the sizes of its
/// Maglev tables.
pub fn genesis(
    config: &Config,
    text: &str,
    version: ConfigVersion,
    sizes: BTreeMap<String, u32>,
    incarnation: u64,
) -> Genesis {
    let address = own_address(config);
    let weight = own_weight(config);
    let content = Content::of(config, text);
    let me = config.node.id;
    let slots = config.cluster.slots;
    Box::new(move |disk| {
        let member = Member::voter(address, weight, disk, incarnation);
        let mut state = ClusterState::genesis(me, member, slots, content);
        state.config.version = version;
        // A restored cluster does not know which hosts had its source NAT addresses.
        if version > ConfigVersion::FIRST {
            state.mark_sources_used(|_, _| true);
        }
        // Another table size would move existing flows to other backends.
        for (name, pool) in &mut state.pools {
            let size = pool.size.max(sizes.get(name).copied().unwrap_or(0));
            Arc::make_mut(pool).size = size;
        }
        state
    })
}

/// Extends a first state by the nodes that already forward together without a cluster. Alive `peers`, by id and
/// incarnation, become members and keep their slots. They get a Raft membership when they join.
pub fn genesis_of(
    first: Genesis,
    config: &Config,
    peers: &[(NodeId, u64)],
    slots: &[redirector_ebpf::tables::Slot],
) -> Genesis {
    let members: Vec<(NodeId, Member)> =
        peers.iter().filter_map(|&(id, incarnation)| Some((id, peer_member(config, id, incarnation)?))).collect();
    let ranks: Vec<Ranks> = slots.iter().map(|slot| slot.ranks.map(NodeId)).collect();
    Box::new(move |disk| {
        let mut state = first(disk);
        state.members.extend(members);
        if ranks.len() == state.slots.len() {
            let ClusterState { members, slots, .. } = &mut state;
            for (slot, ranks) in slots.iter_mut().zip(ranks) {
                // Drop the nodes that are not members, and close the gaps.
                let present = ranks.into_iter().filter(|id| members.contains_key(id));
                let mut kept = Ranks::default();
                kept.iter_mut().zip(present).for_each(|(rank, id)| *rank = id);
                if kept[0] != NodeId::NONE {
                    slot.ranks = kept;
                }
            }
        }
        state
    })
}

/// Describes a peer that serves, but has not joined Raft yet. `None` unless it has a `[[member]]`.
fn peer_member(config: &Config, id: NodeId, incarnation: u64) -> Option<Member> {
    let (_, address) = config.voters().find(|(voter, _)| *voter == id)?;
    let address = SocketAddr::new(address, config.cluster.agent_port).to_string();
    let weight = *weights(config).get(&id)?;
    let serving_state = ServingState::Up;
    Some(Member { address, weight, membership: None, serving_state, draining: false, drained: false, incarnation })
}

/// Returns the command that corrects the weights of members, if they differ from the configuration.
pub fn shares(config: &Config, state: &ClusterState) -> Option<Command> {
    let has_changed = |(id, weight): &(NodeId, u32)| {
        state.is_node(*id) && state.members.get(id).is_some_and(|member| member.weight != *weight)
    };
    let changed: BTreeMap<NodeId, u32> = weights(config).into_iter().filter(has_changed).collect();
    (!changed.is_empty()).then_some(Command::SetWeights(changed))
}
