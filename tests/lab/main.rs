//! Tests of the lab itself, without a redirector: its network works, and nothing remains afterwards.

mod faults;
mod logs;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lab::testbed::{Fabric, Lab, Role, Topology, VIPS4, VIPS6, vip4, vip6};
use lab::traffic::{ECHO_PORT, HTTP_PORT, Load, LongConnections, Server, ask, fetch};
use rustix::process::{Pid, Signal, kill_process};

/// Time limit for a reply, on a busy machine too.
const TIMEOUT: Duration = Duration::from_secs(10);
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Waits until a condition holds. `what` describes it in the error.
fn wait_until(what: &str, mut holds: impl FnMut() -> bool) -> Result<()> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !holds() {
        ensure!(Instant::now() < deadline, "timeout after {WAIT_TIMEOUT:?}, waiting until {what}");
        thread::sleep(Duration::from_millis(10));
    }
    Ok(())
}

#[test]
fn switched_lab_works_and_leaves_nothing() -> Result<()> {
    check_traffic_and_removal(Fabric::Switched, "switched")
}

#[test]
fn routed_lab_works_and_leaves_nothing() -> Result<()> {
    check_traffic_and_removal(Fabric::Routed, "routed")
}

fn check_traffic_and_removal(fabric: Fabric, name: &str) -> Result<()> {
    let topology = Topology { fabric, ..Topology::for_test(name) };
    let mut lab = Lab::up(&topology)?;
    lab.serve()?;
    lab.client().run(|| -> Result<()> {
        for number in 1..=topology.backends {
            let backend = Role::Backend(number);
            for address in backend.addresses() {
                let response = fetch((address, HTTP_PORT).into(), "/here?", None, TIMEOUT)?;
                ensure!(response.backend == backend.name(fabric), "{address} replied as {}", response.backend);
                let echoed = ask((address, ECHO_PORT).into(), None, b"one datagram", TIMEOUT)?;
                ensure!(echoed == backend.name(fabric), "{address} echoed as {echoed}");
            }
        }
        Ok(())
    })??;
    lab.down()?;
    ensure_nothing_remains(&topology.name)
}

#[test]
fn requests_and_long_connections_are_counted() -> Result<()> {
    let mut lab = Lab::up(&Topology::for_test("load"))?;
    lab.serve()?;
    let targets: Vec<SocketAddr> = (1..=3)
        .flat_map(|number| Role::Backend(number).addresses())
        .map(|address| (address, HTTP_PORT).into())
        .collect();
    let (load, long) = lab.client().run(|| -> Result<_> {
        let long = LongConnections::open(&targets, 12, Duration::from_millis(10), TIMEOUT)?;
        let load = Load { timeout: TIMEOUT, ..Load::new(targets.clone(), 500, Duration::from_secs(1)) }.run();
        wait_until("the connections exchange lines", || long.lines() > 12)?;
        Ok((load, long.finish()))
    })??;
    ensure!((load.sent, load.ok, load.failed) == (500, 500, 0), "{load:?}");
    ensure!(load.backends.len() == 3, "{load:?}");
    ensure!((long.opened, long.broken) == (12, 0) && long.lines > 12 && long.backends.len() == 3, "{long:?}");
    Ok(())
}

#[test]
fn broken_connections_are_reported() -> Result<()> {
    let mut lab = Lab::up(&Topology { nodes: 0, backends: 1, ..Topology::for_test("broken") })?;
    lab.serve()?;
    let target = (Role::Backend(1).v4(), HTTP_PORT).into();
    let timeout = Duration::from_millis(300);
    let client = lab.client();
    let long = client.run(|| LongConnections::open(&[target], 2, Duration::from_millis(10), timeout))??;
    lab.host("b1")?.ip(&["link set eth0 down"])?;
    wait_until("both connections are broken", || long.broken() == 2)?;
    let long = long.finish();
    ensure!(long.broken == 2 && long.wrong == 0 && long.errors.len() == 2, "{long:?}");
    let load = client.run(|| Load { timeout, ..Load::new(vec![target], 20, timeout) }.run())?;
    ensure!(load.ok == 0 && load.failed == load.sent && load.sent > 0, "{load:?}");
    Ok(())
}

/// Servers on the nodes, instead of redirectors, show where flows enter.
#[test]
fn flows_enter_at_all_nodes_or_at_the_chosen_one() -> Result<()> {
    for (fabric, name) in [(Fabric::Switched, "enters"), (Fabric::Routed, "enterr")] {
        let lab = Lab::up(&Topology { fabric, backends: 0, ..Topology::for_test(name) })?;
        ensure!(lab.route_vips_on_link().is_ok() == (fabric == Fabric::Switched), "VIPs on link need a switched lab");
        lab.steer(VIPS4, &["n1", "n2", "n3"])?;
        lab.steer(VIPS6, &["n1", "n2", "n3"])?;
        let vip4 = vip4(1);
        let vip6 = vip6(1);
        let mut servers = Vec::new();
        for node in lab.nodes() {
            let host = lab.host(&node)?;
            host.ip(&[format!("address add {vip4}/32 dev lo"), format!("address add {vip6}/128 dev lo nodad")])?;
            servers.push(host.run(|| Server::start(&node))??);
        }
        for vip in [IpAddr::from(vip4), vip6.into()] {
            let entered = || -> Result<BTreeSet<String>> {
                let requests = (0..60).map(|_| Ok(fetch((vip, HTTP_PORT).into(), "/", None, TIMEOUT)?.backend));
                requests.collect()
            };
            let everywhere = lab.client().run(entered)??;
            ensure!(everywhere.len() == 3, "flows to {vip} entered only at {everywhere:?}");
            lab.steer(&vip.to_string(), &["n2"])?;
            let sniffer = lab.watch()?;
            let entered_nodes = lab.client().run(entered)??;
            let routes = sniffer.finish()?;
            let correct = routes.values().filter(|route| route.hops == ["n2"] && !route.tunnelled).count();
            ensure!((routes.len(), correct) == (60, 60), "60 flows to n2 were recorded as {routes:?}");
            ensure!(
                entered_nodes == BTreeSet::from(["n2".to_owned()]),
                "flows to {vip} were routed to n2, but entered at {entered_nodes:?}"
            );
        }
    }
    Ok(())
}

