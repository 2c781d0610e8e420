//! Builds the response of `why`: runs the XDP pipeline in user space for one packet, and describes what each stage did.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;

use redirector_agent::{BackendStatus, PathStatus};
use redirector_config::CanaryShare;
use redirector_dataplane::maps::in_memory::MemoryTables;
use redirector_ebpf::abi::PATHS;
use redirector_ebpf::flow_hash::FlowHash;
use redirector_ebpf::pipeline::admission::{self, is_shed};
use redirector_ebpf::pipeline::old_flow::{self, OldFlow, PacketOf};
use redirector_ebpf::pipeline::owner::NodeList;
use redirector_ebpf::pipeline::path::SelectedPath;
use redirector_ebpf::pipeline::{self, PacketContext, canary, maglev, path};
use redirector_ebpf::reason::{Reason, XdpAction};
use redirector_ebpf::tables::names::kind;
use redirector_ebpf::tables::path::kind as path_kind;
use redirector_ebpf::tables::service::{CANARY_CLIENTS, option};
use redirector_ebpf::tables::{Backend, BackendState, DenyReason, Path, Slot, Tables};
use redirector_node::path_health::path_state::PathState;
use redirector_policy::backend::record::BackendPhase;
use redirector_tables::address::ip;
use redirector_tables::flows::Flow;
use redirector_types::node::NodeId;

use super::query::Query;
use super::{Explanation, KnownFlow, MaglevRow, NextHop, Rank};
use crate::api::view::DeniedPackets;
use crate::api::view::names::{self, Names, mac, mode, priority_name, state};

const RATE_LIMIT_NOTE: &str = "new flows are rate-limited here, and this result assumes that no limit is reached";
const SCHEDULER_NOTE: &str = "the service's scheduler or a limit chooses the backend when the packet arrives";
const DSCP_NOTE: &str = "the service ignores the DSCP: set `priority_from_dscp = true` to use it";

