//! Converts TOML to [`Config`]: types, ranges, defaults, required fields. `rules` checks what concerns several tables.

use std::fs;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use redirector_ebpf::abi::BACKENDS_MAX;
use redirector_ebpf::tables::flow::TIMEOUT_MAX_S;
use redirector_types::node::NodeId;

use super::pools::pool;
use super::reader::{Item, Reader};
use super::values::{InvalidValue, NOWHERE};
use super::{listener, members, values, vips};
use crate::model::{canary, decap, hook, host, probe};
use crate::named_file::read_regular;
use crate::*;

/// Largest `key_file`. It has 32 digits, and perhaps white space.
const KEY_FILE_BYTES_MAX: u64 = 4096;
/// Range of idle times. The agent expires flows at most once a second.
const IDLE: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(TIMEOUT_MAX_S);

/// How long a node is suspect before it is down. Within a second it may come back by itself. More than an hour is too
/// long for a cluster that one more fault could break.
const DOWN_AFTER: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(3600);

/// Number of slots. Even each of 254 nodes gets 64, so that shares can follow weights, and the table fits a CPU's cache.
const SLOTS: u32 = 16_384;

/// Validity of certificates. They count whole seconds, and are renewed after half of it. The CA is valid for ten years.
const LIFETIME: RangeInclusive<Duration> = Duration::from_secs(10)..=Duration::from_secs(3650 * 24 * 3600);

/// Default validity of certificates. A witness that is off for half of it must join again.
const DEFAULT_LIFETIME: Duration = Duration::from_secs(365 * 24 * 3600);

/// Reads the whole file. Relative paths start at the directory `beside`.
pub(crate) fn config(root: &mut Reader<'_>, beside: Option<&Path>, running: Option<&Config>) -> Config {
    let interfaces: Vec<InterfaceConfig> = root.tables("interface").into_iter().map(interface).collect();
    let mut config = Config {
        node: node(root),
        cluster: root.table("cluster").map_or_else(cluster_of_one, |r| cluster(r, beside)),
        map_sizes: root.table("map_sizes").map_or_else(MapSizesConfig::default, tables),
        liveness: root.table("liveness").map_or_else(LivenessConfig::default, liveness),
        limits: root.table("limits").map_or_else(LimitsConfig::default, limits),
        flow_timeouts: root.table("flow_timeouts").map_or_else(FlowTimeoutsConfig::default, timeouts),
        replication: root.table("replication").map_or_else(ReplicationConfig::default, replication),
        shedding: root.table("shedding").map_or_else(SheddingConfig::default, host::shedding),
        health: root.table("health").map_or_else(HealthConfig::default, host::health),
        hooks: root.tables("hook").into_iter().map(hook::hook).collect(),
        members: Vec::new(),
        witnesses: Vec::new(),
        vips: root.tables("vip").into_iter().map(vips::vip).collect(),
        services: root.tables("service").into_iter().map(service).collect(),
        pools: root.tables("pool").into_iter().map(|r| Arc::new(pool(r))).collect(),
        interfaces,
        confirm_within: Duration::ZERO,
        decap: root.table("decap").map(decap::decap),
    };
    members::read(root, &mut config, running);
    config.add_implied();
    config.with_local_names()
}

/// Reads the settings that all nodes share, and takes the rest from a node's own configuration.
pub(crate) fn shared(root: &mut Reader<'_>, own: &Config) -> Config {
    for name in text::OWN {
        root.item(name);
    }
    let mut config = Config {
        liveness: root.table("liveness").map_or_else(LivenessConfig::default, liveness),
        limits: root.table("limits").map_or_else(LimitsConfig::default, limits),
        flow_timeouts: root.table("flow_timeouts").map_or_else(FlowTimeoutsConfig::default, timeouts),
        replication: root.table("replication").map_or_else(ReplicationConfig::default, replication),
        shedding: root.table("shedding").map_or_else(SheddingConfig::default, host::shedding),
        health: root.table("health").map_or_else(HealthConfig::default, host::health),
        members: Vec::new(),
        witnesses: Vec::new(),
        vips: root.tables("vip").into_iter().map(vips::vip).collect(),
        services: root.tables("service").into_iter().map(service).collect(),
        pools: root.tables("pool").into_iter().map(|r| Arc::new(pool(r))).collect(),
        confirm_within: Duration::ZERO,
        ..own.clone()
    };
    members::read(root, &mut config, Some(own));
    config.add_implied();
    config.with_local_names()
}

