//! Converts `virtual_server` and `virtual_server_group` to services and pools.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::checks::{self, RealServer};
use super::hooks::Hooks;
use super::instances::{Group, bits};
use super::site::{Backend, Pool, Service, Site};
use super::statement::{Outcome, Statement, is_unicast};

const METHOD: &str = "lb_kind|lvs_method";
const FWMARK_REASON: &str =
    "XDP runs before the firewall: write a [[service]] for the addresses and ports that get the mark";
const SHARED_PORT_REASON: &str =
    "in mode \"nat\", a port of a backend serves one port of one VIP, and an earlier line has it";
/// Most addresses of a range. Each becomes a VIP.
const RANGE_MAX: u128 = 256;

/// Adds the virtual servers of a node, unless an earlier node has them too.
pub(super) fn add_services<'a>(site: &mut Site, node: &'a Statement, groups: &[Group<'_>], hooks: &mut Hooks<'a>) {
    for block in node.all("virtual_server") {
        let Some((services, lines)) = services(site, node, block) else { continue };
        let floating = groups.iter().flat_map(|group| &group.addresses).map(|own| own.address);
        let vips = floating.chain(services.iter().chain(&site.services).map(|service| service.vip)).collect();
        let mut server = VirtualServer { node, block, services, vips };
        let Some((pools, real_servers)) = server.pools(site) else { continue };

        server.services = translatable(site, &server.services, &lines, &pools);
        if server.services.first().is_none_or(|first| first.name() != first.pool) {
            block.mark_lost(SHARED_PORT_REASON);
            continue;
        }

        // The file of another node usually has the same virtual server.
        let overlaps = |old: &&Service| server.services.iter().any(|new| overlap(old, new));
        let is_known = server.services.iter().all(|new| site.services.contains(new))
            && pools.iter().all(|new| site.pools.contains(new));
        match site.services.iter().find(overlaps) {
            Some(_) if is_known => {}
            Some(old) => {
                block.mark_lost(format!("an earlier virtual_server differs from it, and became {}", old.name()));
                continue;
            }
            None => {
                site.services.extend(server.services.iter().cloned());
                site.pools.extend(pools.iter().cloned());
            }
        }

        if server.services.iter().any(|service| !groups.iter().any(|group| group.has(service.vip))) {
            block.mark_changed("no vrrp_instance has its address, so ports without a virtual_server are dropped");
        }
        block.mark_used();
        hooks.add_virtual_server(block, &server.services[0].name());
        for (real_server, backend) in real_servers.iter().zip(&pools[0].backends) {
            hooks.add_real_server(real_server.block, &format!("{}/{}", pools[0].name, backend.name()));
        }
    }
    for group in node.all("virtual_server_group").into_iter().filter(|group| group.outcome().is_none()) {
        group.mark_all_unneeded("no virtual_server uses it");
    }
}

fn overlap(a: &Service, b: &Service) -> bool {
    (a.vip, a.protocol) == (b.vip, b.protocol) && (a.port == b.port || a.port == 0 || b.port == 0)
}

/// Returns the services whose NAT replies can be distinguished from those of all earlier services. Marks the lines of
/// the others as lost.
fn translatable(site: &Site, services: &[Service], lines: &[&Statement], pools: &[Pool]) -> Vec<Service> {
    let others = site.services.iter().filter(|old| !services.iter().any(|new| overlap(old, new)));
    let mut taken: Vec<Service> = others.flat_map(|old| reply_sources(old, &site.pools)).collect();
    let has_own_port = pools.iter().flat_map(|pool| &pool.backends).any(|backend| backend.port.is_some());
    let mut kept = Vec::new();
    for (service, line) in services.iter().zip(lines) {
        let sources = reply_sources(service, pools);
        let is_taken = sources.iter().any(|new| taken.iter().any(|old| overlap(old, new)));
        if is_taken || (service.port == 0 && has_own_port) {
            line.mark_lost(SHARED_PORT_REASON);
        } else {
            taken.extend(sources);
            kept.push(service.clone());
        }
    }
    kept
}

