//! Changes of pools under traffic.

use anyhow::{Result, ensure};
use lab::testbed::{Backend, Config, Ports, Role, Service, Topology, binary};
use lab::traffic::{ECHO_PORT, HTTP_PORT, LongReport};
use redirector_base::netlink;
use redirector_ebpf::tables::names::kind;

use crate::harness::agents::restart_all_agents;
use crate::harness::backends::wait_for_entries;
use crate::harness::clients::{Requests, ensure_calls_stay, open_busy, start_calls, wait_for_lines};
use crate::harness::flows::{migrating, with_short_migrations};
use crate::harness::programs::copy_with_invalid_program;
use crate::harness::{Cluster, all_service_kinds, ensure_all_ok, wait_until};

fn remove(cluster: &mut Cluster, backend: &str) {
    cluster.config.pool.iter_mut().for_each(|pool| pool.backend.retain(|member| member.name != backend));
}

fn ensure_unbroken_on(long: &LongReport, on: &str) -> Result<()> {
    ensure!(long.broken == 0 && long.backends.contains_key(on) && long.lines > long.opened, "{long:#?}");
    Ok(())
}

#[test]
fn pool_changes_and_new_agents_break_no_connection() -> Result<()> {
    let topology = Topology { backends: 4, ..Topology::for_test("change") };
    let mut config = all_service_kinds(&topology, &["l2", "ipip"]);
    config.pool.iter_mut().for_each(|pool| pool.backend.truncate(3));
    let mut cluster = Cluster::up(&topology, config)?;
    let busy = open_busy(&cluster, &cluster.config.targets(HTTP_PORT), 64)?;
    let calls = start_calls(&cluster, &cluster.config.targets(ECHO_PORT))?;
    let requests = Requests::start(&cluster)?;
    restart_all_agents(&cluster)?;
    change_twice(&mut cluster)?;
    replace_programs(&cluster)?;
    ensure_all_ok(&requests.finish()?)?;
    ensure_calls_stay(calls)?;

    // Established connections survive the removal of their backend, and an agent that starts after it.
    remove(&mut cluster, "b1");
    cluster.apply()?;
    cluster.restart_agent("n1")?;
    wait_for_lines(&busy)?;
    cluster.ensure_no_drops()?;

    ensure_unbroken_on(&busy.finish(), "b1")?;
    new_service_starts_at_zero(&mut cluster)
}

/// Restarts each agent with another BPF object. It differs in a program that this site does not need.
fn replace_programs(cluster: &Cluster) -> Result<()> {
    let other = cluster.lab.directory().join("redirector-other");
    copy_with_invalid_program(&binary()?, &other, "redirector_snat")?;
    for node in cluster.lab.nodes() {
        let before = cluster.program(&node)?;
        cluster.lab.install(&node, &other)?;
        cluster.lab.process(&format!("{node}-agent"))?.stop()?;
        cluster.lab.start_agent(&node)?;
        let after = cluster.program(&node)?;
        ensure!(after.is_some() && after != before, "{node} kept its program");
    }
    Ok(())
}

/// Adds a backend and drains another, then changes weights during the migration.
fn change_twice(cluster: &mut Cluster) -> Result<()> {
    for pool in &mut cluster.config.pool {
        let v6 = pool.backend[0].address.is_ipv6();
        pool.backend.push(Backend::new(cluster.lab.topology(), 4, v6));
    }
    cluster.set_state("b1", "draining");
    cluster.apply()?;
    let requests = Requests::start(cluster)?;
    for node in cluster.lab.nodes() {
        ensure!(migrating(cluster, &node, "")? > 0, "{node} has no migrating entries after a change");
    }
    wait_for_entries(cluster, &["b2", "b3", "b4"])?;
    change(cluster, |config| config.pool.iter_mut().for_each(|pool| pool.backend[1].weight = 3))?;
    requests.ensure_served_by(&["b2", "b3", "b4"])
}

/// The next service gets the id of the first one.
fn new_service_starts_at_zero(cluster: &mut Cluster) -> Result<()> {
    let packets = |cluster: &Cluster| {
        let services: Vec<redirector::api::view::Service> = cluster.lab.ask("n1", &["get", "services"])?;
        anyhow::Ok(services.iter().map(|service| service.packets).sum::<u64>())
    };
    change(cluster, |config| config.service.truncate(1))?;
    ensure!(packets(cluster)? > 0, "the first service has had no traffic");
    let next = Service { name: "next".into(), ports: Ports::One(81), ..cluster.config.service[0].clone() };
    change(cluster, |config| config.service.clear())?;
    change(cluster, |config| config.service.push(next))?;
    ensure!(packets(cluster)? == 0, "a new service has inherited {} packets", packets(cluster)?);
    Ok(())
}

fn change(cluster: &mut Cluster, edit: impl FnOnce(&mut Config)) -> Result<()> {
    edit(&mut cluster.config);
    cluster.apply_by_force()
}

mod long {
    use super::*;

    /// Returns how many backends with this name still have a registered id.
    fn registered_ids(cluster: &Cluster, node: &str, backend: &str) -> Result<usize> {
        let registry = cluster.maps(node)?.registry()?;
        let suffix = format!("/{backend}");
        Ok(registry.of(kind::BACKEND).into_iter().filter(|(_, name)| name.ends_with(&suffix)).count())
    }

    #[test]
    fn migration_lasts_until_old_flows_end() -> Result<()> {
        let topology = Topology { nodes: 1, ..Topology::for_test("migration") }.with_fast_planner();
        let mut cluster = Cluster::up(&topology, with_short_migrations(all_service_kinds(&topology, &["l2"])))?;
        let web = cluster.config.targets(HTTP_PORT);
        // So many that each of the four pools has one on b1.
        let long = open_busy(&cluster, &web, 120)?;
        cluster.set_state("b1", "draining");
        cluster.apply()?;
        wait_until("entries without old flows stop migrating", || {
            Ok(migrating(&cluster, "n1", "")? as u64 <= long.opened())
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
}
