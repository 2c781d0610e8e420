//! Decoders for `maps dump`, one for each BPF map of VIPs and services.

use std::collections::HashMap;
use std::net::IpAddr;

use anyhow::Result;
use redirector_config::Prefix;
use redirector_ebpf::flow_hash::DestinationHash;
use redirector_ebpf::packet::{Address, Tuple};
use redirector_ebpf::tables::held_vip::HeldVip;
use redirector_ebpf::tables::service::{CANARY_CLIENTS, SNAT_BACKENDS, option};
use redirector_ebpf::tables::service_cache::{reply_filter_bit, vip_filter_bit};
use redirector_ebpf::tables::{Service, ServiceKey};
use redirector_tables::address::{address, ip};
use redirector_types::node::NodeId;

use super::{Contents, Decoder, entries_of, in_use};
use crate::api::view::names::{echo, priority_name, protocol, unmatched};
use crate::api::view::{Ports, client_prefixes, join_ports, port_range, ranges, vips_in_maps};
use crate::cli::endpoint::Endpoint;
use crate::cli::maps::entry::{Entry, entry};

/// A service on one VIP and protocol.
#[derive(PartialEq)]
struct Listener {
    vip: Prefix,
    protocol: u8,
    service: Service,
}

pub(in crate::cli::maps) fn addresses<const V6: bool>(decoder: &Decoder) -> Result<Contents<'_>> {
    vips(decoder, |vip| vip.is_single() && vip.address().is_ipv6() == V6)
}

pub(in crate::cli::maps) fn prefixes<const V6: bool>(decoder: &Decoder) -> Result<Contents<'_>> {
    vips(decoder, |vip| !vip.is_single() && vip.address().is_ipv6() == V6)
}

fn vips(decoder: &Decoder, is_in_map: fn(&Prefix) -> bool) -> Result<Contents<'_>> {
    let Decoder { maps, names, node, .. } = decoder;
    let vips = vips_in_maps(maps)?.into_iter().filter(|(prefix, _)| is_in_map(prefix));
    Ok(Contents::of(vips.map(|(prefix, vip)| {
        let member = node.snat_sources.member_of(&address(prefix.address()), prefix.address().is_ipv6());
        entry!(vip: prefix.to_string() =>
            default_action: unmatched(vip.unmatched), icmp_echo: echo(vip.echo), has_port_ranges: vip.ranges & 1 == 1,
            has_local_backend: vip.is_local != 0, snat_source_of: member.and_then(|id| names.node_if(NodeId(id))))
    })))
}

pub(in crate::cli::maps) fn held4(decoder: &Decoder) -> Result<Contents<'_>> {
    let vips = entries_of(decoder.maps.held4.iter(), "HELD_VIPS4")?;
    Ok(Contents::sorted(vips.into_iter().map(|(vip, word)| held(decoder, ip(&Address::v4(vip), false), word))))
}

pub(in crate::cli::maps) fn held6(decoder: &Decoder) -> Result<Contents<'_>> {
    let vips = entries_of(decoder.maps.held6.iter(), "HELD_VIPS6")?;
    Ok(Contents::sorted(vips.into_iter().map(|(vip, word)| held(decoder, ip(&vip, true), word))))
}

fn held(Decoder { maps, names, .. }: &Decoder, vip: IpAddr, word: u32) -> Entry {
    let ifindex = HeldVip(word).ifindex();
    let interface = maps.ifindex_to_id.get(&ifindex, 0).ok().map(|segment| names.interface(segment.interface()));
    entry!(vip: vip => interface: interface, ifindex: ifindex, evicted: HeldVip(word) == HeldVip::EVICTED)
}

pub(in crate::cli::maps) fn on_one_port(decoder: &Decoder) -> Result<Contents<'_>> {
    let services = entries_of(decoder.maps.services.iter(), "SERVICES")?;
    by_key(decoder, services.into_iter().map(|(key, service)| (key, u64::BITS, service)))
}

pub(in crate::cli::maps) fn on_port_ranges(decoder: &Decoder) -> Result<Contents<'_>> {
    by_key(decoder, ranges(&decoder.maps)?.into_iter())
}