impl Explanation {
    /// Passes a packet of the flow through the pipeline and records the results.
    pub(crate) fn new(tables: &MemoryTables, names: &Names, query: &Query) -> Self {
        let node = &tables.desired.node;
        let hash = FlowHash::of(&node.hash_key, &query.tuple(), query.v6());
        // The pipeline refreshes the entry, as it does in XDP, so read the entry first.
        let tracked = tables.flows.find(&node.hash_key, &query.tuple(), query.v6());
        let mac = tables.interface(tables.ingress).map_or(0, |interface| interface.mac);
        let mut context = PacketContext::default();
        let verdict = pipeline::process_packet(&mut query.frame(mac), tables, &mut context);

        let service = context.service;
        let slot_number = service.map_or(hash, |_| context.hash).slot(node.slot_mask);
        let slot = tables.slot(slot_number).copied().unwrap_or_default();
        let list = NodeList::of(&slot, &tables.desired.alive, &tables.unfit);
        let owner = if list.is_owner(node.id) { node.id } else { list.owner() };
        let is_scheduled = service.is_some_and(|service| service.has(option::SCHEDULED | option::PER_DATAGRAM));
        let entry_hash = service
            .map_or(hash, |service| maglev::entry_hash(&service, &node.hash_key, &query.tuple(), query.v6(), hash));
        let pool = canary::find_pool(tables, &context);
        let lookup =
            service.and_then(|service| maglev::find_with_previous_pool(tables, &service, pool, entry_hash).ok());
        let maglev_size = tables.pool(pool).map_or(0, |pool| pool.maglev_entries);

        let is_owned_by_peer = context.owner != 0 && context.owner != node.id;
        let is_forwarded = is_owned_by_peer && is_sent_to_peer(verdict.reason);
        // The node that gets the packet has a copy of an open flow.
        let is_by_entry = is_scheduled || is_forwarded && tracked.is_some_and(|flow| flow.entry.is_open());
        let backend = match (context.backend, lookup) {
            // A scheduler chooses by the load when the packet arrives, so only a tracked flow has a known backend.
            _ if is_by_entry => tracked.map_or(0, |flow| flow.entry.backend()),
            (0, Some(lookup)) if is_forwarded => lookup.maglev_entry.backend(),
            (backend, _) => backend,
        };
        let row = tables.backend(backend).filter(|_| backend != 0);
        let selected = row.and_then(|row| path::choose(tables, &row).ok());
        let to_backend = selected.and_then(|selected| tables.path(selected.path));
        let path = if is_forwarded { tables.peer(context.owner) } else { to_backend };

        let mut explanation = Self {
            source: query.source,
            destination: query.destination,
            protocol: names::protocol(query.protocol).to_owned(),
            packet_kind: query.packet_kind().to_owned(),
            node: names.node(NodeId(node.id)),
            route: vec![names.node(NodeId(node.id))],
            vip_holder: None,
            forwarded_to: is_forwarded.then(|| names.node(NodeId(context.owner))),
            failure: failure(deny_reason(&context).unwrap_or(verdict.reason), selected),
            missing_nodes: BTreeMap::new(),
            service: service.map(|service| names.service(service.id)),
            priority: service.map(|service| priority_name(admission::class(&service, &context.packet)).to_owned()),
            service_priority: service.map(|service| priority_name(service.class).to_owned()),
            dscp: query.dscp,
            stateful: service.map(|service| service.is_stateful()),
            pool: service.map(|_| names.pool(pool)),
            maglev_entry: lookup.map(|lookup| MaglevRow {
                index: entry_hash.maglev_index(maglev_size),
                backend: names.backend_if(lookup.maglev_entry.backend()),
                previous_backend: names.backend_if(lookup.maglev_entry.previous_backend()),
                is_migrating: lookup.maglev_entry.is_migrating(),
                resets_old_flows: resets_old_flows(tables, &lookup),
            }),
            slot: slot_number,
            version: (slot != Slot::default()).then_some(slot.version),
            ranks: ranks(tables, names, &slot),
            previous_owner: names.node_if(NodeId(slot.previous)),
            owner: (context.owner != 0).then(|| names.node(NodeId(owner))),
            owner_reason: lookup.map(|_| owner_reason(tables, &slot, list, &context)),
            flow: tracked.map(|flow| known_flow(tables, names, &flow)),
            backend: row.map(|_| names.backend(backend).1),
            backend_from: row.map(|_| backend_origin(&context, is_by_entry).to_owned()),
            redispatched_from: names.backend_if(context.redispatched_from),
            path: selected.map(|selected| selected.rank + 1),
            path_reason: row.map(|row| path_reason(tables, &row)),
            next_hop: path.map(|path| next_hop(tables, names, path)),
            verdict: verdict.reason.name().to_owned(),
            meaning: verdict.reason.meaning().to_owned(),
            denied_for: deny_reason(&context).map(|reason| reason.name().to_owned()),
            denied: Vec::new(),
            notes: Vec::new(),
        };

        let ignores_dscp = service.is_some_and(|service| !service.has(option::DSCP) && query.dscp != 0);
        let notes = [
            migration_note(&explanation).filter(|_| is_forwarded),
            unused_entry_note(&explanation),
            shedding_note(&explanation, node.shed_level),
            (node.new_flows != 0 || node.new_flows_per_source != 0).then(|| RATE_LIMIT_NOTE.to_owned()),
            (is_scheduled && tracked.is_none()).then(|| SCHEDULER_NOTE.to_owned()),
            canary_note(tables, names, &context, pool),
            to_backend.and_then(|path| translation_note(&explanation, path)),
            ignores_dscp.then(|| DSCP_NOTE.to_owned()),
        ];
        explanation.notes = notes.into_iter().flatten().collect();
        explanation
    }

    /// Adds how many packets of the service were denied so far.
    pub(crate) fn add_denied(&mut self, denied: Vec<DeniedPackets>) {
        self.denied = denied;
        self.denied.retain(|one| self.service.as_ref() == Some(&one.service) && one.packets > 0);
    }

    /// Adds the agent's reasons why backends of the Maglev entry, or their paths, are not used.
    pub(crate) fn add_health_notes(
        &mut self,
        names: &Names,
        paths: &HashMap<u16, PathStatus>,
        backends: &HashMap<u16, BackendStatus>,
    ) {
        let mut notes = Vec::new();
        for name in self.named_backends() {
            let Some(id) = names.registry.id(kind::BACKEND, name).map(|id| id as u16) else { continue };
            if let Some(status) = backends.get(&id).filter(|status| status.state != BackendPhase::Alive) {
                let why = status.reason.as_ref().map_or_else(String::new, |why| format!(": {why}"));
                notes.push(format!("{name} is {}{why}", status.state));
            }
            let paths_of_backend = names.registry.backends.get(&id).map_or([0; PATHS], |row| row.paths);
            for (rank, path) in (1..).zip(paths_of_backend) {
                let Some(status) = paths.get(&path) else { continue };
                if !matches!(status.state, PathState::Alive | PathState::Unchecked)
                    && let Some(why) = &status.reason
                {
                    notes.push(format!("path {rank} of {name} is out: {why}"));
                } else if let Some(fault) = status.passive_check.as_ref().and_then(|flows| flows.fault.as_ref()) {
                    notes.push(format!("path {rank} of {name} fails passive checks: {fault}"));
                }
            }
        }
        self.notes.append(&mut notes);
    }

