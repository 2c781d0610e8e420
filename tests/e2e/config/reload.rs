//! `reload` applies an edited file on any node, unless that would undo a change that was made elsewhere.

use std::path::PathBuf;
use std::{fs, thread};

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Config, Topology};
use redirector::api::view::ProblemKind;
use redirector_config::{CLUSTER_FILE, text};

use crate::harness::views::problems;
use crate::harness::{Cluster, output_text, wait_until};

const NODES: [&str; 2] = ["n1", "n2"];

fn file(cluster: &Cluster, node: &str) -> PathBuf {
    cluster.lab.config_file(node).with_file_name(CLUSTER_FILE)
}

/// Returns the shared tables with this timeout for UDP.
fn with_timeout(shared: &str, seconds: u32) -> Result<String> {
    let mut tables: toml::Table = shared.parse()?;
    let udp = format!("{seconds}s");
    tables.insert("flow_timeouts".to_owned(), toml::toml! { udp = udp }.into());
    Ok(tables.to_string())
}

fn runs(cluster: &Cluster, text: &str) -> Result<bool> {
    Ok(cluster.run_ok("n1", &["get", "config"])?.contains(text))
}

/// Returns what `status` on n1 says about the files of all nodes.
fn unapplied(cluster: &Cluster) -> Result<String> {
    let problems = problems(cluster, "n1", ProblemKind::FileNotApplied)?;
    Ok(problems.iter().map(|problem| format!("{}: {}\n", problem.subject, problem.cause)).collect())
}

fn wait_for_status(cluster: &Cluster, parts: &[&str]) -> Result<()> {
    wait_until(&format!("status says {parts:?}"), || {
        let text = unapplied(cluster)?;
        Ok(text.is_empty() == parts.is_empty() && parts.iter().all(|part| text.contains(part)))
    })
}

#[test]
fn edited_file_is_reloaded_on_any_node_and_undoes_nothing() -> Result<()> {
    let topology = Topology { nodes: 2, backends: 2, ..Topology::for_test("reload") };
    let cluster = Cluster::without_agents(&topology, Config::standard(&topology))?;
    let shared = text::shared(&fs::read_to_string(cluster.lab.config_file("n1"))?)?.replace("state = \"active\"\n", "");
    for node in NODES {
        let node_file = cluster.lab.config_file(node);
        fs::write(&node_file, text::with_shared(&fs::read_to_string(&node_file)?, "")?)?;
        fs::write(file(&cluster, node), &shared)?;
    }
    cluster.lab.start_agents()?;

    drains_stay(&cluster, &shared)?;
    playbook_succeeds_on_each_node(&cluster, &shared)?;
    change_made_elsewhere_stays(&cluster, &shared)?;
    broken_file_is_named_and_stops_no_start(&cluster)
}

fn drains_stay(cluster: &Cluster, shared: &str) -> Result<()> {
    let backend = format!("{}/b2", cluster.config.pool[0].name);
    let keeps_drains = |args: &[&str], result: &str| {
        let output = cluster.run("n1", args)?;
        let text = output_text(&output);
        let names_both = [&*backend, "n2"].iter().all(|name| text.contains(&format!("undrain`: {name}")));
        ensure!(output.status.success() && names_both && text.contains(result), "{args:?}: {text}");
        ensure!(runs(cluster, "state = \"draining\"")?, "{args:?} has ended the drain");
        Ok(())
    };
    cluster.run_ok("n1", &["drain", "n2", "--wait", "0s"])?;
    cluster.run_ok("n1", &["drain", &backend, "--wait", "0s"])?;
    cluster.ensure_fails("n1", &["rollback"], &format!("redirector undrain {backend}"))?;
    let path = file(cluster, "n1").display().to_string();
    keeps_drains(&["apply", &path, "--dry-run"], "0 changes")?;
    keeps_drains(&["apply", &path], "committed: 0 changes")?;
    keeps_drains(&["reload"], "nothing to apply")?;

    fs::write(&path, with_timeout(shared, 40)?)?;
    keeps_drains(&["reload"], "committed: 1 change")?;
    cluster.restart_agent("n1")?;
    cluster.wait_for_success("n1", &["apply", &path])?;
    keeps_drains(&["rollback", "1", "--dry-run"], "1 change")?;
    keeps_drains(&["rollback", "1"], "committed: 1 change")?;

    fs::write(&path, cluster.run_ok("n1", &["get", "config"])?)?;
    keeps_drains(&["apply", &path], "committed: 0 changes")?;
    cluster.run_ok("n1", &["undrain", "n2"])?;
    cluster.run_ok("n1", &["undrain", &backend])?;
    cluster.ensure_prints("n1", &["apply", &path], "committed: 0 changes")?;
    fs::write(&path, shared)?;
    cluster.ensure_prints("n1", &["reload"], "nothing to apply")
}