/// Reads the objects that a controller has sent as `text`.
pub(crate) fn bundle(root: &mut Reader<'_>, text: &str) -> Bundle {
    Bundle {
        text: text.to_owned(),
        vips: root.tables("vip").into_iter().map(vips::vip).collect(),
        services: root.tables("service").into_iter().map(service).collect(),
        pools: root.tables("pool").into_iter().map(|r| Arc::new(pool(r))).collect(),
    }
}

/// The id of a node without a certificate. It has no peers, and keeps its data if its host gets another name.
const ONLY_NODE: NodeId = NodeId(1);

pub(crate) fn node(root: &mut Reader<'_>) -> NodeConfig {
    let has_certificate = root.has_inner("cluster", "certificate");
    let default_id = |name: &str| if has_certificate { NodeId::of_name(name) } else { ONLY_NODE };
    let name = host_name();
    let mut node = NodeConfig {
        id: default_id(&name),
        name,
        pin_dir: "/sys/fs/bpf/redirector".into(),
        data_dir: "/var/lib/redirector".into(),
        run_dir: "/run/redirector".into(),
        http: Some(listener::DEFAULT_ADDRESS),
        http_names: Vec::new(),
        check_commands: Vec::new(),
        check_user: "nobody".into(),
        local_clients: false,
        log_format: LogFormat::default(),
    };
    let Some(mut r) = root.table("node") else { return node };
    node.name = r.parsed("name", values::name).unwrap_or(node.name);
    node.id = members::id(&mut r).unwrap_or(default_id(&node.name));
    for (name, setting) in
        [("pin_dir", &mut node.pin_dir), ("data_dir", &mut node.data_dir), ("run_dir", &mut node.run_dir)]
    {
        if let Some(path) = r.parsed(name, directory) {
            *setting = path;
        }
    }
    listener::read(&mut r, &mut node);
    let fix = "write a list of whole commands, as in [[\"/usr/local/bin/check\", \"web\"]]";
    let commands = r.item("check_commands").and_then(|item| item.elements(fix)).unwrap_or_default();
    node.check_commands = commands.iter().filter_map(|item| check_command(item, fix)).collect();
    node.check_user = r.parsed("check_user", values::name).unwrap_or(node.check_user);
    node.local_clients = r.flag("local_clients").unwrap_or(false);
    node.log_format = r.choice("log_format").unwrap_or_default();
    r.done();
    node
}

fn host_name() -> String {
    let name = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    values::name(name.trim()).unwrap_or_else(|_| "node".to_owned())
}

/// Reads one of `check_commands`.
fn check_command(item: &Item<'_>, fix: &str) -> Option<Vec<String>> {
    let words = item.list(fix, |word| word.parsed(probe::plain))?;
    if !words.first()?.starts_with('/') {
        return item.wrong(InvalidValue::new("the command does not begin with an absolute path", fix));
    }
    Some(words)
}

fn directory(text: &str) -> Result<PathBuf, InvalidValue> {
    if text.starts_with('/') {
        Ok(text.into())
    } else {
        Err(InvalidValue::new(format!("{text:?} is not an absolute path"), "write a path that starts with /"))
    }
}

fn cluster_of_one() -> ClusterConfig {
    ClusterConfig {
        id: 1,
        key: None,
        slots: SLOTS,
        skip_latency_check: false,
        path_heartbeat_key: None,
        identity: None,
        ca_key: None,
        certificate_lifetime: None,
        agent_port: 4201,
    }
}

