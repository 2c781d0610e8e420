//! Decodes the entries of all maps.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail};
use aya::Pod;
use aya::maps::{Array, Map, MapData, MapError, PerCpuArray};
use redirector_base::clock::now;
use redirector_base::node::NodeId;
use redirector_config::CanaryShare;
use redirector_dataplane::bpf::batch::read_array;
use redirector_dataplane::desired::ids::word;
use redirector_dataplane::flows::Flow;
use redirector_dataplane::maps::address::ip;
use redirector_dataplane::maps::route_ranges::address_at;
use redirector_dataplane::maps::{Maps, name_text, open_array, read};
use redirector_dataplane::program::load;
/// Names of all pinned maps.
pub(super) use redirector_dataplane::program::load::PINNED as NAMES;
use redirector_ebpf::abi::INTERFACES_MAX;
use redirector_ebpf::packet::Address;
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::flow::WAYS;
use redirector_ebpf::tables::held_vip::HeldVip;
use redirector_ebpf::tables::names::kind;
use redirector_ebpf::tables::path::alive;
use redirector_ebpf::tables::service::{CANARY_CLIENTS, SNAT_BACKENDS, option};
use redirector_ebpf::tables::service_cache::ServiceCacheEntry;
use redirector_ebpf::tables::{
    Backend, BackendState, ForwardedBy, FragmentKey, LocalNode, MaglevEntry, NeighbourKey, NodeSet, Path, Pool,
    PoolOverride, RouteRanges, Service, ServiceKey, Slot, Traffic, Vip, XdpInterface,
};
use serde_json::{Value, json};

use super::entry::{Entry, entry};
use super::{liveness, paths};
use crate::api::view::names::{Names, class, echo, mac, mode, protocol, state, unmatched};
use crate::api::view::{ranges, vip_lines};
use crate::cli::target::Target;

/// An iterator over decoded entries.
type Entries<'a> = Box<dyn Iterator<Item = Entry> + 'a>;

/// A node's maps, and the names of the objects in them.
pub(super) struct Decoder {
    directory: PathBuf,
    maps: Maps,
    node: LocalNode,
    names: Names,
}

impl Decoder {
    pub(super) fn open(target: &Target) -> Result<Self> {
        let directory = load::directory(&target.pins()?);
        let maps = target.maps()?;
        let names = Names::read(&maps)?;
        let node = maps.node.get(&0, 0).map_err(read("LOCAL_NODE"))?;
        Ok(Self { directory, maps, node, names })
    }

