//! Measures how many of this node's source ports are in use for each backend in mode `snat`.
//!
//! An estimate samples hundreds of entries of the port table, and a site may have thousands of backends. So a
//! background thread measures periodically and skips idle backends. Status requests get the cached result.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use redirector_base::clock;
use redirector_base::clock::TimeExt as _;
use redirector_config::{Config, PortRange, Protocol};
use redirector_dataplane::flows::PortUsage;
use redirector_dataplane::flows::scan_thread::{LastScan, Scanned};
use redirector_ebpf::packet::protocol;
use redirector_ebpf::tables::snat::{PortShare, ReplyKey, SnatSources};
use redirector_ebpf::tables::{Backend, Path, names, path};
use redirector_tables::desired::DesiredTables;
use redirector_tables::liveness::LivenessTables as _;
use redirector_types::time::Time;
use tokio::task::JoinSet;

/// Least time between two measurements. The flow scan, which finds the idle backends, takes as long.
const INTERVAL: Duration = Duration::from_secs(5);

/// The pause after a measurement is this many times its CPU time, so that large sites spend at most 1 % of a CPU.
const PAUSE_FACTOR: u32 = 100;

/// Above this usage, XDP's search for a free port may fail.
const EXHAUSTED: f64 = 0.7;
/// Most ports of a range that is measured. A backend without its own port needs an estimate for each of them.
const RANGE_PORTS_MAX: u16 = 32;

/// The share of a backend's source ports that is in use, from 0 to 1, by the name of the protocol.
pub type UsageByProtocol = BTreeMap<String, f64>;

/// The usage by backend id.
type Usage = BTreeMap<u16, UsageByProtocol>;

/// Runs the measurements, and caches the last result.
#[derive(Debug, Default)]
pub struct PortUsageWatch {
    last: Arc<Usage>,
    /// The measurement in progress, if any. It yields the usage and the CPU time that it took.
    running: JoinSet<(Usage, Duration)>,
    next_at: Time,
}

impl PortUsageWatch {
    /// Starts a measurement if one is due, or completes it.
    pub fn update(&mut self, config: &Config, desired: &DesiredTables, last_scan: &LastScan) {
        let now = Time::now();
        if let Some(Ok((usage, cpu_time))) = self.running.try_join_next() {
            self.last = Arc::new(usage);
            self.next_at = self.next_at.max(now + cpu_time * PAUSE_FACTOR);
        }
        if !self.running.is_empty() || now < self.next_at {
            return;
        }

        self.next_at = now + INTERVAL;
        if desired.node.snat_sources.is_empty() {
            self.last = Arc::default();
        } else if let Some(scanned) = last_scan.get() {
            let task = Measurement::new(config, desired, self.last.clone());
            self.running.spawn_blocking(move || task.run(&scanned));
        }
    }

    /// Returns the backend and the protocol with the highest usage, if that can cause rejections.
    pub fn fullest(&self) -> Option<(u16, Protocol)> {
        let all = self.last.iter().flat_map(|(id, usage)| usage.iter().map(move |(name, ratio)| (*id, name, *ratio)));
        let (backend, name, ratio) = all.max_by(|one, other| one.2.total_cmp(&other.2))?;
        (ratio >= EXHAUSTED).then_some((backend, if name == "tcp" { Protocol::Tcp } else { Protocol::Udp }))
    }

    /// Returns the usage of a backend. It is empty in other modes, and until the first measurement.
    pub fn of(&self, backend: u16) -> UsageByProtocol {
        self.last.get(&backend).cloned().unwrap_or_default()
    }
}

/// What a measurement needs to know.
struct Measurement {
    member: u8,
    sources: SnatSources,
    /// The protocols, ports and shares of the services that may use each pool, by pool id.
    services: BTreeMap<u16, BTreeSet<(u8, PortRange, PortShare)>>,
    backends: Arc<BTreeMap<u16, Backend>>,
    paths: Arc<BTreeMap<u16, Path>>,
    last: Arc<Usage>,
}

