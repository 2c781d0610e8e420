//! The services, pools and backends of the running configuration, by their ids in this node's maps.
//!
//! Ids differ from node to node. Reports and the committed state use names.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use redirector_config::{DownAction, Mode};
use redirector_ebpf::packet::Address;

/// Index of a backend in this node's maps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BackendId(pub u16);

/// Index of a pool in this node's maps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PoolId(pub u16);

/// Index of a service in this node's maps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ServiceId(pub u16);

/// What the backend policy needs to know about the configuration.
#[derive(Clone, Debug, Default)]
pub struct Catalog {
    pub services: BTreeMap<ServiceId, ServiceSpec>,
    pub pools: BTreeMap<PoolId, PoolSpec>,
    /// The configured backends, and the removed ones that may still have flows.
    pub backends: BTreeMap<BackendId, BackendSpec>,
}

#[derive(Clone, Debug)]
pub struct ServiceSpec {
    /// The name in the configuration.
    pub name: String,
    /// Its configured pool, even while the backup pool serves.
    pub pool: PoolId,
    /// The pool that gets some of its new flows.
    pub canary: Option<Canary>,
    /// Whether its flows are TCP connections, which may be idle for hours.
    pub is_tcp: bool,
    /// Whether all its flows are tracked.
    pub is_stateful: bool,
    /// Whether a scheduler or a limit may put its flows elsewhere than the Maglev table does.
    pub is_scheduled: bool,
}

/// A pool that gets some of a service's new flows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Canary {
    /// The canary pool.
    pub pool: PoolId,
    /// Its share of the new flows, in hundredths of a per cent.
    pub share: u16,
}

#[derive(Clone, Debug)]
pub struct PoolSpec {
    /// The name in the configuration.
    pub name: String,
    /// Its backends, also the removed ones.
    pub backends: Vec<BackendId>,
    /// The services that have it as their own pool.
    pub services: Vec<ServiceId>,
    /// The pool that serves while this one has no healthy backend.
    pub backup: Option<PoolId>,
    /// The settings that the backend policy needs.
    pub rules: PoolRules,
}

/// The settings of a pool that decide about its backends and their flows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PoolRules {
    /// How packets reach its backends.
    pub mode: Mode,
    /// Action for the flows of backends that are down.
    pub on_down: DownAction,
    /// Share of healthy weight below which panic mode starts, in per cent. 0: there is no panic mode.
    pub panic_threshold: u8,
    /// Whether only one backend gets packets at a time.
    pub has_one_active: bool,
    /// Whether its probe selects a role, such as replica, so that healthy backends in another role fail it.
    pub probe_selects_role: bool,
    /// How long its probe takes to fail: `fall` times `interval`. Zero without a probe.
    pub probe_patience: Duration,
    /// How long a backend may drain. `None`: until its last flow ends.
    pub drain_timeout: Option<Duration>,
    /// Action for the flows that are left after the drain timeout.
    pub on_drain_timeout: DownAction,
    /// Whether a stateless TCP service may use it. No flow table has the idle connections of such a service.
    pub has_untracked_connections: bool,
    /// Whether a service of another protocol than TCP may use it. Such flows show neither their start nor their end.
    pub has_datagrams: bool,
    /// Whether L4 checks are off. If so, no check takes the same path as the clients' packets.
    pub lacks_l4_checks: bool,
    /// Whether its backends are DNS servers, by their port or their probe.
    pub serves_dns: bool,
    /// Minimum time that a migration takes.
    pub settle: Duration,
    /// Extra migration time for idle connections, which may be in no flow table.
    pub idle_time: Duration,
    /// The `idle_time` that applies if a TCP service uses the pool.
    pub tcp_idle_time: Duration,
    /// How long after a change unknown flows of protocols other than TCP count as old flows.
    pub udp_settle: Duration,
}

/// A configured backend, or a removed one that may still have flows.
#[derive(Clone, Debug)]
pub struct BackendSpec {
    /// Its name in the whole cluster.
    pub name: BackendName,
    /// `None` if its pool is removed too.
    pub pool: Option<PoolId>,
    /// What the operator wants.
    pub admin: AdminState,
    /// Where it runs, relative to the nodes.
    pub location: Location,
    /// Where its packets go. A renamed backend has the same server as the removed one that keeps its old flows.
    pub server: Server,
}

/// Identifies the server at the far end of a backend's first path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Server {
    /// Id of the next hop.
    pub next_hop: u32,
    /// The destination of a tunnel or of NAT, with its port. Otherwise zero.
    pub remote: (Address, u16),
}

/// The name of a backend in the whole cluster. It is shown as `web/b1`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BackendName {
    /// The name of its pool.
    pub pool: String,
    /// Its name in the pool.
    pub backend: String,
}

/// The state of a backend in the configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AdminState {
    /// It gets new flows while it is healthy.
    Active {
        /// Its relative share of them.
        weight: u32,
    },
    /// It keeps its flows, and gets no new ones.
    Draining,
    /// Its flows are reset.
    Out,
    /// The configuration no longer has it. It keeps its flows.
    Removed,
}

/// Where a backend runs. Its failure needs different handling in each place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Location {
    /// On another node. If that host dies, the cluster may lose its leader or its quorum at the same time.
    Peer,
    /// Behind NAT. Its replies must pass the node that is its gateway.
    BehindNat,
    /// On this node, or on a host that uses direct server return.
    Direct,
}

impl Catalog {
    /// Returns the pool with this name. The search is linear.
    pub fn pool_id(&self, name: &str) -> Option<PoolId> {
        self.pools.iter().find(|(_, pool)| pool.name == name).map(|(id, _)| *id)
    }

    /// Returns the pool of a backend. `None` if the pool is removed.
    pub fn pool_of(&self, backend: BackendId) -> Option<&PoolSpec> {
        self.pools.get(&self.backends.get(&backend)?.pool?)
    }

    /// Returns whether a pool may get new flows: as a service's own pool, as its canary, or as a backup.
    pub fn is_in_use(&self, pool: PoolId) -> bool {
        self.pools.get(&pool).is_some_and(|spec| !spec.services.is_empty())
            || self.pools.values().any(|spec| spec.backup == Some(pool) && !spec.services.is_empty())
            || self.services.values().any(|service| service.canary.is_some_and(|canary| canary.pool == pool))
    }

    /// Returns the backends of a pool, also the removed ones.
    pub fn backends_of(&self, pool: PoolId) -> impl Iterator<Item = (BackendId, &BackendSpec)> {
        let ids = self.pools.get(&pool).into_iter().flat_map(|pool| &pool.backends);
        ids.filter_map(|id| Some((*id, self.backends.get(id)?)))
    }
}

impl PoolRules {
    /// Returns how long after a change an idle connection keeps its backend.
    pub fn migration_time(&self) -> Duration {
        self.settle + self.idle_time
    }

    /// Returns the rules for a pool that also has flows of this service, which may have moved to another pool.
    #[must_use]
    pub fn with_service(mut self, service: &ServiceSpec) -> Self {
        if service.is_tcp {
            self.idle_time = self.tcp_idle_time;
            self.has_untracked_connections |= !service.is_stateful;
        } else {
            self.has_datagrams = true;
        }
        self
    }
}

impl AdminState {
    /// Returns whether the operator wants the backend to get new flows.
    pub fn is_active(self) -> bool {
        matches!(self, Self::Active { .. })
    }
}

impl fmt::Display for BackendName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.pool, self.backend)
    }
}
