//! The flows that this node tracks, and their filter.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;

use redirector_base::clock::now;
use redirector_config::Prefix;
use redirector_dataplane::maps::held_vips;
use redirector_dataplane::maps::in_memory::MemoryTables;
use redirector_ebpf::flow_hash::FlowHash;
use redirector_ebpf::pipeline::owner::NodeList;
use redirector_ebpf::pipeline::path;
use redirector_ebpf::tables::flow::FlowState;
use redirector_ebpf::tables::names::kind;
use redirector_ebpf::tables::service::{Service, option};
use redirector_ebpf::tables::snat::Phase;
use redirector_ebpf::tables::{NodeSet, Slot};
use redirector_tables::desired::DesiredTables;
use redirector_tables::desired::ids::word;
use redirector_tables::flows::Flow as TrackedFlow;
use redirector_tables::liveness::LivenessTables as _;
use redirector_types::node::NodeId;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::flow_pages::NodeFlow;
use super::names::{HALF_CLOSED, protocol, state};
use super::{LocalMaps, Names};
use crate::api::Problem;
use crate::api::types::optional_text;

/// Names of the states of flows.
const STATES: [&str; 10] = [
    "syn-sent",
    "handshake",
    "established",
    HALF_CLOSED,
    "closing",
    "closed",
    "udp-stream",
    "udp-new",
    "midstream",
    "other",
];

/// A flow's position is its hash without this many bits. JavaScript and jq round numbers of more than 53 bits.
const POSITION_SHIFT: u32 = 11;

// Arguments of the command, and parameters of the route.
#[derive(Clone, Debug, Default, Serialize, Deserialize, IntoParams, clap::Args)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct FlowFilter {
    /// Show only flows of this service.
    #[arg(long, value_name = "NAME")]
    pub(crate) service: Option<String>,
    /// Show only flows on this backend: `pool/name`, or a name in any pool.
    #[arg(long, value_name = "NAME")]
    pub(crate) backend: Option<String>,
    /// Show only flows that currently use the path with this rank.
    #[arg(long, value_name = "RANK", value_parser = clap::value_parser!(u8).range(1..=3))]
    pub(crate) path: Option<u8>,
    /// Show only flows whose slot this node currently owns.
    #[arg(long, value_name = "NODE")]
    pub(crate) owner: Option<String>,
    /// Show only flows of clients in this prefix.
    #[arg(long, value_name = "PREFIX", value_parser = prefix)]
    #[serde(default, deserialize_with = "optional_text", skip_serializing_if = "Option::is_none")]
    #[param(value_type = Option<String>)]
    pub(crate) source: Option<Prefix>,
    /// Show only flows in this state.
    #[arg(long, value_parser = STATES)]
    pub(crate) state: Option<String>,
    /// Show at most this many flows.
    #[arg(long, value_name = "N")]
    pub(crate) limit: Option<usize>,
    /// Continue after the end of an earlier page.
    #[arg(long, value_name = "CURSOR")]
    pub(crate) after: Option<u64>,
}

fn prefix(text: &str) -> Result<Prefix, String> {
    text.parse().map_err(|error| format!("it {error}"))
}

/// A tracked flow.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Flow {
    #[schema(value_type = String)]
    pub source: SocketAddr,
    #[schema(value_type = String)]
    pub destination: SocketAddr,
    pub protocol: String,
    pub service: String,
    pub backend: String,
    pub pool: String,
    /// Rank of the path that it currently uses. 0: none.
    pub path: u8,
    pub owner: String,
    pub slot: u32,
    pub state: String,
    pub assured: bool,
    pub idle_s: u64,
    pub since_s: u64,
    /// The source that its backend sees in mode `snat`.
    #[schema(value_type = Option<String>)]
    pub translated_source: Option<SocketAddr>,
    /// The nodes that track it. The other fields are from the first one.
    #[serde(default)]
    pub nodes: Vec<String>,
}

impl FlowFilter {
    fn matches(&self, flow: &Flow) -> bool {
        let on_backend = self.backend.as_ref().is_none_or(|wanted| match wanted.split_once('/') {
            Some((pool, backend)) => pool == flow.pool && backend == flow.backend,
            None => *wanted == flow.backend,
        });
        self.service.as_ref().is_none_or(|service| *service == flow.service)
            && on_backend
            && self.owner.as_ref().is_none_or(|owner| *owner == flow.owner)
            && self.path.is_none_or(|rank| rank == flow.path)
            && self.source.is_none_or(|prefix| prefix.contains(flow.source.ip()))
            && self.state.as_ref().is_none_or(|state| *state == flow.state)
    }

