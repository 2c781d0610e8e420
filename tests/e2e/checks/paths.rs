//! Failures of paths under traffic. Each backend has paths over fabric A, fabric B and the shared segment.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use lab::testbed::{Between, Config, Place, Topology};
use lab::traffic::{ECHO_PORT, HTTP_PORT, LongConnections};
use redirector::api::view::{Path, PathState, ProblemKind};
use serde_json::Value;

use crate::harness::clients::{ensure_calls_stay, open_busy, start_calls, wait_for_lines};
use crate::harness::traffic::ensure_unbroken;
use crate::harness::views::{health_metric, paths, wait_for_problem};
use crate::harness::{Cluster, all_service_kinds, ensure_for, wait_until};

const CONNECTIONS: usize = 40;

fn start(name: &str) -> Result<Cluster> {
    let topology = Topology { nodes: 2, backends: 2, between: true, ..Topology::for_test(name) };
    let mut config = Config {
        heartbeat: Some("50ms x 3".into()),
        ..all_service_kinds(&topology, &["l2", "ipip", "gue"]).with_fabrics(&topology)
    };
    // Test only paths: with this, no backend leaves its pool.
    config.pool.iter_mut().for_each(|pool| pool.health.panic_threshold = Some(100));
    Cluster::up(&topology, config)
}

#[test]
fn traffic_takes_the_first_fabric_that_works() -> Result<()> {
    let cluster = start("fabrics")?;
    traffic_moves_to_the_other_fabric_and_back_without_loss(&cluster)?;
    heartbeat_key_is_replaced_without_loss(&cluster)?;
    network_metrics_are_measured(&cluster)
}

/// Waits until exactly the paths of these ranks are alive on every node, in the agent's status and in the maps. `of`:
/// backend, or all if empty.
fn wait_for_ranks(cluster: &Cluster, ranks: &[usize], of: &str) -> Result<()> {
    for node in cluster.lab.nodes() {
        wait_until(&format!("{node} sees only the paths {ranks:?} of {of} alive"), || {
            let is_expected = |path: &Path| {
                let state = path.health.as_ref().map(|health| health.state);
                let expected = ranks.contains(&path.rank);
                path.alive == expected && (state == Some(PathState::Alive)) == expected
            };
            Ok(paths(cluster, &node)?.iter().filter(|path| of.is_empty() || path.backend == of).all(is_expected))
        })?;
    }
    Ok(())
}

/// Returns the numbers of packets by rank of their path, over all nodes.
fn packets_by_rank(cluster: &Cluster) -> Result<[u64; 3]> {
    let mut packets_by_rank = [0; 3];
    for node in cluster.lab.nodes() {
        for path in paths(cluster, &node)? {
            packets_by_rank[path.rank - 1] += path.packets;
        }
    }
    Ok(packets_by_rank)
}

/// Waits until the connections use only the paths of this rank.
fn wait_for_traffic_on(cluster: &Cluster, busy: &LongConnections, rank: usize) -> Result<()> {
    wait_until(&format!("only the paths of rank {rank} have packets"), || {
        let before = packets_by_rank(cluster)?;
        wait_for_lines(busy)?;
        let after = packets_by_rank(cluster)?;
        Ok((0..3).all(|index| (after[index] > before[index]) == (index + 1 == rank)))
    })
}

fn traffic_moves_to_the_other_fabric_and_back_without_loss(cluster: &Cluster) -> Result<()> {
    let fabric = Place::fabric(Between::A);
    wait_for_ranks(cluster, &[1, 2, 3], "")?;
    let busy = open_busy(cluster, &cluster.config.targets(HTTP_PORT), CONNECTIONS)?;

    cluster.lab.cut(&fabric)?;
    wait_for_ranks(cluster, &[2, 3], "")?;
    wait_for_traffic_on(cluster, &busy, 2)?;
    wait_for_problem(cluster, "n1", ProblemKind::PathDown, "another one serves")?;

    let calls = start_calls(cluster, &cluster.config.targets(ECHO_PORT))?;
    cluster.lab.repair(&fabric)?;
    wait_for_ranks(cluster, &[1, 2, 3], "")?;
    wait_for_traffic_on(cluster, &busy, 1)?;
    ensure_calls_stay(calls)?;
    ensure_unbroken(&busy.finish())
}