    /// Returns the backends of the Maglev entry and of the known flow, as `pool/name`.
    pub(super) fn named_backends(&self) -> BTreeSet<&str> {
        let row = self.maglev_entry.iter().flat_map(|row| [&row.backend, &row.previous_backend]);
        let known = self.flow.iter().map(|known| &known.backend);
        row.chain(known).flatten().map(String::as_str).collect()
    }
}

/// Returns whether the packet has left for another node, and neither for a backend nor as a reply to its client.
fn is_sent_to_peer(reason: Reason) -> bool {
    reason.action() == XdpAction::Transmit && reason != Reason::Served && !is_error_reply(reason)
}

fn is_error_reply(reason: Reason) -> bool {
    use Reason::{IcmpTimeExceededSent, IcmpTooBigSent, IcmpUnreachableSent, TcpResetSent};
    matches!(reason, TcpResetSent | IcmpUnreachableSent | IcmpTooBigSent | IcmpTimeExceededSent)
}

/// Returns the value of [`Explanation::failure`].
fn failure(reason: Reason, path: Option<SelectedPath>) -> Option<String> {
    if reason == Reason::Served && path.is_some_and(|path| !path.alive) {
        return Some("its backend fails its checks".to_owned());
    }
    if reason.action() != XdpAction::Drop && reason != Reason::NotVip && !is_error_reply(reason) {
        return None;
    }
    // A meaning is a sentence, and this text is a part of one.
    let (first, rest) = reason.meaning().trim_end_matches('.').split_at_checked(1)?;
    Some(format!("{}{rest} ({})", first.to_lowercase(), reason.name()))
}

fn ranks(tables: &MemoryTables, names: &Names, slot: &Slot) -> Vec<Rank> {
    let nodes = slot.ranks.into_iter().filter(|node| *node != 0);
    nodes.map(|node| Rank { node: names.node(NodeId(node)), alive: tables.desired.alive.is_alive(node) }).collect()
}

fn known_flow(tables: &MemoryTables, names: &Names, flow: &Flow) -> KnownFlow {
    let entry = flow.entry;
    KnownFlow {
        state: state(flow).to_owned(),
        assured: entry.is_assured(),
        idle_s: entry.is_assured().then(|| entry.idle(tables.now())),
        backend: names.backend_if(entry.backend()),
        translated_source: flow.translated_source(&tables.desired.node.snat_sources),
    }
}

/// Returns the value of [`Explanation::backend_from`].
fn backend_origin(context: &PacketContext, is_by_entry: bool) -> &'static str {
    if context.redispatched_from != 0 {
        "other"
    } else if context.has_flow_entry || is_by_entry {
        "flow"
    } else {
        "maglev"
    }
}

fn deny_reason(context: &PacketContext) -> Option<Reason> {
    // The context counts from 1, since 0 means that the packet was admitted.
    Some(DenyReason::ALL.get(usize::from(context.deny_reason).checked_sub(1)?)?.reason())
}

/// Says which addresses the backend at the end of a path sees, if they are translated.
fn translation_note(explanation: &Explanation, path: &Path) -> Option<String> {
    let port = u16::from_be(path.backend_port(explanation.destination.port().to_be()));
    let backend = SocketAddr::new(ip(&path.remote, path.outer_v6 != 0), port);
    let rest = match (path.kind, explanation.flow.as_ref().and_then(|flow| flow.translated_source)) {
        (path_kind::NAT, _) => "replies must pass a node".to_owned(),
        (path_kind::SNAT, Some(source)) => format!("the source becomes {source}"),
        (path_kind::SNAT, None) => {
            "a new flow gets a free port of the source address of the node that opens it".to_owned()
        }
        _ => return None,
    };
    Some(format!("the destination becomes {backend}; {rest}"))
}

/// Says whether a new flow goes to its service's canary pool. `pool` is the pool that the pipeline has chosen.
fn canary_note(tables: &MemoryTables, names: &Names, context: &PacketContext, pool: u16) -> Option<String> {
    let service = context.service.filter(|service| service.has_override())?;
    let pool_override = tables.pool_override(service.id)?;
    let canary = names.pool(pool_override.canary_pool);
    let share = CanaryShare(pool_override.canary_share);
    if pool == service.pool {
        return (share.0 != 0).then(|| format!("the canary {canary} gets {share} of the new flows, but not this one"));
    }
    Some(if tables.lists_client(u32::from(service.id) | CANARY_CLIENTS, &context.packet.tuple.src) {
        format!("the canary {canary} gets all new flows of this client")
    } else {
        format!("the canary {canary} gets {share} of the new flows, and this is one of them")
    })
}

