//! An overload denies only the clients that it concerns.

use std::fs::{self, DirEntry};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use fixtures::packet::tcp_between;
use lab::testbed::{Between, Config, Role, Topology, vip4};
use lab::traffic::{HTTP_PORT, fetch};
use redirector_base::net::interface;
use redirector_base::net::packet_socket::PacketSocket;
use redirector_base::proc::CpuTime;
use redirector_ebpf::reason::Reason;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use serde_json::Value;
use xtask::step;

use crate::harness::{Cluster, REPLY_TIMEOUT, WAIT_TIMEOUT, wait_until};

const NODE: Role = Role::Node(1);
/// Frames in one system call.
const BURST: usize = 64;
const SYNS: usize = 50;

fn start(topology: &Topology, shedding: &str) -> Result<Cluster> {
    let mut config = Config::standard(topology);
    config.more = format!("[shedding]\n{shedding}\n");
    // The floods overload the backends too.
    config.pool.iter_mut().for_each(|pool| pool.health.l4_check = Some("off".into()));
    Cluster::up(topology, config)
}

fn stateless_service() -> SocketAddr {
    (vip4(1), HTTP_PORT).into()
}

/// Returns an address for benchmarks (RFC 2544), to which the lab has no route.
fn forged_client(number: u32) -> SocketAddr {
    (Ipv4Addr::from(0xc612_0000 | number & 0x1_ffff), 1024 + (number >> 17) as u16).into()
}

fn two_cpus() -> Result<[usize; 2]> {
    let allowed = sched_getaffinity(None)?;
    let cpus: Vec<usize> = (0..32).filter(|cpu| allowed.is_set(*cpu)).collect();
    cpus.first_chunk().copied().context("inconclusive: this test needs two CPUs")
}

/// Pins this thread. On veth, its packets then reach XDP on that CPU.
fn pin(cpu: usize) -> Result<()> {
    let mut cpus = CpuSet::new();
    cpus.set(cpu);
    Ok(sched_setaffinity(None, &cpus)?)
}

/// Runs `work` while a host repeats these frames at full speed, on the first CPU.
fn with_flood(
    cluster: &Cluster,
    (host, device): (&str, &str),
    mut frames: Vec<Vec<u8>>,
    work: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let socket = cluster.lab.host(host)?.run(|| PacketSocket::open(interface::index(device)?))??;
    let [cpu, _] = two_cpus()?;
    let stop = AtomicBool::new(false);
    let deadline = Instant::now() + 4 * WAIT_TIMEOUT;
    thread::scope(|scope| {
        scope.spawn(|| {
            pin(cpu).expect("this CPU is allowed");
            while !stop.load(Ordering::Relaxed) && Instant::now() < deadline {
                frames.chunks_mut(BURST).for_each(|burst| _ = socket.send(burst));
            }
        });
        let result = work();
        stop.store(true, Ordering::Relaxed);
        result
    })
}

/// Sends SYNs to the stateless service from a CPU. Returns how many packets XDP has served and denied there meanwhile.
///
/// Whole requests would show little, since the lab's backends share the overloaded CPU.
fn send_syns_on(cluster: &Cluster, cpu: usize) -> Result<[u64; 2]> {
    let maps = cluster.maps("n1")?;
    let block = maps.counters.cpus().nth(cpu).context("the CPU has no counters")?;
    let count = |reason: Reason| block.reasons[reason as usize].load();
    let served = count(Reason::Served);
    let denied = count(Reason::ShedNewFlow);
    cluster.lab.client().run(|| {
        pin(cpu)?;
        for _ in 0..SYNS {
            drop(TcpStream::connect_timeout(&stateless_service(), Duration::from_millis(20)));
        }
        anyhow::Ok(())
    })??;
    Ok([count(Reason::Served) - served, count(Reason::ShedNewFlow) - denied])
}

#[test]
fn heavy_flow_denies_new_flows_only_on_its_own_cpu() -> Result<()> {
    let [free, saturated] = two_cpus()?;
    let topology = Topology { nodes: 1, backends: 2, between: true, ..Topology::for_test("heavy") };
    let cluster = &start(&topology, "")?;
    // With RPS, the sender only fills the queue of the other CPU, as a NIC does.
    let port = Role::Backend(1).end(topology.fabric, Between::A);
    let steer = format!("echo {:x} > /sys/class/net/{port}/queues/rx-0/rps_cpus", 1u32 << saturated);
    let switch = cluster.lab.host(&Role::Fabric.name(topology.fabric))?;
    step::run(Command::new("ip").args(["netns", "exec", switch.namespace(), "sh", "-c", &steer]))?;

    let segment = tcp_between(forged_client(1), stateless_service());
    let frame = segment.to(NODE.mac_on(Between::A)).from(Role::Backend(1).mac_on(Between::A)).bytes();
    with_flood(cluster, ("b1", Between::A.interface()), vec![frame; BURST], || {
        wait_until("the saturated CPU denies new flows", || Ok(send_syns_on(cluster, saturated)?[1] > 0))?;
        let [served, denied] = send_syns_on(cluster, free)?;
        ensure!(served > 0 && denied == 0, "the free CPU has served {served} packets, and denied {denied}");
        Ok(())
    })
}

