//! Clusters that are made by `init` and `join`, with the commands that these print.

use std::fs;
use std::io::Write as _;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Config, Lab, Role, Topology, Vip, vip4};
use lab::traffic::{HTTP_PORT, LongConnections};
use redirector_transport::pki::{Authority, Certificate, signing_request};
use toml::Table;

use crate::harness::consensus::{consensus_status, nodes, slot_tables_match_on, wait_until_member};
use crate::harness::examples::{replace_addresses, wait_for_hosts};
use crate::harness::traffic::{CONNECTIONS, Idle, ensure_unbroken};
use crate::harness::views::wait_for_event;
use crate::harness::{Cluster, WAIT_TIMEOUT, output_text, wait_until};

const README_FILE: &str = include_str!("../../../redirector/example-small.toml");
pub(super) const WITNESS: &str = Lab::WITNESS_HOST;
pub(super) const BACKENDS: [&str; 2] = ["b1", "b2"];

/// Returns a lab whose node files have only what hosts on one machine need: names, directories and small maps.
pub(super) fn blank_hosts(topology: &Topology) -> Result<Cluster> {
    let config = Config { vip: vec![Vip::new(vip4(1).into())], has_witness: true, ..Config::default() };
    let mut lab = Lab::up(topology)?;
    lab.serve()?;
    lab.configure(&config)?;
    lab.route_vips_on_link()?;
    for host in lab.nodes().iter().map(String::as_str).chain([WITNESS]) {
        let mut file: Table = fs::read_to_string(lab.config_file(host))?.parse()?;
        file.retain(|name, _| ["node", "map_sizes"].contains(&name));
        file["node"].as_table_mut().context("no [node]")?.remove("id");
        fs::write(lab.config_file(host), toml::to_string(&file)?)?;
    }
    Ok(Cluster { lab, config })
}

pub(super) fn path(cluster: &Cluster, host: &str, name: &str) -> PathBuf {
    cluster.lab.config_file(host).with_file_name(name)
}

/// Returns the arguments of the commands `redirector join …` in an output.
pub(super) fn join_commands(output: &str) -> Vec<Vec<&str>> {
    let commands = output.lines().filter_map(|line| line.trim().strip_prefix("redirector "));
    commands.filter(|command| command.starts_with("join ")).map(|command| command.split(' ').collect()).collect()
}

/// Lets a host join with a new token of the first node, and returns the output. No agent is started.
pub(super) fn join(cluster: &Cluster, host: &str) -> Result<String> {
    let token: &[&str] = if host == WITNESS { &["pki", "token", "--witness"] } else { &["pki", "token"] };
    cluster.run_ok(host, &join_commands(&cluster.run_ok("n1", token)?)[0])
}

/// Waits until these hosts are voters, and the nodes among them say that the cluster is redundant.
pub(super) fn wait_until_redundant(cluster: &Cluster, hosts: &[&str]) -> Result<()> {
    let names: Vec<String> = hosts.iter().filter(|host| **host != WITNESS).map(|host| (*host).to_owned()).collect();
    wait_until(&format!("{hosts:?} are a redundant cluster"), || {
        for node in &names {
            let status = consensus_status(cluster, node)?;
            let members = status["members"].as_array().into_iter().flatten();
            let voters = members.filter(|member| member["raft_role"] == "voter" && member["is_connected"] == true);
            if status["redundant"] != true || voters.count() != hosts.len() {
                return Ok(false);
            }
        }
        slot_tables_match_on(cluster, &names)
    })
}

/// Adds the small example to the file of the first node. Returns the address of its service.
pub(super) fn add_web_service(lab: &Lab) -> Result<[SocketAddr; 1]> {
    let web = [SocketAddr::from((vip4(1), HTTP_PORT))];
    let [b1, b2] = [1, 2].map(|number| Role::Backend(number).v4().into());
    let readme = replace_addresses(README_FILE, &[("192.0.2.10", web[0].ip()), ("192.0.2.21", b1), ("192.0.2.22", b2)]);
    let own = fs::read_to_string(lab.config_file("n1"))?;
    // All nodes share the machine's CPUs, so each would count the soft interrupts of all nodes as its own.
    fs::write(lab.config_file("n1"), format!("{own}\n{readme}\n[shedding]\ncount_softirq = false\n"))?;
    Ok(web)
}

