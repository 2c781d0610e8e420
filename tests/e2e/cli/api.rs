//! The API, as curl sees it.

use std::fs;
use std::fs::Permissions;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, bail, ensure};
use lab::testbed::{Config, Topology, binary, vip4};
use lab::traffic::{HTTP_PORT, fetch};
use redirector::api::view::{Backend, Event, FlowPage, Node, Revision, Service};
use redirector::api::{Changed, Configuration, Problem, Version};
use redirector_config::ConfigVersion;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::harness::{Cluster, REPLY_TIMEOUT, output_text, wait_until};

/// The id of the group `redirector`, as the agent sees it.
const GROUP: u32 = 61_234;
const NOBODY: u32 = 65_534;

/// Paths below `/v1` that need no parameter, and that a node without peers serves.
const VIEWS: [&str; 16] = [
    "nodes",
    "services",
    "backends",
    "canaries",
    "drains",
    "paths",
    "owners",
    "vips",
    "health",
    "breakers",
    "stats",
    "flows",
    "events",
    "failovers",
    "incidents",
    "availability",
];

/// Runs curl as root, or as nobody in a group.
struct Curl {
    socket: PathBuf,
    group: Option<u32>,
}

impl Curl {
    fn of(cluster: &Cluster, group: Option<u32>) -> Self {
        Self { socket: cluster.lab.directory().join("n1/run/n1.sock"), group }
    }

    fn command(&self, path: &str) -> Command {
        let mut curl = Command::new("curl");
        curl.args(["-sSN", "--max-time", "120", "--unix-socket"])
            .arg(&self.socket)
            .arg(format!("http://localhost{path}"));
        if let Some(group) = self.group {
            curl.uid(NOBODY).gid(group);
        }
        curl
    }

    /// Returns the body of a response that must have this status.
    fn send<T: DeserializeOwned>(&self, method: &str, path: &str, body: &str, status: u16) -> Result<T> {
        let mut curl = self.command(path);
        curl.args(["-X", method, "-w", "%{stderr}%{http_code}"]);
        if !body.is_empty() {
            curl.args(["-d", body]);
        }
        let output = curl.output().context("cannot run curl")?;
        ensure!(output.stderr == status.to_string().as_bytes(), "{method} {path} {body}: {}", output_text(&output));
        serde_json::from_slice(&output.stdout).with_context(|| format!("{path}: {}", output_text(&output)))
    }

    fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        self.send("GET", path, "", 200)
    }

    fn version(&self) -> Result<u64> {
        Ok(self.get::<Version>("/v1/version")?.version.0)
    }
}

fn set_weight(weight: u32, expect: u64) -> String {
    let edit = json!({"kind": "backend", "name": "stateful4/b1", "action": {"set": [format!("weight={weight}")]}});
    json!({"expect": expect, "edits": [edit]}).to_string()
}

#[test]
fn curl_reads_and_changes_a_node() -> Result<()> {
    let topology = Topology { nodes: 1, backends: 2, ..Topology::for_test("api") };
    let cluster = Cluster::without_agents(&topology, Config::standard(&topology))?;
    start_agent_with_group(&cluster)?;
    group_reads_without_root_and_changes_nothing(&cluster)?;

    let curl = Curl::of(&cluster, None);
    views_are_those_of_the_commands(&cluster, &curl)?;
    flows_come_in_pages(&cluster, &curl)?;
    description_is_complete(&curl)?;
    bad_requests_change_nothing(&curl)?;
    change_needs_its_version_and_is_followed(&cluster, &curl)?;
    versions_are_listed_undone_and_confirmed(&cluster, &curl)?;
    guide_works_as_written(&cluster, &curl)
}

fn views_are_those_of_the_commands(cluster: &Cluster, curl: &Curl) -> Result<()> {
    for view in VIEWS {
        curl.get::<Value>(&format!("/v1/{view}"))?;
    }
    for view in ["services", "vips"] {
        let printed: Value = serde_json::from_str(&cluster.run_ok("n1", &["get", view, "-o", "json"])?)?;
        ensure!(curl.get::<Value>(&format!("/v1/{view}"))? == printed, "{view}");
    }
    let backends: Vec<Backend> = curl.get("/v1/backends")?;
    ensure!(backends.len() == 8 && backends.iter().all(|backend| backend.health.is_some()), "{backends:?}");
    let events: Vec<Event> = curl.get("/v1/events?last=1")?;
    ensure!(events.len() == 1, "{events:?}");
    let nodes: Vec<Node> = curl.get("/v1/nodes")?;
    ensure!(matches!(&nodes[..], [Node { is_self: true, consensus: Some(_), .. }]), "{nodes:?}");
    Ok(())
}

