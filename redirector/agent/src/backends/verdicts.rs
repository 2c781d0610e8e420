//! Which backends get no new flows. The cluster decides that. A node without a majority decides by its own checks.

use std::collections::{BTreeMap, BTreeSet};

use redirector_dataplane::desired::DesiredTables;
use redirector_ebpf::tables::names::kind;
use redirector_policy::backend::down_cause::DownCause;
use redirector_policy::backend::pool_verdict::{Backend, PoolDecision, judge};
use redirector_policy::state::ClusterState;

/// Names of backends, by pool.
pub(crate) type Out = BTreeMap<String, BTreeSet<String>>;

/// Pools in panic mode, with the percentage of healthy weight.
pub(super) type Panics = BTreeMap<String, u8>;

/// Why backends are down, as this node sees it, by id.
pub(super) type DownCauses = BTreeMap<u16, DownCause>;

/// The decisions about all pools.
#[derive(Debug, Default)]
pub(crate) struct Verdicts {
    /// Configured backends that get no new flows.
    pub(crate) out: Out,
    /// Backends whose open flows follow `on_down`, also removed ones.
    pub(crate) down: Out,
    pub(crate) panics: Panics,
    /// Pools whose Maglev tables have backends that are down, and cannot change.
    pub(super) stuck: BTreeSet<String>,
}

impl Verdicts {
    /// Returns the decisions of the cluster.
    pub(crate) fn committed(state: &ClusterState) -> Self {
        let mut verdicts = Self { panics: state.panicking.clone(), ..Self::default() };
        for (name, pool) in state.pools.iter().filter(|(_, pool)| !pool.out.is_empty()) {
            let configured = pool.out.iter().filter(|backend| pool.configured.0.contains_key(*backend));
            verdicts.out.insert(name.clone(), configured.cloned().collect());
            verdicts.down.insert(name.clone(), pool.unreferenced_backends().cloned().collect());
        }
        verdicts
    }

    /// Decides as the leader would, if all nodes had found the backends in `dead` down.
    pub(super) fn local(state: &ClusterState, desired: &DesiredTables, dead: &Out, causes: &DownCauses) -> Self {
        let mut verdicts = Self::default();
        for (name, dead) in dead {
            let target = desired.registry.id(kind::POOL, name).and_then(|id| desired.pools.get(&(id as u16)));
            let Some((pool, target)) = state.pools.get(name).zip(target) else { continue };
            if target.has_one_active {
                // Only a majority switches.
                continue;
            }
            let cause = |backend: &String| {
                let known = desired.backend_id(name, backend).and_then(|id| causes.get(&id));
                dead.contains(backend).then(|| known.copied().unwrap_or(DownCause::Silent))
            };
            let all: BTreeSet<&String> = pool.configured.0.keys().chain(dead).collect();
            let backends = all.into_iter().map(|name| Backend { name, weight: pool.weight(name), down: cause(name) });
            let out = match judge(backends, target.panic_threshold) {
                PoolDecision::Out(out) => out,
                PoolDecision::Panic(share, out) => {
                    verdicts.panics.insert(name.clone(), share);
                    out
                }
            };
            if pool.unnamed(out.iter()).count() < out.len() {
                verdicts.stuck.insert(name.clone());
            }
            verdicts.down.insert(name.clone(), out.clone());
            verdicts.out.insert(name.clone(), out);
        }
        verdicts
    }
}