#[test]
fn single_node_grows_without_a_broken_connection_and_is_outlived() -> Result<()> {
    let cluster = &blank_hosts(&Topology { backends: 2, ..Topology::for_test("grows") })?;
    let lab = &cluster.lab;
    let web = add_web_service(lab)?;
    let agent = lab.start_agent("n1")?;
    wait_for_hosts(lab, &web, &BACKENDS, Instant::now())?;
    let mut idle = Idle::open(cluster, &web, 100)?;
    idle.ensure_on(&BACKENDS)?;
    let busy =
        lab.client().run(|| LongConnections::open(&web, CONNECTIONS, Duration::from_millis(100), WAIT_TIMEOUT))??;

    let output = cluster.run_ok("n1", &["init", "--certificate-lifetime", "20s"])?;
    println!("{output}");
    ensure!(output.contains("n1 is ready") && agent.alive(), "{output}");
    let commands = join_commands(&output);
    // This host has served alone, and its data plane is still loaded.
    fs::write(lab.config_file("n3"), fs::read_to_string(lab.config_file("n3"))? + "[[interface]]\nname = 'eth0'\n")?;
    let alone = lab.start_agent("n3")?;
    cluster.ensure_fails("n3", &commands[0], "its agent still runs")?;
    alone.stop()?;
    for node in ["n2", "n3"] {
        println!("{}", cluster.run_ok(node, &commands[0])?);
        lab.start_agent(node)?;
    }
    wait_until_redundant(cluster, &["n1", "n2", "n3"])?;
    idle.ensure_on(&BACKENDS)?;
    cluster.run_ok(WITNESS, &commands[1])?;
    lab.start_witness()?;
    let first_certificates_end = certificate(cluster, WITNESS)?.not_after;
    wait_until_redundant(cluster, &["n1", "n2", "n3", WITNESS])?;
    cluster.wait_for_success("n2", &["status"])?;
    secrets_are_only_where_they_belong(cluster)?;
    let first = nodes(cluster, WITNESS)?.into_iter().find(|node| node["id"] == 1).context("no n1")?;
    ensure!(first["address"] == Role::Node(1).v4().to_string(), "the cluster has not committed the address: {first}");
    // The file lists only the first node. An edit of it removes none of the others.
    let file = path(cluster, "n1", "cluster.toml");
    let text = fs::read_to_string(&file)?;
    ensure!(text.matches("[[member]]").count() == 1, "the agent has written the file: {text}");
    fs::write(&file, text + "\n[flow_timeouts]\nudp = \"47s\"\n")?;
    let output = cluster.run_ok("n1", &["reload"])?;
    ensure!(output.contains("committed: 1 change") && members(cluster)? == 3, "{output}");

    lab.kill("n1")?;
    certificates_are_renewed(cluster, first_certificates_end)?;
    // The survivors have the first node's hash key, so they choose the same backends.
    idle.ensure_on(&BACKENDS)?;
    let busy = busy.finish();
    println!("{busy:?}");
    ensure_unbroken(&busy)?;
    let command = cluster.run_ok("n2", &["pki", "token"])?;
    let output = cluster.run_ok("n3", &join_commands(&command)[0])?;
    ensure!(output.contains("this host is node n3") && output.contains("n3 is ready"), "{output}");
    running_witness_returns_after_its_certificate_has_expired(cluster)
}