fn cluster(mut r: Reader<'_>, beside: Option<&Path>) -> ClusterConfig {
    let default = cluster_of_one();
    let key = r.parsed("key", values::key);
    let key_of_file = r.parsed("key_file", |name| {
        let path = beside.unwrap_or(Path::new("")).join(name);
        let content = read_regular(&path, KEY_FILE_BYTES_MAX).map_err(|error| {
            InvalidValue::new(format!("cannot read {}: {error}", path.display()), "check the path and its permissions")
        })?;
        values::key(&String::from_utf8_lossy(&content))
            .map_err(|wrong| InvalidValue::new(format!("in {}: {}", path.display(), wrong.message), wrong.fix))
    });
    if r.has("key") && r.has("key_file") {
        r.wrong("key_file", InvalidValue::new("the cluster's key is set twice", "keep one of the two lines"));
    }
    let id = r.number("id", 0..=u32::MAX).unwrap_or(default.id);
    let skip_latency_check = r.flag("skip_latency_check").unwrap_or(default.skip_latency_check);
    let path_heartbeat_key = r.parsed("path_heartbeat_key", values::key);
    let identity = identity(&mut r, beside);
    let (ca_key, certificate_lifetime) = renewal(&mut r, beside);
    let agent_port = r.number("agent_port", 1..=u16::MAX).unwrap_or(default.agent_port);
    r.done();
    ClusterConfig {
        id,
        key: key.or(key_of_file),
        slots: SLOTS,
        skip_latency_check,
        path_heartbeat_key,
        identity,
        ca_key,
        certificate_lifetime,
        agent_port,
    }
}

/// Reads the path of the CA's key, and the lifetime of certificates.
fn renewal(r: &mut Reader<'_>, beside: Option<&Path>) -> (Option<PathBuf>, Option<Duration>) {
    let ca_key = r.parsed("ca_key", values::file).map(|path| beside.unwrap_or(Path::new("")).join(path));
    let lifetime = r.duration("certificate_lifetime", LIFETIME).or(ca_key.as_ref().map(|_| DEFAULT_LIFETIME));
    for name in ["ca_key", "certificate_lifetime"].into_iter().filter(|name| r.has(name) && !r.has("certificate")) {
        r.wrong(name, InvalidValue::new("this node has no certificate", "remove it, and run `redirector init`"));
    }
    if ca_key.is_some() && r.has("certificate") && !r.has("key") && !r.has("key_file") {
        r.wrong("ca_key", InvalidValue::new("nodes that join need the cluster's key", "add `key` or `key_file`"));
    }
    (ca_key, lifetime)
}

fn liveness(mut r: Reader<'_>) -> LivenessConfig {
    let default = LivenessConfig::default();
    let liveness = LivenessConfig {
        heartbeat: r.parsed("heartbeat", values::heartbeats).unwrap_or(default.heartbeat),
        down_after: r.duration("down_after", DOWN_AFTER).unwrap_or(default.down_after),
    };
    r.done();
    liveness
}

/// Reads the paths of the CA, the certificate and the private key. All three are set, or none. The agent opens the
/// files later.
fn identity(r: &mut Reader<'_>, beside: Option<&Path>) -> Option<IdentityFiles> {
    let beside = beside.unwrap_or(Path::new(""));
    let mut file = |name| r.parsed(name, |path| values::file(path).map(|path| beside.join(path)));
    let ca = file("ca");
    let certificate = file("certificate");
    let private_key = file("private_key");
    if !["ca", "certificate", "private_key"].iter().any(|name| r.has(name)) {
        return None;
    }
    let fix = "set ca, certificate and private_key, all three (`redirector pki` makes them), or none";
    Some(IdentityFiles {
        ca: r.must("ca", ca, PathBuf::new(), fix),
        certificate: r.must("certificate", certificate, PathBuf::new(), fix),
        private_key: r.must("private_key", private_key, PathBuf::new(), fix),
    })
}