    /// Rejects values that no flow can have. `owners` are the names of the nodes.
    fn check(&self, names: &Names, owners: &[&str]) -> Result<(), Problem> {
        if let Some(service) = &self.service {
            require_known(kind::SERVICE, service, &names_of(names, kind::SERVICE))?;
        }
        if let Some(backend) = &self.backend {
            let mut backends = names_of(names, kind::BACKEND);
            if !backend.contains('/') {
                backends = backends.into_iter().filter_map(|name| Some(name.split_once('/')?.1)).collect();
            }
            require_known(kind::BACKEND, backend, &backends)?;
        }
        if let Some(owner) = &self.owner {
            require_known(kind::NODE, owner, owners)?;
        }
        if self.path.is_some_and(|rank| !(1..=3).contains(&rank)) {
            return Err(Problem::bad_request("`path` is a rank from 1 to 3"));
        }
        if self.state.as_deref().is_some_and(|state| !STATES.contains(&state)) {
            return Err(Problem::bad_request(format!("`state` is one of {}", STATES.join(", "))));
        }
        Ok(())
    }
}

fn names_of(names: &Names, kind: u32) -> Vec<&str> {
    names.registry.of(kind).into_iter().map(|(_, name)| name).collect()
}

/// Fails unless a name is one of the known ones of its kind. The error names the most similar one.
fn require_known(kind: u32, name: &str, known: &[&str]) -> Result<(), Problem> {
    if known.contains(&name) {
        return Ok(());
    }
    let noun = word(kind);
    let advice = match known.iter().min_by_key(|other| strsim::damerau_levenshtein(name, other)) {
        Some(nearest) => format!("the most similar is `{nearest}`, and `redirector get {noun}s` lists all"),
        None => "the data plane has none".to_owned(),
    };
    Err(Problem::not_found(format!("no {noun} is called `{name}`: {advice}")))
}

pub(crate) fn age_s(flow: &TrackedFlow, now_ns: u64) -> u64 {
    now_ns.saturating_sub(flow.record.since) / 1_000_000_000
}

/// Returns the seconds since a flow's last packet. An assured entry's timestamp has whole seconds, so it is capped at
/// the flow's age. The timestamp of other entries is never refreshed and wraps after 8 s, so their age is used instead.
pub(crate) fn idle_s(flow: &TrackedFlow, now_ns: u64) -> u64 {
    let age_s = age_s(flow, now_ns);
    if flow.entry.is_assured() { flow.entry.idle(now_ns).min(age_s) } else { age_s }
}

/// Fields that all flows on a backend share.
struct FlowBackend {
    pool: String,
    name: String,
    rank: u8,
}

/// Lists flows. It reads slots, backends and names once, instead of for each flow.
pub(crate) struct FlowReader {
    local: LocalMaps,
    slots: Vec<Slot>,
    alive: NodeSet,
    unfit: NodeSet,
    backends: HashMap<u16, FlowBackend>,
    services: HashMap<u16, String>,
    /// Services whose flows share slots.
    shared_slots: HashMap<u16, Service>,
    nodes: Vec<String>,
    now: u64,
}

impl FlowReader {
    pub(crate) fn open(local: LocalMaps) -> Result<Self, Problem> {
        let registry = &local.names.registry;
        let services = registry.of(kind::SERVICE).into_iter().map(|(id, name)| (id as u16, name.to_owned())).collect();
        let sharing = local.maps.services()?.into_iter().filter(|service| service.has(option::SHARED_SLOT));
        Ok(Self {
            slots: local.maps.slots()?,
            alive: local.maps.liveness.alive(),
            unfit: local.maps.liveness.unfit(),
            backends: backends(&local),
            services,
            shared_slots: sharing.map(|service| (service.id, service)).collect(),
            nodes: (0..=u8::MAX).map(|id| local.names.node(NodeId(id))).collect(),
            now: now(),
            local,
        })
    }

    /// Returns all flows that match. It ignores the filter's limit and cursor.
    pub(crate) fn flows(&self, filter: &FlowFilter) -> Result<impl Iterator<Item = Flow>, Problem> {
        Ok(self.of_clients(filter)?.filter_map(|flow| self.describe(&flow)).filter(|flow| filter.matches(flow)))
    }

