//! Today's program starts on what a release has stored, and finds it whole. See `tests/stored/README.md`.

mod hosts;
mod records;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};
use hosts::Hosts;
use serde_json::Value;
use tempfile::TempDir;
use xtask::step;

use crate::harness::examples::with_logs;
use crate::harness::{WAIT_TIMEOUT, wait_at_most};

const CHANGELOG: &str = include_str!("../../../../redirector/CHANGELOG.md");
const ROUTES: &str = include_str!("../../../stored/1/routes.txt");
const METRICS: &str = include_str!("../../../stored/1/metrics.txt");

const NODES: [&str; 3] = ["lb1", "lb2", "lb3"];
const DATA: &str = "/var/lib/redirector";

/// The fields of `redirector get` that do not change while a cluster runs.
const LASTING_FIELDS: [(&str, &[&str]); 5] = [
    ("nodes", &["id", "name", "address"]),
    ("vips", &["address", "default_action", "services", "source_of"]),
    ("services", &["name", "vip", "protocol", "ports", "scheduler", "stateful", "pool"]),
    ("backends", &["pool", "name", "address", "weight"]),
    ("groups", &["name", "lease_ms"]),
];

/// An unpacked archive: the files of each host, and in `printed` what the release has shown of them.
struct Stored(TempDir);

impl Stored {
    fn unpack(name: &str) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let archive = step::workspace().join(format!("tests/stored/1/{name}.tar.xz"));
        step::read(Command::new("tar").arg("-xpf").arg(archive).arg("-C").arg(directory.path()))?;
        Ok(Self(directory))
    }

    fn path(&self, name: impl AsRef<Path>) -> PathBuf {
        self.0.path().join(name)
    }

    fn text(&self, name: &str) -> Result<String> {
        fs::read_to_string(self.path(name)).with_context(|| format!("cannot read {name}"))
    }

    fn json(&self, name: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.text(name)?)?)
    }
}

/// Checks that `new` has all that `old` has. Its objects may have further fields, and its lists may go on.
fn ensure_contains(new: &Value, old: &Value) -> Result<()> {
    match old {
        Value::Object(fields) => fields.iter().try_for_each(|(name, old)| {
            let new = new.get(name).with_context(|| format!("`{name}` is missing"))?;
            ensure_contains(new, old).with_context(|| format!("in `{name}`"))
        }),
        Value::Array(items) => items.iter().enumerate().try_for_each(|(at, old)| {
            let new = new.get(at).with_context(|| format!("item {at} is missing"))?;
            ensure_contains(new, old).with_context(|| format!("in item {at}"))
        }),
        _ if new == old => Ok(()),
        _ => bail!("{old} has become {new}"),
    }
}

/// Compares what a node shows with what the release has shown on it.
fn ensure_whole(hosts: &Hosts, node: &str, stored: &Stored) -> Result<()> {
    let get = |view: &str| hosts.json(node, &format!("redirector get {view} -o json"));
    let printed = |view: &str| stored.json(&format!("printed/{view}.json"));

    let config = hosts.run(node, "redirector get config")?;
    ensure!(config == stored.text("printed/config.toml")?, "{config}");
    for revision in printed("history")?.as_array().context("no history")? {
        let version = &revision["version"];
        let config = hosts.run(node, &format!("redirector get config --version {version}"))?;
        ensure!(config == stored.text(&format!("printed/version-{version}.toml"))?, "version {version}: {config}");
    }
    for view in ["history", "events"] {
        ensure_contains(&get(view)?, &printed(view)?).context(view)?;
    }
    ensure_contains(&hosts.json(node, "api managed")?["bundles"], &printed("managed")?["bundles"])?;

    for (view, fields) in LASTING_FIELDS {
        let lasting = |list: Value| -> Vec<Vec<Value>> {
            let items = list.as_array().into_iter().flatten();
            items.map(|item| fields.iter().map(|field| item[field].clone()).collect()).collect()
        };
        let found = lasting(get(view)?);
        ensure!(found == lasting(printed(view)?), "{view}: {found:?}");
    }

    let observed_ms = |availability: Value| {
        let day = &availability["services"][0]["day"];
        day["up_ms"].as_u64().zip(day["down_ms"].as_u64()).map(|(up, down)| up + down).context("no availability")
    };
    let found = observed_ms(get("availability --date 2020-01-01")?)?;
    ensure!(found >= observed_ms(printed("availability")?)?, "only {found} ms of that day are known");
    Ok(())
}