/// Returns the sources of a service's NAT replies: copies of the service with each backend's address and port.
fn reply_sources(service: &Service, pools: &[Pool]) -> Vec<Service> {
    let backup = backup_name(&service.pool);
    let pools = pools.iter().filter(|pool| pool.mode == "nat" && (pool.name == service.pool || pool.name == backup));
    let source = |backend: &Backend| Service {
        vip: backend.address,
        port: backend.port.unwrap_or(service.port),
        ..service.clone()
    };
    pools.flat_map(|pool| &pool.backends).map(source).collect()
}

fn backup_name(pool: &str) -> String {
    format!("{pool}-sorry")
}

/// Returns the services of a virtual server, and the line of each. There is at least one.
fn services<'a>(site: &Site, node: &'a Statement, block: &'a Statement) -> Option<(Vec<Service>, Vec<&'a Statement>)> {
    let targets = match block.word(1) {
        "fwmark" => return block.lose(FWMARK_REASON),
        "group" => group_targets(node, block)?,
        address => vec![(block.address(address)?, port(block, 2)?, block)],
    };
    let protocol = match block.value::<String>("protocol").map(|name| name.to_uppercase()).as_deref() {
        None | Some("TCP") => "tcp",
        Some("UDP") => "udp",
        Some(other) => return block.lose(format!("a service has TCP, UDP or ICMP, and not {other}")),
    };
    let balancing = balancing(block, protocol);
    let mut services = Vec::<Service>::new();
    for &(vip, port, _) in &targets {
        let mut service = Service { vip, protocol, port, balancing, pool: String::new() };
        service.pool = services.first().unwrap_or(&service).name();
        let is_backend = site.pools.iter().flat_map(|pool| &pool.backends).any(|backend| backend.address == vip);
        if is_backend || site.members.contains(&Some(vip)) {
            return block.lose(format!("{vip} is the address of a node or backend: a VIP needs an address of its own"));
        }
        if services.iter().any(|earlier| overlap(earlier, &service)) {
            return block.lose(format!("its group has a port of {vip} twice"));
        }
        services.push(service);
    }
    Some((services, targets.into_iter().map(|(.., line)| line).collect()))
}

/// Returns the port in a word, or 0 if the word is missing.
fn port(statement: &Statement, index: usize) -> Option<u16> {
    match statement.word(index) {
        "" => Some(0),
        text if statement.words.len() > index + 1 => statement.lose(format!("words follow the port {text}")),
        text => text.parse().ok().or_else(|| statement.lose(format!("{text:?} is not a port"))),
    }
}

fn group_targets<'a>(node: &'a Statement, block: &Statement) -> Option<Vec<(IpAddr, u16, &'a Statement)>> {
    let Some(group) = node.all("virtual_server_group").into_iter().find(|group| group.word(1) == block.word(2)) else {
        return block.lose("there is no virtual_server_group of this name");
    };
    group.mark_used();
    let mut targets = Vec::new();
    for entry in &group.block {
        if let Some((addresses, port)) = range(entry).zip(port(entry, 1)) {
            entry.mark_used();
            targets.extend(addresses.into_iter().map(|address| (address, port, entry)));
        }
    }
    if targets.is_empty() { block.lose("its group has no address") } else { Some(targets) }
}

/// Returns the addresses of `192.0.2.1`, `192.0.2.1-9`, `192.0.2.1-192.0.2.9` or `192.0.2.8/29`.
fn range(entry: &Statement) -> Option<Vec<IpAddr>> {
    let text = entry.word(0);
    if text == "fwmark" {
        return entry.lose(FWMARK_REASON);
    }
    let (start, end) = text.split_at(text.find(['-', '/']).unwrap_or(text.len()));
    let (first, width) = bits(entry.address(start)?);
    let last = match end.split_at_checked(1) {
        None => Some(first),
        Some(("/", length)) => {
            let host_bits = length.parse().ok().and_then(|length| width.checked_sub(length));
            host_bits.and_then(|bits| 1u128.checked_shl(bits)).map(|size| first | (size - 1))
        }
        Some((_, last)) => {
            let head = start.trim_end_matches(|c: char| c.is_ascii_hexdigit());
            last.parse().or_else(|_| format!("{head}{last}").parse()).ok().map(|last| bits(last).0)
        }
    };
    let address = |bits| match u32::try_from(bits) {
        Ok(bits) if width == 32 => IpAddr::from(Ipv4Addr::from_bits(bits)),
        _ => Ipv6Addr::from_bits(bits).into(),
    };
    match last.filter(|last| last.checked_sub(first).is_some_and(|more| more < RANGE_MAX)) {
        Some(last) => Some((first..=last).map(address).filter(|address| is_unicast(*address)).collect()),
        None => entry.lose(format!("this is no range of up to {RANGE_MAX} addresses: write a [[vip]] with a prefix")),
    }
}

