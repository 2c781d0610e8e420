//! Faults of the lab, in switched and routed labs, and their end.

use std::fs::File;
use std::io::Write as _;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Barrier;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use lab::testbed::{Cut, Fabric, Fault, FaultKind, Lab, Process, Role, Topology};
use lab::traffic::{ECHO_PORT, Server, Stream, StreamReport, Streaming, ask};

use crate::{WAIT_TIMEOUT, wait_until};

/// How long to wait for something that must not happen.
const TIMEOUT: Duration = Duration::from_millis(500);
const FABRICS: [(Fabric, &str); 2] = [(Fabric::Switched, "s"), (Fabric::Routed, "r")];

/// Starts a lab whose nodes run echo servers instead of redirectors.
fn lab_with_echo(fabric: Fabric, name: &str) -> Result<(Lab, Vec<Server>)> {
    let lab = Lab::up(&Topology { fabric, backends: 0, ..Topology::for_test(name) })?;
    let servers = lab.nodes().iter().map(|node| lab.host(node)?.run(|| Server::start(node))?).collect::<Result<_>>()?;
    Ok((lab, servers))
}

/// Returns whether a node's IPv4 and IPv6 address reply to a host.
fn replies(lab: &Lab, from: &str, to: u8) -> Result<[bool; 2]> {
    let ends = Role::Node(to).addresses().map(|address| SocketAddr::new(address, ECHO_PORT));
    lab.host(from)?.run(|| ends.map(|end| ask(end, None, b"there?", TIMEOUT).is_ok()))
}

/// Waits until both addresses reply. The kernel retries a failed neighbour only after a while.
fn reaches(lab: &Lab, from: &str, to: u8) -> Result<bool> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while replies(lab, from, to)? != [true; 2] {
        if Instant::now() > deadline {
            return Ok(false);
        }
    }
    Ok(true)
}

fn is_unreachable(lab: &Lab, from: &str, to: u8) -> Result<bool> {
    Ok(replies(lab, from, to)? == [false; 2])
}

#[test]
fn killed_node_is_unreachable_and_keeps_its_carrier() -> Result<()> {
    for (fabric, name) in FABRICS {
        let (lab, _servers) = lab_with_echo(fabric, &format!("dead{name}"))?;
        let mut sleep = lab.host("n1")?.command("sleep");
        sleep.arg("600");
        let process = lab.spawn("n1", "sleeper", sleep)?;
        ensure!(reaches(&lab, "c1", 1)?, "n1 does not reply before the fault");
        lab.kill("n1")?;
        ensure!(is_unreachable(&lab, "c1", 1)?, "n1 replies after the fault");
        ensure!(is_unreachable(&lab, "n1", 2)?, "n1 still receives replies");
        ensure!(reaches(&lab, "c1", 2)?, "n2 does not reply either");
        ensure!(!process.alive(), "a process of n1 still runs");
        let link = lab.host("n1")?.command("ip").args(["-o", "link", "show", "eth0"]).output()?;
        ensure!(String::from_utf8(link.stdout)?.contains("LOWER_UP"), "n1 has no carrier");
        let error = lab.kill("n1").err().context("n1 was killed twice")?;
        ensure!(error.to_string().contains("lab heal"), "the error gives no advice: {error:#}");
        lab.heal()?;
        ensure!(reaches(&lab, "c1", 1)? && reaches(&lab, "n1", 2)?, "n1 does not reply after healing");
    }
    Ok(())
}

#[test]
fn unplugged_hosts_lose_their_carrier_until_plugged() -> Result<()> {
    for (fabric, name) in FABRICS {
        let (lab, _servers) = lab_with_echo(fabric, &format!("cable{name}"))?;
        lab.unplug("n1")?;
        let link = lab.host("n1")?.command("ip").args(["-o", "link", "show", "eth0"]).output()?;
        ensure!(String::from_utf8(link.stdout)?.contains("NO-CARRIER"), "n1 still has a carrier");
        ensure!(is_unreachable(&lab, "c1", 1)? && reaches(&lab, "c1", 2)?, "not only n1 was unplugged");
        lab.plug("n1")?;
        ensure!(reaches(&lab, "c1", 1)?, "n1 does not reply after plugging");
        lab.unplug("n2")?;
        lab.heal()?;
        ensure!(reaches(&lab, "c1", 2)?, "n2 does not reply after healing");
    }
    Ok(())
}

