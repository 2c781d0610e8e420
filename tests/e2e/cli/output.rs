//! The form of output: width of tables, colour, and formats of the log.

use std::fs;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Config, Role, Topology, binary};
use redirector::api::view::Backend;
use serde_json::Value;
use xtask::step;

use super::client::{client_is_found_from_any_node, node_without_a_response_is_named};
use super::connections::connections_are_counted_once_in_the_cluster;
use super::tracing::trace_shows_both_paths_and_survives_agent_restart;
use crate::harness::requests::ensure_served;
use crate::harness::{Cluster, output_text, wait_until};

const ESCAPE: char = '\x1b';

#[test]
fn commands_count_trace_and_suit_their_reader() -> Result<()> {
    let topology = Topology { nodes: 2, backends: 2, ..Topology::for_test("output") };
    let mut config = Config::standard(&topology).with_echo().with_holders();
    config.pool[0].backend[1].weight = 3;
    let cluster = Cluster::up(&topology, config)?;
    cluster.wait_for_success("n1", &["status"])?;
    connections_are_counted_once_in_the_cluster(&cluster)?;
    runbooks_work_as_written(&cluster)?;
    colour_needs_a_terminal(&cluster)?;
    client_is_found_from_any_node(&cluster)?;
    trace_shows_both_paths_and_survives_agent_restart(&cluster)?;
    tables_fit_100_columns(&cluster)?;
    node_without_a_response_is_named(&cluster)?;
    log_is_json_with_priorities(&cluster)
}

/// Runs the commands that only read. A unit test parses all of them.
fn runbooks_work_as_written(cluster: &Cluster) -> Result<()> {
    let lines = include_str!("../../../redirector/docs/troubleshooting.md").lines();
    for line in lines.filter_map(|line| line.strip_prefix("redirector ")) {
        let args: Vec<&str> = line.split_whitespace().take_while(|word| *word != "#").collect();
        if ["status", "get", "why"].contains(&args[0]) {
            let output = cluster.run("n1", &args)?;
            ensure!(!output.stdout.is_empty(), "{line}: {}", output_text(&output));
        }
    }
    Ok(())
}

fn colour_needs_a_terminal(cluster: &Cluster) -> Result<()> {
    let status = format!("{} status --config {} || true", binary()?.display(), cluster.lab.config_file("n1").display());
    let on_terminal = |no_color: &str| {
        let mut script = cluster.lab.host("n1")?.command("script");
        step::read(script.args(["-qc", &status, "/dev/null"]).env("NO_COLOR", no_color).env("SHELL", "/bin/sh"))
    };
    ensure!(on_terminal("")?.contains(ESCAPE), "a terminal gets no colour");
    let piped = output_text(&cluster.run("n1", &["status"])?);
    for text in [on_terminal("1")?, piped, cluster.lab.process("n1-agent")?.log_tail()] {
        ensure!(!text.is_empty() && !text.contains(ESCAPE), "{text}");
    }
    Ok(())
}

fn tables_fit_100_columns(cluster: &Cluster) -> Result<()> {
    ensure_served(cluster)?;
    cluster.lab.refuse("b1", "tcp dport 80 drop")?;
    cluster.wait_for_output("n1", &["get", "backends"], "no response")?;
    for view in "nodes,services,backends,backends stateful4/b1,flows,vips,health,stats".split(',') {
        let args: Vec<&str> = ["get"].into_iter().chain(view.split(' ')).collect();
        let text = cluster.run_ok("n1", &args)?;
        // Sentences about the cluster follow the tables of `get nodes`.
        let mut lines = text.lines().filter(|line| line.contains("  "));
        ensure!(lines.all(|line| line.chars().count() <= 100), "{text}");
        println!("{text}");
    }
    let nodes = cluster.run_ok("n1", &["get", "nodes"])?;
    ensure!(["\n\n", "term ", "invalid input"].iter().all(|internal| !nodes.contains(internal)), "{nodes}");
    for (list, headings) in [
        (&["get", "nodes"][..], "SEES-ALIVE SLOTS-OF FLOWS-TO RTT-MIN"),
        (&["get", "backends", "stateful4"], "NEXT-HOP"),
        (&["get", "health"], "METRIC BREAKER"),
    ] {
        let text = cluster.run_ok("n1", &[list, &["-o", "wide"]].concat())?;
        ensure!(headings.split(' ').all(|heading| text.contains(heading)), "{text}");
        cluster.run_ok("n1", &[list, &["-o", "yaml"]].concat())?;
    }
    cluster.ensure_fails("n1", &["get", "backends", "stateful4/b9"], "there is no pool or backend")?;
    let backends: Vec<Backend> = cluster.lab.ask("n1", &["get", "backends"])?;
    let heavy = backends.iter().find(|one| one.weight == Some(3)).context("no backend has weight 3")?;
    ensure!(heavy.address == Some(Role::Backend(2).v4().into()), "{heavy:?}");
    let table = cluster.run_ok("n1", &["get", "backends"])?;
    ensure!(table.lines().any(|line| line.split_whitespace().skip(3).take(2).eq(["10.77.2.2", "3"])), "{table}");
    Ok(())
}

fn log_is_json_with_priorities(cluster: &Cluster) -> Result<()> {
    let file = cluster.lab.config_file("n1");
    fs::write(&file, fs::read_to_string(&file)?.replace("[node]\n", "[node]\nlog_format = \"json\"\n"))?;
    cluster.lab.process("n1-agent")?.stop()?;
    // The agent warns about this.
    fs::set_permissions(cluster.lab.directory().join("pki/node-n1.key"), Permissions::from_mode(0o644))?;
    // systemd names the stream to its journal in this way.
    let script = r#"JOURNAL_STREAM=$(stat -Lc %d:%i /dev/stderr) exec "$0" run --config "$1""#;
    let mut command = cluster.lab.host("n1")?.command("sh");
    command.args(["-c", script]).arg(binary()?).arg(&file);
    cluster.lab.spawn("n1", "journal", command)?;
    let log = || cluster.log("n1-journal");
    wait_until("the agent has started", || Ok(log()?.contains("agent started")))?;
    ensure!(log()?.contains("<4>"), "{}", log()?);
    for line in log()?.split_inclusive('\n').filter(|line| line.ends_with('\n')) {
        let (priority, json) = line.split_at(3);
        let json: Value = serde_json::from_str(json).with_context(|| line.to_owned())?;
        let levels = [("<3>", "ERROR"), ("<4>", "WARN"), ("<6>", "INFO")];
        ensure!(levels.iter().any(|(prefix, level)| priority == *prefix && json["level"] == *level), "{line}");
        ensure!(json["message"].is_string() && json["timestamp"].is_string(), "{line}");
    }
    Ok(())
}
