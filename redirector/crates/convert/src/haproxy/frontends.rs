//! Reads a `frontend` or a `listen`: where it listens, and which backend gets its connections.

use std::net::IpAddr;

use redirector_config::PortRange;

use super::proxies::{Key, Proxies, Proxy};
use super::values::{self, HostText, host_and_ports};
use crate::site::Family;
use crate::statement::Statement;
use crate::values::is_unicast;

/// Options of `bind` with which HAProxy removes something from the stream. The servers would not understand the clients.
const TERMINATED: [(&str, &str); 2] = [
    ("ssl", "Redirector does not terminate TLS: let the servers do that, or keep HAProxy for this port"),
    ("accept-proxy|accept-netscaler-cip", "Redirector reads no PROXY header, so the servers would get it"),
];

pub(super) struct Frontend<'a> {
    /// Its own position among the proxies, and that of its backend.
    pub(super) position: usize,
    pub(super) backend: usize,
    pub(super) binds: Vec<Bind<'a>>,
}

/// One address of a `bind` line.
pub(super) struct Bind<'a> {
    pub(super) line: &'a Statement,
    pub(super) listener: Listener,
    pub(super) ports: PortRange,
}

#[derive(Clone, Copy)]
pub(super) enum Listener {
    Address(IpAddr),
    Name,
    /// All addresses of the host in these families.
    Wildcard(&'static [Family]),
}

/// Returns the frontends that a service can stand for. Marks the others.
pub(super) fn read<'a>(proxies: &Proxies<'a>) -> Vec<Frontend<'a>> {
    let positions = (0..proxies.all.len()).filter(|position| proxies.all[*position].is_frontend());
    positions.filter_map(|position| frontend(proxies, position)).collect()
}

fn frontend<'a>(proxies: &Proxies<'a>, position: usize) -> Option<Frontend<'a>> {
    let proxy = &proxies.all[position];
    let section = proxy.section;
    let named = proxy.settings.take(Key::UseBackend).or_else(|| proxy.settings.take(Key::DefaultBackend));
    if named.is_none() && proxy.servers.is_empty() && is_statistics_page(section) {
        section.mark_all_unneeded("the agent has a console and Prometheus metrics");
        return None;
    }
    if let Some(obstacle) = obstacle(proxy) {
        return section.lose(obstacle);
    }

    let backend = match named {
        Some(line) => proxies.backends.get(line.word(1)).copied(),
        None => proxy.is_backend().then_some(position),
    };
    let Some(backend) = backend else { return section.lose("it names no backend that is enabled in these files") };
    let of_backend = &proxies.all[backend];
    if let Some(obstacle) = obstacle(of_backend) {
        of_backend.section.mark_lost(obstacle);
        return section.lose("its backend is not carried over");
    }
    if is_http(proxy) || is_http(of_backend) {
        section.mark_changed("`mode http` becomes a TCP service: all requests of a connection go to the same server");
    }

    let lines = section.all("bind").into_iter().filter(|line| line.loss().is_none());
    Some(Frontend { position, backend, binds: lines.flat_map(binds).collect() })
}

fn is_statistics_page(section: &Statement) -> bool {
    let exports_metrics = |line: &&Statement| line.word(2) == "prometheus-exporter";
    !section.all("stats").is_empty() || section.all("http-request").iter().any(exports_metrics)
}

fn is_http(proxy: &Proxy<'_>) -> bool {
    proxy.settings.take(Key::Mode).is_some_and(|line| line.word(1) == "http")
}

/// Returns why no TCP service does the work of a proxy.
fn obstacle(proxy: &Proxy<'_>) -> Option<String> {
    if let Some(mode) = proxy.settings.get(Key::Mode).filter(|line| !["tcp", "http"].contains(&line.word(1))) {
        return Some(format!("its mode, in {}, is neither tcp nor http", mode.location));
    }
    if let Some(rule) = proxy.settings.get(Key::Switch) {
        let advice = "give each destination its own VIP or port, or keep HAProxy for it";
        return Some(format!("`{}` in {} routes by a condition: {advice}", rule.word(0), rule.location));
    }
    let rule = proxy.settings.get(Key::HttpRule).filter(|_| is_http(proxy))?;
    Some(format!("the rule in {} needs HTTP, which Redirector does not read: keep HAProxy for it", rule.location))
}

fn binds(line: &Statement) -> Vec<Bind<'_>> {
    if let Some((_, reason)) = TERMINATED.iter().find(|(options, _)| !line.all(options).is_empty()) {
        line.mark_lost(*reason);
        return Vec::new();
    }
    line.word(1).split(',').filter_map(|text| bind(line, text)).collect()
}

fn bind<'a>(line: &'a Statement, text: &str) -> Option<Bind<'a>> {
    let (host, ports) = host_and_ports(line, text)?;
    let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
    let ports = PortRange { first: values::port(line, first)?, last: values::port(line, last)? };
    if ports.first > ports.last {
        return line.lose("its range of ports ends before it begins");
    }
    let listener = match host {
        HostText::Name(_) => Listener::Name,
        HostText::Address(address) if is_unicast(address) => Listener::Address(address),
        HostText::Address(address) if !address.is_unspecified() => {
            return line
                .lose(format!("other hosts cannot reach {address}: use a VIP, and `local_clients` on this host"));
        }
        HostText::Address(IpAddr::V4(_)) => Listener::Wildcard(&[Family::V4]),
        // By default, Linux gives such a socket the IPv4 clients too.
        HostText::Address(IpAddr::V6(_)) => match line.take("v6only") {
            Some(_) => Listener::Wildcard(&[Family::V6]),
            None => Listener::Wildcard(&[Family::V4, Family::V6]),
        },
    };
    Some(Bind { line, listener, ports })
}