#[test]
fn partition_affects_only_traffic_between_its_groups() -> Result<()> {
    for (fabric, name) in FABRICS {
        let (lab, _servers) = lab_with_echo(fabric, &format!("part{name}"))?;
        lab.partition(&["n1", "c1"], &["n2"], Cut::BothWays)?;
        for (from, to) in [("c1", 2), ("n1", 2), ("n2", 1)] {
            ensure!(is_unreachable(&lab, from, to)?, "n{to} replies to {from}");
        }
        for (from, to) in [("c1", 1), ("c1", 3), ("n2", 3), ("n3", 1), ("n3", 2)] {
            ensure!(reaches(&lab, from, to)?, "n{to} does not reply to {from}");
        }
        lab.heal()?;
        ensure!(reaches(&lab, "c1", 2)? && reaches(&lab, "n2", 1)?, "the partition still exists");
    }
    Ok(())
}

#[test]
fn one_way_partition_affects_one_direction() -> Result<()> {
    for (fabric, name) in FABRICS {
        let (lab, _servers) = lab_with_echo(fabric, &format!("oneway{name}"))?;
        let socket = |host: &str, role: Role| -> Result<UdpSocket> {
            Ok(lab.host(host)?.run(|| UdpSocket::bind((role.v4(), 9)))??)
        };
        let client = socket("c1", Role::Client)?;
        let node = socket("n1", Role::Node(1))?;
        let arrives = |from: &UdpSocket, to: &UdpSocket, timeout: Duration| -> Result<bool> {
            to.set_read_timeout(Some(timeout))?;
            from.send_to(b"x", to.local_addr()?)?;
            Ok(to.recv(&mut [0]).is_ok())
        };
        // This also resolves the MAC addresses.
        ensure!(
            arrives(&client, &node, WAIT_TIMEOUT)? && arrives(&node, &client, WAIT_TIMEOUT)?,
            "packets are lost before the partition"
        );
        lab.partition(&["c1"], &["n1"], Cut::OneWay)?;
        ensure!(!arrives(&client, &node, TIMEOUT)?, "n1 receives packets of c1");
        ensure!(arrives(&node, &client, WAIT_TIMEOUT)?, "c1 does not receive packets of n1");
    }
    Ok(())
}

/// Writes 1 MiB to a node's disk. That is more than may become free on a full disk.
fn write(lab: &Lab, node: &str, name: &str) -> std::io::Result<()> {
    let path = lab.config_file(node).with_file_name("data").join(name);
    let mut file = File::create(path)?;
    file.write_all(&vec![7; 1 << 20])?;
    file.sync_all()
}

#[test]
fn disk_hangs_or_is_full_until_healed() -> Result<()> {
    let lab = Lab::up(&Topology { nodes: 2, backends: 0, ..Topology::for_test("disk") })?;
    let without = lab.freeze("n1").err().context("a missing disk was frozen")?;
    ensure!(without.to_string().contains("bring the lab up with --disks"), "{without:#}");
    lab.give_disk("n1")?;
    ensure!(lab.give_disk("n1").is_err(), "n1 has two disks");
    write(&lab, "n1", "first")?;

    lab.freeze("n1")?;
    let has_started = Barrier::new(2);
    thread::scope(|scope| -> Result<()> {
        let writes = scope.spawn(|| {
            let started = Instant::now();
            has_started.wait();
            write(&lab, "n1", "frozen").map(|()| started.elapsed())
        });
        has_started.wait();
        thread::sleep(TIMEOUT);
        let is_blocked = !writes.is_finished();
        lab.heal()?;
        let duration = writes.join().unwrap_or_else(|payload| std::panic::resume_unwind(payload))?;
        ensure!(is_blocked && duration >= TIMEOUT, "a frozen disk finished a write after {duration:?}");
        Ok(())
    })?;
    lab.fill("n1")?;
    let full = write(&lab, "n1", "full").err().context("a full disk accepted a write")?;
    ensure!(full.kind() == std::io::ErrorKind::StorageFull, "{full}");
    lab.heal()?;
    write(&lab, "n1", "healed").context("the disk is full after healing")?;
    // A frozen disk must not block taking the lab down.
    lab.freeze("n1")?;
    let directory = lab.directory().to_owned();
    let name = lab.topology().name.clone();
    lab.down()?;
    let mounts = std::fs::read_to_string("/proc/self/mountinfo")?;
    ensure!(!directory.exists() && !mounts.contains(&name), "a disk is still mounted");
    Ok(())
}

