//! The backend problems that one node reports. It distinguishes setup mistakes that all look like a timeout, such as a
//! missing VIP or a wrong address, and finds those that fail no health check.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::time::Duration;

use redirector_config::{Advertise, BackendConfig, BackendState, Config, Mode, PathConfig, PoolConfig, Prefix};
use redirector_ebpf::tables::names::kind;
use redirector_node::eligibility::targets::BackendHost;
use redirector_node::path_health::faults::{FailingConnections, FaultyPath, PathFlows};
use redirector_policy::backend::BackendId;

use super::NodeFacts;
use crate::problem::{ClusterProblem, PROBLEMS_PER_KIND, ProblemKind};
use crate::snapshot::SampledFlows;

/// No path waits longer for the end of its hold-down.
const HOLD_DOWN_MAX: Duration = Duration::from_secs(60);

/// A backend may be busy for this long before it is a problem. A peak of load needs no operator.
const BUSY_MAX: Duration = Duration::from_secs(30);

/// The same if its whole pool is busy. No other backend takes the new clients then, so they fail.
const POOL_BUSY_MAX: Duration = Duration::from_secs(2);

/// What a host has found out about its paths to backends.
pub struct PathFacts<'a> {
    /// The running configuration, with the backends from DNS.
    pub config: &'a Config,
    /// The paths that fail their checks, or whose ends have symptoms.
    pub faulty: Vec<FaultyPath>,
    /// The paths in use that fail their passive check.
    pub failing_connections: Vec<FailingConnections>,
    /// The newest sampled flows.
    pub recent_flows: Vec<PathFlows>,
    /// This host's subnets, each with its interface.
    pub subnets: &'a [(String, Prefix)],
    /// Returns whether the next hop with this id answers ARP or ND.
    pub is_resolved: &'a dyn Fn(u32) -> bool,
}

/// The configured backends with the modes of their pools, by pool and name.
type Configured<'a> = HashMap<(&'a str, &'a str), (Mode, &'a BackendConfig)>;

/// A faulty path with its configuration.
struct PathFault<'a> {
    /// The backend's name with its pool.
    name: &'a str,
    mode: Mode,
    backend: &'a BackendConfig,
    path: &'a PathConfig,
    /// The path's interface on this node.
    interface: &'a str,
    /// The path's next hop on this node.
    next_hop: IpAddr,
    /// The address from which it is checked, in mode `snat`.
    snat_source: Option<IpAddr>,
    fault: &'a FaultyPath,
    /// Whether the next hop answers ARP or ND.
    is_resolved: bool,
    /// This host's subnets, each with its interface.
    subnets: &'a [(String, Prefix)],
}