/// A node that rejects its data repairs it from its peers, or starts over. It would soon look whole too.
fn ensure_no_damage(hosts: &Hosts, node: &str) -> Result<()> {
    let events = hosts.json(node, "redirector get events -o json")?;
    for event in events.as_array().context("no events")? {
        let is_new = event["at_ms"].as_i64().is_none_or(|at_ms| at_ms >= hosts::DAY_AFTER * 1000);
        ensure!(event["kind"].is_string() && !(is_new && event["kind"] == "damage"), "{node}: {event}");
    }
    let set_aside = hosts.run(node, &format!("find {DATA} -name '*damaged*' -o -name set-aside"))?;
    ensure!(set_aside.is_empty(), "{node} has {set_aside}");
    Ok(())
}

/// Checks that a command refuses a file of format 2, and changes no stored file.
fn ensure_refused(hosts: &Hosts, command: &str) -> Result<()> {
    let digests = || hosts.run("lb1", &format!("find {DATA} /etc/redirector -type f -exec sha256sum {{}} + | sort"));
    let before = digests()?;
    let refusal = hosts.refusal("lb1", command)?;
    ensure!(refusal.contains("format 2") && !refusal.contains("damaged"), "{refusal}");
    ensure!(digests()? == before, "`{command}` has changed files");
    Ok(())
}

#[test]
fn single_node_opens_its_data_and_restores_a_backup() -> Result<()> {
    let hosts = Hosts::boot("stored1", 1)?;
    with_logs(&hosts.lab, single_node_opens(&hosts).and_then(|()| backup_is_restored(&hosts)))
}

