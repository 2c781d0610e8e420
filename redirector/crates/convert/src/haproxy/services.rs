//! Joins frontends and pools to services, and chooses their VIPs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

use redirector_config::{FlowTimeoutsConfig, PortRange, Prefix};

use super::frontends::{self, Bind, Frontend, Listener};
use super::names::Names;
use super::pools::{Pools, Target};
use super::proxies::{Key, Proxies, Proxy};
use super::syntax::Parsed;
use super::{clients, values};
use crate::blanks::vip_placeholder;
use crate::site::{Backend, Family, Role, Service, Site, Vip};
use crate::source::Include;
use crate::statement::{Outcome, Statement};

/// Most ports of a range that becomes a service for each port.
const SPLIT_PORTS_MAX: u16 = 256;
/// Most services of a cluster.
const SERVICES_MAX: usize = 65_535;
/// The longest `tcp_established`.
const IDLE_TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3600);

/// Adds the services and pools of all proxies. `vrrp` are the addresses that keepalived moves.
pub(crate) fn add_services(site: &mut Site, parsed: &Parsed, vrrp: &BTreeSet<IpAddr>, include: Include<'_>) {
    let proxies = Proxies::read(&parsed.sections);
    let frontends = frontends::read(&proxies);
    let targets = targets(site, &proxies, &frontends, vrrp);

    let mut binds = Vec::new();
    let mut clients = BTreeMap::new();
    for frontend in frontends.iter().filter(|frontend| !frontend.binds.is_empty()) {
        let section = proxies.all[frontend.position].section;
        match targets.get(&frontend.backend) {
            Some(target) => binds.extend(frontend.binds.iter().map(|bind| (frontend, target, bind))),
            None => section.mark_lost("its backend is not carried over"),
        }
        clients.insert(frontend.position, clients::allowed(section, include).map(by_family));
    }
    // The kernel prefers a socket with an address to a wildcard.
    binds.sort_by_key(|(.., bind)| matches!(bind.listener, Listener::Wildcard(_)));

    let mut services = Services::new(site, &targets, vrrp);
    let mut used = BTreeSet::new();
    for (frontend, target, bind) in binds {
        let name = proxies.all[frontend.position].name();
        let name = if frontend.binds.len() > 1 { &format!("{name}-{}", bind.ports) } else { name };
        if services.add(name, bind, target, clients[&frontend.position].as_ref()) {
            used.extend([frontend.position, frontend.backend]);
        }
    }

    let used_targets = targets.into_iter().filter(|(position, _)| used.contains(position));
    site.pools.extend(used_targets.flat_map(|(_, target)| target.pools));
    site.replaces_haproxy = !used.is_empty();
    site.idle_timeout = idle_timeout(used.iter().map(|position| &proxies.all[*position]));
    for (position, proxy) in proxies.all.iter().enumerate() {
        if used.contains(&position) { proxy.section.mark_used() } else { mark_unused(proxy) }
    }
}