impl Measurement {
    fn new(config: &Config, desired: &DesiredTables, last: Arc<Usage>) -> Self {
        let id_of = |pool: &String| desired.registry.id(names::kind::POOL, pool).map(|id| id as u16);
        let mut services: BTreeMap<u16, BTreeSet<_>> = BTreeMap::new();
        for service in config.snat_services() {
            let protocol = if service.protocol == Protocol::Tcp { protocol::TCP } else { protocol::UDP };
            let id = desired.registry.id(names::kind::SERVICE, &service.name).unwrap_or(0) as u16;
            let share = desired.port_shares.get(&id).copied().unwrap_or_default();
            let own = id_of(&service.pool);
            let backup = own.and_then(|own| desired.backups.get(&own).copied());
            let canary = service.canary.as_ref().and_then(|canary| id_of(&canary.pool));
            for pool in [own, backup, canary].into_iter().flatten() {
                services.entry(pool).or_default().extend(service.ports.iter().map(|range| (protocol, *range, share)));
            }
        }
        Self {
            member: desired.node.id,
            sources: desired.node.snat_sources,
            services,
            backends: desired.backends.clone(),
            paths: desired.paths.clone(),
            last,
        }
    }

    /// Measures in the maps. Returns the result and its CPU time.
    fn run(&self, Scanned { maps, flows }: &Scanned) -> (Usage, Duration) {
        let started = clock::thread_cpu_time();
        let node = maps.node.get();
        let estimate = |key: &ReplyKey, share| {
            maps.flows.port_usage(&node, maps.liveness.local_status(), key, share, clock::now())
        };
        let usage = self.measure(|backend| flows.on(backend) > 0, estimate);
        (usage, clock::thread_cpu_time().saturating_sub(started))
    }

    /// Returns the usage of all backends in mode `snat`. Of a backend with several ports, the fullest one counts.
    fn measure(&self, has_flows: impl Fn(u16) -> bool, estimate: impl Fn(&ReplyKey, PortShare) -> PortUsage) -> Usage {
        let mut usage = Usage::new();
        for (&id, backend) in self.backends.iter() {
            // A port stays in use for a while after its flow has ended, so a backend without flows may have usage.
            let had_usage = self.last.get(&id).is_some_and(|last| last.values().any(|ratio| *ratio > 0.0));
            let is_active = had_usage || has_flows(id);

            let paths = backend.paths.iter().filter_map(|path| self.paths.get(path));
            for path in paths.filter(|path| path.kind == path::kind::SNAT) {
                for (protocol, port, share) in self.ports(backend.pool, path) {
                    let ratio =
                        if is_active { self.ratio(path, protocol, port, |key| estimate(key, share)) } else { 0.0 };
                    let name = if protocol == protocol::TCP { "tcp" } else { "udp" };
                    let fullest = usage.entry(id).or_default().entry(name.to_owned()).or_default();
                    *fullest = ratio.max(*fullest);
                }
            }
        }
        usage
    }

    /// Returns the protocols and ports at which a backend gets flows. The ports are in network order.
    fn ports(&self, pool: u16, path: &Path) -> BTreeSet<(u8, u16, PortShare)> {
        let mut ports = BTreeSet::new();
        for &(protocol, range, share) in self.services.get(&pool).into_iter().flatten() {
            if path.remote_port != 0 {
                ports.insert((protocol, path.remote_port, share));
            } else if range.last - range.first < RANGE_PORTS_MAX {
                ports.extend((range.first..=range.last).map(|port| (protocol, port.to_be(), share)));
            }
        }
        ports
    }

    /// Returns the usage for one port of a backend, over all source addresses of this node.
    fn ratio(&self, path: &Path, protocol: u8, backend_port: u16, estimate: impl Fn(&ReplyKey) -> PortUsage) -> f64 {
        let mut used = 0;
        let mut total = 0;
        for &source in self.sources.addresses_of(self.member, path.outer_v6 != 0) {
            let usage = estimate(&ReplyKey { source, backend: path.remote, backend_port, protocol });
            used += usage.used;
            total += usage.total;
        }
        f64::from(used) / f64::from(total.max(1))
    }
}