/// Returns the `hash` or `scheduler` setting that replaces keepalived's scheduler, persistence and `ops`.
fn balancing(block: &Statement, protocol: &str) -> Option<(&'static str, &'static str)> {
    let algorithm = block.take("lb_algo|lvs_sched");
    let mut balancing = algorithm.and_then(|line| scheduler(block, line));
    if let Some(line) = block.take("persistence_timeout").filter(|line| line.word(1) != "0") {
        line.mark_changed("a client keeps its backend without a time limit, until the pool changes");
        if let (Some(algorithm), Some(("scheduler", _))) = (algorithm, balancing) {
            algorithm.mark_changed("with persistence, a hash of the client's address chooses the backend");
        }
        balancing = Some(("hash", "client"));
    }
    match block.take("ops") {
        Some(line) if protocol != "udp" => line.mark_unneeded("it has an effect on UDP only"),
        Some(line) if matches!(balancing, Some(("hash", _))) => {
            line.mark_unneeded("the hash chooses for each datagram")
        }
        Some(_) => return Some(("scheduler", "per-datagram")),
        None => {}
    }
    balancing
}

fn scheduler(block: &Statement, line: &Statement) -> Option<(&'static str, &'static str)> {
    match line.word(1) {
        "sh" | "mh" if block.take("sh-port|mh-port").is_some() => Some(("hash", "client-port")),
        "sh" | "mh" => Some(("hash", "client")),
        "rr" | "wrr" => Some(("scheduler", "round-robin")),
        "lc" | "wlc" => Some(("scheduler", "least-connections")),
        "sed" | "nq" | "twos" => {
            line.mark_changed("the backend with the fewest connections for its weight is chosen");
            Some(("scheduler", "least-connections"))
        }
        "fo" | "ovf" => line.lose("all backends share the load; `one_active` uses only the first"),
        _ => {
            line.mark_changed("a hash of the connection chooses the backend, and not its load");
            None
        }
    }
}

/// Returns the mode for a line such as `lb_kind DR`.
fn mode(line: &Statement) -> Option<&'static str> {
    match (line.word(1), line.option("type")) {
        ("DR", _) => Some("l2"),
        ("NAT", _) => Some("nat"),
        ("TUN", None | Some("ipip")) => Some("ipip"),
        ("TUN", Some("gue")) => {
            line.mark_changed("the tunnel goes to UDP port 6080, where `redirector run --decap` must run");
            Some("gue")
        }
        _ => line.lose("the modes are DR, NAT, and TUN with ipip or gue"),
    }
}

struct VirtualServer<'a> {
    node: &'a Statement,
    block: &'a Statement,
    services: Vec<Service>,
    /// Addresses that no backend may have.
    vips: Vec<IpAddr>,
}