    /// Returns the entries of a map.
    pub(super) fn entries(&self, name: &str) -> Result<Entries<'_>> {
        let Self { maps, names, .. } = self;
        Ok(match name {
            "LOCAL_NODE" => array("LOCAL_NODE", maps.node.iter(), |_, node: LocalNode| Some(self.node(&node)))?,
            "PROGRAMS" => {
                // Reading an entry returns the program's id.
                let programs: Array<_, u32> = Array::try_from(Map::Array(self.pin("PROGRAMS")?))?;
                let set = (0..programs.len()).filter_map(move |place| Some((place, programs.get(&place, 0).ok()?)));
                Box::new(set.map(|(place, id)| {
                    let name = load::SHARED_PROGRAMS.iter().find(|(known, _)| *known == place).map(|(_, name)| *name);
                    entry(name.unwrap_or_default(), json!({"program": id}))
                }))
            }
            "INTERFACES" => array("INTERFACES", maps.interfaces.iter(), |index, interface: XdpInterface| {
                let name = names.interface(index as u8);
                (interface.ifindex != 0).then(|| {
                    let XdpInterface { mac: address, ifindex, mtu } = interface;
                    json!({"name": name, "mac": mac(address), "ifindex": ifindex, "mtu": mtu})
                })
            })?,
            "REDIRECT_DEVS" => {
                let devices =
                    (0..maps.devices.len()).filter_map(|index| Some((index, maps.devices.get(index, 0).ok()?)));
                Box::new(devices.map(|(index, device)| entry(index, json!({"ifindex": device.if_index}))))
            }
            "IFINDEX_TO_ID" => hash("IFINDEX_TO_ID", maps.ifindex_to_id.iter(), |ifindex, segment| {
                let interface = segment.interface();
                let vlan = segment.vlan();
                entry(ifindex, json!({"interface": interface, "name": names.interface(interface), "vlan": vlan}))
            })?,
            "VLANS" => hash("VLANS", maps.vlans.iter(), |segment, XdpInterface { ifindex, mtu, .. }| {
                let key = format!("{} VLAN {}", names.interface(segment.interface()), segment.vlan());
                entry(key, json!({"ifindex": ifindex, "mtu": mtu}))
            })?,
            "VIPS4" | "VIPS6" | "VIP_PREFIXES4" | "VIP_PREFIXES6" => {
                let lines = vip_lines(maps)?.into_iter();
                let v4 = name.ends_with('4');
                let single = name.starts_with("VIPS");
                let here = lines.filter(move |(vip, _)| vip.address().is_ipv4() == v4 && vip.is_single() == single);
                Box::new(here.map(|(prefix, line)| entry(prefix, vip(&line))))
            }
            "SERVICE_CACHE" => {
                let sets = maps.service_cache()?.into_iter().enumerate();
                let cells = sets.flat_map(|(set, cells)| cells.ways.map(|cell| (set, cell)));
                Box::new(cells.filter(|(_, cell)| cell.sort != 0).map(|(set, cell)| entry(set, self.cell(&cell))))
            }
            "VIP_FILTER" => array("VIP_FILTER", maps.vip_filter.iter(), |_, word: u64| {
                (word != 0).then(|| json!({"addresses": word.count_ones()}))
            })?,
"ROUTE_RANGES" => array("ROUTE_RANGES", open_array(&self.directory, "ROUTE_RANGES")?.iter(), route_ranges)?,
            "SERVICES" => hash("SERVICES", maps.services.iter(), |key, line| {
                entry(self.service_key(&key, 64), self.service(&line))
            })?,
            "PORT_RANGES" => Box::new(
                ranges(maps)?
                    .into_iter()
                    .map(|(key, bits, line)| entry(self.service_key(&key, bits), self.service(&line))),
            ),
            "CLIENTS" => hash("CLIENTS", maps.clients.iter(), |key, v6| {
                let [list, words @ ..] = key.data();
                let length = key.prefix_len().saturating_sub(u32::BITS);
                let prefix = format!("{}/{length}", ip(&Address { words }, v6 != 0));
                if list == SNAT_BACKENDS {
                    return entry(prefix, json!({"backend_of": "snat"}));
                }
                let field = if list & CANARY_CLIENTS == 0 { "service" } else { "canary_of" };
                entry(prefix, json!({field: names.service(list as u16)}))
            })?,
            "NAT_SOURCES" => hash("NAT_SOURCES", maps.nat_sources.iter(), |key, source| {
                let socket = |address, port| SocketAddr::new(ip(address, key.v6 != 0), u16::from_be(port));
                let value =
                    json!({"source": socket(&source.vip, source.port), "backend": names.backend_if(source.backend)});
                entry(format!("{} {}", protocol(key.protocol), socket(&key.address, key.port)), value)
            })?,
            "CLOSED_SERVICES" => hash("CLOSED_SERVICES", maps.closed_services.iter(), |key, _| {
                entry(names.service(key.service), json!({"backend": names.backend_if(key.backend)}))
            })?,
            "POOL_OVERRIDES" => array("POOL_OVERRIDES", maps.pool_overrides.iter(), |index, row: PoolOverride| {
                let substitutes: Vec<_> = row.substitutes.into_iter().filter_map(|id| names.backend_if(id)).collect();
                let service = names.service(index as u16);
                let previous = names.pool(row.previous_pool);
                let canary = (row.canary_pool != 0).then(|| names.pool(row.canary_pool));
                let row_json = json!({
                    "service": service, "previous_pool": previous, "substitutes": substitutes,
                    "canary_pool": canary, "canary_share": CanaryShare(row.canary_share),
                });
                (row.previous_pool != 0).then_some(row_json)
            })?,
            "POOLS" => array("POOLS", maps.pools.iter(), |index, pool: Pool| {
                let name = names.pool(index as u16);
                let left = pool.migrating_until.saturating_sub(now()) / 1_000_000_000;
                let panics = pool.is_panic_mode != 0;
                (pool.maglev_entries != 0).then(|| {
                    let table = pool.table;
                    let entries = pool.maglev_entries;
                    json!({"name": name, "table": table, "rows": entries, "old_for_s": left, "panics": panics})
                })
            })?,
            "MAGLEV_TABLES" => Box::new(self.pool_tables()?.into_iter()),
            "SLOTS" => {
                let slots = maps.slots()?.into_iter().enumerate();
                Box::new(slots.map(|(index, slot)| entry(index, self.slot(&slot))))
            }
            "ALIVE_NODES" => array("ALIVE_NODES", maps.alive.iter(), |_, alive: NodeSet| {
                let nodes: Vec<_> = NodeId::all().filter(|id| alive.is_alive(id.0)).map(|id| names.node(id)).collect();
                Some(json!({"nodes": nodes}))
            })?,
            "HEARTBEAT_CONF" | "LOCAL_STATUS" | "LINK_TX" | "LINK_RX" | "TRACKED_PEERS" | "PEER_LATCHES"
            | "TIMER_STATE" | "TIMER" => Box::new(liveness::entries(&maps.liveness, names, name)?.into_iter()),
            "DENIED" => Box::new(maps.denied()?.into_iter().map(|(key, count)| {
                let (service, kind, why) = key.parts();
                let service = names.service(service);
                entry(
                    key.0,
                    json!({"service": service, "class": class(kind), "reason": why.reason().name(), "packets": count}),
                )
            })),
            "MONITOR_CONF" | "MONITOR_TX" | "MONITOR_RX" | "TRACKED_PATHS" | "PATH_LATCHES" | "PATH_TCP_STATS"
            | "RECENT_SYNS" => Box::new(paths::entries(&maps.path_health, names, name)?.into_iter()),
            "PEER_PATHS" => array("PEER_PATHS", maps.peers.iter(), |index, path: Path| {
                let node = names.node(NodeId((index as usize / INTERFACES_MAX) as u8));
                (path != Path::default()).then(|| self.path(Some(node), &path))
            })?,
            "PEER_EGRESS" => array("PEER_EGRESS", maps.peer_egress.iter(), |index, port: u64| {
                let is_member = maps.peer(NodeId(index as u8)).is_ok_and(|path| path != Path::default());
                is_member
                    .then(|| json!({"node": names.node(NodeId(index as u8)), "interface": names.interface(port as u8)}))
            })?,
            "PEER_MACS" => hash("PEER_MACS", maps.peer_macs.iter(), |word, forwarded_by| {
                let node = names.node(NodeId(ForwardedBy(forwarded_by).sender()));
                entry(mac(word).unwrap_or_default(), json!({"node": node}))
            })?,
            "BACKENDS" => array("BACKENDS", maps.backends.iter(), |index, row: Backend| {
                let paths: Vec<_> = row.paths.into_iter().filter(|path| *path != 0).collect();
                let name = names.backend_if(index as u16);
                let state = format!("{:?}", BackendState::from_number(row.state)).to_lowercase();
                let value = || json!({"name": name, "pool": names.pool(row.pool), "paths": paths, "state": state});
                (row != Backend::default()).then(value)
            })?,
            "PATHS" => array("PATHS", maps.paths.iter(), |index, path: Path| {
                (path != Path::default()).then(|| self.path(Some(names.path(index as u16)), &path))
            })?,
            "PATH_ALIVE" => array("PATH_ALIVE", maps.path_alive.iter(), |index, word: u64| {
                let is_path = word != 0 || names.registry.name(kind::PATH, index).is_some();
                let is_on = word == alive::ON;
                let carrier = word != alive::UNPLUGGED;
                is_path.then(|| json!({"name": names.path(index as u16), "alive": is_on, "carrier": carrier}))
            })?,
            "NEIGHBOURS" => array("NEIGHBOURS", maps.neighbours.iter(), |index, word: u64| {
                (word != 0).then(|| json!({"name": names.neighbour(index), "mac": mac(word)}))
            })?,
            "NEIGHBOUR_IDS" => hash("NEIGHBOUR_IDS", maps.neighbour_ids.iter(), |key: NeighbourKey, id| {
                // An address that is valid on one interface only, as `ip` prints it.
                let address = format!("{}%{}", canonical(&key.address), key.ifindex);
                entry(address, json!({"neighbour": id, "name": names.neighbour(id)}))
            })?,
            "HELD_VIPS4" => {
                hash("HELD_VIPS4", maps.held4.iter(), |vip: u32, index| self.held(ip(&Address::v4(vip), false), index))?
            }
            "HELD_VIPS6" => {
                hash("HELD_VIPS6", maps.held6.iter(), |vip: Address, index| self.held(ip(&vip, true), index))?
            }
            "FLOWS4" | "FLOWS6" => Box::new(self.flows(name == "FLOWS6").map(|flow| self.flow(&flow))),
            "FLOW_RECORDS4" | "FLOW_RECORDS6" => {
                Box::new(self.flows(name == "FLOW_RECORDS6").map(|flow| self.tuple(&flow)))
            }
            "SNAT_PORTS" => {
                let bound = self.flows(false).chain(self.flows(true)).filter(|flow| flow.record.binding.is_bound());
                Box::new(bound.map(|flow| {
                    let member = names.node(NodeId(flow.record.binding.member()));
                    let source = flow.translated_source(&self.node.snat_sources);
                    let key = source.map_or("-".to_owned(), |source| source.to_string());
                    entry(key, json!({"member": member, "client": flow.source(), "vip": flow.destination()}))
                }))
            }
            "FRAGMENTS" => hash("FRAGMENTS", maps.fragments.iter(), |key, decision| self.fragment(&key, decision))?,
            "RATE_LIMITS" => self.per_cpu("RATE_LIMITS", |index, values: Vec<u64>| {
                let names = ["new-flows", "inserts", "replies"];
                Some(json!({"name": names.get(index as usize), "full_at_ns": values}))
            })?,
            "NEXT_HOP_USE" => {
                let times = open_array(&self.directory, "NEXT_HOP_USE")?;
                array("NEXT_HOP_USE", times.iter(), |_, time: u64| (time != 0).then(|| json!({"used_at_ns": time})))?
            }
            "SOURCE_LIMITS" => {
                let cells = Array::try_from(Map::Array(self.pin("SOURCE_LIMITS")?))?;
                array("SOURCE_LIMITS", cells.iter(), |_, word: u64| (word != 0).then(|| json!({"full_at_ns": word})))?
            }
            "REASONS" => self.per_cpu("REASONS", |index, values: Vec<u64>| {
                let name = Reason::ALL.get(index as usize).map(|reason| reason.name());
                let packets: u64 = values.iter().sum();
                (packets != 0).then(|| json!({"name": name, "packets": packets, "per_cpu": values}))
            })?,
            "SERVICE_TRAFFIC" => self.per_cpu("SERVICE_TRAFFIC", |index, values: Vec<Traffic>| {
                let Traffic { packets, bytes, connections } = Traffic::sum(values);
                let name = names.service(index as u16);
                (packets != 0).then(|| json!({"name": name, "packets": packets, "bytes": bytes, "connections": connections}))
            })?,
            "BACKEND_TRAFFIC" => self.per_cpu("BACKEND_TRAFFIC", |index, values: Vec<[Traffic; 4]>| {
                let by_rank = |count: fn(&Traffic) -> u64| -> Vec<u64> {
                    (0..3).map(|rank| values.iter().map(|cpu| count(&cpu[rank])).sum()).collect()
                };
                let packets = by_rank(|traffic| traffic.packets);
                let bytes = by_rank(|traffic| traffic.bytes);
                let name = names.backend_if(index as u16);
                let is_used = packets.iter().any(|packets| *packets != 0);
                let connections: u64 = by_rank(|traffic| traffic.connections).iter().sum();
                is_used.then(|| {
                    json!({"name": name, "packets_by_rank": packets, "bytes_by_rank": bytes, "connections": connections})
                })
            })?,
            "NAMES" => hash("NAMES", maps.names.iter(), |key, name| {
                entry(format!("{}/{}", word(key.kind), key.id), json!(name_text(&name)))
            })?,
            "TRACE_FILTER" => array("TRACE_FILTER", maps.trace.iter(), |_, filter| {
                let v6 = filter.version == 6;
                Some(json!({
                    "client": ip(&filter.src, v6), "client_mask": ip(&filter.src_mask, v6),
                    "client_port": u16::from_be(filter.sport), "vip": ip(&filter.dst, v6),
                    "vip_mask": ip(&filter.dst_mask, v6), "vip_port": u16::from_be(filter.dport),
                    "protocol": filter.protocol, "version": filter.version,
                }))
            })?,
            // A ring buffer gives each record to one reader: reading here would take it from the agent or a trace.
            "TRACE_RECORD" | "CAPTURED" | "UNSENT_REPLIES" | "FLOW_EVENTS" | "AYA_LOGS" => Box::new(std::iter::empty()),
            // The timer moves these to the agent's log.
            "ERRORS" => Box::new(std::iter::empty()),
            // The packet that a CPU handles just now.
            "PACKET_CONTEXT" => Box::new(std::iter::empty()),
            other => bail!("no map is called `{other}`; there are {}", NAMES.join(", ")),
        })
    }

    fn pin(&self, name: &str) -> Result<MapData> {
        let path = self.directory.join(name);
        MapData::from_pin(&path).with_context(|| format!("cannot open {}", path.display()))
    }

    /// Returns the entries of a per-CPU array.
    fn per_cpu<V: Pod>(&self, name: &'static str, value: impl Fn(u32, Vec<V>) -> Option<Value>) -> Result<Entries<'_>> {
        let map = PerCpuArray::<_, V>::try_from(Map::PerCpuArray(self.pin(name)?))?;
        array(name, map.iter(), |index, values| value(index, values.to_vec()))
    }

    /// Returns the Maglev entries of all tables, including tables that are not in use.
    fn pool_tables(&self) -> Result<Vec<Entry>> {
        let mut entries = Vec::new();
        for number in 0..self.maps.pool_tables.len() {
            let Ok(table) = self.maps.pool_tables.get(&number, 0) else { continue };
            let rows: Vec<MaglevEntry> = read_array(&table, table.info()?.max_entries(), "MAGLEV_TABLES")?;
            entries.extend(rows.iter().enumerate().map(|(index, row)| {
                let current = self.names.backend_if(row.backend());
                let previous = self.names.backend_if(row.previous_backend());
                entry(
                    format!("{number}/{index}"),
                    json!({"current": current, "previous": previous, "migrating": row.is_migrating()}),
                )
            }));
        }
        Ok(entries)
    }

    fn node(&self, node: &LocalNode) -> Value {
        let limit = |rate: u32| (rate != 0).then_some(rate);
        json!({
            "id": node.id, "name": self.names.node(NodeId(node.id)), "cluster": node.cluster, "slots": node.slot_mask + 1,
            "shed_level": node.shed_level, "min_shed_level": node.min_shed_level, "is_headless": node.is_headless != 0,
            "was_headless": node.was_headless != 0,
            "replies_to_denied": node.reply_to_denied != 0, "trace": node.trace != 0, "prefixes": node.prefixes != 0,
            "hop4": some_address(&node.hop4, false), "hop6": some_address(&node.hop6, true),
            "new_flows": limit(node.new_flows), "new_flows_per_source": limit(node.new_flows_per_source),
            "inserts": limit(node.flow_inserts_per_s), "replies": node.replies, "idle_s": node.idle,
            "is_in_drill": node.is_in_drill != 0,
            // The keys are secret.
            "keys": "hidden",
        })
    }

    fn slot(&self, slot: &Slot) -> Value {
        let ranks: Vec<_> = slot.ranks.iter().filter_map(|node| self.names.node_if(NodeId(*node))).collect();
        json!({"ranks": ranks, "previous": self.names.node_if(NodeId(slot.previous)), "version": slot.version})
    }

    fn service_key(&self, key: &ServiceKey, bits: u32) -> String {
        let port = u16::from_be(key.port);
        let prefix = if bits < 64 { format!("/{}", bits.saturating_sub(48)) } else { String::new() };
        format!("{} {} {port}{prefix}", self.names.vip(key.vip), protocol(key.protocol))
    }

    fn cell(&self, cell: &ServiceCacheEntry) -> Value {
        let vip = ip(&cell.vip, cell.is_v6());
        let [first, last] = cell.ports;
        let ports = if first == last { first.to_string() } else { format!("{first}-{last}") };
        let key = format!("{vip} {} {ports}", protocol((cell.sort >> 16) as u8));
        json!({"key": key, "service": self.service(&cell.service)})
    }

    fn service(&self, line: &Service) -> Value {
        json!({
            "name": self.names.service(line.id), "id": line.id, "pool": self.names.pool(line.pool),
            "class": class(line.class), "stateful": line.is_stateful(), "has_override": line.has_override(),
            "one_reply": line.has(option::ONE_REPLY), "paired": line.has(option::PAIRED),
        })
    }

    fn path(&self, name: Option<String>, path: &Path) -> Value {
        let v6 = path.outer_v6 != 0;
        let tunnel = path.is_tunnel();
        json!({
            "name": name, "mode": mode(path.kind), "interface": self.names.interface(path.interface),
            "vlan": (path.vlan != 0).then_some(path.vlan), "next_hop": self.names.neighbour(path.neighbour),
            "mtu": path.mtu, "local": tunnel.then(|| ip(&path.local, v6)), "remote": some_address(&path.remote, v6),
            "remote_port": (path.remote_port != 0).then(|| u16::from_be(path.remote_port)),
            "source_bits": (path.source_bits != 0).then_some(path.source_bits),
        })
    }

    fn held(&self, vip: IpAddr, word: u32) -> Entry {
        let ifindex = HeldVip(word).ifindex();
        let interface = self.maps.ifindex_to_id.get(&ifindex, 0).ok();
        entry(
            vip,
            json!({"ifindex": ifindex, "interface": interface.map(|segment| self.names.interface(segment.interface()))}),
        )
    }

    fn flows(&self, v6: bool) -> impl Iterator<Item = Flow> + '_ {
        self.maps.flows.iter(&self.node.hash_key).filter(move |flow| flow.v6 == v6)
    }

    fn flow(&self, flow: &Flow) -> Entry {
        let held = &flow.entry;
        let idle = held.idle(now());
        let idle = if held.is_assured() { json!({"idle_s": idle}) } else { json!({"idle_ms_mod_8192": idle}) };
        let mut value = json!({
            "tag": format!("{:08x}", held.tag()), "backend": self.names.backend_if(held.backend()),
            "state": state(*held), "assured": held.is_assured(), "ambiguous": held.ambiguous(),
        });
        if let (Value::Object(fields), Value::Object(idle)) = (&mut value, idle) {
            fields.extend(idle);
        }
        entry(format!("{}/{}", flow.place.0, flow.place.1), value)
    }

    fn tuple(&self, flow: &Flow) -> Entry {
        let age = now().saturating_sub(flow.record.since) / 1_000_000_000;
        let value = json!({
            "source": flow.source(), "destination": flow.destination(),
            "protocol": protocol(flow.record.tuple.protocol), "service": self.names.service(flow.record.service),
            "since_s": age, "version": flow.record.version,
            "translated_source": flow.translated_source(&self.node.snat_sources),
        });
        entry(flow.place.0 as usize * WAYS + flow.place.1, value)
    }

    fn fragment(&self, key: &FragmentKey, decision: u64) -> Entry {
        // An IPv4 address uses one word of four.
        let v6 = key.src.words[1..] != [0; 3] || key.dst.words[1..] != [0; 3];
        let text = format!("{} {} {:#x} {}", ip(&key.src, v6), ip(&key.dst, v6), key.id, protocol(key.protocol));
        // Replies of backends and packets without a service have one of the upper bits.
        if decision >> 59 != 0 || key.is_for_ports != 0 {
            return entry(text, json!({"service": null}));
        }
        let value = json!({
            "pool": self.names.pool(decision as u16), "service": self.names.service((decision >> 16) as u16),
            "backend": self.names.backend_if((decision >> 32) as u16),
            "node": self.names.node_if(NodeId((decision >> 49) as u8)),
        });
        entry(text, value)
    }
}