#[test]
fn existing_lab_name_is_rejected() -> Result<()> {
    let topology = Topology { nodes: 1, backends: 1, ..Topology::for_test("taken") };
    let mut lab = Lab::up(&topology)?;
    let error = Lab::up(&topology).err().context("a second lab of the same name came up")?;
    ensure!(error.to_string().contains("lab down --name"), "the error gives no advice: {error:#}");
    lab.serve()?;
    lab.client().run(|| fetch((Role::Backend(1).v4(), HTTP_PORT).into(), "/", None, TIMEOUT))??;
    Ok(())
}

#[test]
fn background_program_is_recorded_and_ends_with_its_lab() -> Result<()> {
    let topology = Topology { nodes: 1, backends: 0, ..Topology::for_test("background") };
    let lab = Lab::up(&topology)?;
    let mut sleep = lab.host("n1")?.command("sleep");
    sleep.arg("600");
    let process = lab.spawn("n1", "sleeper", sleep)?;
    ensure!(Lab::open(&topology.name)?.process("n1-sleeper")?.pid == process.pid, "another process was recorded");
    ensure!(process.alive(), "the program has ended: {}", process.log_tail());
    drop(lab);
    ensure!(!process.alive(), "the program survived its lab");
    ensure_nothing_remains(&topology.name)
}

/// The next lab takes down what a killed process has left.
#[test]
fn abandoned_lab_is_taken_down_by_the_next() -> Result<()> {
    let topology = Topology { nodes: 1, backends: 0, ..Topology::for_test("orphan") };
    let lab = Lab::up(&topology)?;
    // This pid exceeds the kernel's maximum, so no process has it.
    std::fs::write(lab.directory().join("owner"), "4194305 1")?;
    Lab::up(&Topology { nodes: 0, backends: 0, ..Topology::for_test("next") })?;
    ensure_nothing_remains(&topology.name)
}

/// Name of the lab that a helper process brings up.
const LAB_NAME_ENV: &str = "REDIRECTOR_TEST_HOLDS";

/// Runs as a separate process for [`signal_takes_down_the_lab`].
#[test]
#[ignore = "helper process of another test"]
fn holds_a_lab_until_signal() -> Result<()> {
    let name = std::env::var(LAB_NAME_ENV).context("only another test may run this")?;
    let topology = Topology { name, nodes: 1, backends: 0, ..Topology::for_test("held") };
    let lab = Lab::up(&topology)?;
    let mut sleep = lab.host("n1")?.command("sleep");
    sleep.arg("600");
    lab.spawn("n1", "sleeper", sleep)?;
    lab.give_disk("n1")?;
    std::fs::write(lab.directory().join("ready"), "")?;
    thread::sleep(Duration::from_secs(600));
    Ok(())
}

#[test]
fn signal_takes_down_the_lab() -> Result<()> {
    for (signal, what) in [(Signal::TERM, "term"), (Signal::INT, "int"), (Signal::HUP, "hup")] {
        let topology = Topology::for_test(&format!("held{what}"));
        let mut helper = std::process::Command::new(std::env::current_exe()?);
        helper.args(["--exact", "holds_a_lab_until_signal", "--ignored", "--nocapture"]);
        let mut helper = helper.env(LAB_NAME_ENV, &topology.name).spawn()?;
        let ready = Path::new("/run/redirector-lab").join(&topology.name).join("ready");
        wait_until("the helper has brought up its lab", || ready.exists())?;
        let sleeper = Lab::open(&topology.name)?.process("n1-sleeper")?;
        kill_process(Pid::from_child(&helper), signal)?;
        let status = helper.wait()?;
        ensure!(status.signal() == Some(signal.as_raw()), "the helper ended with {status}");
        ensure!(!sleeper.alive(), "a process survived its lab");
        ensure_nothing_remains(&topology.name)?;
    }
    Ok(())
}

fn ensure_nothing_remains(name: &str) -> Result<()> {
    let mut left = Vec::new();
    for directory in ["/run/netns", "/run/redirector-lab", "/sys/fs/bpf"] {
        for entry in Path::new(directory).read_dir().with_context(|| format!("cannot read {directory}"))? {
            left.extend(entry?.file_name().into_string().ok().filter(|entry| entry.contains(name)));
        }
    }
    ensure!(left.is_empty(), "remains: {left:?}");
    Ok(())
}
