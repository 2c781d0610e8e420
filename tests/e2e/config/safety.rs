//! Configurations that would harm a running cluster are refused, and old files change nothing. `apply` says where a
//! version is not applied.

use std::fs;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lab::testbed::{Config, Cut, Topology};
use redirector_config::text;

use crate::harness::consensus::have_applied_config;
use crate::harness::{Cluster, output_text, wait_until};

/// Exit status of `apply` if a committed version is not applied on all live nodes.
const NOT_APPLIED: Option<i32> = Some(3);

/// Applies a text on a node, from a file beside the node's own. Returns the exit status and the output.
fn apply(cluster: &Cluster, node: &str, text: &str) -> Result<(Option<i32>, String)> {
    let path = cluster.lab.config_file(node).with_file_name("next.toml");
    fs::write(&path, text)?;
    let output = cluster.run(node, &["apply", &path.display().to_string()])?;
    Ok((output.status.code(), output_text(&output)))
}

#[test]
fn harmful_and_old_configurations_change_nothing() -> Result<()> {
    let topology = Topology { backends: 2, ..Topology::for_test("safety") };
    let mut cluster = Cluster::up(&topology, Config::standard(&topology))?;
    let nodes = cluster.lab.nodes();
    let own_file = |node: &str| fs::read_to_string(cluster.lab.config_file(node));
    let first = own_file("n1")?;
    let second = own_file("n2")?;
    let third = own_file("n3")?;

    let vip = |address: &str| format!("{first}\n[[vip]]\naddress = \"{address}\"\nadvertise = \"none\"\n");
    let (status, output) = apply(&cluster, "n1", &vip("10.77.0.0/16"))?;
    ensure!(status == Some(1) && output.contains("covers 10.77."), "{output}");
    // Only node 2 knows that this is its own address.
    cluster.lab.host("n2")?.ip(&["address add 192.0.2.55/32 dev eth0"])?;
    let (status, output) = apply(&cluster, "n1", &vip("192.0.2.55"))?;
    ensure!(status == Some(1) && output.contains("is incompatible with n2") && output.contains("eth0"), "{output}");
    let passed = vip("192.0.2.1") + "default_action = \"pass\"\n";
    let (status, output) = apply(&cluster, "n1", &passed)?;
    ensure!(status == Some(1) && output.contains("ip address add 192.0.2.1 dev lo"), "{output}");
    let probe = "[pool.probe]\nkind = \"command\"\ncommand = [\"/bin/true\"]\n[[pool.backend]]";
    let (status, output) = apply(&cluster, "n1", &first.replacen("[[pool.backend]]", probe, 1))?;
    ensure!(status == Some(1) && output.contains("check_commands"), "{output}");

    // Another program gives a node an address that a VIP covers. The node's kernel gets its packets from then on.
    let client = cluster.lab.client();
    let reaches_kernel = |address: [u8; 4]| -> Result<bool> {
        let connect = || TcpStream::connect_timeout(&SocketAddr::from((address, 9)), Duration::from_millis(500));
        Ok(client.run(connect)?.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused))
    };
    ensure!(apply(&cluster, "n1", &vip("198.51.100.0/28"))?.0 == Some(0), "the VIP is refused");
    cluster.lab.steer("198.51.100.0/28", &["n1"])?;
    cluster.lab.host("n1")?.ip(&["address add 198.51.100.5/32 dev eth0"])?;
    wait_until("the node's kernel answers at its new address", || reaches_kernel([198, 51, 100, 5]))?;
    ensure!(!reaches_kernel([198, 51, 100, 6])?, "the kernel got a packet to the VIP");
    cluster.lab.host("n1")?.ip(&["address del 198.51.100.5/32 dev eth0"])?;

    // Node 1 changes a timeout. The files of the other nodes are older now.
    cluster.config.flow_timeouts.insert("udp".into(), "47s".into());
    cluster.lab.configure(&cluster.config)?;
    fs::write(cluster.lab.config_file("n2"), &second)?;
    fs::write(cluster.lab.config_file("n3"), format!("{third}\n# A comment.\n"))?;
    let file = cluster.lab.config_file("n1").display().to_string();
    let output = cluster.run_ok("n1", &["apply", &file])?;
    ensure!(output.contains("applied on all live nodes"), "{output}");
    let agent = cluster.lab.process("n2-agent")?;
    agent.signal(libc::SIGHUP);
    wait_until("n2 has compared its file", || Ok(agent.log_tail().contains("has no new edit")))?;
    cluster.lab.kill_agent("n3")?;
    cluster.lab.start_agent("n3")?;
    cluster.lab.wait_until_healthy()?;
    // Now all files are what node 1 has applied.
    cluster.lab.configure(&cluster.config)?;
    ensure!(have_applied_config(&cluster, &nodes)?, "an old file has changed the configuration");

    small_changes_are_versions(&cluster)?;

    for node in &nodes {
        for file in fs::read_dir(cluster.lab.config_file(node).with_file_name("data"))? {
            let file = file?;
            let mode = file.metadata()?.permissions().mode();
            ensure!(!file.metadata()?.is_file() || mode & 0o077 == 0, "{:?} has mode {mode:o}", file.path());
        }
    }
    Ok(())
}