    /// Returns the first flows that match after the filter's cursor.
    pub(super) fn first_flows(&self, filter: &FlowFilter, count: usize) -> Result<Vec<NodeFlow>, Problem> {
        let LocalMaps { maps, node, .. } = &self.local;
        let held = held_vips::held(maps)?;
        let mut first: BTreeMap<(u64, SocketAddr), NodeFlow> = BTreeMap::new();
        for tracked in self.of_clients(filter)? {
            let position =
                FlowHash::of(&node.hash_key, &tracked.record.tuple, tracked.v6).flow_bits() >> POSITION_SHIFT;
            let key = (position, tracked.source());
            let is_too_late = first.len() == count && first.last_key_value().is_some_and(|(last, _)| key > *last);
            if is_too_late || filter.after.is_some_and(|after| position <= after) {
                continue;
            }
            let Some(flow) = self.describe(&tracked).filter(|flow| filter.matches(flow)) else { continue };

            let has_source_port = flow.translated_source.is_some() && tracked.record.binding.member() == node.id;
            let holds_vip = held.contains(&flow.destination.ip());
            first.insert(key, NodeFlow { position, flow, has_source_port, holds_vip });
            if first.len() > count {
                first.pop_last();
            }
        }
        Ok(first.into_values().collect())
    }

    /// Checks the filter, and returns the entries of its clients. That is much cheaper than to describe all entries.
    fn of_clients(&self, filter: &FlowFilter) -> Result<impl Iterator<Item = TrackedFlow>, Problem> {
        filter.check(&self.local.names, &self.owners())?;
        let tracked = self.local.maps.flows.iter(&self.local.node.hash_key);
        Ok(tracked.filter(|flow| filter.source.is_none_or(|prefix| prefix.contains(flow.source().ip()))))
    }

    /// Returns the names of this node, of the named members, and of all nodes in the slot table.
    fn owners(&self) -> Vec<&str> {
        let named = self.local.names.registry.of(kind::NODE).into_iter().map(|(id, _)| id as u8);
        let ranked = self.slots.iter().flat_map(|slot| slot.ranks);
        let ids: BTreeSet<u8> = named.chain(ranked).chain([self.local.node.id]).collect();
        ids.into_iter().filter(|id| *id != NodeId::NONE.0).map(|id| self.nodes[usize::from(id)].as_str()).collect()
    }

    /// Returns the stateless services that the filter includes.
    pub(crate) fn untracked(&self, filter: &FlowFilter) -> Result<Vec<String>, Problem> {
        let LocalMaps { maps, names, .. } = &self.local;
        let stateless = maps.services()?.into_iter().filter(|service| service.tracking == 0);
        let stateless: BTreeSet<String> = stateless.map(|service| names.service(service.id)).collect();
        Ok(stateless.into_iter().filter(|name| filter.service.as_ref().is_none_or(|wanted| wanted == name)).collect())
    }

    /// Returns whether source NAT on this node has seen only the client's FIN.
    fn awaits_backend_fin(&self, flow: &TrackedFlow) -> bool {
        let LocalMaps { maps, names, node, .. } = &self.local;
        let Some(place) = flow.port_place(&node.hash_key, &node.snat_sources, &names.registry) else { return false };
        let claim = maps.flows.ports(&node.hash_key, &node.idle, self.now).state_of(flow, place);
        flow.state() == FlowState::Established
            && claim.is_some_and(|claim| claim.phase().answered() == Phase::CLIENT_FIN)
    }

    /// Formats a flow. Returns `None` if its backend was removed in the meantime.
    fn describe(&self, flow: &TrackedFlow) -> Option<Flow> {
        let node = &self.local.node;
        let backend = self.backends.get(&flow.entry.backend())?;
        let mut hash = FlowHash::of(&node.hash_key, &flow.record.tuple, flow.v6);
        if let Some(service) = self.shared_slots.get(&flow.record.service) {
            hash = service.slot_hash(hash, &node.hash_key, &flow.record.tuple, flow.v6);
        }
        let slot = hash.slot(node.slot_mask);
        let owner = match self
            .slots
            .get(slot as usize)
            .map_or(0, |slot| NodeList::of(slot, &self.alive, &self.unfit).owner())
        {
            // If no owner is alive, each node serves the packets that it receives.
            0 => node.id,
            owner => owner,
        };
        Some(Flow {
            source: flow.source(),
            destination: flow.destination(),
            protocol: protocol(flow.record.tuple.protocol).to_owned(),
            service: self.services.get(&flow.record.service).map_or("-", String::as_str).to_owned(),
            backend: backend.name.clone(),
            pool: backend.pool.clone(),
            path: backend.rank,
            owner: self.nodes[usize::from(owner)].clone(),
            slot,
            state: if self.awaits_backend_fin(flow) { HALF_CLOSED } else { state(flow) }.to_owned(),
            assured: flow.entry.is_assured(),
            idle_s: idle_s(flow, self.now),
            since_s: age_s(flow, self.now),
            translated_source: flow.translated_source(&node.snat_sources),
            nodes: vec![self.nodes[usize::from(node.id)].clone()],
        })
    }
}