fn flows_come_in_pages(cluster: &Cluster, curl: &Curl) -> Result<()> {
    let target = (vip4(2), HTTP_PORT).into();
    cluster.lab.host("c1")?.run(|| (0..3).try_for_each(|_| fetch(target, "/", None, REPLY_TIMEOUT).map(drop)))??;
    let first: FlowPage = curl.get("/v1/flows?service=stateful4&limit=2")?;
    let next = first.next.context("there is no second page")?;
    let second: FlowPage = curl.get(&format!("/v1/flows?service=stateful4&limit=2&after={next}"))?;
    ensure!((first.flows.len(), second.flows.len(), second.next) == (2, 1, None), "{first:?} {second:?}");
    Ok(())
}

fn description_is_complete(curl: &Curl) -> Result<()> {
    let description: Value = curl.get("/v1/openapi.json")?;
    for view in VIEWS {
        ensure!(description["paths"][format!("/v1/{view}")]["get"]["responses"]["200"].is_object(), "{view}");
    }
    for reference in description.to_string().split("\"$ref\":\"#").skip(1) {
        let pointer = reference.split('"').next().unwrap_or_default();
        ensure!(description.pointer(pointer).is_some(), "{pointer} is not described");
    }
    Ok(())
}

fn bad_requests_change_nothing(curl: &Curl) -> Result<()> {
    let before: Configuration = curl.get("/v1/config")?;
    let misspelt = set_weight(5, 999).replace("expect", "expected");
    let unknown = set_weight(5, before.version.0).replace("b1", "b9");
    let too_soon = json!({"text": before.text, "confirm": "1ms"}).to_string();
    for (method, path, body, status, part) in [
        ("GET", "/v1/nothing", "", 404, "openapi.json"),
        ("DELETE", "/v1/config", "", 405, "DELETE"),
        ("PUT", "/v1/config", "{", 400, "cannot read"),
        ("PUT", "/v1/config", r#"{"text": "[[pool"}"#, 422, "the request"),
        ("PUT", "/v1/config", &too_soon, 400, "confirm"),
        ("PATCH", "/v1/config", &misspelt, 400, "expected"),
        ("PATCH", "/v1/config?expect=1", &unknown, 400, "query"),
        ("PATCH", "/v1/config", &unknown, 422, "b9"),
        ("PUT", "/v1/nodes/n1/drain", "", 400, "n1"),
        ("POST", "/v1/cluster/restore", "{}", 400, "backup"),
        ("GET", "/v1/flows?limit=many", "", 400, "limit"),
        ("GET", "/v1/flows?limit=10001", "", 400, "limit"),
        ("GET", "/v1/flows?state=alive", "", 400, "established"),
        ("GET", "/v1/flows?service=none", "", 404, "none"),
        ("GET", "/v1/why?protocol=tcp&client=10.0.0.1&vip=10.0.0.2:80", "", 400, "no port"),
        ("GET", "/v1/why?protocol=tcp&client=10.0.0.1:1&vip=10.0.0.2:80&dscp=64", "", 400, "0 to 63"),
        ("GET", "/v1/flows?path=4", "", 400, "rank"),
        ("GET", "/v1/availability?target=100", "", 400, "between 0 and 100"),
        ("GET", "/v1/availability?date=today", "", 400, "not a date"),
        ("PUT", "/v1/nodes/1/drain?unless_last=true", "", 422, "the last node"),
        ("POST", "/v1/nodes/1/vips", r#"{"address": "192.0.2.1"}"#, 422, "not a floating VIP"),
        ("POST", "/v1/upgrade/start", r#"{"binary": "redirector"}"#, 400, "absolute path"),
        ("POST", "/v1/upgrade/start", r#"{"timeout": "2h"}"#, 400, "`timeout` is"),
    ] {
        let problem: Problem = curl.send(method, path, body, status)?;
        ensure!(problem.status == status && problem.error.contains(part), "{method} {path}: {problem:?}");
    }
    let after: Configuration = curl.get("/v1/config")?;
    ensure!((after.version, after.text) == (before.version, before.text));
    Ok(())
}

fn change_needs_its_version_and_is_followed(cluster: &Cluster, curl: &Curl) -> Result<()> {
    let command = cluster.lab.redirector("n1", &["get", "events", "--follow"])?;
    let by_command = cluster.lab.spawn("n1", "events", command)?;
    let mut command = cluster.lab.host("n1")?.command("curl");
    command.args(curl.command("/v1/events?follow=true").get_args());
    let followers = [by_command, cluster.lab.spawn("n1", "curl", command)?];
    wait_until("the stored events are shown", || Ok(followers.iter().all(|one| !one.log_tail().trim().is_empty())))?;
    let version = curl.version()?;
    let changed: Changed = curl.send("PATCH", "/v1/config", &set_weight(7, version), 200)?;
    ensure!(changed.version.0 == version + 1 && changed.changes.len() == 1, "{changed:?}");
    let late: Problem = curl.send("PATCH", "/v1/config", &set_weight(8, version), 409)?;
    ensure!(late.present == Some(ConfigVersion(version + 1)) && curl.version()? == version + 1, "{late:?}");
    wait_until("the change is shown", || Ok(followers.iter().all(|one| one.log_tail().contains("6 -> 7"))))
}

fn versions_are_listed_undone_and_confirmed(cluster: &Cluster, curl: &Curl) -> Result<()> {
    let present: Configuration = curl.get("/v1/config")?;
    let history: Vec<Revision> = curl.get("/v1/config/history")?;
    let printed: Vec<Revision> = serde_json::from_str(&cluster.run_ok("n1", &["get", "history", "-o", "json"])?)?;
    let [.., before, last] = &history[..] else { bail!("{history:?}") };
    ensure!(history == printed && last.version == present.version && last.summary.contains("b1"), "{history:?}");
    let earlier: Configuration = curl.get(&format!("/v1/config/history/{}", before.version))?;
    curl.send::<Problem>("GET", "/v1/config/history/999", "", 404)?;

    let expect = |version| json!({"expect": version}).to_string();
    curl.send::<Problem>("POST", "/v1/config/rollback", &expect(before.version), 409)?;
    curl.send::<Changed>("POST", "/v1/config/rollback", &expect(present.version), 200)?;
    ensure!(earlier.text != present.text && curl.get::<Configuration>("/v1/config")?.text == earlier.text);

    curl.send::<Problem>("POST", "/v1/config/confirm", "{}", 422)?;
    let unconfirmed = json!({"text": present.text, "confirm": "10m"}).to_string();
    let applied: Changed = curl.send("PUT", "/v1/config", &unconfirmed, 200)?;
    curl.send::<Problem>("POST", "/v1/config/confirm", &expect(present.version), 409)?;
    let confirmed: Changed = curl.send("POST", "/v1/config/confirm", &expect(applied.version), 200)?;
    ensure!(confirmed.version == applied.version.next(), "{confirmed:?}");
    curl.send::<Problem>("POST", "/v1/config/confirm", "{}", 422).map(drop)
}

fn guide_works_as_written(cluster: &Cluster, curl: &Curl) -> Result<()> {
    let blocks = include_str!("../../../redirector/docs/api.md").split("```sh\n").skip(1);
    let script: String = blocks.filter_map(|block| block.split("```").next()).collect();
    let script =
        script.replace("/run/redirector/n1.sock", &curl.socket.to_string_lossy()).replace("web/", "stateful4/");
    let version = curl.version()?;
    let output = Command::new("sh").args(["-ec", &script]).current_dir(cluster.lab.directory()).output()?;
    ensure!(output.status.success() && curl.version()? == version + 1, "{}", output_text(&output));
    Ok(())
}

fn group_reads_without_root_and_changes_nothing(cluster: &Cluster) -> Result<()> {
    let [root, member, stranger] = [None, Some(GROUP), Some(NOBODY)].map(|group| Curl::of(cluster, group));
    wait_until("a change is possible", || {
        Ok(root
            .version()
            .and_then(|version| root.send::<Changed>("PATCH", "/v1/config", &set_weight(6, version), 200))
            .is_ok())
    })?;
    let refused = stranger.command("/v1/version").output()?;
    ensure!(refused.status.code() == Some(7), "a stranger can connect: {}", output_text(&refused));
    for view in VIEWS {
        member.get::<Value>(&format!("/v1/{view}"))?;
    }
    member_has_no_secrets_and_no_changes(&root, &member)?;
    commands_work_for_a_member(cluster, &member)?;
    members_cannot_lock_root_out(&root, &member)
}

/// Starts the agent in a mount namespace whose `/etc/group` has the group.
fn start_agent_with_group(cluster: &Cluster) -> Result<()> {
    let groups = cluster.lab.write_file("group", &format!("redirector:x:{GROUP}:\n"))?;
    let above = cluster.lab.directory().join("n1");
    fs::create_dir_all(&above)?;
    fs::set_permissions(above, Permissions::from_mode(0o755))?;
    let mut command = cluster.lab.host("n1")?.command("unshare");
    command.args(["--mount", "sh", "-c", r#"mount --bind "$0" /etc/group && exec "$1" run --config "$2""#]);
    command.arg(groups).arg(binary()?).arg(cluster.lab.config_file("n1"));
    cluster.lab.spawn("n1", "agent", command).map(drop)
}

fn member_has_no_secrets_and_no_changes(root: &Curl, member: &Curl) -> Result<()> {
    let version = root.version()?;
    let description: Value = member.get("/v1/openapi.json")?;
    let mut restricted = ["/internal/status/configuration", "/v1/config", "/v1/cluster/backup"]
        .into_iter()
        .map(|path| ("GET".to_owned(), path.to_owned()))
        .collect::<Vec<_>>();
    for (path, operations) in description["paths"].as_object().context("no paths")? {
        let changes = operations.as_object().context("no methods")?.keys().filter(|method| *method != "get");
        restricted.extend(changes.map(|method| (method.to_uppercase(), path.replace("{id}", "1"))));
    }
    ensure!(restricted.len() > 10, "{restricted:?}");
    for (method, path) in restricted {
        member.send::<Problem>(&method, &path, &set_weight(9, version), 403)?;
    }
    ensure!(member.version()? == version);
    let events = |curl: &Curl| curl.get::<Vec<Event>>("/v1/events").map(|events| format!("{events:?}"));
    wait_until("the change is logged", || Ok(events(root)?.contains("weight")))?;
    let events = events(member)?;
    ensure!(events.contains("asked for") && !events.contains("weight"), "{events}");
    Ok(())
}

fn commands_work_for_a_member(cluster: &Cluster, member: &Curl) -> Result<()> {
    let program = cluster.lab.directory().join("redirector");
    fs::copy(binary()?, &program)?;
    let run_dir = member.socket.parent().context("no directory")?;
    let data_dir = run_dir.with_file_name("data");
    let settings = format!("[node]\nname = \"n1\"\nrun_dir = {run_dir:?}\ndata_dir = {data_dir:?}\n");
    let file = cluster.lab.write_file("member.toml", &settings)?;
    let command = |line: &str, group| {
        let mut command = Command::new(&program);
        command.args(line.split(' ')).arg("--config").arg(&file).uid(NOBODY).gid(group);
        command
    };
    let views = [
        "nodes",
        "backends",
        "backends -o wide",
        "vips",
        "health",
        "stats",
        "flows",
        "events --last 3",
        "incidents",
        "availability",
    ];
    let why = format!("why tcp 10.0.0.1:1234 {}:{HTTP_PORT}", vip4(2));
    for line in views.map(|view| format!("get {view}")).into_iter().chain([why, "status".to_owned()]) {
        let output = command(&line, GROUP).output()?;
        ensure!(output.status.success() && !output.stdout.is_empty(), "{line}: {}", output_text(&output));
    }
    let services: Vec<Service> = serde_json::from_slice(&command("get services -o json", GROUP).output()?.stdout)?;
    ensure!(services.len() == 4, "{services:?}");
    for (line, group) in [("set backend stateful4/b1 weight=2", GROUP), ("get config", GROUP), ("get nodes", NOBODY)] {
        let output = command(line, group).output()?;
        ensure!(!output.status.success() && output_text(&output).contains("needs root"), "{line}: {output:?}");
    }
    let mut follower = command("get events --follow", GROUP).stdout(Stdio::piped()).spawn()?;
    let first = BufReader::new(follower.stdout.take().context("no pipe")?).lines().next();
    follower.kill()?;
    follower.wait()?;
    ensure!(first.context("no event is shown")??.starts_with("20"));
    Ok(())
}

fn members_cannot_lock_root_out(root: &Curl, member: &Curl) -> Result<()> {
    // Credentials belong to a thread, and the kernel records them when it connects.
    let connect = || -> Result<Vec<UnixStream>> {
        rustix::thread::set_thread_gid(rustix::thread::Gid::from_raw(GROUP))?;
        rustix::thread::set_thread_uid(rustix::thread::Uid::from_raw(NOBODY))?;
        let mut followers = Vec::new();
        // An earlier client may still have its place, so only admitted followers count.
        wait_until("all places are taken", || {
            while followers.len() < 64 {
                let mut stream = UnixStream::connect(&member.socket)?;
                stream.set_read_timeout(Some(crate::harness::WAIT_TIMEOUT))?;
                stream.write_all(b"GET /v1/events?follow=true&last=0 HTTP/1.1\r\nHost: localhost\r\n\r\n")?;
                let mut status = String::new();
                BufReader::new(&stream).read_line(&mut status)?;
                if !status.starts_with("HTTP/1.1 200") {
                    return Ok(false);
                }
                followers.push(stream);
            }
            Ok(true)
        })?;
        Ok(followers)
    };
    let followers =
        std::thread::scope(|scope| scope.spawn(connect).join()).ok().context("the thread has panicked")??;
    member.send::<Problem>("GET", "/v1/version", "", 429)?;
    root.version()?;
    drop(followers);
    wait_until("the places are free again", || Ok(member.version().is_ok()))
}
