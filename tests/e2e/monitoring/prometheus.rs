//! Prometheus scrapes a cluster with the shipped files, answers the dashboard's queries, and fires the alerts.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Config, Role, Topology};
use lab::traffic::HTTP_PORT;
use redirector::api::view::ProblemKind;
use serde_json::Value;

use super::{ensure_promtool_accepts, sample};
use crate::harness::backends::answering;
use crate::harness::traffic::Idle;
use crate::harness::{Cluster, output_text, wait_at_most, wait_until};

const SERVER: &str = "127.0.0.1:9090";

/// The rules wait 15 s before they fire.
const ALERT_TIMEOUT: Duration = Duration::from_secs(90);

fn shipped(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("redirector/packaging/monitoring").join(name)
}

/// Starts Prometheus on the client's host, with the shipped file. Only its targets and intervals change.
fn start(cluster: &Cluster) -> Result<()> {
    let mut config = fs::read_to_string(shipped("prometheus.yml"))?.replace("15s", "2s");
    for node in 1..=3 {
        config = config.replace(&format!("192.0.2.{node}:"), &format!("{}:", Role::Node(node).v4()));
    }
    cluster.lab.write_file("alerts.yml", &fs::read_to_string(shipped("alerts.yml"))?)?;
    let mut prometheus = cluster.lab.client().command("prometheus");
    prometheus
        .arg(format!("--config.file={}", cluster.lab.write_file("prometheus.yml", &config)?.display()))
        .arg(format!("--storage.tsdb.path={}", cluster.lab.directory().join("prometheus").display()))
        .arg(format!("--web.listen-address={SERVER}"));
    let prometheus = cluster.lab.spawn("c1", "prometheus", prometheus)?;
    prometheus.wait_until("it scrapes all nodes", || Ok(query(cluster, "up == 1").is_ok_and(|up| up.len() == 3)))
}

fn ask(cluster: &Cluster, path: &str) -> Result<Value> {
    let reply = cluster.lab.client().http(SERVER.parse::<SocketAddr>()?, &format!("GET /api/v1/{path}"), SERVER)?;
    ensure!(reply.status == 200, "{reply:?}");
    Ok(serde_json::from_str::<Value>(&reply.body)?["data"].take())
}

fn query(cluster: &Cluster, expression: &str) -> Result<Vec<Value>> {
    let encoded: String = expression.bytes().map(|byte| format!("%{byte:02x}")).collect();
    let mut data = ask(cluster, &format!("query?query={encoded}")).with_context(|| expression.to_owned())?;
    Ok(serde_json::from_value(data["result"].take())?)
}

/// Returns summary and runbook of the alerts that fire.
fn firing(cluster: &Cluster) -> Result<BTreeSet<(String, String)>> {
    let alerts: Vec<Value> = serde_json::from_value(ask(cluster, "alerts")?["alerts"].take())?;
    let text = |alert: &Value, name: &str| alert["annotations"][name].as_str().unwrap_or_default().to_owned();
    let firing = alerts.iter().filter(|alert| alert["state"] == "firing");
    Ok(firing.map(|alert| (text(alert, "summary"), text(alert, "runbook_url"))).collect())
}

/// Runs all queries of the dashboard. Returns the panels that have no data.
fn empty_panels(cluster: &Cluster) -> Result<Vec<String>> {
    let dashboard: Value = serde_json::from_str(&fs::read_to_string(shipped("dashboard.json"))?)?;
    let panels = dashboard["panels"].as_array().context("no panels")?;
    let mut empty = Vec::new();
    for panel in panels.iter().filter(|panel| panel["type"] != "row") {
        let mut series = Vec::new();
        for target in panel["targets"].as_array().context("no queries")? {
            let expression = target["expr"].as_str().context("no query")?;
            let expression = expression.replace("$job", "redirector").replace("$instance", ".*");
            series.extend(query(cluster, &expression.replace("$__rate_interval", "5m"))?);
        }
        if series.iter().all(|one| one["value"][1] == "NaN") {
            empty.push(panel["title"].to_string());
        }
    }
    Ok(empty)
}