/// Returns the backends, each with the rank of the path that XDP currently selects.
fn backends(local: &LocalMaps) -> HashMap<u16, FlowBackend> {
    let registry = &local.names.registry;
    let mut tables = MemoryTables::new(DesiredTables::default(), 1);
    let mut backends = HashMap::new();
    for (&id, row) in registry.backends.iter() {
        tables.paths_off.clear();
        for path in row.paths.into_iter().filter(|path| *path != 0) {
            tables.paths_off.insert(path, local.maps.path_alive.get(path));
        }
        let (pool, name) = local.names.backend(id);
        let rank = path::choose(&tables, row).map_or(0, |choice| choice.rank + 1);
        backends.insert(id, FlowBackend { pool, name, rank });
    }
    backends
}

#[cfg(test)]
pub(super) mod tests {
    use clap::Parser;
    use redirector_ebpf::tables::names::NameKey;
    use redirector_tables::desired::ids::Registry;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        filter: FlowFilter,
    }

    fn parse(line: &str) -> Result<FlowFilter, clap::Error> {
        Line::try_parse_from(["x"].into_iter().chain(line.split_whitespace())).map(|line| line.filter)
    }

    pub(in crate::api::view) fn listed() -> Flow {
        Flow {
            source: "10.0.0.7:4000".parse().unwrap(),
            destination: "10.77.0.1:80".parse().unwrap(),
            protocol: "tcp".into(),
            service: "stateful4".into(),
            backend: "b1".into(),
            pool: "ipip4".into(),
            path: 1,
            owner: "n1".into(),
            slot: 123,
            state: "established".into(),
            assured: true,
            idle_s: 0,
            since_s: 12,
            translated_source: None,
            nodes: vec!["n1".into()],
        }
    }

    #[test]
    fn flow_is_listed_with_all_fields() {
        let text = concat!(
            r#"{"source":"10.0.0.7:4000","destination":"10.77.0.1:80","protocol":"tcp","service":"stateful4","#,
            r#""backend":"b1","pool":"ipip4","path":1,"owner":"n1","slot":123,"state":"established","assured":true,"#,
            r#""idle_s":0,"since_s":12,"translated_source":null,"nodes":["n1"]}"#
        );
        assert_eq!(serde_json::to_string(&listed()).unwrap(), text);
    }

    #[test]
    fn filters_match_only_their_flows() {
        let matches = |line: &str| parse(line).unwrap().matches(&listed());
        for line in ["", "--service stateful4", "--backend b1", "--backend ipip4/b1", "--path 1", "--source 10.0.0.0/8"]
        {
            assert!(matches(line), "{line}");
        }
        for line in ["--service x", "--backend b2", "--backend l2/b1", "--path 2", "--source 10.1.0.0/16"] {
            assert!(!matches(line), "{line}");
        }
        assert!(matches("--state established") && !matches("--state closing") && !matches("--source 2001:db8::/32"));
    }

    #[test]
    fn unknown_name_is_an_error_with_the_most_similar_one() {
        let objects = [(kind::SERVICE, 1, "web"), (kind::BACKEND, 1, "web/alpha"), (kind::BACKEND, 2, "dns/beta")];
        let names = Names::new(Registry::new(objects.map(|(kind, id, name)| (NameKey { kind, id }, name.to_owned()))));
        let check = |line: &str| parse(line).unwrap().check(&names, &["lb1"]);
        for line in ["--service web", "--backend beta", "--backend web/alpha", "--owner lb1"] {
            assert!(check(line).is_ok(), "{line}");
        }
        for (line, nearest) in [
            ("--service wbe", "`web`"),
            ("--backend bta", "`beta`"),
            ("--backend web/alfa", "`web/alpha`"),
            ("--owner n7", "`lb1`"),
        ] {
            let error = check(line).unwrap_err().error;
            assert!(error.contains(nearest), "{line}: {error}");
        }
    }

    #[test]
    fn invalid_filters_are_errors() {
        for line in ["--path 4", "--path 0", "--source 10.0.0.1/8", "--state alive", "--limit x"] {
            assert!(parse(line).is_err(), "{line}");
        }
    }
}