impl NodeFacts<'_> {
    pub(super) fn backend_problems(&self, paths: &PathFacts<'_>) -> Vec<ClusterProblem> {
        let mut problems = self.path_problems(paths);
        problems.extend(self.busy_backends());
        let with_mtu_faults = self.node.links().hosts_without_large_frames();
        problems.extend(with_mtu_faults.filter_map(|host| self.large_frame_problem(host)));
        problems.extend(paths.failing_connections.iter().filter_map(|failing| self.connection_problem(failing)));
        problems.extend(self.exposed_passwords());
        problems
    }

    /// Replaces the ids, which differ between nodes. `None` if the service or the backend has been removed.
    pub(super) fn name_flows(&self, PathFlows { service, backend, flows }: PathFlows) -> Option<SampledFlows> {
        let name = |kind, id: u16| self.desired.registry.name(kind, id.into()).map(str::to_owned);
        Some(SampledFlows { service: name(kind::SERVICE, service)?, backend: name(kind::BACKEND, backend)?, flows })
    }

    /// Names the pools whose probes send a password to an unverified server.
    fn exposed_passwords(&self) -> impl Iterator<Item = ClusterProblem> {
        let cause = "its probe sends a password to any server that offers TLS: add the servers' `ca` to the probe, or \
                     write ca = \"none\" to accept the risk";
        let exposing =
            self.config.pools.iter().filter(|pool| pool.probes().any(|probe| probe.login.exposes_password()));
        exposing.take(PROBLEMS_PER_KIND).map(move |pool| {
            ClusterProblem::new(ProblemKind::PasswordExposed, &pool.name, cause, "redirector apply --edit")
        })
    }

    /// Names a backend on which the connections of clients fail, or its pool if no other backend does better.
    fn connection_problem(&self, FailingConnections { backend, fault }: &FailingConnections) -> Option<ClusterProblem> {
        let name = self.desired.registry.name(kind::BACKEND, (*backend).into())?;
        if fault.is_outlier {
            return Some(ClusterProblem::of_failing_backend(name, fault.milestone));
        }
        // Without a comparison, the fault may as well be in the network. So the pool stays the subject.
        let (pool, _) = name.split_once('/')?;
        let suspect = if self.serves_alone(BackendId(*backend)) {
            &format!("its only active backend {name}")
        } else {
            "this pool"
        };
        Some(ClusterProblem::of_failing_pool(pool, suspect, fault.milestone))
    }

    /// Returns whether no other backend of its pool gets new flows.
    fn serves_alone(&self, id: BackendId) -> bool {
        self.serving_in_pool_of(id).all(|other| *other == id)
    }

    /// Returns the backends that get new flows in the pool of this one.
    fn serving_in_pool_of(&self, id: BackendId) -> impl Iterator<Item = &BackendId> {
        let backends = self.desired.catalog.pool_of(id).into_iter().flat_map(|pool| &pool.backends);
        backends.filter(|other| !self.desired.overlay.states.contains_key(other))
    }

    fn busy_backends(&self) -> impl Iterator<Item = ClusterProblem> {
        let busy = &self.node.backends().checks.busy;
        let lasting = busy.iter().filter(|(id, since)| {
            let is_pool_busy = self.serving_in_pool_of(**id).all(|other| busy.contains_key(other));
            self.now - **since >= if is_pool_busy { POOL_BUSY_MAX } else { BUSY_MAX }
        });
        let backends = lasting.filter_map(|(id, _)| self.desired.catalog.backends.get(id));
        backends.filter(|backend| backend.admin.is_active()).map(|backend| {
            let cause = "its probe keeps finding it at its limit: raise the server's limit, or add backends";
            let next = format!("redirector get backends {} -o wide", backend.name);
            ClusterProblem::new(ProblemKind::BackendBusy, backend.name.to_string(), cause, next)
        })
    }

    /// Names the backends of a host that has stopped answering large pings.
    fn large_frame_problem(&self, host: &BackendHost) -> Option<ClusterProblem> {
        let names = host.backends.iter().filter_map(|id| self.desired.registry.name(kind::BACKEND, id.0.into()));
        let name = names.clone().min()?;
        let further_subjects = names.filter(|other| *other != name).map(str::to_owned).collect();
        let cause = "it has stopped answering large pings, so clients may stall: check its MTU, that of its switch port, \
                     and its firewall";
        let next = format!("ping -c 3 -M do -s 1452 {}", host.target.address);
        Some(ClusterProblem { further_subjects, ..ClusterProblem::new(ProblemKind::BackendDown, name, cause, next) })
    }

    fn path_problems(&self, paths: &PathFacts<'_>) -> Vec<ClusterProblem> {
        // A large site has tens of thousands of backends to index.
        if paths.faulty.is_empty() {
            return Vec::new();
        }
        let backends = paths.config.pools.iter().flat_map(|pool| {
            pool.backends.iter().map(|backend| ((pool.name.as_str(), backend.name.as_str()), (pool.mode, backend)))
        });
        let backends: Configured<'_> = backends.collect();
        let advertised = advertised(paths.config);

        let mut problems = Vec::new();
        for fault in paths.faulty.iter().filter(|fault| !self.is_caused_by_link(fault)) {
            // A removed backend has no configuration, and is no problem.
            let Some(path) = self.path_fault(fault, paths, &backends) else { continue };
            problems.extend(path.problems(&advertised, self.has_other_role(BackendId(fault.backend), path.name)));
        }
        paths.config.pools.iter().for_each(|pool| join_tunnel_problems(pool, &mut problems));
        problems
    }

    /// Returns whether the link of the backend's node is faulty, or this node's own link has caused the hold-down.
    fn is_caused_by_link(&self, fault: &FaultyPath) -> bool {
        let backends = self.node.backends();
        let was_isolated = backends.policy.isolated_at().is_some_and(|at| self.now - at < HOLD_DOWN_MAX);
        backends.checks.behind_faulty_links.contains(&BackendId(fault.backend)) || (fault.is_recovering && was_isolated)
    }

    /// Returns whether a backend fails its probe only because of its role, as a replica does in a pool for the primary.
    /// A standby that fails only some of its services is faulty.
    fn has_other_role(&self, id: BackendId, name: &str) -> bool {
        let backends = self.node.backends();
        backends.policy.summary().is_standby(name) && !backends.checks.closed.contains_key(&id)
    }

    fn path_fault<'a>(
        &'a self,
        fault: &'a FaultyPath,
        paths: &PathFacts<'a>,
        backends: &Configured<'a>,
    ) -> Option<PathFault<'a>> {
        let PathFacts { config, subnets, .. } = *paths;
        let desired = self.desired;
        let name = desired.registry.name(kind::BACKEND, fault.backend.into())?;
        let &(mode, backend) = backends.get(&name.split_once('/')?)?;
        let rank = desired.backends.get(&fault.backend)?.paths.iter().position(|path| *path == fault.path)?;
        let entry = desired.paths.get(&fault.path)?;
        let (next_hop, interface, is_resolved) = match desired.registry.next_hop(entry.neighbour) {
            Some((next_hop, interface)) if !entry.ends_on_node() => {
                (next_hop, interface, (paths.is_resolved)(entry.neighbour))
            }
            _ => (backend.address, config.interfaces.first()?.name.as_str(), true),
        };
        let path = backend.paths.get(rank)?;
        let snat_source = config.own_source(backend.address).filter(|_| mode == Mode::Snat);
        Some(PathFault { name, mode, backend, path, interface, next_hop, snat_source, fault, is_resolved, subnets })
    }
}

