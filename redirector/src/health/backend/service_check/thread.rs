//! The thread that sends the checks of all hosts and reads the answers.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::io::{self, Read as _};
use std::net::IpAddr;
use std::path::{Path as FilePath, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use aya::maps::{Array, MapData};
use redirector_base::clock::{now, sleep_until};
use redirector_base::net::arp_nd;
use redirector_base::net::arp_nd::socket::Segment;
use redirector_base::net::packet_socket::PacketSocket;
use redirector_base::net::reserved_port::{BLOCK, ReservedPorts};
use redirector_ebpf::tables::path::{RESOLVED, kind};
use socket2::Socket;

use super::ServiceResults;
use super::host_check::{HostCheck, HostResults, Question, new_results};
use super::packet::{self, AnswerKind, Request, Secret};
use crate::config::ServiceCheckTiming;
use crate::dataplane::desired::checks::{CheckedHost, CheckedService, Expected, ServiceChecks};
use crate::dataplane::maps::address::ip;
use crate::dataplane::maps::{self, MapsError};
use crate::health::backend::answers;
use crate::health::backend::answers::Ports;
use crate::health::backend::results::clock;
use crate::health::path_frame::{FrameAddresses, octets};

/// How often the thread sends and reads. A fixed pace costs less than waking up for each answer.
const ROUND: Duration = Duration::from_millis(50);

/// Most checks in one round, and most of them for one host. This leaves room for repeated checks.
const ROUND_CHECKS_MAX: usize = 400;
const HOST_CHECKS_MAX: usize = 64;

/// Greatest length of an answer that is read: an ICMP error quotes the headers of the request.
const ANSWER_MAX: usize = 160;

/// The checks cannot start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StartError {
    /// The map of next hops cannot be opened.
    #[error(transparent)]
    Maps(#[from] MapsError),
    /// A socket or the thread cannot be created.
    #[error("cannot check services through their paths: {0}")]
    Io(#[from] io::Error),
}

/// All service checks of this node. Dropping it ends the thread.
pub(crate) struct ServiceChecker {
    directory: PathBuf,
    checks: Plan,
    thread: Option<Running>,
}

struct Running {
    shared: Arc<Shared>,
    handle: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct Shared {
    /// The new plan, until the thread takes it.
    plan: Mutex<Option<Plan>>,
    stop: AtomicBool,
}

type Plan = HashMap<CheckedHost, HostResults>;

impl ServiceChecker {
    /// Creates a checker without checks. `directory` has the pinned maps.
    pub(crate) fn new(directory: &FilePath) -> Self {
        Self { directory: directory.to_owned(), checks: Plan::new(), thread: None }
    }

    /// Replaces the checks, which are given by path id. Checks that stay the same keep their results.
    ///
    /// # Errors
    /// [`StartError`], with the first checks.
    pub(crate) fn configure<'a>(
        &mut self,
        checks: impl Iterator<Item = (u16, &'a ServiceChecks)>,
    ) -> Result<BTreeMap<u16, ServiceResults>, StartError> {
        let (before, now, mut paths) = (std::mem::take(&mut self.checks), clock(), BTreeMap::new());
        for (path, ServiceChecks { host, services }) in checks {
            let (known, shared) = (before.get(host), self.checks.entry(host.clone()).or_default());
            let mut results = Vec::new();
            for (id, service) in services {
                let kept = known.and_then(|known| known.get(service)).cloned();
                let new = || kept.unwrap_or_else(|| new_results(host.timing, now));
                results.push((*id, shared.entry(*service).or_insert_with(new).clone()));
            }
            paths.insert(path, ServiceResults(results));
        }
        if self.thread.is_none() && !self.checks.is_empty() {
            self.thread = Some(Running::start(&self.directory)?);
        }
        if let Some(running) = &self.thread {
            *running.shared.plan.lock().unwrap_or_else(PoisonError::into_inner) = Some(self.checks.clone());
        }
        Ok(paths)
    }
}

impl Running {
    fn start(directory: &FilePath) -> Result<Self, StartError> {
        let shared = Arc::new(Shared::default());
        let mut number = [0; 4];
        getrandom::fill(&mut number).map_err(io::Error::from)?;
        let ports = ReservedPorts::reserve()?;
        let secret = Secret { first_port: ports.first, number: u32::from_ne_bytes(number) };
        let mut work = Work {
            shared: shared.clone(),
            secret,
            _ports: ports,
            neighbours: maps::open_array(directory, "NEIGHBOURS")?,
            answers: answers::sockets(Ports { value: secret.first_port, mask: !(BLOCK - 1) }, ANSWER_MAX as u32)?,
            interfaces: BTreeMap::new(),
            segments: BTreeMap::new(),
            hosts: BTreeMap::new(),
            first_host: 0,
            dropped_at: None,
        };
        let handle = thread::Builder::new().name("service-checks".to_owned()).spawn(move || work.run())?;
        Ok(Self { shared, handle: Some(handle) })
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        if let Some(handle) = self.handle.take() {
            // The thread ends within a round. If it panicked, the panic is already logged.
            let _ = handle.join();
        }
    }
}

/// Sockets by interface, each with the frames to send next.
type Interfaces = BTreeMap<u32, (PacketSocket, Frames)>;

/// The frames to send next. Their memory is used again, since there are thousands per second.
#[derive(Default)]
struct Frames {
    buffers: Vec<Vec<u8>>,
    count: usize,
}

impl Frames {
    /// Adds a frame, whose contents are to be replaced.
    fn add(&mut self) -> &mut Vec<u8> {
        if self.count == self.buffers.len() {
            self.buffers.push(Vec::new());
        }
        self.count += 1;
        &mut self.buffers[self.count - 1]
    }
}

/// A host and the state of its checks.
struct Host {
    checks: CheckedHost,
    state: HostCheck,
    mac: [u8; 6],
}

struct Work {
    shared: Arc<Shared>,
    secret: Secret,
    _ports: ReservedPorts,
    neighbours: Array<MapData, u64>,
    answers: [Socket; 2],
    interfaces: Interfaces,
    /// The interfaces on which next hops are asked by ARP or neighbour discovery.
    segments: BTreeMap<u32, Segment>,
    /// By the id in their packets.
    hosts: BTreeMap<u16, Host>,
    /// The host with which the next round begins.
    first_host: u16,
    /// When this node last dropped requests or answers.
    dropped_at: Option<Duration>,
}

impl Work {
    fn run(&mut self) {
        let mut due = now();
        while !self.shared.stop.load(Ordering::Relaxed) {
            sleep_until(due);
            self.take_plan();
            // With the real time, a request would often miss its round by some microseconds.
            let time = Duration::from_nanos(due).max(clock().saturating_sub(ROUND / 2));
            // First the answers: if this thread was late, they have waited, and must not count as missing.
            self.read_answers(time);
            self.send_requests(time);
            due = (time + ROUND).max(clock() + ROUND / 2).as_nanos() as u64;
        }
    }

    fn take_plan(&mut self) {
        let Some(mut plan) = self.shared.plan.lock().unwrap_or_else(PoisonError::into_inner).take() else { return };
        let (now, count) = (clock(), plan.len() as f64);
        let least = ServiceCheckTiming::least_interval(plan.values().map(HostResults::len).sum());
        self.hosts.retain(|_, host| plan.contains_key(&host.checks));
        for host in self.hosts.values_mut() {
            host.state.configure(plan.remove(&host.checks).unwrap_or_default(), least, 0.0, now);
        }
        let free: Vec<u16> = (0..=u16::MAX).filter(|id| !self.hosts.contains_key(id)).take(plan.len()).collect();
        for (position, (id, (checks, services))) in free.into_iter().zip(plan).enumerate() {
            let mut state = HostCheck::new(checks.timing, is_neighbour(&checks));
            state.configure(services, least, position as f64 / count, now);
            self.open_socket(checks.ifindex);
            self.hosts.insert(id, Host { checks, state, mac: [0; 6] });
        }
    }

    /// Opens a missing socket. They are never closed, since the interfaces are fixed at start and few.
    fn open_socket(&mut self, interface: u32) {
        if self.interfaces.contains_key(&interface) {
            return;
        }
        match PacketSocket::open(interface) {
            Ok(socket) => drop(self.interfaces.insert(interface, (socket, Frames::default()))),
            Err(error) => tracing::error!(interface, %error, "cannot open a socket for service checks"),
        }
    }

    fn read_answers(&mut self, now: Duration) {
        let mut packet = [0; ANSWER_MAX];
        for mut socket in &self.answers {
            while let Ok(length) = socket.read(&mut packet) {
                let Some(answer) = packet::read(&packet[..length], self.secret) else { continue };
                let Some(host) = self.hosts.get_mut(&answer.host) else { continue };
                if let Some(service) = host.state.answered(now, &answer)
                    && answer.kind == AnswerKind::Accepted
                {
                    host.queue(answer.host, Request::Rst, &service, self.secret, &mut self.interfaces);
                }
            }
            if answers::has_dropped(socket) {
                self.dropped_at = Some(now);
            }
        }
        for (ifindex, segment) in &self.segments {
            let claimed: BTreeSet<IpAddr> = segment.claimed_addresses().into_iter().collect();
            let is_there =
                |host: &&mut Host| host.checks.ifindex == *ifindex && claimed.contains(&host.checks.next_hop);
            self.hosts.values_mut().filter(is_there).for_each(|host| host.state.neighbour_answered(now));
        }
        self.send_frames(now);
    }

    /// Sends the requests that are due. If they are too many, the next round goes on with the other hosts.
    fn send_requests(&mut self, now: Duration) {
        let mut sent = HashSet::new();
        for (&id, host) in self.hosts.range_mut(std::mem::take(&mut self.first_host)..) {
            if sent.len() >= ROUND_CHECKS_MAX {
                self.first_host = id;
                break;
            }
            let mut next_hop = None;
            for _ in 0..HOST_CHECKS_MAX {
                let Some(question) = host.state.next(now, self.dropped_at) else { break };
                let read = || self.neighbours.get(&host.checks.path.neighbour, 0).unwrap_or(0);
                let word = *next_hop.get_or_insert_with(read);
                host.mac = octets(word);
                // An unresolved next hop gets no frame. Then the check fails, since clients' packets would be lost, too.
                if word & RESOLVED == 0 {
                    continue;
                }
                // A machine with several addresses would take two SYNs from one port for the same connection.
                let CheckedService { vip, port, .. } = question.service;
                let behind_router = (!is_neighbour(&host.checks)).then_some(host.checks.path.remote);
                if sent.insert((host.mac, behind_router, self.secret.port(id), vip, port)) {
                    host.send_request(id, &question, self.secret, &mut self.segments, &mut self.interfaces);
                } else {
                    host.state.postpone(&question, now + ROUND);
                }
            }
        }
        self.send_frames(now);
    }

    fn send_frames(&mut self, now: Duration) {
        for (socket, frames) in self.interfaces.values_mut().filter(|(_, frames)| frames.count > 0) {
            // If the interface accepts no frame at all, clients' packets would be lost, too.
            if (1..frames.count).contains(&socket.send(&mut frames.buffers[..frames.count])) {
                self.dropped_at = Some(now);
            }
            frames.count = 0;
        }
    }
}

/// Returns whether the backend itself is the next hop, and answers ARP or ND. The kernel cannot receive these answers
/// from a VLAN that it is not in.
fn is_neighbour(CheckedHost { path, next_hop, .. }: &CheckedHost) -> bool {
    path.vlan == 0 && (path.kind == kind::L2 || ip(&path.remote, path.outer_v6 != 0) == *next_hop)
}

impl Host {
    fn send_request(
        &self,
        id: u16,
        Question { service, asks_neighbour }: &Question,
        secret: Secret,
        segments: &mut BTreeMap<u32, Segment>,
        interfaces: &mut Interfaces,
    ) {
        self.queue(id, Request::Syn, service, secret, interfaces);
        if service.expected == Expected::OpenUdpPort {
            self.queue(id, Request::Datagram, service, secret, interfaces);
        }
        if *asks_neighbour {
            self.queue_neighbour_request(segments, interfaces);
        }
    }

    /// Asks the next hop whether it is there. Only this host gets the request.
    fn queue_neighbour_request(&self, segments: &mut BTreeMap<u32, Segment>, interfaces: &mut Interfaces) {
        let CheckedHost { ifindex, interface, mac, next_hop, .. } = &self.checks;
        if let Entry::Vacant(missing) = segments.entry(*ifindex) {
            match Segment::open(interface, octets(*mac)) {
                Ok(segment) => drop(missing.insert(segment)),
                Err(error) => return tracing::error!(interface, %error, "cannot ask next hops by ARP and ND"),
            }
        }
        let mut frame = arp_nd::packet::probe(*next_hop, octets(*mac), 0);
        frame[..6].copy_from_slice(&self.mac);
        if let Some((_, frames)) = interfaces.get_mut(ifindex) {
            *frames.add() = frame;
        }
    }

    fn queue(&self, id: u16, request: Request, service: &CheckedService, secret: Secret, interfaces: &mut Interfaces) {
        let Some((_, frames)) = interfaces.get_mut(&self.checks.ifindex) else { return };
        let addresses = FrameAddresses::over(&self.checks.path, self.checks.mac, service.source, service.vip);
        let addresses = FrameAddresses { target_mac: self.mac, ..addresses };
        packet::write(frames.add(), request, secret, id, service, &addresses);
    }
}