mod long {
    use super::*;

    /// Checks that the stateless service responds, and that no node has denied a flow.
    fn ensure_nothing_is_denied(cluster: &Cluster, cpu: usize) -> Result<()> {
        send_syns_on(cluster, cpu)?;
        let responds = || fetch(stateless_service(), "/", None, REPLY_TIMEOUT).is_ok();
        wait_until("the stateless service responds", || cluster.lab.client().run(responds))?;
        for node in cluster.lab.nodes() {
            ensure!(cluster.count(&node, Reason::ShedNewFlow)? == 0, "{node} has denied new flows");
        }
        Ok(())
    }

    /// Leaves the thread that replicates n1's flows only what the flood leaves of its CPU. One sender cannot outrun it otherwise.
    fn slow_down_replication(cluster: &Cluster, cpu: usize) -> Result<()> {
        let tasks = fs::read_dir(format!("/proc/{}/task", cluster.lab.process("n1-agent")?.pid))?;
        let is_sender =
            |task: &DirEntry| fs::read_to_string(task.path().join("comm")).is_ok_and(|name| name == "flow-copies\n");
        let thread = tasks.flatten().find(is_sender).context("no thread replicates flows")?.file_name();
        step::read(Command::new("taskset").args(["--pid", "--cpu-list", &cpu.to_string()]).arg(&thread))?;
        step::read(Command::new("renice").args(["19", "--pid"]).arg(&thread)).map(drop)
    }

    #[test]
    fn forged_handshakes_cost_only_the_redundancy_of_tracked_flows() -> Result<()> {
        const CONNECTIONS: u32 = 30_000;
        // This flood may saturate a CPU too, which would rightly deny flows.
        let cluster = &start(&Topology { backends: 2, ..Topology::for_test("backlog") }, "count_softirq = false")?;
        let [flooding, free] = two_cpus()?;
        slow_down_replication(cluster, flooding)?;
        let segment = |number| {
            tcp_between(forged_client(number), (vip4(2), HTTP_PORT).into())
                .to(NODE.mac_bytes())
                .from(Role::Backend(1).mac_bytes())
        };
        // All connections open before the first one closes, since short ones get no copies.
        let handshakes = (0..CONNECTIONS).flat_map(|number| [segment(number).syn().bytes(), segment(number).bytes()]);
        let closes = (0..CONNECTIONS).map(|number| segment(number).flags(|tcp| tcp.fin = true).bytes());
        with_flood(cluster, ("b1", "eth0"), handshakes.chain(closes).collect(), || {
            cluster.wait_for_output("n1", &["status", "-o", "wide"], "replicates tracked flows too late")?;
            ensure_nothing_is_denied(cluster, free)
        })
    }

    #[test]
    fn soft_interrupts_of_other_traffic_deny_nothing() -> Result<()> {
        let [busy, _] = two_cpus()?;
        let cluster = &start(&Topology { nodes: 1, backends: 2, ..Topology::for_test("busy") }, "")?;
        // The node's own firewall takes long for each frame. On `lo` the sender waits for that, so no queue grows.
        let rules: String = (1000..2000).map(|port| format!("tcp dport {port} drop; ")).collect();
        let firewall = format!("table inet wall {{ chain in {{ type filter hook prerouting priority 0; {rules} }}; }}");
        step::run(cluster.lab.host("n1")?.command("nft").arg(firewall))?;
        let syn = tcp_between((Role::Backend(1).v4(), 9).into(), (NODE.v4(), 9).into()).syn();
        let frame = syn.to([0; 6]).from(Role::Backend(1).mac_bytes()).bytes();
        with_flood(cluster, ("n1", "lo"), vec![frame; BURST], || {
            let before = CpuTime::per_cpu()?[busy];
            thread::sleep(Duration::from_secs(2));
            let time = CpuTime::per_cpu()?[busy].since(before);
            let softirq = time.percent(time.softirq);
            ensure!(softirq > 70.0, "inconclusive: soft interrupts take only {softirq:.0} % of the CPU");
            let health: Value = cluster.lab.ask("n1", &["get", "health"])?;
            ensure!(health["load"]["level"] == 0, "with {softirq:.0} % of soft interrupts: {}", health["load"]);
            ensure_nothing_is_denied(cluster, busy)
        })
    }
}