fn some_address(address: &Address, v6: bool) -> Option<IpAddr> {
    (*address != Address::default()).then(|| ip(address, v6))
}

fn canonical(address: &Address) -> IpAddr {
    ip(address, true).to_canonical()
}

fn vip(line: &Vip) -> Value {
    json!({
        "id": line.id, "unmatched": unmatched(line.unmatched), "echo": echo(line.echo), "ranges": line.ranges & 1 == 1,
    })
}

/// Returns an array's entries that have content.
fn array<'a, V>(
    name: &'static str,
    values: impl Iterator<Item = Result<V, MapError>>,
    value: impl Fn(u32, V) -> Option<Value>,
) -> Result<Entries<'a>> {
    let mut entries = Vec::new();
    for (index, held) in values.enumerate() {
        if let Some(value) = value(index as u32, held.map_err(read(name))?) {
            entries.push(entry(index, value));
        }
    }
    Ok(Box::new(entries.into_iter()))
}

/// Returns a hash map's entries, sorted by key.
fn hash<'a, K, V>(
    name: &'static str,
    held: impl Iterator<Item = Result<(K, V), MapError>>,
    line: impl Fn(K, V) -> Entry,
) -> Result<Entries<'a>> {
    let held: Vec<(K, V)> = held.collect::<Result<_, _>>().map_err(read(name))?;
    let mut entries: Vec<_> = held.into_iter().map(|(key, value)| line(key, value)).collect();
    entries.sort_by(|a, b| a.key.cmp(&b.key));
    Ok(Box::new(entries.into_iter()))
}

/// Decodes the ranges of an address family, unless they have expired.
fn route_ranges(family: u32, RouteRanges { until_ns, ranges }: RouteRanges) -> Option<Value> {
    let at = |position| ip(&address_at(position, family != 0), family != 0);
    let used = ranges.iter().filter(|range| range.count != 0);
    let decoded = used.map(|range| json!({"from": at(range.first), "before": at(range.first + range.count)}));
    (now() < until_ns).then(|| json!({"ranges": decoded.collect::<Value>()}))
}