#[cfg(test)]
mod tests {
    use redirector_tables::address::address;
    use redirector_tables::desired::ids::Registry;
    use redirector_tables::desired::{HostInterface, compile};

    use super::*;

    const SITE: &str = "node = { name = 'n1' }
        interface = [{ name = 'eth0' }]
        member = [{ name = 'n1', address = '192.0.2.1', interface = 'eth0', source = ['192.0.2.101', '192.0.2.102'] }]
        vip = [{ address = '192.0.2.10' }, { address = '192.0.2.11' }]
        service = [
            { name = 'web', vip = '192.0.2.10', protocol = 'tcp', ports = [80, 443], pool = 'main' },
            { name = 'dns', vip = '192.0.2.10', protocol = 'udp', ports = 53, pool = 'main', \
              canary = { pool = 'new', share = '5%' } },
            { name = 'any', vip = '192.0.2.11', protocol = 'udp', ports = 'any', pool = 'wide' },
            { name = 'dsr', vip = '192.0.2.11', protocol = 'tcp', ports = 80, pool = 'direct' },
        ]
        pool = [
            { name = 'main', mode = 'snat', backup = 'spare', backend = [{ name = 'b', address = '192.0.2.21' }] },
            { name = 'spare', mode = 'snat', backend = [{ name = 'b', address = '192.0.2.22' }] },
            { name = 'new', mode = 'snat', backend = [{ name = 'b', address = '192.0.2.25', port = 5353 }] },
            { name = 'wide', mode = 'snat', backend = [{ name = 'b', address = '192.0.2.23' }] },
            { name = 'direct', backend = [{ name = 'b', address = '192.0.2.24' }] },
        ]";

    fn site() -> (Measurement, Registry) {
        let config = redirector_config::parse("test", SITE).unwrap();
        let addresses = vec![[192, 0, 2, 1].into()];
        let link = HostInterface {
            index: 2,
            mac: [2; 6],
            mtu: 1500,
            addresses,
            is_reachable: true,
            vlan: None,
            kernel_tag: None,
        };
        let desired = compile(&config, [0; 16], &[("eth0".to_owned(), link)].into(), Registry::default()).unwrap();
        (Measurement::new(&config, &desired, Arc::default()), desired.registry)
    }

    fn listed(usage: &Usage, registry: &Registry) -> Vec<String> {
        let mut lines = Vec::new();
        for (id, protocols) in usage {
            let name = registry.name(names::kind::BACKEND, (*id).into()).unwrap();
            lines.extend(protocols.iter().map(|(protocol, ratio)| format!("{name} {protocol} {ratio}")));
        }
        lines.sort();
        lines
    }

    #[test]
    fn usage_is_that_of_the_fullest_port_over_all_source_addresses() {
        let (task, registry) = site();
        let first = address([192, 0, 2, 101].into());
        let estimate = |key: &ReplyKey, _| {
            let used = match (key.protocol, u16::from_be(key.backend_port)) {
                (protocol::TCP, 80) => 10,
                (protocol::TCP, 443) if key.source == first => 100,
                (protocol::TCP, 443) => 50,
                (protocol::UDP, 53) => 20,
                (protocol::UDP, 5353) => 30,
                _ => 0,
            };
            PortUsage { used, total: 100 }
        };
        let usage = task.measure(|_| true, estimate);
        let expected = ["main/b tcp 0.75", "main/b udp 0.2", "new/b udp 0.3", "spare/b tcp 0.75", "spare/b udp 0.2"];
        assert_eq!(listed(&usage, &registry), expected);
    }

    #[test]
    fn backend_without_flows_is_measured_until_its_ports_are_free() {
        let (mut task, registry) = site();
        let main = registry.id(names::kind::BACKEND, "main/b").unwrap() as u16;
        for (has_flows, used, expected) in
            [(false, 50, 0.0), (true, 50, 0.5), (false, 25, 0.25), (false, 0, 0.0), (false, 50, 0.0)]
        {
            task.last = Arc::new(task.measure(|_| has_flows, |_, _| PortUsage { used, total: 100 }));
            assert_eq!(task.last[&main].get("tcp"), Some(&expected));
        }
    }
}
