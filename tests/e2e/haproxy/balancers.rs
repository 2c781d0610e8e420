//! Configures and starts HAProxy and the cluster for the same cases.

use std::io::{self, Write as _};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::net::UnixStream;

use anyhow::{Result, ensure};
use lab::testbed::{Config, Lab, Role, Vip, vip4, vip6};
use serde_json::Value;
use xtask::step;

use super::catalogue::{Addressing, Case};
use super::clients::Frontends;
use super::conversion;
use super::servers::{OTHER_PORT, SERVERS, Servers};
use crate::harness::servers::start_dnsmasq;
use crate::harness::wait_until;

/// The lab's backend that runs HAProxy.
pub(super) const HAPROXY_HOST: u8 = 1;

/// HAProxy at its best: it checks often, and each retry goes to another server.
const HAPROXY_DEFAULTS: &str = "
defaults
    mode tcp
    balance roundrobin
    option redispatch 1
    retries 3
    timeout connect 1s
    timeout queue 1m
    timeout client 1h
    timeout server 1h
    default-server check inter 1s
";

/// Starts both balancers, and returns their addresses for each case.
pub(super) fn start(lab: &Lab, groups: &[Servers]) -> Result<Vec<Frontends>> {
    // Both files have the same `listen` sections, apart from the address of `bind`.
    let mut for_haproxy = first_sections(lab);
    let mut for_cluster = first_sections(lab);
    let mut vips = Vec::new();
    let mut frontends = Vec::new();
    for (servers, number) in groups.iter().zip(1..) {
        let own_vips: [IpAddr; 2] = [vip4(number).into(), vip6(number).into()];
        vips.extend(own_vips.map(Vip::new));
        for case in servers.cases {
            let family = usize::from(case.setup.addressing == Addressing::Ipv6);
            let haproxy = SocketAddr::new(Role::Backend(HAPROXY_HOST).addresses()[family], case.port);
            let cluster = SocketAddr::new(own_vips[family], case.port);
            for_haproxy += &listen_section(case, servers, haproxy);
            for_cluster += &other_frontends(case, cluster.ip());
            for_cluster += &listen_section(case, servers, cluster);
            frontends.push(Frontends { haproxy, cluster, workload: case.setup.workload });
        }
    }

    let cases = groups.iter().flat_map(|servers| servers.cases);
    let dsr_pools: Vec<String> = cases.filter(|case| case.setup.is_dsr).map(Case::name).collect();
    start_name_server(lab)?;
    start_cluster(lab, vips, conversion::services_and_pools(lab, &for_cluster, &dsr_pools)?)?;
    start_haproxy(lab, &for_haproxy, frontends[0].haproxy.port())?;
    Ok(frontends)
}

/// Sets the state of a server in both balancers, each of which has its own word for it.
pub(super) fn set_state(lab: &Lab, cases: &[Case], server: usize, in_haproxy: &str, in_cluster: &str) -> Result<()> {
    for case in cases {
        let backend = format!("{}/s{server}", case.name());
        let response = ask_haproxy(lab, &format!("set server {backend} state {in_haproxy}"))?;
        ensure!(response.trim().is_empty(), "HAProxy: {response}");
        step::read(&mut lab.redirector("n1", &["set", "backend", &backend, &format!("state={in_cluster}")])?)?;
    }
    Ok(())
}

fn ask_haproxy(lab: &Lab, command: &str) -> Result<String> {
    let mut api = UnixStream::connect(lab.directory().join("haproxy.sock"))?;
    writeln!(api, "{command}")?;
    Ok(io::read_to_string(api)?)
}

/// Serves the A records of the backends. Without an upstream server, dnsmasq refuses all other queries.
fn start_name_server(lab: &Lab) -> Result<()> {
    let records = (1..=lab.topology().backends)
        .map(|host| format!("--host-record=b{host}.example.org,{}", Role::Backend(host).v4()));
    start_dnsmasq(lab, "c1", &records.collect::<Vec<_>>())?;
    lab.write_etc_file("resolv.conf", &format!("nameserver {}\n", Role::Client.v4()))
}

fn start_haproxy(lab: &Lab, config: &str, port: u16) -> Result<()> {
    let host = lab.host(&format!("b{HAPROXY_HOST}"))?;
    let mut haproxy = host.command("haproxy");
    haproxy.arg("-f").arg(lab.write_file("haproxy.cfg", config)?);
    lab.start_server(host.name(), "haproxy", haproxy, port)?;
    // It listens before it has resolved the names of its servers.
    wait_until("HAProxy has the addresses of all servers", || {
        let servers = ask_haproxy(lab, "show servers state")?;
        // The fifth field of a server is its address.
        Ok(servers.lines().all(|server| server.split(' ').nth(4) != Some("-")))
    })
}

fn start_cluster(lab: &Lab, vip: Vec<Vip>, more: String) -> Result<()> {
    let config = Config { vip, more, has_source_addresses: true, ..Config::default() };
    lab.configure(&config.with_holders())?;
    lab.route_vips_on_link()?;
    lab.start_agents()?;
    lab.nodes().iter().try_for_each(|node| {
        wait_until(&format!("{node} has checked all backends"), || {
            let backends: Vec<Value> = lab.ask(node, &["get", "backends"])?;
            let mut states = backends.iter().map(|backend| &backend["health"]["state"]);
            Ok(!backends.is_empty() && states.all(|state| !state.is_null() && state != "joining"))
        })
    })
}

fn first_sections(lab: &Lab) -> String {
    format!(
        "global\nnbthread 1\nmaxconn 4000\nstats socket {}/haproxy.sock level admin\n\
         resolvers lab\nnameserver only {}:53\n{HAPROXY_DEFAULTS}",
        lab.directory().display(),
        Role::Client.v4()
    )
}

fn listen_section(case: &Case, servers: &Servers, bind: SocketAddr) -> String {
    let mut section = format!("listen {}\nbind {bind}\n{}\n", case.name(), case.setup.haproxy.join("\n"));
    let server_options = case.setup.servers.clone().unwrap_or_else(|| vec![String::new(); SERVERS]);
    for (number, options) in server_options.iter().enumerate() {
        let address = address(case, servers.hosts[number]);
        section += &format!("server s{number} {address}:{} {options}\n", case.port);
    }
    section
}

/// Returns the frontends without clients. HAProxy does not get them, since its cases share one address.
fn other_frontends(case: &Case, vip: IpAddr) -> String {
    let name = case.name();
    let frontend =
        |port| format!("frontend {name}-{port}\nbind {}\ndefault_backend {name}\n", SocketAddr::new(vip, port));
    (OTHER_PORT..OTHER_PORT + case.setup.other_ports).map(frontend).collect()
}

fn address(case: &Case, host: u8) -> String {
    match case.setup.addressing {
        Addressing::Ipv4 => Role::Backend(host).v4().to_string(),
        Addressing::Ipv6 => Role::Backend(host).v6().to_string(),
        Addressing::Name => format!("b{host}.example.org"),
    }
}