/// Follows the steps of `security.md`.
fn heartbeat_key_is_replaced_without_loss(cluster: &Cluster) -> Result<()> {
    const NEW_KEY: &str = "e0e1e2e3e4e5e6e7e8e9eaebecedeeef";
    let lab = &cluster.lab;
    let stream = start_calls(cluster, &cluster.config.targets(ECHO_PORT))?;
    let restart_nodes_with = |key| {
        for node in lab.nodes() {
            set_heartbeat_key(cluster, &node, "cluster", key)?;
            lab.process(&format!("{node}-agent"))?.stop()?;
            lab.start_agent(&node)?;
            wait_for_ranks(cluster, &[1, 2, 3], "")?;
        }
        anyhow::Ok(())
    };

    restart_nodes_with(None)?;
    for backend in lab.backends() {
        set_heartbeat_key(cluster, &backend, "decap", Some(NEW_KEY))?;
        let decap = lab.process(&format!("{backend}-decap"))?;
        decap.signal(libc::SIGHUP);
        wait_until("the backend has its new key", || Ok(decap.log_tail().contains("path_heartbeat_key reloaded")))?;
    }
    restart_nodes_with(Some(NEW_KEY))?;

    let is_answered = |path: &Path| {
        let heartbeats = path.health.as_ref().and_then(|health| health.heartbeats.as_ref());
        heartbeats.is_some_and(|heartbeats| heartbeats.answered > 0)
    };
    wait_until("heartbeats with the new key get replies", || Ok(paths(cluster, "n2")?.iter().all(is_answered)))?;
    ensure_calls_stay(stream)
}

fn set_heartbeat_key(cluster: &Cluster, host: &str, section: &str, key: Option<&str>) -> Result<()> {
    let path = cluster.lab.config_file(host);
    let mut file: toml::Table = fs::read_to_string(&path)?.parse()?;
    let section = file[section].as_table_mut().context("the section is no table")?;
    section.remove("path_heartbeat_key");
    section.extend(key.map(|key| ("path_heartbeat_key".to_owned(), key.into())));
    Ok(fs::write(&path, toml::to_string(&file)?)?)
}

fn network_metrics_are_measured(cluster: &Cluster) -> Result<()> {
    wait_until("the host's network is measured, and healthy", || {
        let values = (health_metric(cluster, "carrier-%")?, health_metric(cluster, "xdp-attached-%")?);
        Ok(values == (Some(100.0), Some(100.0)) && health_metric(cluster, "receive-drops-%")?.is_some())
    })
}

mod long {
    use super::*;

    /// Checks that `why` names the path of this rank, with these reasons for b1 and b2.
    fn ensure_explained(cluster: &Cluster, rank: u64, reasons: [&str; 2]) -> Result<()> {
        let target = cluster.config.targets(HTTP_PORT)[0].to_string();
        let mut seen = BTreeSet::new();
        for port in 5000..5064 {
            let why: Value = cluster.lab.ask("n1", &["why", "tcp", &format!("10.77.3.1:{port}"), &target])?;
            let reason = reasons[usize::from(why["backend"] == "b2")];
            ensure!(why["path"].as_u64() == Some(rank) && why["path_reason"] == reason, "{why:#}");
            seen.insert(reason);
            if seen.len() == reasons.len() {
                return Ok(());
            }
        }
        bail!("all flows have the same backend")
    }

