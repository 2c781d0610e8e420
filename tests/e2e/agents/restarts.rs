//! Agents are killed and restarted under traffic.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::testbed::{Backend, Topology, binary};
use lab::traffic::{ECHO_PORT, HTTP_PORT, Load, LongConnections, Stream};

use crate::harness::agents::{Flows, assured_flows, data_plane_ids, flows_with, restart_all_agents};
use crate::harness::programs::copy_with_invalid_program;
use crate::harness::{Cluster, WAIT_TIMEOUT, all_service_kinds, ensure_all_ok, targets, wait_until};

/// Returns the assured flows without those of single requests.
fn lasting_flows(cluster: &Cluster, node: &str) -> Result<Flows> {
    let mut flows = assured_flows(cluster, node)?;
    thread::sleep(Duration::from_millis(500));
    let open = flows_with(cluster, node, |entry| !entry.is_closed())?;
    flows.retain(|flow| open.contains(flow));
    Ok(flows)
}

#[test]
fn restarted_agents_adopt_data_plane_and_break_no_connection() -> Result<()> {
    let topology = Topology::for_test("killed");
    let mut config = all_service_kinds(&topology, &["l2", "ipip"]);
    config.pool.iter_mut().for_each(|pool| pool.backend.truncate(2));
    let mut cluster = Cluster::up(&topology, config)?;
    let client = cluster.lab.client();
    let web = targets(&cluster.config, HTTP_PORT);
    let echo = targets(&cluster.config, ECHO_PORT);
    let long = client.run(|| LongConnections::open(&web, 48, Duration::from_millis(150), WAIT_TIMEOUT))??;
    let streams = client.run(|| Stream::new(480, &echo, 24).start())??;
    let load = Load::new(web.clone(), 200, 10 * WAIT_TIMEOUT);
    let stop = AtomicBool::new(false);
    let requests = thread::scope(|scope| -> Result<_> {
        let requests = scope.spawn(|| client.run(|| load.run_until(&stop, |_, _| ())));
        let mut apply_changes = || {
            restart_one_agent(&cluster)?;
            restart_all_agents(&cluster)?;
            add_backend(&mut cluster)?;
            replace_programs(&cluster)
        };
        let changed = apply_changes();
        stop.store(true, Ordering::Relaxed);
        let requests = requests.join().unwrap_or_else(|payload| std::panic::resume_unwind(payload));
        changed.and(requests)
    })?;
    ensure_all_ok(&requests)?;
    ensure!(requests.backends.contains_key("b3"), "the new backend got no requests: {requests:#?}");
    let streams = streams.finish()?;
    ensure!(streams.sent == streams.answered && streams.wrong == 0 && streams.moved == 0, "{streams:#?}");
    let long = long.finish();
    ensure!(long.broken == 0 && long.lines > long.opened, "{long:#?}");
    cluster.ensure_no_drops()
}

fn restart_one_agent(cluster: &Cluster) -> Result<()> {
    wait_until("flows are assured", || Ok(!lasting_flows(cluster, "n2")?.is_empty()))?;
    let before = (data_plane_ids(cluster, "n2")?, lasting_flows(cluster, "n2")?);
    cluster.lab.process("n2-agent")?.kill()?;
    thread::sleep(Duration::from_millis(500));
    cluster.lab.start_agent("n2")?;
    ensure!(data_plane_ids(cluster, "n2")? == before.0, "maps or programs were created again, before: {:#?}", before.0);
    let after = assured_flows(cluster, "n2")?;
    let lost = before.1.iter().filter(|flow| !after.contains(flow)).count();
    ensure!(lost == 0, "{lost} of {} flows were lost", before.1.len());
    Ok(())
}

/// Adds a backend right after all agents were restarted.
fn add_backend(cluster: &mut Cluster) -> Result<()> {
    let topology = cluster.lab.topology().clone();
    for pool in &mut cluster.config.pool {
        let v6 = pool.backend[0].address.is_ipv6();
        pool.backend.push(Backend::new(&topology, 3, v6));
    }
    cluster.apply()?;
    let registry = cluster.maps("n1")?.registry()?;
    let pool = &cluster.config.pool[0].name;
    let has_backend = registry.names().any(|(_, name)| name == format!("{pool}/b3"));
    ensure!(has_backend, "the new backend is missing: {registry:?}");
    Ok(())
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
