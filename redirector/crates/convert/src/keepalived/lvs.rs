//! Converts `virtual_server` and `virtual_server_group` to services and pools.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::rc::Rc;

use redirector_config::PortRange;

use super::checks::{self, RealServer};
use super::hooks::Hooks;
use super::instances::bits;
use crate::site::{Backend, Balancing, Host, Pool, Service, Site};
use crate::statement::Statement;
use crate::values::is_unicast;

const METHOD: &str = "lb_kind|lvs_method";
const FWMARK_REASON: &str =
    "XDP runs before the firewall: write a [[service]] for the addresses and ports that get the mark";
const SHARED_PORT_REASON: &str =
    "in mode \"nat\", a port of a backend serves one port of one VIP, and an earlier line has it";
/// Most addresses of a range. Each becomes a VIP.
const RANGE_MAX: u128 = 256;

/// An address, a protocol and a port, where 0 stands for all ports.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Socket {
    address: IpAddr,
    protocol: &'static str,
    port: u16,
}

impl Socket {
    fn of(service: &Service) -> Self {
        Self { address: service.vip, protocol: service.protocol, port: service.ports.first }
    }
}

/// Sockets that do not overlap, each with the position of its service.
#[derive(Default)]
struct Sockets(BTreeMap<Socket, usize>);

impl Sockets {
    /// Returns the services whose socket shares a port with this one.
    fn overlapping(&self, socket: Socket) -> impl Iterator<Item = usize> {
        let all_ports = Socket { port: 0, ..socket };
        let single_ports = match socket.port {
            0 => Socket { port: 1, ..socket }..=Socket { port: u16::MAX, ..socket },
            _ => socket..=socket,
        };
        self.0.get(&all_ports).into_iter().chain(self.0.range(single_ports).map(|(_, service)| service)).copied()
    }

    fn overlaps(&self, socket: Socket) -> bool {
        self.overlapping(socket).next().is_some()
    }
}

/// What the site has already, so that no virtual server is compared with each earlier one.
#[derive(Default)]
struct Known {
    /// The addresses of the VRRP instances.
    vrrp: BTreeSet<IpAddr>,
    services: Sockets,
    reply_sources: Sockets,
    /// The position of each pool, by its name.
    pools: BTreeMap<String, usize>,
    backends: BTreeSet<IpAddr>,
}

impl Known {
    /// Adds the services of a virtual server and their pools to the site.
    fn add(&mut self, site: &mut Site, services: &[Service], pools: &[Pool]) {
        for service in services {
            let position = site.services.len();
            self.services.0.insert(Socket::of(service), position);
            self.reply_sources.0.extend(reply_sources(service, pools).map(|source| (source, position)));
            *site.service_vips.entry(service.vip).or_default() |= pools[0].mode == "nat";
            site.services.push(service.clone());
        }
        for pool in pools {
            let addresses = pool.backends.iter().filter_map(Backend::address);
            self.backends.extend(addresses.clone());
            site.nat_backends.extend(addresses.filter(|_| pool.mode == "nat"));
            self.pools.insert(pool.name.clone(), site.pools.len());
            site.pools.push(pool.clone());
        }
    }

    /// Returns whether the site has exactly these services and pools.
    fn has(&self, site: &Site, services: &[Service], pools: &[Pool]) -> bool {
        let has_service =
            |new: &Service| self.services.0.get(&Socket::of(new)).is_some_and(|old| site.services[*old] == *new);
        let has_pool = |new: &Pool| self.pools.get(&new.name).is_some_and(|old| site.pools[*old] == *new);
        services.iter().all(has_service) && pools.iter().all(has_pool)
    }
}

/// Adds the virtual servers of all nodes.
pub(crate) fn add_services<'a>(
    site: &mut Site,
    nodes: &'a [Statement],
    vrrp: &BTreeSet<IpAddr>,
    hooks: &mut [Hooks<'a>],
) {
    let mut known = Known { vrrp: vrrp.clone(), ..Known::default() };
    for (node, hooks) in nodes.iter().zip(hooks) {
        for block in node.all("virtual_server") {
            add_virtual_server(site, &mut known, node, block, hooks);
        }
        for group in node.all("virtual_server_group").into_iter().filter(|group| group.outcome().is_none()) {
            group.mark_all_unneeded("no virtual_server uses it");
        }
    }
}