/// Converts the backends of the frontends, and returns them by their positions.
fn targets(
    site: &Site,
    proxies: &Proxies<'_>,
    frontends: &[Frontend<'_>],
    vrrp: &BTreeSet<IpAddr>,
) -> BTreeMap<usize, Target> {
    let mut ports = BTreeMap::<usize, BTreeSet<u16>>::new();
    for frontend in frontends {
        let ends = frontend.binds.iter().flat_map(|bind| [bind.ports.first, bind.ports.last]);
        ports.entry(frontend.backend).or_default().extend(ends);
    }
    let mut pools = Pools {
        names: Names::without(site.pools.iter().map(|pool| pool.name.clone())),
        vips: vrrp.iter().chain(site.service_vips.keys()).copied().collect(),
        resolvers: &proxies.resolvers,
    };
    let convert = |(position, ports): (usize, BTreeSet<u16>)| {
        if ports.is_empty() && !proxies.all[position].is_frontend() {
            return None;
        }
        let only_port = ports.first().copied().filter(|_| ports.len() == 1);
        Some((position, pools.convert(&proxies.all[position], only_port)?))
    };
    ports.into_iter().filter_map(convert).collect()
}

/// Gives a proxy without a service its reason, unless it has one.
fn mark_unused(proxy: &Proxy<'_>) {
    if proxy.section.outcome().is_some_and(|(outcome, _)| outcome == Outcome::Unneeded) {
        return;
    }
    match proxy.section.all("bind").iter().find_map(|line| line.loss()) {
        Some(cause) => proxy.section.mark_lost(format!("no `bind` is carried over: {cause}")),
        None if proxy.is_frontend() => proxy.section.mark_lost("it has no `bind`"),
        None => proxy.section.mark_lost("no frontend that is carried over uses it"),
    }
}

/// The allowed clients of a frontend. A family without an entry has none.
type Clients = BTreeMap<Family, Rc<[Prefix]>>;

fn by_family(prefixes: BTreeSet<Prefix>) -> Clients {
    let mut lists = BTreeMap::<Family, Vec<Prefix>>::new();
    for prefix in prefixes {
        lists.entry(Family::of(prefix.address())).or_default().push(prefix);
    }
    lists.into_iter().map(|(family, list)| (family, list.into())).collect()
}

/// Adds services to a site.
struct Services<'a> {
    site: &'a mut Site,
    names: Names,
    vrrp: BTreeSet<IpAddr>,
    /// The addresses of nodes and backends.
    hosts: BTreeSet<IpAddr>,
    /// The last port of each TCP service, by its VIP and its first port.
    ports: BTreeMap<(IpAddr, u16), u16>,
}

impl<'a> Services<'a> {
    fn new(site: &'a mut Site, targets: &BTreeMap<usize, Target>, vrrp: &BTreeSet<IpAddr>) -> Self {
        let backends = targets.values().flat_map(|target| &target.pools).flat_map(|pool| &pool.backends);
        let mut hosts: BTreeSet<IpAddr> = backends.filter_map(Backend::address).collect();
        hosts.extend(site.backend_addresses().chain(site.members.iter().flatten().copied()));
        let of_tcp = site.services.iter().filter(|service| service.protocol == "tcp");
        Self {
            names: Names::without(site.services.iter().map(|service| service.name.clone())),
            vrrp: vrrp.difference(&hosts).copied().collect(),
            ports: of_tcp.map(|service| ((service.vip, service.ports.first), service.ports.last)).collect(),
            hosts,
            site,
        }
    }

    /// Adds the services for an address of a `bind`. Returns whether there is one.
    fn add(&mut self, name: &str, bind: &Bind<'_>, target: &Target, clients: Option<&Clients>) -> bool {
        let Bind { line, ports, .. } = *bind;
        let Some(ranges) = self.ranges(bind, target) else { return false };
        let mut problems = Vec::new();
        let before = self.site.services.len();
        for vip in self.vips(bind, target) {
            let family = Family::of(vip);
            let allowed = clients.map_or(Some(Rc::default()), |clients| clients.get(&family).cloned());
            let problem = match allowed {
                _ if target.family.is_some_and(|own| own != family) => {
                    "clients of one IP version cannot reach servers of the other"
                }
                _ if self.is_taken(vip, ports) => "another `bind` or virtual_server has this port of a VIP",
                None => "the rules allow no client of an IP version",
                Some(clients) => {
                    for &ports in &ranges {
                        let name = if ranges.len() > 1 { &format!("{name}-{ports}") } else { name };
                        self.push(Service {
                            name: name.to_owned(),
                            vip,
                            protocol: "tcp",
                            ports,
                            balancing: target.balancing,
                            clients: Rc::clone(&clients),
                            pool: target.pools[0].name.clone(),
                        });
                    }
                    continue;
                }
            };
            problems.push(problem);
        }

        let has_service = self.site.services.len() > before;
        line.mark_used();
        for problem in problems {
            line.mark(if has_service { Outcome::Changed } else { Outcome::Lost }, problem);
        }
        has_service
    }