/// A misspelt name in a rule or a query is no error for Prometheus.
fn ensure_shipped_files_name_real_metrics(metrics: &str) -> Result<()> {
    // The first is a label. Only sites with source NAT have the second, so `sites::snat` checks it.
    let absent = ["redirector_docs", "redirector_backend_snat_port_usage_ratio"];
    for file in ["alerts.yml", "dashboard.json"] {
        let text = fs::read_to_string(shipped(file))?;
        let words = text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
        for name in words.filter(|word| word.starts_with("redirector_") && !absent.contains(word)) {
            ensure!(metrics.lines().any(|line| line.split(['{', ' ']).next() == Some(name)), "{file}: no {name}");
        }
    }
    Ok(())
}

#[test]
fn prometheus_fires_for_a_dead_node_and_a_dead_service() -> Result<()> {
    let topology = Topology { backends: 2, ..Topology::for_test("prometheus") };
    let mut config = Config::standard(&topology).with_holders();
    // Only this service dies with b2.
    config.pool[0].backend.retain(|backend| backend.name == "b2");
    let mut cluster = Cluster::without_agents(&topology, config)?;
    cluster
        .lab
        .nodes()
        .iter()
        .try_for_each(|node| cluster.edit_file(node, "[node]", "[node]\nhttp = \"0.0.0.0:4202\""))?;
    cluster.lab.start_agents()?;
    start(&cluster)?;
    wait_until("all services answer", || Ok(answering(&cluster, &cluster.config.targets(HTTP_PORT)).is_ok()))?;
    let alerts = firing(&cluster)?;
    ensure!(alerts.is_empty(), "{alerts:?}");

    cluster.lab.kill("n3")?;
    cluster.lab.stop_server("b2");
    let runbook = |kind: &str| format!("https://docs.example.com/redirector/troubleshooting.md#{kind}");
    let expected = BTreeSet::from([
        ("Node n3 does not respond to its peers.".to_owned(), runbook("node-down")),
        ("Service stateless4 has no healthy backend.".to_owned(), runbook("service-down")),
    ]);
    wait_at_most(ALERT_TIMEOUT, "just these two alerts fire", || Ok(firing(&cluster)? == expected))
        .with_context(|| format!("{:#?}", firing(&cluster)))?;
    let mut empty = Vec::new();
    let mut open = Vec::new();
    cluster.lab.steer(lab::testbed::VIPS4, &["n1"])?;
    wait_until("all panels have data", || {
        // The panel of the replication lag needs new connections that stay open.
        open.extend(Idle::open(&cluster, &cluster.config.targets(HTTP_PORT)[2..3], 8));
        empty = empty_panels(&cluster)?;
        Ok(empty.is_empty())
    })
    .with_context(|| format!("{empty:?}"))?;
    let metrics = cluster.lab.get_ok("n1", "/metrics")?;
    ensure!(sample(&metrics, "redirector_problems{kind=\"service-down\"}") == Some(1.0), "{metrics}");
    let named = "redirector_problem_info{kind=\"service-down\",subject=\"stateless4\"}";
    ensure!(sample(&metrics, named) == Some(1.0), "{metrics}");
    ensure_promtool_accepts(&metrics)?;
    ensure_shipped_files_name_real_metrics(&metrics)
}

#[test]
fn alerts_name_their_subjects() -> Result<()> {
    let cases = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/e2e/monitoring/alerts_test.yml");
    let output = Command::new("promtool").args(["test", "rules"]).arg(cases).output()?;
    ensure!(output.status.success(), "{}", output_text(&output));
    Ok(())
}

#[test]
fn promtool_accepts_the_rules_and_each_has_a_runbook() -> Result<()> {
    let output = Command::new("promtool").args(["check", "config"]).arg(shipped("prometheus.yml")).output()?;
    ensure!(output.status.success() && output_text(&output).contains("rules found"), "{}", output_text(&output));
    let runbooks = fs::read_to_string(shipped("../../docs/troubleshooting.md"))?;
    for rule in fs::read_to_string(shipped("alerts.yml"))?.split("- alert:").skip(1) {
        let anchor = rule.split_once("troubleshooting.md#").and_then(|(_, rest)| rest.split('"').next());
        let kinds = match anchor.with_context(|| format!("no link: {rule}"))? {
            "{{ $labels.kind }}" => ProblemKind::ALL.iter().map(|kind| kind.name()).collect(),
            kind => vec![kind],
        };
        ensure!(kinds.iter().all(|kind| runbooks.contains(&format!("# {kind}\n"))), "no runbook: {rule}");
    }
    Ok(())
}