/// Changes a weight on one node, and returns to the version before on another one.
fn small_changes_are_versions(cluster: &Cluster) -> Result<()> {
    let config = |node: &str| cluster.run_ok(node, &["get", "config"]);
    let before = config("n2")?;
    ensure!(before.contains("[[pool]]") && !before.contains("key"), "{before}");
    let pool = &cluster.config.pool[0];
    let backend = format!("{}/{}", pool.name, pool.backend[0].name);
    let output = cluster.run_ok("n1", &["set", "backend", &backend, "weight=3"])?;
    ensure!(output.contains(&format!("~ backend {backend}: weight 1 -> 3")), "{output}");
    ensure!(config("n3")?.contains("weight = 3"), "n3 does not use the new weight");
    let rejected = cluster.run_err("n1", &["set", "backend", &backend, "weight=0"])?;
    ensure!(rejected.contains("must not be 0"), "{rejected}");
    let version = &version_of(&before)?.to_string();
    let history = cluster.run_ok("n2", &["get", "history"])?;
    ensure!(history.contains(&format!("{backend}: weight 1 -> 3")) && history.contains(" on n1 "), "{history}");
    let next = (version.parse::<u64>()? + 1).to_string();
    let to_come = cluster.run_ok("n2", &["rollback", version, "--dry-run"])?;
    let changed = cluster.run_ok("n2", &["get", "history", version, &next])?;
    ensure!(to_come.contains("weight 3 -> 1") && changed.contains("weight 1 -> 3"), "{to_come}\n{changed}");
    cluster.run_ok("n2", &["rollback", version])?;
    let (_, before) = before.split_once('\n').context("the text")?;
    ensure!(config("n3")?.ends_with(before), "the old version is not applied");
    Ok(())
}

/// A change that nobody confirms is undone: by the leader, and without a quorum by each node alone.
#[test]
fn unconfirmed_version_is_undone() -> Result<()> {
    let topology = Topology { backends: 2, ..Topology::for_test("confirm") };
    let mut cluster = Cluster::up(&topology, Config::standard(&topology))?;
    let change = |cluster: &mut Cluster, seconds: u32| -> Result<()> {
        cluster.config.flow_timeouts.insert("udp".into(), format!("{seconds}s"));
        cluster.lab.configure(&cluster.config)?;
        let file = cluster.lab.config_file("n1").display().to_string();
        cluster.run_ok("n1", &["apply", &file, "--revert-after", "5s"]).map(drop)
    };
    change(&mut cluster, 41)?;
    // The deadline would undo this change too.
    let rejected = change(&mut cluster, 42).unwrap_err().to_string();
    ensure!(rejected.contains("awaits its confirmation"), "{rejected}");
    let nodes = cluster.run_ok("n3", &["get", "nodes"])?;
    ensure!(nodes.contains("s: `redirector apply --confirm` keeps it"), "{nodes}");
    cluster.run_ok("n2", &["apply", "--confirm"])?;
    change(&mut cluster, 42)?;
    cluster.run_ok("n2", &["apply", "--confirm"])?;
    let timeout_on = |node: &str| -> Result<Option<String>> {
        let text = cluster.run_ok(node, &["get", "config"])?;
        Ok(text.lines().find(|line| line.starts_with("udp =")).map(str::to_owned))
    };
    let is = |node: &str, seconds: u32| Ok(timeout_on(node)?.is_some_and(|line| line.contains(&format!("{seconds}s"))));
    ensure!(is("n3", 42)?, "the confirmed version is not applied");
    // The confirmation has created a version without changes.
    cluster.run_ok("n2", &["rollback"])?;
    ensure!(is("n3", 41)?, "the confirmed change is still applied");
    cluster.run_ok("n1", &["rollback"])?;
    ensure!(is("n3", 42)?, "the version before the rollback is not applied");

    let change = |seconds: u32| -> Result<()> {
        let text = cluster.run_ok("n1", &["get", "config"])?.replace("udp = \"42s\"", &format!("udp = \"{seconds}s\""));
        let path = cluster.lab.config_file("n1").with_file_name("next.toml");
        fs::write(&path, text)?;
        cluster.run_ok("n1", &["apply", &path.display().to_string(), "--revert-after", "5s"]).map(drop)
    };
    change(43)?;
    ensure!(is("n2", 43)?, "the unconfirmed version is not applied");
    wait_until("the leader undoes the version", || Ok(is("n2", 42)? && is("n3", 42)?))?;
    let rejected = cluster.run_err("n2", &["rollback"])?;
    ensure!(rejected.contains("is no longer the running version") && is("n2", 42)?, "{rejected}");
    // The same content again is a version too.
    change(42)?;
    cluster.run_ok("n2", &["apply", "--confirm"])?;
    let rejected = cluster.run_err("n2", &["rollback"])?;
    ensure!(rejected.contains("is no longer the running version") && is("n2", 42)?, "{rejected}");
    change(42)?;
    cluster.run_ok("n2", &["rollback"])?;
    ensure!(is("n2", 42)?, "rollback has changed the content");

    change(44)?;
    cluster.lab.partition(&["n1"], &["n2", "n3"], Cut::BothWays)?;
    wait_until("the isolated node undoes the version by itself", || is("n1", 42))?;
    cluster.lab.heal()?;
    cluster.lab.wait_until_healthy()?;
    wait_until("all nodes agree again", || Ok(is("n1", 42)? && is("n2", 42)? && is("n3", 42)?))?;

    // No node has a quorum, so each returns by itself.
    change(45)?;
    let version = || version_of(&cluster.run_ok("n1", &["get", "config"])?);
    let unconfirmed = version()?;
    cluster.lab.partition(&["n1"], &["n2", "n3"], Cut::BothWays)?;
    cluster.lab.partition(&["n2"], &["n3"], Cut::BothWays)?;
    wait_until("all isolated nodes undo the version", || Ok(is("n1", 42)? && is("n2", 42)? && is("n3", 42)?))?;
    cluster.lab.heal()?;
    cluster.lab.wait_until_healthy()?;
    wait_until("the version that they use is committed", || Ok(version()? > unconfirmed))?;
    ensure!(is("n1", 42)? && is("n2", 42)? && is("n3", 42)?, "the nodes use another version than before");
    Ok(())
}