/// Adds a virtual server, unless an earlier node has it too.
fn add_virtual_server<'a>(
    site: &mut Site,
    known: &mut Known,
    node: &'a Statement,
    block: &'a Statement,
    hooks: &mut Hooks<'a>,
) {
    let Some((services, lines)) = services(site, known, node, block) else { return };
    let server = VirtualServer {
        node,
        block,
        first: &services[0],
        vips: services.iter().map(|service| service.vip).collect(),
        ports: services.iter().map(|service| service.ports.first).collect(),
        vrrp: &known.vrrp,
    };
    let Some((pools, real_servers)) = server.pools(site) else { return };

    // The file of another node usually has the same virtual server.
    let same: BTreeSet<usize> = services.iter().flat_map(|new| known.services.overlapping(Socket::of(new))).collect();
    let services = translatable(known, &same, &services, &lines, &pools);
    if services.first().is_none_or(|first| first.name != first.pool) {
        return block.mark_lost(SHARED_PORT_REASON);
    }
    let earlier = services.iter().flat_map(|new| known.services.overlapping(Socket::of(new))).min();
    match earlier {
        Some(_) if known.has(site, &services, &pools) => {}
        Some(old) => {
            let name = &site.services[old].name;
            return block.mark_lost(format!("an earlier virtual_server differs from it, and became {name}"));
        }
        None => known.add(site, &services, &pools),
    }

    if services.iter().any(|service| !known.vrrp.contains(&service.vip)) {
        block.mark_changed("no vrrp_instance has its address, so ports without a virtual_server are dropped");
    }
    block.mark_used();
    hooks.add_virtual_server(block, &services[0].name);
    for (real_server, backend) in real_servers.iter().zip(&pools[0].backends) {
        hooks.add_real_server(real_server.block, &format!("{}/{}", pools[0].name, backend.name));
    }
}

/// Returns the services whose NAT replies can be distinguished from those of all earlier services, except the `same`
/// ones. Marks the lines of the others as lost.
fn translatable(
    known: &Known,
    same: &BTreeSet<usize>,
    services: &[Service],
    lines: &[&Statement],
    pools: &[Pool],
) -> Vec<Service> {
    let has_own_port = pools.iter().flat_map(|pool| &pool.backends).any(|backend| backend.port.is_some());
    let mut own = Sockets::default();
    let mut kept = Vec::new();
    for (service, line) in services.iter().zip(lines) {
        let is_taken = |source: Socket| {
            own.overlaps(source) || known.reply_sources.overlapping(source).any(|old| !same.contains(&old))
        };
        if (service.ports.first == 0 && has_own_port) || reply_sources(service, pools).any(is_taken) {
            line.mark_lost(SHARED_PORT_REASON);
        } else {
            own.0.extend(reply_sources(service, pools).map(|source| (source, kept.len())));
            kept.push(service.clone());
        }
    }
    kept
}

/// Returns the sources of a service's NAT replies. `pools` are its pool and the backup.
fn reply_sources(service: &Service, pools: &[Pool]) -> impl Iterator<Item = Socket> {
    let backends = pools.iter().filter(|pool| pool.mode == "nat").flat_map(|pool| &pool.backends);
    backends.filter_map(|backend| {
        Some(Socket {
            address: backend.address()?,
            protocol: service.protocol,
            port: backend.port.unwrap_or(service.ports.first),
        })
    })
}

/// Returns an address as part of a name, which has no colons.
fn name_of(address: IpAddr) -> String {
    address.to_string().replace(':', "_")
}

fn backup_name(pool: &str) -> String {
    format!("{pool}-sorry")
}