/// Names the pool instead of its backends, if none of them answers through its tunnel. Their routers may be the cause.
fn join_tunnel_problems(pool: &PoolConfig, problems: &mut Vec<ClusterProblem>) {
    let is_affected = |problem: &ClusterProblem| {
        problem.kind == ProblemKind::BackendLacksVip && problem.subject.split('/').next() == Some(&pool.name)
    };
    if !matches!(pool.mode, Mode::Ipip | Mode::Gue) || pool.backends.len() < 2 {
        return;
    }
    let affected: HashSet<&String> = problems.iter().filter(|one| is_affected(one)).map(|one| &one.subject).collect();
    if affected.len() == pool.backends.len() {
        problems.retain(|problem| !is_affected(problem));
        let cause = "no backend of this pool answers at the VIP: they lack the VIP or their tunnel, or a router drops the \
                     tunnel or their replies, as a reverse path filter does";
        let next = format!("redirector doctor --decap   # on {}", pool.backends[0].address);
        problems.push(ClusterProblem::new(ProblemKind::BackendLacksVip, &pool.name, cause, next));
    }
}

/// The VIPs that nodes hold, each with its interface.
type Advertised<'a> = HashMap<IpAddr, &'a str>;

fn advertised(config: &Config) -> Advertised<'_> {
    let held = config.vips.iter().filter(|vip| vip.advertise == Advertise::Arp);
    held.map(|vip| (vip.address.address(), vip.interface_on(config))).collect()
}