fn playbook_succeeds_on_each_node(cluster: &Cluster, shared: &str) -> Result<()> {
    for (node, expected) in [("n2", "committed: 1 change"), ("n1", "nothing to apply")] {
        fs::write(file(cluster, node), with_timeout(shared, 41)?)?;
        if node == "n2" {
            wait_for_status(cluster, &["n2: ", "has edits that are not applied", "41s"])?;
        }
        let output = cluster.run_ok(node, &["reload"])?;
        ensure!(output.contains(expected) && runs(cluster, "41s")?, "{output}");
    }

    // At the same time on all nodes.
    for node in NODES {
        fs::write(file(cluster, node), with_timeout(shared, 42)?)?;
    }
    let outputs = thread::scope(|scope| {
        NODES.map(|node| scope.spawn(move || cluster.run_ok(node, &["reload"]))).map(|reload| reload.join().ok())
    });
    let outputs = outputs.into_iter().map(|output| output.context("a panic")?).collect::<Result<String>>()?;
    ensure!(outputs.matches("committed: ").count() == 1 && runs(cluster, "42s")?, "{outputs}");

    // On all nodes, but each time only another one reloads.
    for (node, seconds) in [("n1", 43), ("n2", 44)] {
        NODES
            .iter()
            .try_for_each(|node| anyhow::Ok(fs::write(file(cluster, node), with_timeout(shared, seconds)?)?))?;
        cluster.run_ok(node, &["reload"])?;
    }
    ensure!(runs(cluster, "44s")?, "the last edit is not applied");
    wait_for_status(cluster, &[])
}

fn change_made_elsewhere_stays(cluster: &Cluster, shared: &str) -> Result<()> {
    let pool = &cluster.config.pool[0];
    cluster.run_ok("n1", &["set", "backend", &format!("{}/{}", pool.name, pool.backend[0].name), "weight=3"])?;
    ensure!(cluster.run_ok("n2", &["reload"])?.contains("nothing to apply") && runs(cluster, "weight = 3")?);
    wait_for_status(cluster, &[])?;

    let edited = with_timeout(shared, 45)?;
    fs::write(file(cluster, "n2"), &edited)?;
    let error = cluster.run_err("n2", &["reload"])?;
    ensure!(error.contains("weight 3 -> 1") && error.contains("redirector get config"), "{error}");
    ensure!(runs(cluster, "44s")? && fs::read_to_string(file(cluster, "n2"))? == edited, "something has changed");
    wait_for_status(cluster, &["n2: ", "would undo", "weight 3 -> 1"])?;

    fs::write(file(cluster, "n2"), cluster.run_ok("n2", &["get", "config"])?.replace("44s", "45s"))?;
    cluster.run_ok("n2", &["reload"])?;
    ensure!(runs(cluster, "45s")? && runs(cluster, "weight = 3")?, "a change is lost");

    cluster.run_ok("n2", &["rollback"])?;
    let error = cluster.run_err("n2", &["reload"])?;
    ensure!(error.contains("redirector apply") && runs(cluster, "44s")?, "after a rollback: {error}");
    cluster.run_ok("n2", &["rollback"])?;
    wait_for_status(cluster, &[])
}

fn broken_file_is_named_and_stops_no_start(cluster: &Cluster) -> Result<()> {
    let good = fs::read_to_string(file(cluster, "n2"))?;
    fs::write(file(cluster, "n2"), format!("[[pool\n{good}"))?;
    cluster.restart_agent("n2")?;
    wait_for_status(cluster, &["n2: ", "cluster.toml has an error in line 1"])?;
    cluster.run_err("n2", &["reload"])?;

    // The new agent knows what the last one has applied.
    cluster.lab.wait_until_healthy()?;
    fs::write(file(cluster, "n2"), good.replace("45s", "46s"))?;
    cluster.wait_for_success("n2", &["reload"])?;
    ensure!(runs(cluster, "46s")?, "the edit is not applied");

    fs::remove_file(file(cluster, "n2"))?;
    wait_for_status(cluster, &[])?;
    cluster.edit_file("n2", "[node]\n", "[node]\nlog_format = \"json\"\n")?;
    wait_for_status(cluster, &["n2: ", "`[node]`", "need a restart"])
}