/// Returns the version in the first line of `get config`.
fn version_of(text: &str) -> Result<u64> {
    Ok(text.split([' ', '.']).nth(2).context("the version in the first line")?.parse()?)
}

/// Two operators change the same cluster.
#[test]
fn copy_of_an_old_version_undoes_nothing() -> Result<()> {
    let topology = Topology { backends: 2, nodes: 2, ..Topology::for_test("oldcopy") };
    let cluster = Cluster::up(&topology, Config::standard(&topology))?;
    let pool = &cluster.config.pool[0];
    let backend = format!("{}/{}", pool.name, pool.backend[0].name);
    let copy = cluster.run_ok("n1", &["get", "config"])?;
    let version = version_of(&copy)?;
    cluster.run_ok("n2", &["set", "backend", &backend, "state=draining"])?;
    wait_until("n1 has the change", || Ok(version_of(&cluster.run_ok("n1", &["get", "config"])?)? > version))?;

    let file = cluster.lab.config_file("n1").with_file_name("copy.toml").display().to_string();
    fs::write(&file, copy.replace("icmp_echo = \"answer\"", "icmp_echo = \"drop\""))?;
    let output = cluster.run_err("n1", &["apply", &file])?;
    ensure!(output.contains(&format!("a copy of version {version}")) && output.contains("draining"), "{output}");
    cluster.run_ok("n1", &["apply", &file, "--expect-version", &(version + 1).to_string()])?;
    let now = cluster.run_ok("n1", &["get", "config"])?;
    ensure!(now.matches("# Version ").count() == 1 && !now.contains("draining"), "{now}");
    Ok(())
}

#[test]
fn apply_names_nodes_on_which_a_version_is_not_applied() -> Result<()> {
    let topology = Topology { backends: 2, ..Topology::for_test("lagging") };
    let mut cluster = Cluster::without_agents(&topology, Config::standard(&topology))?;
    cluster.lab.give_disk("n2")?;
    cluster.lab.start_agents()?;
    let change = |cluster: &mut Cluster, seconds: u32| -> Result<(Option<i32>, String)> {
        cluster.config.flow_timeouts.insert("udp".into(), format!("{seconds}s"));
        cluster.lab.configure(&cluster.config)?;
        apply(cluster, "n1", &fs::read_to_string(cluster.lab.config_file("n1"))?)
    };

    wait_until("n2 notices that its disk is full", || {
        // The agent frees some space at first: it replaces files.
        cluster.lab.fill("n2")?;
        Ok(cluster.run_ok("n2", &["get", "health"])?.contains("No space left"))
    })?;
    let (status, output) = change(&mut cluster, 41)?;
    ensure!(status == NOT_APPLIED && output.contains("n2: ") && output.contains("data directory"), "{output}");
    ensure!(!output.contains("n3: "), "{output}");
    wait_until("n1 shows that n2 stays behind", || {
        let nodes = cluster.run_ok("n1", &["get", "nodes"])?;
        Ok(nodes.contains("n2 stays at version ") && !nodes.contains("\nredundant"))
    })?;
    cluster.lab.empty("n2")?;
    wait_until("n2 uses the version", || have_applied_config(&cluster, &["n2".to_owned()]))?;

    cluster.lab.kill_agent("n3")?;
    let (status, output) = change(&mut cluster, 42)?;
    ensure!(status == NOT_APPLIED && output.contains("n3: ") && !output.contains("n2: "), "{output}");
    cluster.lab.start_agent("n3")?;
    wait_until("n3 uses the version", || have_applied_config(&cluster, &["n3".to_owned()]))
        .context("the node has missed a version")
}

