//! A rolling deployment by the playbook of the guide, and the commands that such scripts use.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Config, Role, Topology, binary};
use serde_json::{Value, json};
use xtask::step;

use crate::harness::backends::wait_until_checked;
use crate::harness::clients::Requests;
use crate::harness::{Cluster, WAIT_TIMEOUT, output_text, wait_at_most};

const SERVERS: [&str; 3] = ["b1", "b2", "b3"];

/// How long a server's ports are closed when it restarts.
const RESTART_TIME: Duration = Duration::from_secs(1);

/// Stands in for `systemctl restart nginx`. The test restarts the server, and then removes the file.
const RESTART: &str = r#"file="$(dirname "$0")/$SERVER.restarts"
touch "$file"
for _ in $(seq 600); do [ -e "$file" ] || exit 0; sleep 0.1; done
exit 1"#;

#[test]
fn rolling_deployment_by_ansible_fails_no_request() -> Result<()> {
    let topology = Topology { nodes: 3, backends: 3, ..Topology::for_test("deploy") };
    let mut config = Config::standard(&topology);
    config.service.iter_mut().for_each(|service| service.stateful = true);
    config.pool.iter_mut().for_each(|pool| pool.mode = "l2".into());
    let mut cluster = Cluster::up(&topology, config)?;
    wait_until_checked(&cluster)?;
    idle_server_drains_at_once_in_all_its_pools(&cluster)?;
    commands_say_whether_they_have_changed_anything(&cluster)?;

    let requests = Requests::start(&cluster)?;
    // A file that sets the states itself would end the drains.
    let file = format!("{}.applied", cluster.file("n2"));
    fs::write(&file, fs::read_to_string(cluster.file("n2"))?.replace("state = \"active\"\n", ""))?;
    let apply = cluster.lab.redirector("n2", &["apply", &file, "-o", "json"])?;
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        let applying = scope.spawn(|| apply_periodically(apply, &is_over));
        let deployed = deploy(&mut cluster);
        is_over.store(true, Ordering::Relaxed);
        deployed.and(applying.join().ok().context("the thread of `apply` panicked")?)
    })?;
    let incidents = output_text(&cluster.run("n1", &["get", "incidents"])?);
    ensure!(!incidents.contains("backend"), "a drained server may stop: {incidents}");
    requests.ensure_served_by(&SERVERS)
}

/// Runs a command as a script does. Returns its exit status and its outcome.
fn script(cluster: &Cluster, line: &str) -> Result<(Option<i32>, Value)> {
    let output = cluster.run("n1", &line.split(' ').chain(["-o", "json"]).collect::<Vec<_>>())?;
    let outcome =
        serde_json::from_slice(&output.stdout).with_context(|| format!("{line}: {}", output_text(&output)))?;
    Ok((output.status.code(), outcome))
}

fn idle_server_drains_at_once_in_all_its_pools(cluster: &Cluster) -> Result<()> {
    let started = Instant::now();
    let (status, outcome) = script(cluster, "drain b1")?;
    let time = started.elapsed();
    println!("the drain took {time:?}");
    let all = json!(["stateful4/b1", "stateful6/b1", "stateless4/b1", "stateless6/b1"]);
    ensure!(status == Some(0) && outcome["changed"] == true && outcome["backends"] == all, "{outcome}");
    // A count that is not exact must last for 5 s.
    ensure!(time < Duration::from_secs(4), "the drain took {time:?}");

    let (status, outcome) = script(cluster, &format!("undrain {} stateful6/b1 stateless6/b1", Role::Backend(1).v4()))?;
    ensure!(status == Some(0) && outcome["backends"] == all, "{outcome}");
    Ok(())
}