fn single_node_opens(hosts: &Hosts) -> Result<()> {
    let stored = Stored::unpack("single")?;
    hosts.install("lb1", &stored.path("lb1"))?;
    hosts.run("lb1", &format!(r#"sed -i 's/"format":1/"format":2/' {DATA}/committed.json"#))?;
    for command in ["redirector run", "redirector init", "redirector get history"] {
        ensure_refused(hosts, command)?;
    }

    hosts.install("lb1", &stored.path("lb1"))?;
    hosts.start("lb1", "redirector")?;
    hosts.wait_for("lb1", "redirector status")?;
    ensure_whole(hosts, "lb1", &stored)?;
    hosts.wait_for_servers("192.0.2.10", &["b1", "b2"])?;
    // The key selects the backend of each flow.
    hosts.run("lb1", &format!("cmp {DATA}/key {}{DATA}/key", stored.path("lb1").display()))?;
    hosts.run("lb1", "redirector rollback 1 | grep 'version 5 is applied'")?;
    ensure_no_damage(hosts, "lb1")?;

    let description = hosts.json("lb1", "api openapi.json")?;
    for (method, path) in ROUTES.lines().filter_map(|line| line.split_once(' ')) {
        ensure!(description["paths"][path][method.to_lowercase()].is_object(), "there is no {method} {path}");
    }
    hosts.run("lb1", "for path in '' healthz readyz; do curl -fsS http://127.0.0.1:4202/$path; done")?;
    hosts.stop("lb1", "redirector")
}

fn backup_is_restored(hosts: &Hosts) -> Result<()> {
    let stored = Stored::unpack("cluster")?;
    let backup = stored.path("backup.json").display().to_string();
    hosts.run("lb1", "redirector unload --forget; rm -f /etc/redirector/*.toml")?;
    hosts.run("lb1", &format!(r#"sed 's/"format": 1/"format": 2/' {backup} > newer.json"#))?;
    ensure_refused(hosts, "redirector init --from newer.json")?;

    // Forwarding does not depend on the outage log, so the agent starts beside one that it cannot read.
    hosts.run("lb1", &format!("echo '2 newer' > {DATA}/availability.json"))?;
    // Without systemd, `init` asks for the agent, and creates the cluster when it is run again.
    let init = format!("redirector init --from {backup}");
    hosts.run("lb1", &init)?;
    hosts.start("lb1", "redirector")?;
    hosts.wait_for("lb1", "api version")?;
    hosts.run("lb1", &init)?;
    hosts.wait_for("lb1", "redirector get backends proxy | grep 192.0.2.22")?;
    hosts.wait_for_servers("192.0.2.10", &["b1", "b2"])?;
    let services = hosts.run("lb1", "redirector get services")?;
    ensure!(["database", "notes", "proxy", "web"].iter().all(|name| services.contains(name)), "{services}");

    hosts.stop("lb1", "redirector")?;
    hosts.run("lb1", &format!("grep -x '2 newer' {DATA}/availability.json"))?;
    let log = fs::read_to_string(hosts.lab.directory().join("n1-agent.log"))?;
    ensure!(log.contains("availability.json was written in format 2"), "{log}");
    Ok(())
}

#[test]
fn cluster_opens_its_data_and_keeps_it_through_the_steps_of_the_changelog() -> Result<()> {
    let stored = Stored::unpack("cluster")?;
    let hosts = Hosts::boot("stored3", 3)?;
    let live = || {
        for node in NODES {
            hosts.install(node, &stored.path(node))?;
            hosts.start(node, "redirector")?;
        }
        ["lb2", "lb3"].into_iter().try_for_each(|node| hosts.start(node, "redirector-supervise@notes"))?;
        ensure_cluster_is_whole(&hosts, &stored)?;
        ensure_metrics_exist(&hosts)?;

        type_changelog(&hosts)?;
        ensure_cluster_is_whole(&hosts, &stored)?;
        let backup = hosts.json("lb1", "cat before-upgrade.json")?;
        for field in ["cluster", "version", "members", "text"] {
            ensure!(backup["backup"][field] == stored.json("backup.json")?["backup"][field], "{field} of {backup}");
        }
        hosts.run("lb1", "redirector set backend web/web1 weight=2").map(drop)
    };
    with_logs(&hosts.lab, live())
}

fn ensure_cluster_is_whole(hosts: &Hosts, stored: &Stored) -> Result<()> {
    // Its status is never well, since no controller runs.
    hosts.wait_for("lb2", "redirector status | grep ', redundant'")?;
    hosts.wait_for("lb2", "redirector status | grep '3 alive (lb1, lb2, lb3)'")?;
    hosts.wait_for("lb2", "redirector status | grep 'notes:.* active' | grep standby")?;
    ensure_whole(hosts, "lb2", stored)?;

    hosts.wait_for_servers("192.0.2.10", &["b1", "b2"])?;
    hosts.wait_for_servers("192.0.2.11", &["b1", "b2"])?;
    hosts.wait_for_servers("192.0.2.11:81", &["b1"])?;
    hosts.wait_for_servers("192.0.2.14", &["b1"])?;

    let files = "seq 30000 | cmp - numbers; test $(stat -c %a numbers) = 640; test -L link; test $(cat link) = first";
    for node in ["lb2", "lb3"] {
        hosts.run(node, &format!("cd /run/notes; {files}"))?;
    }
    let group = &hosts.json("lb2", "redirector get groups -o json")?[0];
    ensure!(group["token"].as_u64() > stored.json("printed/groups.json")?[0]["token"].as_u64(), "{group}");
    ensure!((0..2).all(|at| group["instances"][at]["repairs"] == 0), "{group}");
    NODES.into_iter().try_for_each(|node| ensure_no_damage(hosts, node))
}

fn ensure_metrics_exist(hosts: &Hosts) -> Result<()> {
    let mut missing: Vec<&str> = METRICS.lines().collect();
    // Some appear only after a periodic measurement.
    let waited = wait_at_most(4 * WAIT_TIMEOUT, "all metrics exist", || {
        let scrape = hosts.run("lb2", "curl -fsS http://127.0.0.1:4202/metrics")?;
        let names: Vec<&str> = scrape.lines().filter_map(|line| line.split([' ', '{']).next()).collect();
        missing.retain(|name| !names.contains(name));
        Ok(missing.is_empty())
    });
    waited.with_context(|| format!("there are no metrics {missing:?}"))
}

/// Types the steps for an upgrade to another protocol.
fn type_changelog(hosts: &Hosts) -> Result<()> {
    let section = CHANGELOG.split("\n### ").find(|section| section.starts_with("Upgrade to another protocol"));
    for block in section.context("the changelog has no steps")?.split("```sh\n# on ").skip(1) {
        let mut lines = block.lines().take_while(|line| *line != "```");
        let names = lines.next().context("a block names no host")?;
        let lines: Vec<&str> = lines.collect();
        for host in names.split(", ") {
            lines.iter().try_for_each(|line| type_line(hosts, host, line))?;
        }
    }
    Ok(())
}

fn type_line(hosts: &Hosts, host: &str, line: &str) -> Result<()> {
    match line.split(' ').collect::<Vec<_>>()[..] {
        ["systemctl", "stop", unit] => hosts.stop(host, unit),
        ["systemctl", "start", unit] => hosts.start(host, unit),
        // The new program is the same, but must not adopt the maps: those that are left get another layout's name.
        ["apt", "install", _] => hosts
            .run(host, "for pins in /sys/fs/bpf/redirector/v*; do [ ! -e $pins ] || mv $pins ${pins}0; done")
            .map(drop),
        _ => hosts.run(host, line).map(drop),
    }
}
