//! Converts a `server` or a `server-template` to a backend.

use std::net::IpAddr;

use super::proxies::{Key, Server};
use super::values::{self, HostText, host_and_ports};
use crate::site::{Backend, Host};
use crate::statement::Statement;
use crate::values::is_unicast;

/// Returns the backend of a server, still without a probe, and with HAProxy's name. `only_port` is the port of the
/// frontends, if they all have the same one.
pub(super) fn backend(server: &Server<'_>, only_port: Option<u16>) -> Option<Backend> {
    let Server { line, options } = server;
    if options.is_on(Key::Tls) {
        return line.lose("with `ssl`, HAProxy encrypts the traffic; Redirector passes it on as the client sends it");
    }
    let is_template = line.word(0) == "server-template";
    let (host, port) = host_and_ports(line, line.word(if is_template { 3 } else { 2 }))?;
    let port = match port {
        "" | "0" => None,
        offset if offset.starts_with(['+', '-']) => Some(shifted_port(line, offset, only_port)?),
        port => Some(values::port(line, port)?),
    };
    let host = match host {
        HostText::Address(address) => Host::Address(own_address(line, address)?),
        // SRV records have their own ports.
        HostText::Name(name) if name.starts_with('_') => Host::Records(name.to_owned()),
        HostText::Name(name) if !is_template => Host::Name(name.to_owned()),
        HostText::Name(name) if port.is_none() || port == only_port => Host::Records(name.to_owned()),
        HostText::Name(_) => return line.lose("backends from A and AAAA records have the port of their service"),
    };

    let mut backend = Backend {
        name: line.word(1).to_owned(),
        host,
        port,
        weight: 1,
        is_out: options.is_on(Key::Disabled),
        max_connections: None,
        probe: None,
    };
    if matches!(backend.host, Host::Records(_)) {
        if backend.is_out {
            return line.lose("backends from DNS records cannot be disabled");
        }
        line.mark_changed("each DNS record becomes a backend, without a weight or a limit from this line");
    } else {
        backend.weight = options.take(Key::Weight).and_then(Statement::argument).unwrap_or(1);
        backend.max_connections = options.take(Key::MaxConnections).and_then(Statement::argument).filter(|n| *n != 0);
    }
    Some(backend)
}

fn shifted_port(line: &Statement, offset: &str, only_port: Option<u16>) -> Option<u16> {
    let Some(base) = only_port else {
        return line.lose("a backend has one port, or that of its service: write a pool for each port");
    };
    let port = offset.parse::<i32>().ok().and_then(|offset| u16::try_from(offset.checked_add(base.into())?).ok());
    port.filter(|port| *port != 0).or_else(|| line.lose(format!("{offset:?} does not lead to a port")))
}

fn own_address(line: &Statement, address: IpAddr) -> Option<IpAddr> {
    if address.is_loopback() {
        return line.lose("a backend cannot be on the loopback interface: write an address that all nodes reach");
    }
    if !is_unicast(address) {
        return line.lose("a backend needs an address of its own");
    }
    Some(address)
}