    /// Returns the ports of each service. A pool with ports serves only one port in a service.
    fn ranges(&self, bind: &Bind<'_>, target: &Target) -> Option<Vec<PortRange>> {
        let PortRange { first, last } = bind.ports;
        if self.site.services.len() >= SERVICES_MAX {
            return bind.line.lose(format!("a cluster has at most {SERVICES_MAX} services"));
        }
        if !target.has_ports {
            return Some(vec![bind.ports]);
        }
        if last - first >= SPLIT_PORTS_MAX {
            return bind
                .line
                .lose(format!("over {SPLIT_PORTS_MAX} ports lead to one port, and each would need a service"));
        }
        Some((first..=last).map(|port| PortRange { first: port, last: port }).collect())
    }

    /// Returns the VIPs that stand for the address of a `bind`. A node's own address cannot be one.
    fn vips(&self, bind: &Bind<'_>, target: &Target) -> Vec<IpAddr> {
        let is_own = |address| self.hosts.contains(&address) || !(self.vrrp.is_empty() || self.vrrp.contains(&address));
        let (families, cause) = match bind.listener {
            Listener::Address(address) if !is_own(address) => return vec![address],
            Listener::Address(address) => (vec![Family::of(address)], "a host's own address cannot be a VIP"),
            Listener::Name => (vec![target.family.unwrap_or(Family::V4)], "a VIP is an address, and no name"),
            Listener::Wildcard(families) => {
                let vrrp: Vec<_> =
                    self.vrrp.iter().copied().filter(|vip| families.contains(&Family::of(*vip))).collect();
                if !vrrp.is_empty() {
                    bind.line.mark_changed("it is served at the addresses of keepalived, but not at the nodes' own");
                    return vrrp;
                }
                (families.to_vec(), "a service has a VIP, and none of the host's own addresses")
            }
        };
        let served = families.iter().filter(|family| target.family.is_none_or(|own| own == **family));
        let placeholders: Vec<&str> = served.copied().map(vip_placeholder).collect();
        bind.line.mark_changed(format!("{cause}: replace {} by an unused address", placeholders.join(" and ")));
        families.into_iter().map(Family::unknown_vip).collect()
    }

    fn is_taken(&self, vip: IpAddr, ports: PortRange) -> bool {
        self.ports.range((vip, 0)..=(vip, ports.last)).next_back().is_some_and(|(_, last)| *last >= ports.first)
    }

    fn push(&mut self, mut service: Service) {
        let Service { vip, ports, .. } = service;
        service.name = self.names.claim(&service.name);
        self.ports.insert((vip, ports.first), ports.last);
        self.site.services.push(service);
        self.site.snat_families.insert(Family::of(vip));
        self.site.service_vips.entry(vip).or_default();
        if !self.vrrp.contains(&vip) {
            self.site.add_vip(Vip { address: vip, interface: None, prefix_length: None, role: Role::OnLink });
        }
    }
}

/// Returns the longest idle timeout of the proxies, if it exceeds the default. A shorter one would do harm: HAProxy
/// closes an idle connection, but a flow expires without a word to either end.
fn idle_timeout<'a>(proxies: impl Iterator<Item = &'a Proxy<'a>>) -> Option<Duration> {
    let keys = [Key::ClientTimeout, Key::ServerTimeout, Key::TunnelTimeout];
    let lines = proxies.flat_map(|proxy| keys.into_iter().filter_map(|key| proxy.settings.take(key)));
    let times: Vec<(&Statement, Duration)> = lines.filter_map(|line| Some((line, values::time(line)?))).collect();

    let default = FlowTimeoutsConfig::default().tcp_established;
    // 0 stands for no limit.
    let longest = times.iter().map(|(_, time)| if time.is_zero() { Duration::MAX } else { *time }).max()?;
    let timeout = longest.clamp(default, IDLE_TIMEOUT_MAX);
    let minutes = timeout.as_secs() / 60;
    for (line, _) in times.iter().filter(|(_, time)| *time != timeout) {
        line.mark_changed(format!("no idle connection is closed; in all services, it expires after {minutes} minutes"));
    }
    (timeout > default).then_some(timeout)
}
