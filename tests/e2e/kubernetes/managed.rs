//! The objects of a controller are beside the configuration.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Config, Role, Topology, retry, vip4};
use lab::traffic::{HTTP_PORT, KeptConnection, RESPONSE_TIMEOUT, Server};
use serde_json::{Value, json};
use xtask::step;

use crate::harness::examples::wait_for_hosts;
use crate::harness::{Cluster, wait_until};

fn change(cluster: &Cluster, expect: u64, text: Option<&str>) -> Result<Value> {
    let body = json!({ "expect": expect, "bundles": { "shop/web": text } }).to_string();
    request(cluster, "controller/n1.sock", "PATCH", "/v1/managed", &body)
}

fn request(cluster: &Cluster, socket: &str, method: &str, path: &str, body: &str) -> Result<Value> {
    let mut curl = Command::new("curl");
    curl.args(["-gsS", "-X", method, "-d", body, &format!("http://localhost{path}"), "--unix-socket"]);
    let response = step::read(curl.arg(cluster.lab.directory().join("n1/run").join(socket)))?;
    Ok(if response.is_empty() { Value::Null } else { serde_json::from_str(&response)? })
}

/// Tries each operation in the description of the API.
fn ensure_controller_may_do_nothing_else(cluster: &Cluster) -> Result<()> {
    let description = request(cluster, "n1.sock", "GET", "/v1/openapi.json", "")?;
    let paths = description["paths"].as_object().context("no paths")?;
    for (path, methods) in paths.iter().filter(|(path, _)| !path.starts_with("/v1/managed") && *path != "/v1/status") {
        for method in methods.as_object().context("no methods")?.keys() {
            let response = request(cluster, "controller/n1.sock", &method.to_uppercase(), path, "")?;
            ensure!(response["status"] == 403, "{method} {path}: {response}");
        }
    }
    Ok(())
}

fn ensure_missing_controller_is_reported(cluster: &Cluster) -> Result<()> {
    let is_reported = || {
        let status = request(cluster, "controller/n1.sock", "GET", "/v1/status", "")?;
        Ok(status["problems"].to_string().contains("controller-missing"))
    };
    wait_until("the controller is missing", is_reported)?;
    request(cluster, "controller/n1.sock", "POST", "/v1/managed/heartbeat", "")?;
    wait_until("the controller is back", || Ok(!is_reported()?))
}

#[test]
fn managed_service_outlives_apply_rollback_and_a_reboot() -> Result<()> {
    let topology = Topology { nodes: 1, backends: 1, ..Topology::for_test("managed") };
    let cluster = Cluster::up(&topology, Config::standard(&topology))?;
    let lab = &cluster.lab;
    let vip = vip4(9);
    lab.host("b1")?.ip(&[format!("address add {vip}/32 dev lo")])?;
    lab.route_vips_on_link()?;
    let text = format!(
        "vip = [{{ address = '{vip}' }}]\n\
         service = [{{ name = 'shop.web', vip = '{vip}', protocol = 'tcp', ports = 80, pool = 'shop' }}]\n\
         pool = [{{ name = 'shop', backend = [{{ name = 'b1', address = '{}' }}] }}]",
        Role::Backend(1).v4()
    );
    let is_served = || wait_for_hosts(lab, &[(vip, HTTP_PORT).into()], &["b1"], Instant::now());

    cluster.run_ok("n1", &["set", "backend", "stateless4/b1", "weight=5"])?;
    let history = cluster.run_ok("n1", &["get", "history"])?;
    let response = change(&cluster, 0, Some(&text))?;
    ensure!(response["error"].is_null(), "{response}");
    is_served()?;
    ensure!(change(&cluster, 0, None)?["status"] == 409);
    ensure!(change(&cluster, 1, Some(&text.replace("shop.web", "stateless4")))?["status"] == 422);
    ensure!(cluster.run_ok("n1", &["get", "history"])? == history);

    ensure_controller_may_do_nothing_else(&cluster)?;
    ensure_missing_controller_is_reported(&cluster)?;

    let file = lab.config_file("n1").display().to_string();
    for command in [&["reload"][..], &["apply", &file], &["rollback"], &["get", "config"]] {
        let output = cluster.run_ok("n1", command)?;
        ensure!(!output.contains("shop"), "{command:?}: {output}");
    }
    let error = cluster.run_err("n1", &["add", "vip", &vip.to_string()])?;
    ensure!(error.contains("shop/web, which a controller manages"), "{error}");
    lab.kill("n1")?;
    lab.boot("n1")?;
    is_served()?;

    wait_until("the bundle is deleted", || Ok(change(&cluster, 1, None)?["error"].is_null()))?;
    wait_until("the VIP is released", || Ok(lab.holders(vip.into())?.is_empty()))
}

mod long {
    use super::*;

    #[test]
    fn backend_on_a_node_serves_only_with_a_translation_and_a_data_plane() -> Result<()> {
        let topology = Topology { backends: 0, ..Topology::for_test("translated") };
        let cluster = Cluster::up(&topology, Config::default())?;
        let lab = &cluster.lab;
        lab.route_vips_on_link()?;
        let vip = vip4(9);
        let mut text = format!(
            "vip = [{{ address = '{vip}' }}]\n\
         service = [{{ name = 'shop.web', vip = '{vip}', protocol = 'tcp', ports = 80, pool = 'shop' }}]\n\
         [[pool]]\nname = 'shop'\nhealth.l4_check = 'off'\nprobe = {{ kind = 'neighbour', fall = 1 }}\n"
        );
        let mut servers = Vec::new();
        for node in lab.nodes() {
            text += &format!("[[pool.backend]]\nname = '{node}'\naddress = '{}'\n", lab.member(&node)?.v4());
            servers.push(lab.host(&node)?.run(|| Server::start(&node))??);
        }
        let response = change(&cluster, 0, Some(&text))?;
        ensure!(response["error"].is_null(), "{response}");
        retry(|| lab.holder(vip.into()))?;
        let target = (vip, HTTP_PORT).into();
        ensure!(servers_at(&cluster, target).is_err(), "the sockets of the hosts answer at the VIP");

        let rules = format!(
            "table ip proxy {{ chain in {{ type nat hook prerouting priority 0; ip daddr {vip} redirect; }}; }}"
        );
        for node in lab.nodes() {
            step::read(lab.host(&node)?.command("nft").arg(&rules))?;
        }
        wait_until("all nodes serve", || Ok(servers_at(&cluster, target).is_ok_and(|names| names.len() == 3)))?;
        wait_until(
            "all probes pass",
            || Ok(cluster.run_ok("n1", &["get", "backends"])?.matches("alive").count() >= 3),
        )?;

        lab.kill_agent("n3")?;
        cluster.run_ok("n3", &["unload"])?;
        wait_until("new connections avoid n3", || Ok(servers_at(&cluster, target).is_ok()))
    }

    /// Returns the servers that respond to 60 requests. Fails if one of these does.
    fn servers_at(cluster: &Cluster, target: SocketAddr) -> Result<BTreeSet<String>> {
        let request = |number| {
            let mut connection = KeptConnection::open(&[target], number, RESPONSE_TIMEOUT)?;
            connection.send()?;
            connection.receive(RESPONSE_TIMEOUT)?;
            Ok(connection.backend)
        };
        cluster.lab.client().run(|| (0..60).map(request).collect())?
    }
}
