//! The servers on the backend: nginx, iperf3 and NSD.

use std::net::Ipv4Addr;

use anyhow::Result;

use crate::testbed::Lab;
use crate::traffic::HTTP_PORT;

pub(super) const HOST: &str = "b1";
pub(super) const IPERF_PORT: u16 = 5201;
pub(super) const DNS_PORT: u16 = 53;
/// Protocols and ports of all servers.
pub(super) const SERVICES: [(&str, u16); 3] = [("tcp", HTTP_PORT), ("tcp", IPERF_PORT), ("udp", DNS_PORT)];
/// A query that the DNS server can answer, as dnsperf reads it.
pub(super) const QUERY: &str = "www.bench.test A\n";

const ZONE: &str = "$ORIGIN bench.test.
$TTL 60
@ SOA www www 1 60 60 60 60
@ NS www
www A 192.0.2.1
";

/// Starts the servers on a host. They respond at all these addresses, which direct server return needs.
pub(super) fn start(lab: &Lab, name: &str, addresses: &[Ipv4Addr]) -> Result<()> {
    let host = lab.host(name)?;
    host.ip(&addresses.iter().map(|address| format!("address replace {address}/32 dev lo")).collect::<Vec<_>>())?;
    let http = format!(
        "http {{
            access_log off;
            keepalive_requests 100000000;
            server {{ listen {HTTP_PORT} reuseport backlog=4096; return 200 'hello'; }}
        }}"
    );
    start_nginx(lab, name, &http)?;
    let mut iperf = host.command("iperf3");
    iperf.args(["--server", "--interval=0", &format!("--port={IPERF_PORT}")]);
    lab.start_server(name, "iperf3", iperf, IPERF_PORT)?;
    start_nsd(lab, name, addresses)
}

/// Starts nginx with a worker for each CPU. `block` is its `http` or `stream` block.
pub(super) fn start_nginx(lab: &Lab, host: &str, block: &str) -> Result<()> {
    let directory = lab.directory().display();
    // Distributions load the module `stream` in one of these two places.
    let config = format!(
        "include /etc/nginx/modules-enabled/*.conf;
        include /usr/share/nginx/modules/*.conf;
        daemon off;
        pid {directory}/{host}-nginx.pid;
        error_log stderr;
        worker_processes auto;
        worker_rlimit_nofile 8192;
        events {{ worker_connections 4096; }}
        {block}"
    );
    let mut nginx = lab.host(host)?.command("nginx");
    nginx.arg("-c").arg(lab.write_file(&format!("{host}-nginx.conf"), &config)?);
    lab.start_server(host, "nginx", nginx, HTTP_PORT)
}

fn start_nsd(lab: &Lab, name: &str, addresses: &[Ipv4Addr]) -> Result<()> {
    lab.write_file("bench.zone", ZONE)?;
    let directory = lab.directory().display();
    // With a socket for each address, a reply comes from the address that was asked.
    let listen: String = addresses.iter().map(|address| format!("ip-address: {address}@{DNS_PORT}\n")).collect();
    let config = format!(
        r#"server:
            {listen}
            username: ""
            database: ""
            pidfile: ""
            zonesdir: "{directory}"
            xfrdir: "{directory}"
            xfrdfile: "{name}-xfrd.state"
            zonelistfile: "{name}-zone.list"
            rrl-ratelimit: 0
        remote-control:
            control-enable: no
        zone:
            name: bench.test
            zonefile: bench.zone
        "#
    );
    let mut nsd = lab.host(name)?.command("nsd");
    nsd.args(["-d", "-c"]).arg(lab.write_file(&format!("{name}-nsd.conf"), &config)?);
    lab.start_server(name, "nsd", nsd, DNS_PORT)
}