#[test]
fn change_does_not_wait_for_a_dead_agent() -> Result<()> {
    let topology = Topology { backends: 2, ..Topology::for_test("deadset") };
    let cluster = Cluster::up(&topology, Config::standard(&topology))?;
    let pool = &cluster.config.pool[0];
    let backend = format!("{}/{}", pool.name, pool.backend[0].name);
    let leader = cluster.lab.leader()?;
    let dead = if leader == "n3" { "n2" } else { "n3" };
    cluster.lab.kill_agent(dead)?;
    // The first change also waits for the heartbeats to show the death. A busy host may delay one of the three.
    let mut times = Vec::new();
    for weight in ["weight=5", "weight=6", "weight=7"] {
        let started = Instant::now();
        let output = cluster.run(&leader, &["set", "backend", &backend, weight])?;
        times.push(started.elapsed());
        let text = output_text(&output);
        ensure!(output.status.code() == NOT_APPLIED, "{text}");
        ensure!(text.contains(&format!("{dead}: its agent does not run")), "{text}");
    }
    println!("the changes took {times:?}");
    times.sort();
    ensure!(times[1] < Duration::from_secs(2) && times[2] < Duration::from_secs(5), "the changes took {times:?}");
    Ok(())
}

#[test]
fn single_node_never_writes_its_files() -> Result<()> {
    let topology = Topology { nodes: 1, backends: 2, ..Topology::for_test("files") };
    let cluster = Cluster::without_agents(&topology, Config::standard(&topology))?;
    let node_file = cluster.lab.config_file("n1");
    let cluster_file = node_file.with_file_name("cluster.toml");
    let both = fs::read_to_string(&node_file)?;
    let own = text::with_shared(&both, "")?;
    fs::write(&node_file, &own)?;
    let shared = text::shared(&both)?;
    fs::write(&cluster_file, &shared)?;
    cluster.lab.start_agents()?;

    let pool = &cluster.config.pool[0];
    cluster.run_ok("n1", &["set", "backend", &format!("{}/{}", pool.name, pool.backend[0].name), "weight=3"])?;
    // A VIP needs no field.
    cluster.run_ok("n1", &["add", "vip", "10.77.100.99"])?;
    ensure!(
        fs::read_to_string(&cluster_file)? == shared && fs::read_to_string(&node_file)? == own,
        "a file was written"
    );
    fs::write(&cluster_file, cluster.run_ok("n1", &["get", "config"])?.replace("weight = 3", "weight = 5"))?;
    cluster.lab.process("n1-agent")?.signal(libc::SIGHUP);
    let is_applied = |text: &str| Ok(cluster.run_ok("n1", &["get", "config"])?.contains(text));
    wait_until("the edited file is applied", || is_applied("weight = 5"))?;

    // A rejected text is not lost.
    let edit = |change: &str| -> Result<String> {
        let mut command = cluster.lab.redirector("n1", &["apply", "--edit"])?;
        Ok(output_text(&command.env("EDITOR", format!("sed -i '{change}'")).env_remove("VISUAL").output()?))
    };
    let rejected = edit("s/weight = 5/weight = -5/")?;
    let kept = rejected.split("your text is kept in ").nth(1).and_then(|rest| rest.split_whitespace().next());
    let kept = kept.with_context(|| format!("the text is not kept: {rejected}"))?.trim_end_matches(':');
    ensure!(fs::read_to_string(kept)?.contains("weight = -5"), "{kept} has another text");
    fs::remove_file(kept)?;
    let output = edit("s/weight = 5/weight = 6/")?;
    ensure!(output.contains("weight 5 -> 6") && is_applied("weight = 6")?, "{output}");

    // A start applies no file, and needs none.
    let edited = fs::read_to_string(&cluster_file)?.replace("weight = 5", "weight = 7");
    for text in [edited.clone(), edited.replace("weight = 7", "wieght = ")] {
        fs::write(&cluster_file, &text)?;
        cluster.lab.kill_agent("n1")?;
        cluster.lab.start_agent("n1")?;
        ensure!(is_applied("weight = 6")? && fs::read_to_string(&cluster_file)? == text, "after a start with {text}");
    }
    Ok(())
}
