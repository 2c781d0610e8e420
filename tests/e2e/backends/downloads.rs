//! A draining backend is not drained before its last download has ended.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Json, Ports, Service, Topology};

use crate::harness::{Cluster, REPLY_TIMEOUT, all_service_kinds, ensure_for, pool_of, targets, wait_until};

const PORT: u16 = 8081;

/// Downloads of each VIP. Every second client of a stateful service closes its own direction after the request, as many
/// programs do. A stateless service would not have seen that, and would count these flows until their timeout.
const DOWNLOADS: usize = 12;

/// How long the downloads continue while b1 drains.
const LASTS: Duration = Duration::from_secs(15);

/// Servers that send data until they are told to end it. They listen until dropped, since backends with a closed port are
/// down.
struct Servers {
    has_sent_all: Arc<AtomicBool>,
    is_over: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Servers {
    fn start(cluster: &Cluster) -> Result<Self> {
        let mut servers = Self { has_sent_all: Arc::default(), is_over: Arc::default(), threads: Vec::new() };
        for backend in cluster.lab.backends() {
            let listener = cluster.lab.host(&backend)?.run(|| TcpListener::bind((Ipv6Addr::UNSPECIFIED, PORT)))??;
            listener.set_nonblocking(true)?;
            let has_sent_all = servers.has_sent_all.clone();
            let is_over = servers.is_over.clone();
            servers.threads.push(thread::spawn(move || accept(&listener, &backend, &has_sent_all, &is_over)));
        }
        Ok(servers)
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}

/// Sends the backend's name to each client, and then some data ten times per second.
fn accept(listener: &TcpListener, backend: &str, has_sent_all: &AtomicBool, is_over: &AtomicBool) {
    let mut clients: Vec<TcpStream> = Vec::new();
    while !is_over.load(Ordering::Relaxed) {
        while let Ok((mut client, _)) = listener.accept() {
            // A server that closes with unread data resets the connection.
            if client.read(&mut [0; 100]).is_ok() && writeln!(client, "{backend}").is_ok() {
                clients.push(client);
            }
        }
        clients.retain_mut(|client| !has_sent_all.load(Ordering::Relaxed) && client.write_all(&[0; 1000]).is_ok());
        thread::sleep(Duration::from_millis(100));
    }
}

/// Starts a download. Returns the backend's name and the thread that reads the rest.
fn download(vip: SocketAddr, closes_early: bool) -> Result<(String, JoinHandle<std::io::Result<usize>>)> {
    let mut stream = TcpStream::connect_timeout(&vip, REPLY_TIMEOUT)?;
    stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
    stream.write_all(b"request")?;
    if closes_early {
        stream.shutdown(Shutdown::Write)?;
    }
    let mut input = BufReader::new(stream);
    let mut backend = String::new();
    input.read_line(&mut backend)?;
    let rest = thread::spawn(move || input.read_to_end(&mut Vec::new()));
    Ok((backend.trim().to_owned(), rest))
}

/// Returns the pools in which b1 is drained, as a node shows them.
fn drained(cluster: &Cluster, node: &str) -> Result<BTreeSet<String>> {
    let backends: Vec<Json> = cluster.lab.ask(node, &["get", "backends"])?;
    let is_drained = |backend: &&Json| backend["name"] == "b1" && backend["health"]["state"] == "drained";
    let pools = backends.iter().filter(is_drained).filter_map(|backend| backend["pool"].as_str());
    Ok(pools.map(str::to_owned).collect())
}

#[test]
fn backend_is_not_drained_before_its_last_download_ends() -> Result<()> {
    let topology = Topology { nodes: 2, backends: 2, ..Topology::for_test("download") };
    let mut config = all_service_kinds(&topology, &["l2"]);
    let web: Vec<Service> = config.service.iter().filter(|service| service.protocol == "tcp").cloned().collect();
    let more =
        web.into_iter().map(|web| Service { name: format!("{}-file", web.name), ports: Ports::One(PORT), ..web });
    config.service.extend(more);
    // A stateless service waits this long for idle connections. After that, only the downloads keep b1 draining.
    config.pool.iter_mut().for_each(|pool| pool.min_migration_time = Some("5s".into()));
    let mut cluster = Cluster::up(&topology, config)?;
    let servers = Servers::start(&cluster)?;
    let mut downloads = Vec::new();
    let mut busy_pools = BTreeSet::new();
    for vip in targets(&cluster.config, PORT) {
        let pool = pool_of(&cluster.config, vip.ip()).to_owned();
        for number in 0..DOWNLOADS {
            let closes_early = number % 2 == 0 && pool.contains("stateful");
            let (backend, rest) = cluster.lab.client().run(|| download(vip, closes_early))??;
            if backend == "b1" {
                busy_pools.insert(pool.clone());
            }
            downloads.push(rest);
        }
    }
    ensure!(!busy_pools.is_empty(), "no download from b1");

    let backends = cluster.config.pool.iter_mut().flat_map(|pool| &mut pool.backend);
    backends.filter(|backend| backend.name == "b1").for_each(|backend| backend.state = "draining".into());
    cluster.lab.configure(&cluster.config)?;
    let file = cluster.lab.config_file("n1").display().to_string();
    cluster.run_ok("n1", &["apply", &file])?;
    let began = Instant::now();
    ensure_for(LASTS, || {
        for node in cluster.lab.nodes() {
            let early: Vec<String> = drained(&cluster, &node)?.intersection(&busy_pools).cloned().collect();
            ensure!(
                early.is_empty(),
                "{node} shows b1 as drained in {early:?} after {:?}:\n{}",
                began.elapsed(),
                cluster.run_ok(&node, &["get", "backends"])?
            );
        }
        Ok(())
    })?;
    servers.has_sent_all.store(true, Ordering::Relaxed);
    for download in downloads {
        let bytes = download.join().ok().context("a download has panicked")?.context("a download broke")?;
        ensure!(bytes > 0, "a download was empty");
    }
    let ended = Instant::now();
    for node in cluster.lab.nodes() {
        let result = wait_until("b1 is drained", || Ok(drained(&cluster, &node)?.len() == cluster.config.pool.len()));
        result.with_context(|| cluster.run_ok(&node, &["get", "backends"]).unwrap_or_default())?;
    }
    println!("drained {:.1?} after the last download", ended.elapsed());
    Ok(())
}