impl<'a> VirtualServer<'a> {
    /// Returns the pool and then its backup, and the real servers in the order of the backends.
    fn pools(&self, site: &mut Site) -> Option<(Vec<Pool>, Vec<RealServer<'a>>)> {
        let default_mode = match self.block.take(METHOD) {
            Some(line) => mode(line).or_else(|| self.block.lose(format!("no mode stands for {}", line.word(1))))?,
            None => "nat",
        };
        let name = self.services[0].pool.clone();
        let mut pool = Pool { name, mode: default_mode, probe: None, backup: None, backends: Vec::new() };
        let mut servers = Vec::new();
        for block in self.block.all("real_server") {
            let own_mode = block.take(METHOD).map_or(Some(default_mode), mode);
            servers.extend(self.add_backend(site, &mut pool, block, own_mode));
        }
        if pool.backends.iter().all(|backend| backend.weight == 0) {
            let cause = self.block.all("real_server").first().and_then(|first| first.outcome());
            let cause = cause.filter(|(outcome, _)| *outcome == Outcome::Lost).map(|(_, reason)| format!(": {reason}"));
            return self.block.lose(format!("it has no real_server that gets flows{}", cause.unwrap_or_default()));
        }
        checks::add_probes(&mut pool, &servers, &mut site.check_user);
        for (keyword, default) in [("quorum", "1"), ("hysteresis", "0")] {
            if let Some(line) = self.block.take(keyword).filter(|line| line.word(1) != default) {
                line.mark_lost("a pool serves as long as one backend is healthy");
            }
        }
        let backup = self.sorry_pool(site, &pool, default_mode);
        pool.backup = backup.as_ref().map(|backup| backup.name.clone());
        Some(([pool].into_iter().chain(backup).collect(), servers))
    }

    fn sorry_pool(&self, site: &Site, of: &Pool, default_mode: &'static str) -> Option<Pool> {
        let line = self.block.take("sorry_server")?;
        let own_mode = self.block.take("sorry_server_lvs_method").map_or(Some(default_mode), mode);
        let name = backup_name(&of.name);
        let mut pool = Pool { name, mode: default_mode, probe: None, backup: None, backends: Vec::new() };
        self.add_backend(site, &mut pool, line, own_mode)?;
        if of.backends.iter().any(|backend| backend.name() == pool.backends[0].name()) {
            line.lose("it is a real_server too")
        } else {
            Some(pool)
        }
    }

    /// Adds a `real_server` or `sorry_server`. The first one sets the mode of the pool.
    fn add_backend(
        &self,
        site: &Site,
        pool: &mut Pool,
        block: &'a Statement,
        mode: Option<&'static str>,
    ) -> Option<RealServer<'a>> {
        let address = block.address(block.word(1))?;
        let own_port = port(block, 2)?;
        let mode = mode.or_else(|| block.lose("no mode stands for its method"))?;
        let differs = |service: &Service| ![0, own_port].contains(&service.port);
        let is_translated = mode == "nat" && own_port != 0 && self.services.iter().any(differs);
        let backend = Backend {
            address,
            port: is_translated.then_some(own_port),
            weight: self.weight(block),
            max_connections: block.value("uthreshold").filter(|limit| *limit != 0),
            probe: None,
        };
        if self.vips.contains(&address) {
            return block.lose("a backend needs an address of its own, and this is a VIP");
        } else if mode != "l2" && site.members.contains(&Some(address)) {
            return block.lose("a backend on a node needs mode \"l2\", which is `lb_kind DR`");
        } else if mode == "nat" && self.services.iter().any(|service| service.vip.is_ipv4() != address.is_ipv4()) {
            return block.lose("NAT does not change the address family");
        } else if mode != pool.mode && !pool.backends.is_empty() {
            return block.lose(format!("a pool has one mode, and this one has {:?}", pool.mode));
        } else if pool.backends.iter().any(|earlier| earlier.name() == backend.name()) {
            return block.lose("an earlier real_server has this address");
        }
        block.mark_used();
        pool.mode = mode;
        pool.backends.push(backend);
        let port = if own_port == 0 { self.services[0].port } else { own_port };
        Some(RealServer { node: self.node, virtual_server: self.block, block, address, port })
    }

    fn weight(&self, real_server: &Statement) -> u16 {
        let Some(line) = real_server.take("weight") else { return 1 };
        let weight = line.argument().unwrap_or(1);
        match self.block.take("lb_algo|lvs_sched").map(|scheduler| scheduler.word(1)) {
            Some(scheduler @ ("rr" | "lc")) if weight > 1 => {
                line.mark_unneeded(format!("the scheduler {scheduler} ignores weights"));
                1
            }
            _ => weight,
        }
    }
}