impl PathFault<'_> {
    fn problem(&self, kind: ProblemKind, cause: String, next: String) -> ClusterProblem {
        ClusterProblem::new(kind, self.name, cause, next)
    }

    /// Returns a command that must run on the backend.
    fn on_backend(&self, command: &str) -> String {
        format!("{command}   # on {}", self.backend.address)
    }

    fn problems(&self, advertised: &Advertised<'_>, has_other_role: bool) -> Vec<ClusterProblem> {
        let mut problems: Vec<ClusterProblem> = self.claim(advertised).into_iter().collect();
        // An operator may stop a backend that gets no new flows.
        if self.backend.state == BackendState::Active && self.backend.weight > 0 {
            problems.extend(self.wrong_source());
            problems.extend(match self.failure() {
                Some(problem) if has_other_role && problem.kind == ProblemKind::BackendDown => self.flapping(),
                failure => failure,
            });
        }
        problems
    }

    /// Names a standby that responds now, but keeps failing.
    fn flapping(&self) -> Option<ClusterProblem> {
        let cause = format!("it is a standby, and its checks keep failing: {}", self.fault.flapping_failure.as_ref()?);
        Some(self.problem(ProblemKind::BackendDown, cause, format!("redirector get backends {} -o wide", self.name)))
    }

    /// Reports a backend that answers ARP or ND for a VIP, if clients or routers resolve that VIP on its segment.
    fn claim(&self, advertised: &Advertised<'_>) -> Option<ClusterProblem> {
        let interface = self.interface;
        let is_asked_for = |vip: &&IpAddr| {
            advertised.get(*vip) == Some(&interface)
                || self.subnets.iter().any(|(name, subnet)| name == interface && subnet.contains(**vip))
        };
        let vip = self.fault.claimed_vips.iter().find(is_asked_for)?;
        let (protocol, fix) = match vip {
            IpAddr::V4(_) => ("ARP", format!("redirector prepare-backend {vip}")),
            // No setting helps: the VIP is on another interface than lo.
            IpAddr::V6(_) => ("neighbour discovery", format!("ip address show to {vip}")),
        };
        let cause = format!("it answers {protocol} for the VIP {vip}, so clients reach it past the nodes");
        Some(self.problem(ProblemKind::BackendAnswersArp, cause, self.on_backend(&fix)))
    }

    fn wrong_source(&self) -> Option<ClusterProblem> {
        let (service, source) = self.fault.wrong_source?;
        let cause = format!(
            "its UDP server replies from {source} instead of {service}, and clients drop that: bind it to {}",
            service.ip()
        );
        let next = self.on_backend(&format!("ss -ulpn sport = :{}", service.port()));
        Some(self.problem(ProblemKind::BackendWrongSource, cause, next))
    }

    /// Names the reason why the path does not serve.
    fn failure(&self) -> Option<ClusterProblem> {
        let interface = self.interface;
        let next_hop = self.next_hop;
        let unreachable_vip = self.fault.unreachable_vip;
        let show_paths = format!("redirector get backends {} -o wide", self.name);
        Some(match (&self.fault.failure, unreachable_vip) {
            (None, None) => return None,
            (Some(failure), _) if self.fault.is_replaced => {
                let cause = format!("its path by {interface} to {next_hop} is out, and another one serves: {failure}");
                self.problem(ProblemKind::PathDown, cause, show_paths)
            }
            (Some(_), _) if self.is_behind_router(unreachable_vip.is_some()) => self.behind_router(),
            (_, Some(vip)) => self.lacks_vip(vip),
            (Some(_), None) if !self.is_resolved => {
                let protocol = if next_hop.is_ipv4() { "ARP" } else { "neighbour discovery" };
                let cause = format!(
                    "no host answers {protocol} for {next_hop} on {interface}: the address is wrong, or its host is off"
                );
                self.problem(ProblemKind::BackendAddressUnused, cause, format!("ping -c 1 -I {interface} {next_hop}"))
            }
            (Some(failure), None)
                if self.fault.is_unreachable
                    && let Some(source) = self.snat_source =>
            {
                let cause =
                    format!("{failure}; if its host is up, a firewall or a route blocks the source address {source}");
                self.problem(ProblemKind::BackendDown, cause, show_paths)
            }
            (Some(failure), None) => self.problem(ProblemKind::BackendDown, failure.clone(), show_paths),
        })
    }

    /// Returns whether the backend is in none of this host's subnets, and the path does not cross routers. Either the path
    /// has no router as its next hop, or the router gets packets to the VIP without a tunnel.
    fn is_behind_router(&self, next_hop_answers: bool) -> bool {
        let PathConfig { remote, vlan, .. } = self.path;
        let is_off_link = *vlan == 0 && !self.subnets.iter().any(|(_, subnet)| subnet.contains(*remote));
        if self.next_hop == *remote {
            is_off_link && !self.is_resolved
        } else {
            is_off_link && self.mode == Mode::L2 && next_hop_answers
        }
    }

    fn behind_router(&self) -> ClusterProblem {
        let remote = self.path.remote;
        let fix = match self.mode {
            Mode::L2 => "mode l2 does not cross routers: use mode gue or ipip",
            Mode::Ipip | Mode::Gue | Mode::Nat | Mode::Snat => {
                "its path needs a route over an [[interface]], or the router as next_hop"
            }
        };
        let cause = format!("{remote} is in no subnet of the node, and {fix}");
        self.problem(ProblemKind::BackendBehindRouter, cause, format!("ip route get {remote}"))
    }

    fn lacks_vip(&self, vip: IpAddr) -> ClusterProblem {
        let (why, command) = match self.mode {
            Mode::L2 | Mode::Nat | Mode::Snat => ("a firewall drops it", format!("redirector prepare-backend {vip}")),
            Mode::Ipip | Mode::Gue => ("its tunnel does not work", "redirector doctor --decap".to_owned()),
        };
        let cause = format!("it answers at its own address, but not at {vip}: the VIP is missing on its lo, or {why}");
        self.problem(ProblemKind::BackendLacksVip, cause, self.on_backend(&command))
    }
}
