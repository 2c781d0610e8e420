//! Labs that run a node file and a cluster file, such as those of `redirector/examples/`, and nginx on their hosts.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lab::testbed::{Config, HostProfile, Lab, Role, Topology, Vip, retry, vip4, vip6};
use lab::traffic::KeptConnection;
use redirector_config::CLUSTER_FILE;
use toml::{Table, Value};

use crate::harness::backends::TRY;
use crate::harness::{Cluster, log_tails, output_text, wait_until};

/// The two files of a site.
#[derive(Clone, Debug)]
pub(crate) struct SiteFiles {
    /// The file of one node. Each node of the lab gets it with its own name, directories and certificate.
    pub(crate) node: String,
    pub(crate) cluster: String,
}

impl SiteFiles {
    /// Reads `redirector/examples/NAME`.
    pub(crate) fn example(name: &str) -> Result<Self> {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("redirector/examples").join(name);
        let read = |file| fs::read_to_string(directory.join(file)).with_context(|| format!("{name} has no {file}"));
        Ok(Self { node: read("node.toml")?, cluster: read(CLUSTER_FILE)? })
    }

    /// Replaces whole addresses in both files by those of the lab.
    pub(crate) fn with_addresses(self, addresses: &[(&str, IpAddr)]) -> Self {
        let replace = |text| replace_addresses(text, addresses);
        Self { node: replace(&self.node), cluster: replace(&self.cluster) }
    }

    /// Replaces the addresses that most examples give their nodes, backends and VIPs.
    pub(crate) fn with_lab_addresses(self) -> Self {
        self.with_addresses(&[
            ("192.0.2.1", Role::Node(1).v4().into()),
            ("192.0.2.2", Role::Node(2).v4().into()),
            ("192.0.2.3", Role::Node(3).v4().into()),
            ("192.0.2.21", Role::Backend(1).v4().into()),
            ("192.0.2.22", Role::Backend(2).v4().into()),
            ("192.0.2.23", Role::Backend(3).v4().into()),
            ("192.0.2.10", vip4(1).into()),
            ("2001:db8::10", vip6(1).into()),
        ])
    }

    /// Builds a lab with these files, and starts nothing: start the servers, then call `lab.start_agents()`.
    ///
    /// The lab's backends get `backend_vips` on `lo`. In a switched lab, the client finds VIPs by ARP and ND.
    pub(crate) fn lab(&self, topology: &Topology, backend_vips: &[IpAddr]) -> Result<Cluster> {
        let lab = Lab::up(topology)?;
        let config = Config { vip: backend_vips.iter().copied().map(Vip::new).collect(), ..Config::default() };
        lab.configure(&config)?;
        self.write(&lab)?;
        if topology.fabric == lab::testbed::Fabric::Switched {
            lab.route_vips_on_link()?;
        }
        Ok(Cluster { lab, config })
    }

    /// Writes the files of all nodes. `redirector apply` with a node's file then applies the cluster file.
    pub(crate) fn write(&self, lab: &Lab) -> Result<()> {
        // All nodes share the machine's CPUs, so each would count the soft interrupts of all nodes as its own.
        let shedding = if self.cluster.contains("[shedding]") { "" } else { "[shedding]\ncount_softirq = false\n" };
        for node in lab.nodes() {
            let path = lab.config_file(&node);
            let of_lab: Table = fs::read_to_string(&path)?.parse()?;
            let mut file: Table = self.node.parse().context("the node file is not TOML")?;
            for name in ["node", "cluster", "map_sizes"] {
                let table = file.entry(name).or_insert_with(|| Table::new().into());
                let table = table.as_table_mut().with_context(|| format!("[{name}] is no table"))?;
                table.remove("key_file");
                table.extend(of_lab.get(name).and_then(Value::as_table).cloned().unwrap_or_default());
            }
            // No example has one.
            file["node"].as_table_mut().and_then(|node| node.remove("id"));
            fs::write(&path, toml::to_string(&file)?)?;
            fs::write(path.with_file_name(CLUSTER_FILE), format!("{}\n{shedding}", with_lab_names(&self.cluster)))?;
        }
        Ok(())
    }
}

/// Gives the members and the witness of an example the names of the lab's hosts.
pub(crate) fn with_lab_names(text: &str) -> String {
    let names = [("lb1", "n1"), ("lb2", "n2"), ("lb3", "n3"), ("witness", "n9")];
    names.iter().fold(text.to_owned(), |text, (old, new)| text.replace(&format!("{old:?}"), &format!("{new:?}")))
}

/// Gives the nodes of an example their host profiles: all at once, or those that `REDIRECTOR_HOST_SEED` draws. `ports` are
/// those of other software on the nodes.
pub(crate) fn apply_host_profiles(lab: &Lab, ports: &[u16]) -> Result<()> {
    let profiles = match std::env::var("REDIRECTOR_HOST_SEED") {
        Ok(seed) => HostProfile::draw(seed.parse().context("REDIRECTOR_HOST_SEED is no number")?),
        Err(_) => HostProfile::ALL.to_vec(),
    };
    lab.apply_profiles(&profiles, ports)
}

