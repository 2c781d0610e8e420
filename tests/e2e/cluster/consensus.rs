//! Consensus on the configuration and on the end of pool migrations.

use std::collections::BTreeSet;
use std::process::Output;
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Result, ensure};
use lab::testbed::{Config, Topology};
use lab::traffic::{HTTP_PORT, Load};

use crate::harness::consensus::{have_applied_config, slot_tables_match};
use crate::harness::flows::{migrating, with_short_migrations};
use crate::harness::traffic::finish_lossless;
use crate::harness::{Cluster, ensure_all_ok, output_text, wait_until};

/// Changes a weight in every pool, in the files of all nodes.
fn set_weight(cluster: &mut Cluster, weight: u32) -> Result<()> {
    cluster.config.pool.iter_mut().for_each(|pool| pool.backend[0].weight = weight);
    cluster.lab.configure(&cluster.config)
}

#[test]
fn config_change_reaches_all_nodes_and_migrations_end() -> Result<()> {
    let topology = Topology::for_test("committed").with_fast_planner();
    let mut cluster = Cluster::up(&topology, with_short_migrations(Config::standard(&topology)))?;
    let web = cluster.config.targets(HTTP_PORT);
    set_weight(&mut cluster, 3)?;
    cluster.ensure_prints("n2", &["init"], "n2 is in a cluster already")?;
    let output = cluster.apply_on("n2")?;
    ensure!(output.contains("committed: "), "{output}");
    for node in cluster.lab.nodes() {
        cluster.wait_for_output(&node, &["apply", "--dry-run", &cluster.file(&node)], "0 changes to version 2 ")?;
    }
    let output = cluster.apply_on("n3")?;
    ensure!(output.contains("0 changes, version 2 "), "{output}");
    let file = cluster.file("n1");
    set_weight(&mut cluster, 5)?;
    cluster.ensure_fails("n1", &["apply", &file, "--expect-version", "1"], "the active version is 2, not 1")?;

    let load = Load::new(web, 200, Duration::from_secs(1));
    ensure_all_ok(&cluster.lab.client().run(|| load.run())?)?;
    for node in cluster.lab.nodes() {
        wait_until(&format!("{node} has no migrating entries"), || Ok(migrating(&cluster, &node, "")? == 0))?;
    }
    no_change_silently_undoes_another(&mut cluster)?;
    old_value_does_not_overtake_a_change(&cluster)
}

/// An operator asks for the old value while a change still waits for a paused agent.
fn old_value_does_not_overtake_a_change(cluster: &Cluster) -> Result<()> {
    let leader = cluster.lab.leader()?;
    cluster.lab.pause(if leader == "n3" { "n2" } else { "n3" })?;
    let set = |weight| ["set", "backend", "stateless4/b1", weight];
    let mut change = cluster.lab.redirector("n1", &set("weight=77"))?.spawn()?;
    // Both commands exit with an error, since the paused agent does not apply their versions.
    let undone = cluster.run("n1", &set("weight=5"));
    change.wait()?;
    let output = output_text(&undone?);
    ensure!(output.contains("weight 77 -> 5"), "{output}");
    Ok(())
}

/// Two operators change different flow timeouts at once, on two nodes and with files from before the other's change.
fn no_change_silently_undoes_another(cluster: &mut Cluster) -> Result<()> {
    let mut rejected = 0;
    for seconds in 10..14 {
        cluster.apply_on("n1")?;
        wait_until("all nodes have the common configuration", || have_applied_config(cluster, &cluster.lab.nodes()))?;
        let mut files = Vec::new();
        for (node, what) in [("n1", "udp_stream"), ("n3", "tcp_close")] {
            let mut config = cluster.config.clone();
            config.flow_timeouts.insert(what.into(), format!("{seconds}s"));
            cluster.lab.configure(&config)?;
            let file = cluster.file(node);
            fs::copy(&file, format!("{file}.{what}"))?;
            files.push((node, format!("{file}.{what}")));
        }
        let apply = |(node, file): &(&str, String)| cluster.run(node, &["apply", file]);
        let results = thread::scope(|scope| {
            let one = scope.spawn(|| apply(&files[0]));
            let other = apply(&files[1]);
            [one.join().expect("applying does not panic"), other]
        });
        let results: Vec<_> = results.into_iter().collect::<Result<_>>()?;
        let (applied, failed): (Vec<_>, Vec<_>) = results.iter().partition(|result| result.status.success());
        rejected += failed.len();
        let mentions_both =
            |result: &Output| ["udp_stream", "tcp_close"].iter().all(|what| output_text(result).contains(what));
        match (applied.as_slice(), failed.as_slice()) {
            ([_], [failed]) => {
                let output = output_text(failed);
                ensure!(output.contains("another change came first") && mentions_both(failed), "{output}");
            }
            // Both were applied: the later one must show that it undoes the other.
            ([one, other], []) => {
                ensure!(mentions_both(one) || mentions_both(other), "neither result shows the conflict: {results:?}")
            }
            _ => anyhow::bail!("neither change was applied: {results:?}"),
        }
    }
    println!("{rejected} of 8 simultaneous changes were rejected");
    Ok(())
}

mod long {
    use super::*;

    #[test]
    fn bootstrap_of_a_serving_cluster_moves_no_slot() -> Result<()> {
        let topology = Topology::for_test("begins");
        let cluster = Cluster::without_agents(&topology, Config::standard(&topology).with_echo())?;
        let names = cluster.lab.nodes();
        for node in &names {
            cluster.lab.start_agent(node)?;
        }
        wait_until("every node sees all others alive", || Ok(cluster.lab.suspicions()?.is_empty()))?;
        let ranks = |node: &str| -> Result<Vec<[u8; 4]>> {
            Ok(cluster.maps(node)?.slots()?.iter().map(|slot| slot.ranks).collect())
        };
        let before = ranks("n1")?;
        let traffic = cluster.start_workload()?;
        wait_until("every flow gets replies", || Ok(traffic.all_flows_get_replies()))?;
        cluster.run_ok("n1", &["init"])?;
        cluster.lab.wait_for_voters()?;
        wait_until("all nodes have the same slot table", || slot_tables_match(&cluster))?;
        for node in &names {
            ensure!(ranks(node)? == before, "slots have moved on {node}");
            // A change of a node's state would have changed the versions of its slots.
            let versions: BTreeSet<u64> = cluster.maps(node)?.slots()?.iter().map(|slot| slot.version).collect();
            ensure!(versions == [1].into(), "slots of {node} have changed: {versions:?}");
        }
        finish_lossless(traffic)?;
        cluster.ensure_no_drops()
    }
}
