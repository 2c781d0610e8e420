//! Changes of pools under traffic.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lab::testbed::{Backend, Config, Ports, Role, Service, Topology};
use lab::traffic::{ECHO_PORT, HTTP_PORT, Load, LongConnections, LongReport, Response, Stream};
use redirector_base::netlink;
use redirector_ebpf::tables::names::kind;

use crate::harness::traffic::Idle;
use crate::harness::{Cluster, WAIT_TIMEOUT, all_service_kinds, ensure_all_ok, targets, wait_at_most, wait_until};

/// Entries without old flows stop migrating after 30 s.
const SETTLING_LIMIT: Duration = Duration::from_secs(60);

/// Returns a configuration with three backends, in which migrations end soon.
fn three_backends(topology: &Topology, modes: &[&str]) -> Config {
    let mut config = all_service_kinds(topology, modes);
    for pool in &mut config.pool {
        pool.backend.truncate(3);
        pool.min_migration_time = Some("2s".into());
    }
    for name in ["tcp_syn", "tcp_close", "udp", "udp_stream"] {
        config.flow_timeouts.insert(name.into(), "2s".into());
    }
    config
}

/// Drains a backend in the configuration.
fn drain(cluster: &mut Cluster, backend: &str) {
    let backends = cluster.config.pool.iter_mut().flat_map(|pool| &mut pool.backend);
    backends.filter(|member| member.name == backend).for_each(|member| member.state = "draining".into());
}

fn remove(cluster: &mut Cluster, backend: &str) {
    cluster.config.pool.iter_mut().for_each(|pool| pool.backend.retain(|member| member.name != backend));
}

/// Returns the number of migrating entries in pools whose name contains `of`.
fn migrating(cluster: &Cluster, node: &str, of: &str) -> Result<usize> {
    let pools = cluster.maglev_entries(node)?.into_iter().filter(|(pool, _)| pool.contains(of));
    Ok(pools.flat_map(|(_, maglev_entries)| maglev_entries).filter(|maglev_entry| maglev_entry.is_migrating()).count())
}

fn ensure_unbroken_on(long: &LongReport, on: &str) -> Result<()> {
    ensure!(long.broken == 0 && long.backends.contains_key(on) && long.lines > long.opened, "{long:#?}");
    Ok(())
}

#[test]
fn pool_changes_break_no_connection() -> Result<()> {
    let topology = Topology { backends: 4, ..Topology::for_test("change") };
    let mut cluster = Cluster::up(&topology, three_backends(&topology, &["l2", "ipip"]))?;
    let client = cluster.lab.client();
    let web = targets(&cluster.config, HTTP_PORT);
    let echo = targets(&cluster.config, ECHO_PORT);
    let long = client.run(|| LongConnections::open(&web, 64, Duration::from_millis(150), WAIT_TIMEOUT))??;
    let streams = client.run(|| Stream::new(480, &echo, 24).start())??;

    let load = Load::new(web, 200, Duration::from_secs(12));
    let drained = OnceLock::new();
    let late_flows = AtomicU64::new(0);
    let count_late = |_, response: &Response| {
        let started = Instant::now() - response.elapsed;
        if response.backend == "b1" && drained.get().is_some_and(|since| started > *since) {
            late_flows.fetch_add(1, Ordering::Relaxed);
        }
    };
    let never = AtomicBool::new(false);
    let load = thread::scope(|scope| -> Result<_> {
        let load = scope.spawn(|| client.run(|| load.run_until(&never, count_late)));
        let changed = change_twice(&mut cluster, &drained);
        let load = load.join().unwrap_or_else(|payload| std::panic::resume_unwind(payload));
        changed.and(load)
    })?;
    ensure_all_ok(&load)?;
    ensure!(load.backends.contains_key("b4"), "the new backend got no requests: {load:#?}");
    ensure!(late_flows.load(Ordering::Relaxed) == 0, "{late_flows:?} new flows went to the draining backend");
    let streams = streams.finish()?;
    ensure!(streams.sent == streams.answered && streams.wrong == 0 && streams.moved == 0, "{streams:#?}");

    // Established connections survive the removal of their backend, and an agent that starts after it.
    remove(&mut cluster, "b1");
    cluster.apply()?;
    cluster.lab.process("n1-agent")?.kill()?;
    cluster.lab.start_agent("n1")?;
    wait_for_lines(&long)?;
    ensure_unbroken_on(&long.finish(), "b1")?;
    cluster.ensure_no_drops()
}

/// Adds a backend and drains another, then changes weights during the migration.
fn change_twice(cluster: &mut Cluster, drained: &OnceLock<Instant>) -> Result<()> {
    let topology = cluster.lab.topology().clone();
    thread::sleep(Duration::from_secs(1));
    for pool in &mut cluster.config.pool {
        let v6 = pool.backend[0].address.is_ipv6();
        pool.backend.push(Backend::new(&topology, 4, v6));
    }
    drain(cluster, "b1");
    cluster.apply()?;
    let _ = drained.set(Instant::now());
    for node in cluster.lab.nodes() {
        ensure!(migrating(cluster, &node, "")? > 0, "{node} has no migrating entries after a change");
    }
    for pool in &mut cluster.config.pool {
        pool.backend[1].weight = 3;
    }
    cluster.apply()
}