fn tables(mut r: Reader<'_>) -> MapSizesConfig {
    let default = MapSizesConfig::default();
    let tables = MapSizesConfig {
        flows4: r.size("flows4", 1024..=1 << 26).unwrap_or(default.flows4),
        flows6: r.size("flows6", 1024..=1 << 26).unwrap_or(default.flows6),
        services: r.size("services", 16..=1 << 20).unwrap_or(default.services),
        backends: r.size("backends", 16..=BACKENDS_MAX).unwrap_or(default.backends),
        vips: r.size("vips", 16..=1 << 20).unwrap_or(default.vips),
        pools: r.size("pools", 16..=1 << 15).unwrap_or(default.pools),
    };
    r.done();
    tables
}

fn limits(mut r: Reader<'_>) -> LimitsConfig {
    let default = LimitsConfig::default();
    let limits = LimitsConfig {
        new_flows_per_second: r.number("new_flows_per_second", 0..=u32::MAX).unwrap_or(default.new_flows_per_second),
        new_flows_per_source: r.number("new_flows_per_source", 0..=u32::MAX).unwrap_or(default.new_flows_per_source),
        replies_per_second: r.number("replies_per_second", 0..=u32::MAX).unwrap_or(default.replies_per_second),
        flow_inserts_per_second: r
            .number("flow_inserts_per_second", 0..=u32::MAX)
            .unwrap_or(default.flow_inserts_per_second),
        min_shed_level: r.number("min_shed_level", 0..=3).unwrap_or(default.min_shed_level),
    };
    r.done();
    limits
}

fn replication(mut r: Reader<'_>) -> ReplicationConfig {
    let default = ReplicationConfig::default();
    let replication = ReplicationConfig { enabled: r.flag("enabled").unwrap_or(default.enabled) };
    r.done();
    replication
}

fn timeouts(mut r: Reader<'_>) -> FlowTimeoutsConfig {
    let default = FlowTimeoutsConfig::default();
    let timeouts = FlowTimeoutsConfig {
        tcp_syn: r.duration("tcp_syn", IDLE).unwrap_or(default.tcp_syn),
        tcp_established: r.duration("tcp_established", IDLE).unwrap_or(default.tcp_established),
        tcp_close: r.duration("tcp_close", IDLE).unwrap_or(default.tcp_close),
        udp: r.duration("udp", IDLE).unwrap_or(default.udp),
        udp_stream: r.duration("udp_stream", IDLE).unwrap_or(default.udp_stream),
    };
    r.done();
    timeouts
}

fn interface(mut r: Reader<'_>) -> InterfaceConfig {
    let name = r.parsed("name", values::interface);
    let interface = InterfaceConfig {
        name: r.must("name", name, String::new(), "add name = \"eth0\""),
        alias: r.parsed("alias", values::interface),
        mode: r.choice("mode").unwrap_or(XdpMode::Auto),
    };
    r.done();
    interface
}

fn service(mut r: Reader<'_>) -> ServiceConfig {
    let name = r.parsed("name", values::name);
    let vip = r.parsed("vip", values::vip);
    let protocol = r.choice("protocol");
    let pool = r.parsed("pool", values::name);
    let mut service = ServiceConfig {
        name: r.must("name", name, String::new(), "add a name, unique among the services"),
        vip: r.must("vip", vip, NOWHERE.into(), "add the address of a [[vip]]"),
        protocol: r.must("protocol", protocol, Protocol::Tcp, "add protocol = \"tcp\", \"udp\" or \"icmp\""),
        ports: ports_of(&mut r, protocol),
        priority: r.choice("priority").unwrap_or(Priority::Normal),
        priority_from_dscp: r.flag("priority_from_dscp").unwrap_or(false),
        stateful: r.flag("stateful").unwrap_or(false),
        hash: r.choice("hash").unwrap_or(HashBy::Flow),
        scheduler: r.choice("scheduler").unwrap_or_default(),
        one_reply: false,
        clients: clients(&mut r),
        pool: r.must("pool", pool, String::new(), "add the name of a [[pool]]"),
        canary: r.table("canary").map(canary::canary),
    };
    service.one_reply = one_reply(&mut r, protocol, &service.ports);
    if let Some(conflict) = scheduler_conflict(&service).filter(|_| protocol.is_some()) {
        r.wrong("scheduler", conflict);
    }
    r.done();
    service
}