/// Returns whether an unknown TCP flow that is older than the pool's last change is reset.
fn resets_old_flows(tables: &MemoryTables, lookup: &maglev::MaglevLookup) -> bool {
    let previous = tables.backend(lookup.maglev_entry.previous_backend()).unwrap_or_default();
    let rule = old_flow::rule(BackendState::from_number(previous.state), PacketOf::Tcp, None);
    lookup.maglev_entry.is_migrating() && rule == OldFlow::Reset
}

/// Says why a node owns the flow's slot, and why the packet is served here or passed on.
fn owner_reason(tables: &MemoryTables, slot: &Slot, list: NodeList, context: &PacketContext) -> String {
    if context.owner == 0 && !context.lookup.is_tracked {
        return "not needed: any node may serve a stateless service whose Maglev entry is not migrating".to_owned();
    }
    let rank = match slot.ranks.iter().position(|node| *node == list.owner()) {
        _ if list.owner() == 0 => "no node of the slot is alive".to_owned(),
        Some(0) => "it is the slot's primary".to_owned(),
        Some(rank) => format!("it has rank {} in the slot, and no node before it is alive and fit", rank + 1),
        None => "it is the slot's previous owner, and no other node of the slot is alive".to_owned(),
    };
    match route_reason(tables, list, context) {
        Some(route) => format!("{rank}; {route}"),
        None => rank,
    }
}

fn route_reason(tables: &MemoryTables, list: NodeList, context: &PacketContext) -> Option<&'static str> {
    let node = &tables.desired.node;
    if context.owner == 0 || context.owner == node.id && list.is_owner(node.id) {
        return None;
    }
    if context.owner == node.id {
        let is_known = context.has_flow_entry && !context.has_new_entry;
        return Some(if is_known {
            "this node knows the flow, so it serves it"
        } else {
            "this node opens the flow itself"
        });
    }
    Some(if context.path != 0 {
        "this node passes the packet on, since it lacks a path to the backend or a source port"
    } else if node.is_stale != 0 {
        "this node passes the packet on, since it has no agent or outdated tables"
    } else if context.packet.is_syn() {
        "this node leaves it to the owner to open this flow"
    } else {
        "this node passes the packet on to one that may know the flow"
    })
}

fn path_reason(tables: &MemoryTables, backend: &Backend) -> String {
    match path::choose(tables, backend) {
        Ok(SelectedPath { alive: false, rank: 0, .. }) => "no path is alive: the first one is the fallback".to_owned(),
        Ok(selected) if !selected.alive => {
            format!("no path is alive: rank {} fails the fewest checks", selected.rank + 1)
        }
        Ok(selected) if selected.rank == 0 => "the first path is alive".to_owned(),
        Ok(selected) => format!("rank {} is the first that is alive", selected.rank + 1),
        Err(reason) => reason.meaning().to_owned(),
    }
}

fn next_hop(tables: &MemoryTables, names: &Names, path: &Path) -> NextHop {
    NextHop {
        mode: mode(path.kind).to_owned(),
        interface: names.interface(path.interface),
        vlan: (path.vlan != 0).then_some(path.vlan),
        address: names.neighbour(path.neighbour),
        mac: mac(tables.neighbour(path.neighbour)),
        remote: path.is_tunnel().then(|| ip(&path.remote, path.outer_v6 != 0)),
    }
}

/// Says what happens to a flow from before the pool's change. Only the node that gets the forwarded packet can tell.
fn migration_note(explanation: &Explanation) -> Option<String> {
    match explanation.maglev_entry.as_ref()? {
        MaglevRow { previous_backend: Some(previous), resets_old_flows: true, .. } => {
            Some(format!("an older TCP flow is reset, because {previous} is down"))
        }
        MaglevRow { previous_backend: Some(previous), is_migrating: true, .. } => {
            Some(format!("a flow from before the pool's change stays on {previous}"))
        }
        _ => None,
    }
}

fn unused_entry_note(explanation: &Explanation) -> Option<String> {
    let backend = explanation.flow.as_ref()?.backend.as_deref().unwrap_or("none");
    let is_unused = explanation.backend_from.as_deref() == Some("maglev");
    is_unused.then(|| format!("this node tracks the flow on {backend}, but has not used that entry"))
}

fn shedding_note(explanation: &Explanation, level: u8) -> Option<String> {
    if level == 0 {
        return None;
    }
    let denied = [3, 2, 1].into_iter().filter(|priority| is_shed(*priority, level)).map(priority_name);
    let denied = denied.collect::<Vec<_>>().join(", ");
    // Without an owner, no node knows which datagram begins a flow.
    let has_no_owner = explanation.owner.is_none() && explanation.service.is_some() && explanation.protocol != "tcp";
    let exception = if has_no_owner { "; for this service, only datagrams of priority low at level 3" } else { "" };
    Some(format!("shed level {level}: new flows of priority {denied} are denied{exception}"))
}