/// Returns the services of a virtual server, and the line of each. There is at least one.
fn services<'a>(
    site: &Site,
    known: &Known,
    node: &'a Statement,
    block: &'a Statement,
) -> Option<(Vec<Service>, Vec<&'a Statement>)> {
    let targets = match block.word(1) {
        "fwmark" => return block.lose(FWMARK_REASON),
        "group" => group_targets(node, block)?,
        address => vec![(block.address(address)?, port(block, 2)?, block)],
    };
    let protocol = match block.value::<String>("protocol").map(|name| name.to_uppercase()).as_deref() {
        None => {
            block.mark_changed("without `protocol`, it balances UDP, as in keepalived: for TCP, add `protocol TCP`");
            "udp"
        }
        Some("TCP") => "tcp",
        Some("UDP") => "udp",
        Some(other) => return block.lose(format!("a service has TCP, UDP or ICMP, and not {other}")),
    };
    let balancing = balancing(block, protocol, targets.iter().any(|(_, port, _)| *port == 0));
    let mut services = Vec::<Service>::new();
    let mut sockets = Sockets::default();
    for &(vip, port, _) in &targets {
        let ports = PortRange { first: port, last: if port == 0 { u16::MAX } else { port } };
        let name = format!("{}-{protocol}-{ports}", name_of(vip));
        let pool = services.first().map_or(&name, |first| &first.name).clone();
        let service = Service { name, vip, protocol, ports, balancing, clients: Rc::default(), pool };
        if known.backends.contains(&vip) || site.members.contains(&Some(vip)) {
            return block.lose(format!("{vip} is the address of a node or backend: a VIP needs an address of its own"));
        }
        if sockets.overlaps(Socket::of(&service)) {
            return block.lose(format!("its group has a port of {vip} twice"));
        }
        sockets.0.insert(Socket::of(&service), services.len());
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
    let Some(group) = node.named("virtual_server_group", block.word(2)) else {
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
fn balancing(block: &Statement, protocol: &str, has_all_ports: bool) -> Balancing {
    let algorithm = block.take("lb_algo|lvs_sched");
    // keepalived's default is wlc.
    let mut balancing = algorithm.map_or(Some(("scheduler", "least-connections")), |line| scheduler(block, line));
    // keepalived makes a virtual server without a port persistent, because IPVS requires that.
    let persistence = block.take("persistence_timeout").filter(|line| line.word(1) != "0");
    if let Some(line) = persistence.or(has_all_ports.then_some(block)) {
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

fn scheduler(block: &Statement, line: &Statement) -> Balancing {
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

struct VirtualServer<'a, 'b> {
    node: &'a Statement,
    block: &'a Statement,
    /// Its first service, and the addresses and ports of all of them.
    first: &'b Service,
    vips: BTreeSet<IpAddr>,
    ports: BTreeSet<u16>,
    /// The addresses of the VRRP instances.
    vrrp: &'b BTreeSet<IpAddr>,
}

impl<'a> VirtualServer<'a, '_> {
    /// Returns the pool and then its backup, and the real servers in the order of the backends.
    fn pools(&self, site: &mut Site) -> Option<(Vec<Pool>, Vec<RealServer<'a>>)> {
        let default_mode = match self.block.take(METHOD) {
            Some(line) => mode(line).or_else(|| self.block.lose(format!("no mode stands for {}", line.word(1))))?,
            None => "nat",
        };
        let name = self.first.pool.clone();
        let mut pool = Pool { name, mode: default_mode, ..Pool::default() };
        let mut servers = Vec::new();
        let mut names = BTreeSet::new();
        for block in self.block.all("real_server") {
            let own_mode = block.take(METHOD).map_or(Some(default_mode), mode);
            servers.extend(self.add_backend(site, &mut pool, &mut names, block, own_mode));
        }
        if pool.backends.iter().all(|backend| backend.weight == 0) {
            let cause = self.block.all("real_server").first().and_then(|first| first.loss());
            let cause = cause.map(|reason| format!(": {reason}"));
            return self.block.lose(format!("it has no real_server that gets flows{}", cause.unwrap_or_default()));
        }
        for unused in self.block.all("weight").into_iter().filter(|line| line.outcome().is_none()) {
            unused.mark_unneeded("each real_server has its own");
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
        let mut pool = Pool { name, mode: default_mode, ..Pool::default() };
        self.add_backend(site, &mut pool, &mut BTreeSet::new(), line, own_mode)?;
        if of.backends.iter().any(|backend| backend.name == pool.backends[0].name) {
            line.lose("it is a real_server too")
        } else {
            Some(pool)
        }
    }

    /// Adds a `real_server` or `sorry_server`. The first one sets the mode of the pool, whose backends have `names`.
    fn add_backend(
        &self,
        site: &Site,
        pool: &mut Pool,
        names: &mut BTreeSet<String>,
        block: &'a Statement,
        mode: Option<&'static str>,
    ) -> Option<RealServer<'a>> {
        let address = block.address(block.word(1))?;
        let own_port = port(block, 2)?;
        let mode = mode.or_else(|| block.lose("no mode stands for its method"))?;
        let differs = |port: &u16| ![0, own_port].contains(port);
        let is_translated = mode == "nat" && own_port != 0 && self.ports.iter().any(differs);
        let port = is_translated.then_some(own_port);
        let backend = Backend {
            name: name_of(address) + &port.map(|port| format!("-{port}")).unwrap_or_default(),
            host: Host::Address(address),
            port,
            is_out: false,
            weight: if block.word(0) == "real_server" { self.weight(block) } else { 1 },
            max_connections: block.value("uthreshold").filter(|limit| *limit != 0),
            probe: None,
        };
        // IPv4 addresses sort first, so the two ends show all families.
        let mixes_families =
            self.vips.first().into_iter().chain(self.vips.last()).any(|vip| vip.is_ipv4() != address.is_ipv4());
        if self.vips.contains(&address) || self.vrrp.contains(&address) || site.service_vips.contains_key(&address) {
            return block.lose("a backend needs an address of its own, and this is a VIP");
        } else if mode != "l2" && site.members.contains(&Some(address)) {
            return block.lose("a backend on a node needs mode \"l2\", which is `lb_kind DR`");
        } else if mode == "nat" && mixes_families {
            return block.lose("NAT does not change the address family");
        } else if mode != pool.mode && !pool.backends.is_empty() {
            return block.lose(format!("a pool has one mode, and this one has {:?}", pool.mode));
        } else if !names.insert(backend.name.clone()) {
            return block.lose("an earlier real_server has this address");
        }
        block.mark_used();
        pool.mode = mode;
        pool.backends.push(backend);
        let port = if own_port == 0 { self.first.ports.first } else { own_port };
        Some(RealServer { node: self.node, virtual_server: self.block, block, address, port })
    }

    fn weight(&self, real_server: &Statement) -> u16 {
        let Some(line) = real_server.take("weight").or_else(|| self.block.take("weight")) else { return 1 };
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