/// Returns why a service cannot have its scheduler.
fn scheduler_conflict(service: &ServiceConfig) -> Option<InvalidValue> {
    let (message, fix) = match service.scheduler {
        Scheduler::Hash => return None,
        _ if service.hash != HashBy::Flow => {
            ("only the scheduler \"hash\" keeps flows together", "remove `scheduler` or `hash`")
        }
        _ if service.protocol == Protocol::Icmp => ("ICMP has no connections to schedule", "remove `scheduler`"),
        Scheduler::PerDatagram if service.protocol == Protocol::Tcp => {
            ("\"per-datagram\" is for UDP services only", "write \"round-robin\"")
        }
        Scheduler::PerDatagram if service.stateful => ("\"per-datagram\" tracks no flows", "remove `stateful`"),
        _ => return None,
    };
    Some(InvalidValue::new(message, fix))
}

/// Reads `one_reply`. Only DNS has it by default: with a wrong guess, a second reply could reach the port's next client.
fn one_reply(r: &mut Reader<'_>, protocol: Option<Protocol>, ports: &[PortRange]) -> bool {
    const DNS: PortRange = PortRange { first: 53, last: 53 };

    let written = r.flag("one_reply");
    if protocol == Some(Protocol::Udp) {
        return written.unwrap_or(ports == [DNS]);
    }
    if written.is_some() && protocol.is_some() {
        r.wrong("one_reply", InvalidValue::new("\"one_reply\" is for UDP services only", "remove it"));
    }
    false
}

fn clients(r: &mut Reader<'_>) -> Vec<Prefix> {
    let fix =
        "write a list of prefixes, as in clients = [\"192.0.2.0/24\"], or remove it: then all clients are allowed";
    r.item("clients").and_then(|item| item.list(fix, |prefix| prefix.parsed(values::prefix))).unwrap_or_default()
}

fn ports_of(r: &mut Reader<'_>, protocol: Option<Protocol>) -> Vec<PortRange> {
    let item = r.item("ports");
    if protocol == Some(Protocol::Icmp) {
        if item.is_some() {
            r.wrong("ports", InvalidValue::new("ICMP has no ports", "remove \"ports\""));
        }
        return vec![PortRange::ANY];
    }
    let range = |item: &Item<'_>| {
        if item.is_text() {
            item.parsed(values::ports)
        } else {
            item.number(1..=u16::MAX).map(|port| PortRange { first: port, last: port })
        }
    };
    let fix = "add ports = 80, \"5060-5080\", \"any\" or a list of these";
    let mut ports: Vec<PortRange> = match &item {
        Some(item) if item.is_list() => item.elements(fix).unwrap_or_default().iter().filter_map(range).collect(),
        Some(item) => range(item).into_iter().collect(),
        None if protocol.is_some() => r.must("ports", None, Vec::new(), fix),
        None => Vec::new(),
    };
    ports.sort();
    if item.is_some_and(|item| item.is_list() && item.elements(fix).is_some_and(|list| list.is_empty())) {
        r.wrong("ports", InvalidValue::new("the list of ports is empty", fix));
    }
    if let Some(pair) = ports.windows(2).find(|pair| pair[0].overlaps(&pair[1])) {
        let message = format!("ports {} and {} of this service overlap", pair[0], pair[1]);
        r.wrong("ports", InvalidValue::new(message, "list each port once"));
    }
    ports
}
