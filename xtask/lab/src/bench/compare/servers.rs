//! The servers on the backend: nginx and iperf3.

use std::net::Ipv4Addr;

use anyhow::Result;

use crate::testbed::Lab;
use crate::traffic::HTTP_PORT;

/// The backend.
pub(super) const HOST: &str = "b1";
pub(super) const IPERF_PORT: u16 = 5201;
/// The TCP ports of all servers.
pub(super) const PORTS: [u16; 2] = [HTTP_PORT, IPERF_PORT];

/// Starts the servers. They respond at all these addresses, which direct server return needs.
pub(super) fn start(lab: &Lab, addresses: &[Ipv4Addr]) -> Result<()> {
    let host = lab.host(HOST)?;
    host.ip(&addresses.iter().map(|address| format!("address replace {address}/32 dev lo")).collect::<Vec<_>>())?;

    let directory = lab.directory().display();
    let config = format!(
        "daemon off;
        pid {directory}/nginx.pid;
        error_log stderr;
        worker_processes auto;
        worker_rlimit_nofile 8192;
        events {{ worker_connections 4096; }}
        http {{
            access_log off;
            keepalive_requests 100000000;
            server {{ listen {HTTP_PORT} reuseport backlog=4096; return 200 'hello'; }}
        }}"
    );
    let mut nginx = host.command("nginx");
    nginx.arg("-c").arg(lab.write_file("nginx.conf", &config)?);
    lab.start_server(HOST, "nginx", nginx, HTTP_PORT)?;

    let mut iperf = host.command("iperf3");
    iperf.args(["--server", "--interval=0", &format!("--port={IPERF_PORT}")]);
    lab.start_server(HOST, "iperf3", iperf, IPERF_PORT)
}