fn running_witness_returns_after_its_certificate_has_expired(cluster: &Cluster) -> Result<()> {
    cluster.lab.process(&format!("{WITNESS}-agent"))?.stop()?;
    let authority = Authority::read(&path(cluster, "n2", "ca.crt"), &path(cluster, "n2", "ca.key"))?;
    let request = signing_request(&path(cluster, WITNESS, "node.key"))?;
    let name = certificate(cluster, WITNESS)?.node.context("the certificate has no name")?;
    fs::write(path(cluster, WITNESS, "node.crt"), authority.sign(&request, name, Duration::from_secs(1))?)?;
    let end = certificate(cluster, WITNESS)?.not_after + Duration::from_secs(1);
    wait_until("the certificate has expired", || Ok(SystemTime::now() > end))?;
    cluster.lab.start_witness()?;
    wait_until("the witness runs alone", || {
        Ok(consensus_status(cluster, WITNESS).is_ok_and(|it| it["quorum"] == false))
    })?;

    let command = cluster.run_ok("n2", &["pki", "token", "--witness"])?;
    cluster.ensure_prints(WITNESS, &join_commands(&command)[0], "is ready")
}

fn certificate(cluster: &Cluster, host: &str) -> Result<Certificate> {
    Ok(Certificate::read(&path(cluster, host, "node.crt"))?.remove(0))
}

pub(super) fn secrets_are_only_where_they_belong(cluster: &Cluster) -> Result<()> {
    let read = |host, name| fs::read_to_string(path(cluster, host, name));
    for name in ["ca.key", "cluster.key"] {
        ensure!(read("n1", name)? == read("n3", name)?, "the nodes differ in {name}");
        ensure!(!path(cluster, WITNESS, name).exists(), "the witness has {name}");
    }
    ensure!(read("n1", "node.key")? != read("n2", "node.key")?, "two nodes have one key");
    for name in ["ca.key", "cluster.key", "node.key", "cluster.toml"] {
        let mode = fs::metadata(path(cluster, "n2", name))?.permissions().mode() & 0o777;
        ensure!(mode == 0o600, "{name} has mode {mode:o}");
    }
    let backup = path(cluster, "n1", "backup.json");
    cluster.run_ok("n1", &["backup", &backup.display().to_string()])?;
    let ca_key = read("n1", "ca.key")?;
    let key = read("n1", "cluster.key")?;
    for file in [backup, cluster.lab.config_file(WITNESS), path(cluster, WITNESS, "data/raft.redb")] {
        let text = String::from_utf8_lossy(&fs::read(&file)?).into_owned();
        let secrets = [ca_key.lines().nth(2).context("a short key")?, key.trim()];
        ensure!(!secrets.iter().any(|secret| text.contains(secret)), "{} has a key", file.display());
    }
    cluster.ensure_fails(WITNESS, &["pki", "token"], "cannot make tokens")
}

/// The first node is dead. All others get new certificates, and use them for new connections.
fn certificates_are_renewed(cluster: &Cluster, first_certificates_end: SystemTime) -> Result<()> {
    let hosts = ["n2", "n3", WITNESS];
    let before = hosts.iter().map(|host| certificate(cluster, host)).collect::<Result<Vec<_>>>()?;
    for (host, before) in hosts.iter().zip(before) {
        wait_until(&format!("{host} has a new certificate"), || {
            Ok(certificate(cluster, host)?.not_after > before.not_after)
        })?;
    }
    wait_until("the first certificates have expired", || {
        Ok(SystemTime::now() > first_certificates_end + Duration::from_secs(1))
    })?;
    cluster.restart_agent("n3")?;
    // Three of four voters are left, so a quorum needs a connection to each.
    wait_until("the first node has left", || {
        cluster.run("n3", &["remove", "member", "n1"])?;
        Ok(consensus_status(cluster, "n3")?["members"].as_array().is_some_and(|members| members.len() == 3))
    })?;
    wait_for_event(cluster, WITNESS, "the certificate is renewed")
}