    /// A restarted agent must not use dead paths, even if they failed while no agent ran.
    #[test]
    fn restarted_agent_uses_no_dead_path() -> Result<()> {
        const OBSERVATION: Duration = Duration::from_millis(1500);
        let cluster = &start("deadpath")?;
        let web = cluster.config.targets(HTTP_PORT);
        wait_for_ranks(cluster, &[1, 2, 3], "")?;
        let fabric = Place::fabric(Between::A);
        let long = open_busy(cluster, &web, CONNECTIONS)?;
        for (silently, with_agent) in [(true, true), (false, true), (true, false), (false, false)] {
            let what = format!("silent cut: {silently}, with running agent: {with_agent}");
            let cut = || if silently { cluster.lab.cut(&fabric) } else { cluster.lab.unlink(&fabric) };
            if with_agent {
                cut()?;
                wait_for_ranks(cluster, &[2, 3], "")?;
            }
            cluster.lab.kill_agent("n1")?;
            if !with_agent {
                cut()?;
            }
            let before = first_rank(cluster)?;
            cluster.lab.start_agent("n1")?;
            if !with_agent {
                wait_for_ranks(cluster, &[2, 3], "").with_context(|| what.clone())?;
            }
            let initial = first_rank(cluster)?;
            ensure!(
                !with_agent || initial == before,
                "{what}: packets used dead paths while the agent started: {before:?} {initial:?}"
            );
            ensure_for(OBSERVATION, || {
                ensure!(first_rank(cluster)? == initial, "{what}: packets used the cut fabric");
                Ok(())
            })?;
            wait_for_lines(&long)?;
            wait_for_ranks(cluster, &[2, 3], "").with_context(|| what.clone())?;
            cluster.lab.heal()?;
            wait_for_ranks(cluster, &[1, 2, 3], "").with_context(|| what.clone())?;
        }
        ensure_unbroken(&long.finish())
    }

    /// Returns the number of packets over n1's paths of rank 1, and whether one of them is alive.
    fn first_rank(cluster: &Cluster) -> Result<(u64, bool)> {
        let first: Vec<Path> = paths(cluster, "n1")?.into_iter().filter(|path| path.rank == 1).collect();
        Ok((first.iter().map(|path| path.packets).sum(), first.iter().any(|path| path.alive)))
    }

    #[test]
    fn fallback_path_is_used_if_no_path_is_alive() -> Result<()> {
        let cluster = &start("fallback")?;
        // The services in mode l2.
        let web = &cluster.config.targets(HTTP_PORT)[..4];
        wait_for_ranks(cluster, &[1, 2, 3], "")?;
        let long = open_busy(cluster, web, 24)?;
        // Without the decapsulator, b1 does not reply to path heartbeats, but serves packets without tunnel.
        cluster.lab.process("b1-decap")?.stop()?;
        wait_for_ranks(cluster, &[], "b1")?;
        wait_for_ranks(cluster, &[1, 2, 3], "b2")?;
        let is_direct = |path: &Path| path.backend == "b1" && path.pool.starts_with("l2");
        let unreachable = paths(cluster, "n1")?.into_iter().find(is_direct).context("b1 has paths")?;
        let reason = unreachable.health.and_then(|health| health.reason);
        ensure!(reason.as_deref() == Some("its heartbeats went unanswered"), "{reason:?}");
        wait_for_lines(&long)?;
        ensure_explained(cluster, 1, ["no path is alive: the first one is the fallback", "the first path is alive"])?;
        // The interface of the first path loses its carrier.
        cluster.lab.unlink(&Place::fabric(Between::A))?;
        wait_for_ranks(cluster, &[2, 3], "b2")?;
        wait_for_traffic_on(cluster, &long, 2)?;
        let fallback = "no path is alive: rank 2 fails the fewest checks";
        ensure_explained(cluster, 2, [fallback, "rank 2 is the first that is alive"])?;
        cluster.lab.heal()?;
        let long = long.finish();
        ensure!(long.broken == 0 && long.wrong == 0, "{long:#?}");
        // All decapsulators start again, which fails where one still runs.
        cluster.lab.process("b2-decap")?.stop()?;
        cluster.lab.start_decaps()?;
        wait_for_ranks(cluster, &[1, 2, 3], "")
    }
}