/// Replaces whole addresses in a text.
pub(crate) fn replace_addresses(text: &str, addresses: &[(&str, IpAddr)]) -> String {
    let is_separator = |letter: char| !letter.is_ascii_hexdigit() && letter != '.' && letter != ':';
    let pieces = text.split_inclusive(is_separator).map(|piece| {
        let word = piece.trim_end_matches(is_separator);
        match addresses.iter().find(|(old, _)| *old == word) {
            Some((_, new)) => format!("{new}{}", &piece[word.len()..]),
            None => piece.to_owned(),
        }
    });
    pieces.collect()
}

/// Returns the command that runs nginx in the foreground on a host, on a port of all its addresses. It responds to each
/// request as the lab's own servers do, so `fetch`, `Load` and `KeptConnection` work with it.
pub(crate) fn nginx(lab: &Lab, host: &str, port: u16) -> Result<Command> {
    let files = format!("{}/{host}-nginx-{port}", lab.directory().display());
    let config = format!(
        r#"daemon off;
        pid {files}.pid;
        error_log stderr;
        events {{ worker_connections 1000; }}
        http {{
            access_log off;
            keepalive_timeout 1h;
            keepalive_requests 1000000;
            map $remote_addr $client {{ ~: [$remote_addr]; default $remote_addr; }}
            map $server_addr $server {{ ~: [$server_addr]; default $server_addr; }}
            server {{
                listen {port};
                listen [::]:{port};
                return 200 "backend: {host}\npath: $request_uri\nclient: $client:$remote_port\nserver: $server:$server_port\n";
            }}
        }}"#
    );
    let mut nginx = lab.host(host)?.command("nginx");
    nginx.args(["-e", "stderr", "-c"]).arg(lab.write_file(&format!("{host}-nginx-{port}.conf"), &config)?);
    Ok(nginx)
}

/// Starts [`nginx`] as a single process with the label `HOST-nginx`, and waits until it listens.
pub(crate) fn start_nginx(lab: &Lab, host: &str, port: u16) -> Result<()> {
    let mut nginx = nginx(lab, host, port)?;
    // Workers would outlive a killed master.
    nginx.args(["-g", "master_process off;"]);
    lab.start_server(host, "nginx", nginx, port)
}

/// Ends the nginx of [`start_nginx`] by SIGKILL.
pub(crate) fn kill_nginx(lab: &Lab, host: &str) -> Result<()> {
    lab.process(&format!("{host}-nginx"))?.kill()
}

/// Sends a request from the client over a new connection, and returns the name of the host that responds.
pub(crate) fn answering_host(lab: &Lab, target: SocketAddr, timeout: Duration) -> Result<String> {
    lab.client().run(|| {
        let mut connection = KeptConnection::open(&[target], 0, timeout)?;
        connection.send()?;
        connection.receive(timeout)?;
        Ok(connection.backend)
    })?
}

/// Adds the last lines of all processes of a lab to an error. A [`Cluster`] prints them by itself.
pub(crate) fn with_logs<T>(lab: &Lab, result: Result<T>) -> Result<T> {
    result.map_err(|error| {
        // The error comes first, since the progress of a run shows only one line.
        let text = format!("{error:#}\n{}", log_tails(lab));
        error.context(text)
    })
}

/// Waits until 40 requests in a row work, and reach exactly these hosts. Prints how long requests failed after `fault`.
pub(crate) fn wait_for_hosts(lab: &Lab, targets: &[SocketAddr], hosts: &[&str], fault: Instant) -> Result<()> {
    let mut began = Instant::now();
    wait_until(&format!("requests to {targets:?} reach {hosts:?}"), || {
        // A failed request starts the row again at once. The pause between polls would count as outage.
        let mut row = Vec::new();
        for target in targets.iter().cycle().take(200) {
            if row.is_empty() {
                began = Instant::now();
            }
            match answering_host(lab, *target, TRY / 2) {
                Ok(host) => row.push(host),
                Err(_) if fault.elapsed() < 10 * TRY => row.clear(),
                Err(_) => break,
            }
            if row.len() == 40 {
                return Ok(row.iter().collect::<BTreeSet<_>>().into_iter().eq(hosts));
            }
        }
        Ok(false)
    })?;
    println!("requests reach {hosts:?} after {:.1?}", began - fault);
    Ok(())
}

/// Waits until `status` names no problem on any node, and `doctor` has no warning.
pub(crate) fn wait_until_all_is_well(lab: &Lab) -> Result<()> {
    for node in lab.nodes() {
        retry(|| {
            let status = lab.redirector(&node, &["status"])?.output()?;
            ensure!(status.status.success(), "{node}: {}", output_text(&status));
            for finding in lab.ask::<Vec<serde_json::Value>>(&node, &["doctor"])? {
                ensure!(finding["level"] == "ok" || finding["level"] == "note", "{node}: {finding:#}");
            }
            Ok(())
        })?;
    }
    Ok(())
}