#[test]
fn power_cut_loses_unsynced_data_and_an_image_brings_back_older_data() -> Result<()> {
    let lab = Lab::up(&Topology { nodes: 2, backends: 0, ..Topology::for_test("power") })?;
    lab.give_disk("n1")?;
    let path = |name: &str| lab.config_file("n1").with_file_name("data").join(name);
    let has_data = |name: &str| std::fs::read(path(name)).is_ok_and(|data| !data.is_empty());
    write(&lab, "n1", "old")?;
    lab.save_disk("n1")?;
    write(&lab, "n1", "synced")?;
    // A busy machine may write a page back at any time, but hardly in each attempt.
    let mut is_lost = false;
    for name in ["first", "second", "third"] {
        std::fs::write(path(name), "not synced")?;
        lab.cut_power("n1")?;
        is_lost |= !has_data(name);
        lab.heal()?;
    }
    ensure!(is_lost && has_data("synced"), "a power cut must lose what was not synced, and only that");

    lab.restore_disk("n1")?;
    ensure!(has_data("old") && !path("synced").exists(), "the disk is not that of the image");
    Ok(())
}

#[test]
fn busy_loops_use_cpu_until_healed() -> Result<()> {
    let lab = Lab::up(&Topology { nodes: 2, backends: 0, ..Topology::for_test("busy") })?;
    lab.load_cpu("n1", 2)?;
    let busy = lab.processes()?;
    ensure!(busy.len() == 2 && busy.iter().all(Process::alive), "{busy:?}");
    let ticks_of = |process: &Process| Ok(procfs::process::Process::new(process.pid)?.stat()?.utime);
    let ticks = || busy.iter().map(ticks_of).sum::<Result<u64>>();
    let before = ticks()?;
    wait_until("the busy loops use CPU time", || ticks().is_ok_and(|now| now >= before + 20))?;
    for process in &busy {
        let limits = std::fs::read_to_string(format!("/proc/{}/limits", process.pid))?;
        ensure!(limits.contains("Max cpu time              600"), "the busy loops have no time limit: {limits}");
        let home = std::fs::read_link(format!("/proc/{}/ns/net", process.pid))?;
        ensure!(
            home == lab.host("n1")?.run(|| std::fs::read_link("/proc/thread-self/ns/net"))??,
            "the busy loops run in another namespace"
        );
    }
    lab.load_cpu("n1", 1)?;
    let last = lab.processes()?;
    ensure!(last.len() == 1 && last[0].alive() && !busy.iter().any(Process::alive), "the old busy loops still run");
    lab.heal()?;
    ensure!(!last[0].alive() && lab.processes()?.is_empty(), "busy loops run after healing");
    Ok(())
}

/// With netem, only frames to the given host are late. Without it, the error says so.
#[test]
fn frames_are_delayed_until_healed() -> Result<()> {
    let delay = Duration::from_millis(200);
    for (fabric, name) in FABRICS {
        let (lab, _servers) = lab_with_echo(fabric, &format!("late{name}"))?;
        let round_trip = |to: u8| -> Result<Duration> {
            let end = SocketAddr::new(Role::Node(to).v4().into(), ECHO_PORT);
            let ask = || ask(end, None, b"late?", WAIT_TIMEOUT).map(drop);
            lab.client().run(|| -> Result<Duration> {
                // The fastest call counts. The first resolves the neighbour, and the machine may stall in any other.
                (0..3).try_fold(Duration::MAX, |fastest, _| {
                    let started = Instant::now();
                    ask().map(|()| fastest.min(started.elapsed()))
                })
            })?
        };
        match Fault::new(FaultKind::Delay, "n1").with(delay.as_millis()).inject(&lab) {
            Ok(_) => {
                ensure!(round_trip(1)? >= delay, "frames to n1 are not late");
                ensure!(round_trip(1)? > round_trip(2)? + delay / 2, "frames to n2 are late too");
                lab.heal()?;
                ensure!(round_trip(1)? < delay, "frames are late after healing");
            }
            Err(error) => {
                let error = format!("{error:#}");
                ensure!(error.contains("cannot delay frames") && error.contains("modprobe sch_netem"), "{error}");
                ensure!(round_trip(1)? < delay, "frames are late without netem");
                bail!("inconclusive: this kernel has no netem");
            }
        }
    }
    Ok(())
}