/// Waits until every connection has exchanged many lines.
fn wait_for_lines(long: &LongConnections) -> Result<()> {
    let before = long.lines();
    wait_until("connections exchange lines", || Ok(long.lines() > before + 64 * 20))
}

/// Returns how many backends with this name still have a registered id.
fn registered_ids(cluster: &Cluster, node: &str, backend: &str) -> Result<usize> {
    let registry = cluster.maps(node)?.registry()?;
    let suffix = format!("/{backend}");
    Ok(registry.of(kind::BACKEND).into_iter().filter(|(_, name)| name.ends_with(&suffix)).count())
}

#[test]
fn migration_lasts_until_old_flows_end() -> Result<()> {
    let topology = Topology { nodes: 1, ..Topology::for_test("migration") };
    let mut cluster = Cluster::up(&topology, three_backends(&topology, &["l2"]))?;
    let web = targets(&cluster.config, HTTP_PORT);
    let client = cluster.lab.client();
    // So many that each of the four pools has one on b1.
    let long = client.run(|| LongConnections::open(&web, 120, Duration::from_millis(150), WAIT_TIMEOUT))??;
    drain(&mut cluster, "b1");
    cluster.apply()?;
    let all = migrating(&cluster, "n1", "")?;
    wait_at_most(SETTLING_LIMIT, "entries without old flows stop migrating", || {
        Ok(migrating(&cluster, "n1", "")? < all / 2)
    })?;
    ensure!(
        migrating(&cluster, "n1", "stateless")? > 0 && migrating(&cluster, "n1", "stateful")? > 0,
        "entries with old flows stopped migrating"
    );
    remove(&mut cluster, "b1");
    cluster.apply()?;
    ensure!(registered_ids(&cluster, "n1", "b1")? == 4, "the ids of a backend with flows were released");
    wait_for_lines(&long)?;
    ensure_unbroken_on(&long.finish(), "b1")?;
    wait_until("migrations end", || Ok(migrating(&cluster, "n1", "")? == 0))?;
    wait_until("the ids of the backend are released", || Ok(registered_ids(&cluster, "n1", "b1")? == 0))?;
    ensure!(is_kept_resolved(&cluster, Role::Backend(2))?, "the kernel does not keep a next hop resolved");
    cluster.config.pool[0].backend[0].weight = 2;
    cluster.apply()?;
    wait_until("the kernel forgets the unused next hop", || Ok(!is_kept_resolved(&cluster, Role::Backend(1))?))
}

/// Returns whether the kernel of n1 resolves the addresses of a host without traffic.
fn is_kept_resolved(cluster: &Cluster, host: Role) -> Result<bool> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let neighbours = cluster.lab.host("n1")?.run(|| runtime.block_on(netlink::neighbours()))??;
    Ok(neighbours.iter().any(|entry| entry.managed && host.addresses().contains(&entry.address)))
}

#[test]
fn renamed_pools_keep_their_connections_and_new_services_start_at_zero() -> Result<()> {
    let topology = Topology { nodes: 2, ..Topology::for_test("rename") };
    let mut cluster = Cluster::up(&topology, all_service_kinds(&topology, &["l2"]))?;
    let web = cluster.config.targets(HTTP_PORT);
    let mut before = Idle::open(&cluster, &web, 100)?;
    before.ensure_on(&["b1", "b2", "b3"])?;
    change(&mut cluster, |config| config.pool.iter_mut().for_each(|pool| pool.backend.truncate(2)))?;
    let mut after = Idle::open(&cluster, &web, 100)?;
    change(&mut cluster, |config| {
        config.pool.iter_mut().for_each(|pool| pool.name += "-renamed");
        config.service.iter_mut().for_each(|service| service.pool += "-renamed");
    })?;
    before.ensure_on(&["b1", "b2", "b3"])?;
    after.ensure_on(&["b1", "b2"])?;

    // The next service gets the id of the first one.
    let packets = |cluster: &Cluster| {
        let services: Vec<redirector::api::view::Service> = cluster.lab.ask("n1", &["get", "services"])?;
        anyhow::Ok(services.iter().map(|service| service.packets).sum::<u64>())
    };
    change(&mut cluster, |config| config.service.truncate(1))?;
    ensure!(packets(&cluster)? > 0, "the first service has had no traffic");
    let next = Service { name: "next".into(), ports: Ports::One(81), ..cluster.config.service[0].clone() };
    change(&mut cluster, |config| config.service.clear())?;
    change(&mut cluster, |config| config.service.push(next))?;
    ensure!(packets(&cluster)? == 0, "a new service has inherited {} packets", packets(&cluster)?);
    Ok(())
}

fn change(cluster: &mut Cluster, edit: impl FnOnce(&mut Config)) -> Result<()> {
    edit(&mut cluster.config);
    cluster.lab.configure(&cluster.config)?;
    cluster.run_ok("n1", &["apply", "--force", &cluster.lab.config_file("n1").display().to_string()]).map(drop)
}