#[test]
fn join_is_refused_with_a_reason_or_can_be_repeated() -> Result<()> {
    let cluster = &blank_hosts(&Topology { backends: 0, ..Topology::for_test("tokens") })?;
    let output = cluster.run_ok("n1", &["init"])?;
    ensure!(output.contains("uses 10.77.1.1 on eth0") && output.contains("redirector run --config"), "{output}");
    cluster.lab.start_agent("n1")?;
    let ca = fs::read(path(cluster, "n1", "ca.crt"))?;
    let again = cluster.run_ok("n1", &["init"])?;
    ensure!(again.contains("n1 is ready") && fs::read(path(cluster, "n1", "ca.crt"))? == ca, "{again}");
    wrong_tokens_are_refused(cluster, &join_commands(&output))?;

    // The host fails after the cluster has added it, and loses its key.
    let command = cluster.run_ok("n1", &["pki", "token"])?;
    let join = &join_commands(&command)[0];
    fs::create_dir_all(path(cluster, "n2", "node.crt/obstacle"))?;
    cluster.ensure_fails("n2", join, "cannot write")?;
    fs::remove_dir_all(path(cluster, "n2", "node.crt"))?;
    fs::remove_file(path(cluster, "n2", "node.key"))?;
    ensure!(members(cluster)? == 2);
    cluster.ensure_prints("n2", join, "this host is node n2")?;
    cluster.lab.start_agent("n2")?;
    wait_until_member(cluster, "n2")?;
    wait_for_event(cluster, "n1", "n2 issued to the host at 10.77.1.2")?;

    let mut repeated = cluster.lab.redirector("n2", &["join", join[1], "--token", "-"])?;
    let mut repeated = repeated.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    writeln!(repeated.stdin.take().context("no input")?, "{}", join[3])?;
    let output = output_text(&repeated.wait_with_output()?);
    ensure!(output.contains("this host is node n2") && output.contains("n2 is ready"), "{output}");
    ensure!(members(cluster)? == 2);

    // The file of n1 lists no other member. Without its data directory, it must still form no second cluster.
    cluster.lose_data("n1")?;
    cluster.lab.start_agent("n1")?;
    ensure!(members(cluster)? == 2, "n1 has forgotten the other member");

    // `wrong_tokens_are_refused` has made n3 the first node of another cluster.
    fs::write(path(cluster, "n3", "data/raft.redb"), "")?;
    cluster.ensure_fails("n3", join, "a member of another cluster")
}

fn members(cluster: &Cluster) -> Result<usize> {
    Ok(cluster.run_ok("n1", &["get", "config"])?.matches("[[member]]").count())
}

/// `first` are the commands of `init`, for a node and for a witness.
fn wrong_tokens_are_refused(cluster: &Cluster, first: &[Vec<&str>]) -> Result<()> {
    let token_of = |output: String| output.split_whitespace().find(|word| word.starts_with("rdr1.")).map(str::to_owned);
    let expired = token_of(cluster.run_ok("n1", &["pki", "token", "--valid-for", "0s"])?).context("no token")?;
    let foreign = token_of(cluster.run_ok("n3", &["init"])?).context("no token")?;
    let address = first[0][1];
    let valid = first[0][3];
    let of_witness = first[1][4];
    let promoted = of_witness.replace(".witness.", ".node.");
    let refusal = |host, token: &str| cluster.run_err(host, &["join", address, "--token", token]);
    for (token, output, event) in [
        (promoted.as_str(), "the token is wrong", "10.77.1.2 may not join: the token is wrong"),
        (&expired, "the token expired at", "10.77.1.2 may not join: the token expired"),
        (of_witness, "the token is for a witness", "10.77.1.2 may not join: the token is for a witness"),
        (&foreign, "has another CA than the token names", "its token names another CA"),
    ] {
        let refusal = refusal("n2", token)?;
        println!("{refusal}");
        ensure!(refusal.contains(output), "{refusal}");
        wait_for_event(cluster, "n1", event)?;
    }
    ensure!(refusal("n2", &valid[..60])?.contains("the token is incomplete"));
    cluster.run_ok("n1", &["pki", "token", "--revoke"])?;
    ensure!(refusal("n2", valid)?.contains("revoked"));
    wait_until("a flood is blocked", || Ok(refusal(WITNESS, valid)?.contains("too many attempts")))?;
    ensure!(members(cluster)? == 1 && !path(cluster, "n2", "ca.key").exists(), "a refused host has joined");
    ensure!(!cluster.lab.process("n1-agent")?.log_tail().contains("rdr1."), "the log has a token");
    Ok(())
}