/// Decodes services by their key, and its prefix length.
fn by_key(decoder: &Decoder, services: impl Iterator<Item = (ServiceKey, u32, Service)>) -> Result<Contents<'_>> {
    let vips: HashMap<u32, Prefix> =
        vips_in_maps(&decoder.maps)?.into_iter().map(|(prefix, vip)| (vip.id, prefix)).collect();
    // A service is written before its VIP. Until then no packet finds it.
    let found = services.filter_map(|(key, bits, service)| {
        Some((Listener { vip: *vips.get(&key.vip)?, protocol: key.protocol, service }, port_range(&key, bits)))
    });
    Ok(listeners(decoder, found.collect()))
}

pub(in crate::cli::maps) fn cache(decoder: &Decoder) -> Result<Contents<'_>> {
    let sets = decoder.maps.service_cache();
    let ways = sets.iter().flat_map(|set| set.ways);
    let cached = ways.clone().filter(|way| way.key != 0).map(|way| {
        let vip = ip(&way.vip, way.is_v6()).into();
        (Listener { vip, protocol: (way.key >> 16) as u8, service: way.service }, way.ports.into())
    });
    Ok(listeners(decoder, cached.collect()).with_capacity(ways.count()))
}

fn listeners(decoder: &Decoder, mut listeners: Vec<(Listener, Ports)>) -> Contents<'_> {
    listeners.sort_by_key(|(listener, ports)| (listener.vip, listener.protocol, *ports));
    if decoder.scope.collapses_runs {
        join_ports(&mut listeners);
    }
    Contents::of(listeners.into_iter().map(|(Listener { vip, protocol: number, service }, ports)| {
        let address = Endpoint { prefix: vip, ports: matches!(protocol(number), "tcp" | "udp").then_some(ports) };
        entry!(protocol: protocol(number), address: address.to_string() =>
            service: decoder.names.service(service.id), pool: decoder.names.pool(service.pool),
            stateful: service.is_stateful(), priority: priority_name(service.class), options: options(&service))
    }))
}

fn options(service: &Service) -> Vec<&'static str> {
    let options = [
        ("override", service.has_override()),
        ("dscp", service.has(option::DSCP)),
        ("restricted", service.has(option::RESTRICTED)),
        ("one-reply", service.has(option::ONE_REPLY)),
        ("paired", service.has(option::PAIRED)),
        ("scheduled", service.has(option::SCHEDULED)),
        ("round-robin", service.has(option::ROUND_ROBIN)),
        ("least-connections", service.has(option::LEAST_CONNECTIONS)),
        ("per-datagram", service.has(option::PER_DATAGRAM)),
    ];
    options.into_iter().filter_map(|(name, is_set)| is_set.then_some(name)).collect()
}

pub(in crate::cli::maps) fn clients(Decoder { maps, names, .. }: &Decoder) -> Result<Contents<'_>> {
    Ok(Contents::sorted(client_prefixes(maps)?.map(|(list, prefix)| {
        let role = match list {
            SNAT_BACKENDS => "snat-backend",
            _ if list & CANARY_CLIENTS != 0 => "canary-client",
            _ => "allowed-client",
        };
        let service = (list != SNAT_BACKENDS).then(|| names.service(list as u16));
        entry!(service: service, prefix: prefix.to_string() => role: role)
    })))
}

/// Decodes the bitmap `VIP_FILTER`. It holds only hashes, so the known VIPs and NAT backends are hashed to label it.
pub(in crate::cli::maps) fn filter(decoder: &Decoder) -> Result<Contents<'_>> {
    let key = &decoder.node.hash_key;
    let mut addresses: HashMap<u32, Vec<IpAddr>> = HashMap::new();
    for vip in vips_in_maps(&decoder.maps)?.into_keys().filter(Prefix::is_single).map(|vip| vip.address()) {
        let hash = DestinationHash::of(key, &Tuple { dst: address(vip), ..Tuple::default() }, vip.is_ipv6());
        addresses.entry(vip_filter_bit(hash).0).or_default().push(vip);
    }
    for path in decoder.names.registry.paths.values().filter(|path| path.is_translated()) {
        let backend = ip(&path.remote, path.outer_v6 != 0);
        let known = addresses.entry(reply_filter_bit(key, &path.remote, backend.is_ipv6()).0).or_default();
        if !known.contains(&backend) {
            known.push(backend);
        }
    }

    Ok(Contents::of(in_use(decoder.maps.vip_filter.iter()).into_iter().map(|(index, word)| {
        entry!(word: index => bits_set: word.count_ones(), addresses: addresses.get(&index)).at(index)
    })))
}