fn commands_say_whether_they_have_changed_anything(cluster: &Cluster) -> Result<()> {
    let dry_run = format!("apply {} --dry-run --exit-code", cluster.file("n1"));
    for (line, status, changed) in [
        (dry_run.as_str(), 0, false),
        ("add vip 10.77.100.99 advertise=none", 0, true),
        ("add vip 10.77.100.99 advertise=none", 0, false),
        ("add vip 10.77.100.99 advertise=arp", 1, false),
        (dry_run.as_str(), 6, false),
        ("remove vip 10.77.100.99", 0, true),
        ("remove vip 10.77.100.99", 0, false),
        ("remove member n9", 0, false),
        ("undrain b1 n2", 0, false),
        ("drain b1 b9", 1, false),
    ] {
        let (code, outcome) = script(cluster, line)?;
        let is_right = code == Some(status) && outcome["changed"] == changed;
        ensure!(is_right && outcome["error"].is_string() == (status == 1), "{line}: {code:?}, {outcome}");
    }
    Ok(())
}

/// Applies the file, as configuration management does. It must never undo a drain.
fn apply_periodically(mut apply: Command, is_over: &AtomicBool) -> Result<()> {
    while !is_over.load(Ordering::Relaxed) {
        let outcome: Value = serde_json::from_str(&step::read(&mut apply)?)?;
        ensure!(outcome["changed"] == false, "{outcome}");
        thread::sleep(Duration::from_millis(500));
    }
    Ok(())
}

/// Runs the playbook, and restarts the servers when it asks for that.
fn deploy(cluster: &mut Cluster) -> Result<()> {
    let directory = cluster.lab.directory().join("ansible");
    let ansible = cluster.lab.spawn("c1", "ansible", ansible(cluster, &directory)?)?;
    for server in SERVERS {
        let request = directory.join(format!("{server}.restarts"));
        wait_at_most(2 * WAIT_TIMEOUT, &format!("{server} is drained"), || Ok(request.exists() || !ansible.alive()))?;
        ensure!(request.exists(), "the playbook has ended too early:\n{}", cluster.log("c1-ansible")?);
        cluster.lab.stop_server(server);
        thread::sleep(RESTART_TIME);
        cluster.lab.serve()?;
        fs::remove_file(request)?;
    }
    wait_at_most(2 * WAIT_TIMEOUT, "the playbook ends", || Ok(!ansible.alive()))?;
    let log = cluster.log("c1-ansible")?;
    let has_succeeded = |line: &&str| line.contains(" changed=3 ") && line.contains(" failed=0 ");
    ensure!(log.lines().filter(has_succeeded).count() == SERVERS.len(), "{log}");
    Ok(())
}

/// Returns the command that runs the playbook. The lab's hosts have no SSH, so all tasks run on the client.
fn ansible(cluster: &Cluster, directory: &Path) -> Result<Command> {
    fs::create_dir(directory)?;
    let redirector = format!("exec '{}' \"$@\" --config '{}'", binary()?.display(), cluster.file("n1"));
    write_script(directory.join("redirector"), &redirector)?;
    write_script(directory.join("systemctl"), RESTART)?;
    let playbook = fs::read_to_string(step::workspace().join("redirector/packaging/ansible/deploy.yml"))?;
    let guide = fs::read_to_string(step::workspace().join("redirector/docs/backends.md"))?;
    ensure!(
        playbook.split_once("\n\n").is_some_and(|(_, play)| guide.contains(play)),
        "the guide has another playbook"
    );
    fs::write(directory.join("deploy.yml"), playbook + "  environment:\n    SERVER: '{{ inventory_hostname }}'\n")?;
    let local = "ansible_connection=local\nansible_become=false\nansible_python_interpreter=python3";
    let inventory = format!("[nodes]\nn1\n[backends]\n{}\n[all:vars]\n{local}\n", SERVERS.join("\n"));
    fs::write(directory.join("inventory.ini"), inventory)?;

    let mut ansible = cluster.lab.client().command("ansible-playbook");
    ansible.args(["--inventory", "inventory.ini", "deploy.yml"]).current_dir(directory);
    ansible.env("PATH", format!("{}:{}", directory.display(), env::var("PATH")?));
    ansible.env("ANSIBLE_HOME", directory).env("ANSIBLE_PIPELINING", "true").env("LC_ALL", "C.UTF-8");
    Ok(ansible)
}

fn write_script(path: PathBuf, text: &str) -> Result<()> {
    fs::write(&path, format!("#!/bin/sh\n{text}\n"))?;
    Ok(fs::set_permissions(path, fs::Permissions::from_mode(0o755))?)
}