#[test]
fn faults_of_unknown_hosts_are_rejected() -> Result<()> {
    let (lab, _servers) = lab_with_echo(Fabric::Switched, "nofault")?;
    let ensure_rejected = |result: Result<()>, text: &str| -> Result<()> {
        let error = result.err().with_context(|| format!("the fault was accepted: {text}"))?.to_string();
        ensure!(error.contains(text), "{error}");
        Ok(())
    };
    ensure_rejected(lab.kill("n9").map(drop), "`n9` is not a node")?;
    ensure_rejected(lab.kill("c1").map(drop), "n1, n2, n3")?;
    ensure_rejected(lab.pause("n1"), "n1-agent")?;
    ensure_rejected(lab.kill_agent("b1").map(drop), "`b1` is not a node")?;
    ensure_rejected(lab.unplug("b1").map(drop), "no host `b1`")?;
    ensure_rejected(lab.plug("bridge"), "is the fabric, not a host")?;
    ensure_rejected(lab.partition(&["n1"], &["n1", "n2"], Cut::OneWay), "n1 is in both")?;
    ensure_rejected(lab.load_cpu("c1", 1), "`c1` is not a node")?;
    ensure_rejected(lab.load_cpu("n1", 0), "from 1 to 64")?;
    ensure_rejected(lab.fill("b1"), "`b1` is not a node")?;
    ensure_rejected(lab.thaw("n1"), "--disks")?;
    ensure_rejected(lab.partition(&[], &["n2"], Cut::OneWay), "two groups")?;
    ensure_rejected(lab.partition(&["n1"], &["x"], Cut::OneWay), "no host `x`")?;
    ensure!(reaches(&lab, "c1", 1)?, "a rejected fault had an effect");
    Ok(())
}

#[test]
fn stream_reports_losses_and_gaps() -> Result<()> {
    let (lab, _servers) = lab_with_echo(Fabric::Switched, "stream")?;
    let targets: Vec<SocketAddr> = (1..=2).map(|node| (Role::Node(node).v4(), ECHO_PORT).into()).collect();
    let stream = Stream::new(1000, &targets, 4);
    let streaming = lab.client().run(|| stream.start())??;
    thread::sleep(Duration::from_millis(500));
    // The report has a stall of the sender only after its next datagram.
    wait_for_datagrams(&streaming, 2)?;
    let report = streaming.finish()?;
    ensure!(report.sent + report.lateness_max_us / 1000 >= 400, "{report:#?}");
    ensure!(report.lost == 0 && report.answered == report.sent, "{report:#?}");
    ensure!((report.wrong, report.duplicated, report.reordered, report.moved) == (0, 0, 0, 0), "{report:#?}");

    // A stall of the machine is a true gap of all flows, but loses nothing.
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let report = stream_through_outage_of_n1(&lab, &stream)?;
        ensure!(report.gap_max_us >= 400_000 && report.lost == report.sent - report.answered, "{report:#?}");
        let mut has_other_gaps = false;
        for flow in &report.flows {
            let is_cut = flow.target == targets[0];
            let has_gap = Duration::from_micros(flow.gap_max_us) >= OUTAGE;
            ensure!(is_cut == (flow.lost >= 90) && (has_gap || !is_cut), "{flow:#?}");
            has_other_gaps |= has_gap && !is_cut;
        }
        if !has_other_gaps {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "flows to n2 have gaps in each run: {report:#?}");
    }
}

/// Least time for which n1 is unplugged under a stream.
const OUTAGE: Duration = Duration::from_millis(400);

/// Runs a stream of 1,000 datagrams per second, and unplugs n1 for a part of it.
fn stream_through_outage_of_n1(lab: &Lab, stream: &Stream) -> Result<StreamReport> {
    let streaming = lab.client().run(|| stream.start())??;
    wait_for_datagrams(&streaming, 200)?;
    lab.unplug("n1")?;
    wait_for_datagrams(&streaming, OUTAGE.as_millis() as u64)?;
    wait_until("the stream reports the gap of n1", || streaming.reply_age() >= OUTAGE)?;
    lab.plug("n1")?;
    wait_until("all flows get replies again", || streaming.reply_age() < OUTAGE)?;
    streaming.finish()
}

fn wait_for_datagrams(streaming: &Streaming, count: u64) -> Result<()> {
    let before = streaming.sent();
    wait_until(&format!("{count} more datagrams are sent"), || streaming.sent() >= before + count)
}
