//! The thread that sends the L4 checks of all hosts and reads the responses, and [`L4Checker`], the agent's handle.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io::{self, Read as _};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path as FilePath, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::park_timeout;
use std::time::Duration;

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use redirector_base::clock::{TimeExt as _, sleep_until};
use redirector_base::net::packet_socket::PacketSocket;
use redirector_base::net::reserved_port::ReservedPorts;
use redirector_base::netlink::loopback::LOOPBACK;
use redirector_base::worker::{StopFlag, Worker};
use redirector_config::L4CheckTiming;
use redirector_dataplane::maps::{Globals, Table};
use redirector_ebpf::tables::path::RESOLVED;
use redirector_node::path_health::host_check::{HostCheck, HostResults, OwnLoss, ResponseKind};
use redirector_node::path_health::l4_plan::{L4Plan, is_neighbour, own_address, replace_checks};
use redirector_node::path_health::service_results::ServiceResults;
use redirector_tables::address::mac_bytes;
use redirector_tables::desired::checks::{CheckedHost, CheckedService, L4Checks};
use redirector_types::time::Time;
use socket2::Socket;

use super::CANNOT_START;
use super::host::{Frames, Host, Sockets};
use super::own_host::OwnHost;
use super::packet::{self, RESPONSE_MAX, Request, Response, Secret};
use super::snat::SnatChecks;
use super::symptoms::{Symptom, Symptoms};
use super::vips::Vips;
use crate::backend::probe::ProbeResults;
use crate::backend::responses;

/// How often the thread sends and reads. A fixed pace costs less than waking up for each response.
const ROUND: Duration = Duration::from_millis(50);

/// Longest time without a round. A late SYN-ACK must get its RST before the backend retransmits it.
const IDLE_MAX: Duration = Duration::from_millis(500);

/// Most checks in one round, and most of them for one host. This leaves room for repeated checks.
const ROUND_CHECKS_MAX: usize = 400;
const HOST_CHECKS_MAX: usize = 64;

/// All L4 checks of this node. Dropping it ends the thread.
pub(crate) struct L4Checker {
    directory: PathBuf,
    checks: Plan,
    thread: Option<Running>,
}

struct Running {
    worker: Worker,
    shared: Arc<Shared>,
    secret: Secret,
}

#[derive(Default)]
struct Shared {
    /// The new plan, until the thread takes it.
    plan: Mutex<Option<Plan>>,
    is_link_lossy: AtomicBool,
    symptoms: Symptoms,
    snat: OnceLock<SnatChecks>,
}

type Plan = L4Plan<ProbeResults>;

impl L4Checker {
    /// Creates a checker without checks. `directory` has the pinned maps.
    pub(crate) fn new(directory: &FilePath) -> Self {
        Self { directory: directory.to_owned(), checks: Plan::new(), thread: None }
    }

    /// Replaces the checks, which are given by path id. Checks that stay the same keep their results.
    pub(crate) fn configure<'a>(
        &mut self,
        checks: impl Iterator<Item = (u16, &'a L4Checks)>,
    ) -> Result<BTreeMap<u16, ServiceResults<ProbeResults>>> {
        let paths =
            replace_checks(&mut self.checks, checks, |machine| ProbeResults::new("service", machine), Time::now());
        if self.thread.is_none() && !self.checks.is_empty() {
            self.thread = Some(Running::start(&self.directory)?);
        }
        if let Some(running) = &self.thread {
            if running.shared.snat.get().is_none() && self.checks.keys().any(|host| host.snat_source.is_some()) {
                let snat = SnatChecks::open(&self.directory, running.secret)?;
                running.shared.snat.get_or_init(|| snat);
            }
            *running.shared.plan.lock() = Some(self.checks.clone());
            running.worker.wake();
        }
        Ok(paths)
    }

    pub(crate) fn set_lossy_link(&self, is_lossy: bool) {
        if let Some(running) = &self.thread {
            running.shared.is_link_lossy.store(is_lossy, Ordering::Relaxed);
        }
    }

    /// Returns the hosts that have symptoms now.
    pub(crate) fn symptoms(&self) -> HashMap<CheckedHost, Vec<Symptom>> {
        self.thread.as_ref().map(|running| running.shared.symptoms.present(Time::now())).unwrap_or_default()
    }
}

impl Running {
    fn start(directory: &FilePath) -> Result<Self> {
        let shared = Arc::new(Shared::default());
        let number = getrandom::u32().map_err(io::Error::from).context(CANNOT_START)?;
        let ports = ReservedPorts::reserve().context(CANNOT_START)?;
        let secret = Secret { first_port: ports.first, number };
        let mut thread = CheckThread {
            shared: shared.clone(),
            secret,
            _ports: ports,
            neighbours: Globals::open(directory)?.neighbours(),
            responses: responses::sockets(secret.ports(), RESPONSE_MAX as u32).context(CANNOT_START)?.into(),
            sockets: Sockets::default(),
            own_host: OwnHost::default(),
            vips: Vips::empty(),
            hosts: BTreeMap::new(),
            by_address: HashMap::new(),
            first_host: 0,
            dropped_at: None,
        };
        let worker = Worker::spawn("l4-checks", move |stop| thread.run(stop)).context(CANNOT_START)?;
        Ok(Self { worker, shared, secret })
    }
}

struct CheckThread {
    shared: Arc<Shared>,
    secret: Secret,
    _ports: ReservedPorts,
    neighbours: Table<u64>,
    responses: Arc<[Socket; 2]>,
    sockets: Sockets,
    own_host: OwnHost,
    vips: Vips,
    /// By the id in their packets.
    hosts: BTreeMap<u16, Host>,
    /// Their ids by their own addresses, so that an ARP reply does not cost a pass over all hosts.
    by_address: HashMap<IpAddr, Vec<u16>>,
    /// The host with which the next round begins.
    first_host: u16,
    /// When this node last dropped requests or responses.
    dropped_at: Option<Time>,
}

impl CheckThread {
    fn run(&mut self, stop: &StopFlag) {
        let mut due = Time::now();
        while !stop.is_set() {
            if Time::now() < due {
                sleep_until(due.as_nanos());
            }
            // A round uses its planned time. With the actual time, jitter would often postpone a request by a whole
            // round.
            let time = due.max(Time::now() - ROUND / 2);
            // Read first: if this thread woke late, responses that wait in the socket must not count as timeouts.
            self.read_responses(time);
            // A removed host must get its RST before. Its half-open connection would otherwise swallow the SYNs to another
            // address of the same machine, if both have the same source port.
            self.take_plan();
            self.send_requests(time);
            due = self.skip_idle_rounds((time + ROUND).max(Time::now() + ROUND / 2));
        }
    }

    /// Sleeps until a round from `first` on has work, or until there is a new plan. Returns when the next round is due.
    fn skip_idle_rounds(&self, first: Time) -> Time {
        let mut due = first;
        while due - first < IDLE_MAX && self.hosts.values().all(|host| host.state.is_idle_until(due)) {
            due += ROUND;
        }
        park_timeout(due - Time::now());
        // After an early wake-up for a new plan, the next round starts as soon as `first` allows.
        due.min(first.max(Time::now()))
    }

    fn take_plan(&mut self) {
        let Some(mut plan) = self.shared.plan.lock().take() else { return };
        let now = Time::now();
        let count = plan.len() as f64;
        let min_interval = L4CheckTiming::least_interval(plan.values().map(HostResults::len).sum());
        self.vips.replace(plan.values().flat_map(HostResults::keys).map(|service| service.vip).collect(), now);

        self.hosts.retain(|_, host| plan.contains_key(&host.checks));
        for host in self.hosts.values_mut() {
            host.state.configure(plan.remove(&host.checks).unwrap_or_default(), min_interval, 0.0, now);
        }

        // The rest of the plan are new hosts. Their checks are staggered by their position.
        let free_ids: Vec<u16> = (0..=u16::MAX).filter(|id| !self.hosts.contains_key(id)).take(plan.len()).collect();
        for (position, (id, (checks, services))) in free_ids.into_iter().zip(plan).enumerate() {
            let mut state = HostCheck::new(checks.timing, is_neighbour(&checks));
            state.configure(services, min_interval, position as f64 / count, now);
            let host = Host::new(id, self.secret, checks, state);
            self.open_socket(host.queue_index());
            self.hosts.insert(id, host);
        }

        self.by_address.clear();
        for (&id, host) in &self.hosts {
            self.by_address.entry(own_address(&host.checks)).or_default().push(id);
        }

        let mut sources = BTreeMap::new();
        for host in self.hosts.values().filter(|host| host.is_local()) {
            sources.extend(host.state.services().map(|service| (service.source, &host.checks)));
        }
        self.own_host.configure(&sources);
    }

    /// Opens a missing socket. They are never closed, since the interfaces are fixed at start and few.
    fn open_socket(&mut self, interface: u32) {
        if self.sockets.interfaces.contains_key(&interface) {
            return;
        }
        match PacketSocket::open(interface) {
            Ok(socket) => drop(self.sockets.interfaces.insert(interface, (socket, Frames::default()))),
            Err(error) => tracing::error!(interface, %error, "cannot open a socket for L4 checks"),
        }
    }

    fn read_responses(&mut self, now: Time) {
        let mut packet = [0; RESPONSE_MAX];
        let mut seen = HashSet::new();
        let own = self.responses.clone();
        let shared = self.shared.clone();
        let secret = self.secret;
        let of_snat =
            shared.snat.get().into_iter().flat_map(|snat| &snat.responses).map(|socket| (socket, secret.for_snat()));
        for (mut socket, secret) in own.iter().map(|socket| (socket, secret)).chain(of_snat) {
            while let Ok(length) = socket.read(&mut packet) {
                if let Some(response) = packet::read(&packet[..length], secret) {
                    self.handle_response(&response, now);
                    seen.insert(response);
                } else if let Some((sender, port)) = packet::read_udp_reply(&packet[..length]) {
                    self.handle_udp_reply(sender, port, secret, now);
                }
            }
            if responses::has_dropped(socket) {
                self.dropped_at = Some(now);
            }
        }
        // The packet sockets see a container's response before this host undoes its NAT, so only the raw sockets
        // recognise it.
        for response in self.own_host.responses(self.secret).iter().filter(|response| !seen.contains(response)) {
            if self.hosts.get(&response.host).is_some_and(Host::is_local) {
                self.handle_response(response, now);
            }
        }
        self.read_claims(now);
        self.send_frames(now);
    }

    fn handle_response(&mut self, response: &Response, now: Time) {
        let Some(host) = self.hosts.get_mut(&response.host) else { return };
        let is_accepted = response.kind == ResponseKind::Accepted;
        // Only this host's services count: a pool with NAT may check the same address, as another host.
        if response.vip == own_address(&host.checks) && host.state.services().all(|one| one.vip != response.vip) {
            if let Some(vip) = host.unreachable_vip() {
                self.shared.symptoms.note(&host.checks, Symptom::UnreachableAt(vip), host.symptom_end(now));
            }
            if is_accepted {
                host.queue_directly(Request::Rst, &mut self.sockets);
            }
        } else if let Some(service) = host.state.answered(now, (response.vip, response.port), response.kind)
            && is_accepted
        {
            host.queue(Request::Rst, &service, &mut self.sockets);
        }
    }

    /// Records a symptom if a UDP server replies from another address than the VIP. A reply carries no host id, so the
    /// host is found by addresses and ports.
    fn handle_udp_reply(&self, sender: SocketAddr, port: u16, secret: Secret, now: Time) {
        if self.vips.contains(sender.ip(), now) {
            return;
        }
        let hosts = self.hosts.iter().filter(|(id, _)| secret.port(**id) == port).map(|(_, host)| host);
        let mut asked: Vec<&Host> =
            hosts.filter(|host| host.state.services().any(|one| one.is_udp_at(sender))).collect();
        // Ignore the reply of a local container: the packet socket sees it before this host undoes its NAT.
        asked.retain(|host| !host.is_local() || host.state.services().any(|one| one.source == sender.ip()));
        // A host with several addresses may reply from any of them.
        if asked.len() > 1 {
            asked.retain(|host| own_address(&host.checks) == sender.ip());
        }
        for host in asked {
            self.shared.symptoms.note(&host.checks, Symptom::WrongSource(sender), host.symptom_end(now));
        }
    }

    /// Reads ARP and ND. A host that answers for its own address is alive. An answer for a VIP is a symptom.
    fn read_claims(&mut self, now: Time) {
        let segments = self.sockets.segments.iter();
        let claims =
            segments.flat_map(|(ifindex, segment)| segment.claims().into_iter().map(move |one| (*ifindex, one)));
        let mut vips = BTreeMap::new();
        for (ifindex, claim) in claims {
            // Own addresses come first: with NAT, `self.vips` has them too.
            match self.by_address.get(&claim.address) {
                // Only unicast replies count: a host that cannot receive still sends broadcasts.
                Some(_) if claim.is_broadcast => {}
                Some(ids) => {
                    for id in ids {
                        if let Some(host) = self.hosts.get_mut(id).filter(|host| host.checks.ifindex == ifindex) {
                            host.state.neighbour_answered(now);
                        }
                    }
                }
                None if self.vips.contains(claim.address, now) => {
                    vips.insert((ifindex, claim.sender), claim.address);
                }
                None => {}
            }
        }
        if vips.is_empty() {
            return;
        }

        // With source NAT, the host may be a node that holds the VIP.
        for host in self.hosts.values_mut().filter(|host| host.checks.snat_source.is_none()) {
            if let Some(&vip) = vips.get(&(host.checks.ifindex, host.mac)).filter(|_| is_neighbour(&host.checks)) {
                host.note_claim(now);
                self.shared.symptoms.note(&host.checks, Symptom::Claims(vip), host.symptom_end(now));
            }
        }
    }

    /// Sends the requests that are due. If they are too many, the next round goes on with the other hosts.
    fn send_requests(&mut self, now: Time) {
        let is_link_lossy = self.shared.is_link_lossy.load(Ordering::Relaxed);
        let own_loss = OwnLoss { dropped_at: self.dropped_at, is_link_lossy };
        let mut sent = HashSet::new();
        for (&id, host) in self.hosts.range_mut(std::mem::take(&mut self.first_host)..) {
            if sent.len() >= ROUND_CHECKS_MAX {
                self.first_host = id;
                break;
            }
            let mut next_hop = None;
            for _ in 0..HOST_CHECKS_MAX {
                let Some(due_check) = host.state.next(now, own_loss) else { break };
                let word = *next_hop.get_or_insert_with(|| self.neighbours.get(host.checks.path.neighbour));
                host.mac = mac_bytes(word);
                // An unresolved next hop gets no frame. Then the check fails, since clients' packets would be lost, too.
                if word & RESOLVED == 0 && !host.is_local() {
                    continue;
                }
                // Two hosts may be one machine, which would treat equal SYNs as one connection. Postpone the second.
                let CheckedService { vip, port, .. } = due_check.service;
                let behind_router = (!is_neighbour(&host.checks)).then_some(host.checks.path.remote);
                if sent.insert((host.mac, behind_router, self.secret.port(id), vip, port)) {
                    if let (Some(snat), Some(source)) = (self.shared.snat.get(), host.checks.snat_source) {
                        host.holds_source = snat.is_held(source);
                    }
                    host.queue_request(&due_check, now, &mut self.sockets);
                } else {
                    host.state.postpone(&due_check, now + ROUND);
                }
            }
        }
        self.send_frames(now);
    }

    fn send_frames(&mut self, now: Time) {
        if let Some((_, frames)) = self.sockets.interfaces.get_mut(&LOOPBACK) {
            frames.buffers = self.own_host.deliver(&frames.buffers[..frames.count], self.secret);
            frames.count = frames.buffers.len();
        }
        for (socket, frames) in self.sockets.interfaces.values_mut().filter(|(_, frames)| frames.count > 0) {
            // A partial send is this node's own loss, and must not count against the hosts. If the interface accepts no
            // frame at all, the checks should fail, since clients' packets are lost too.
            if (1..frames.count).contains(&socket.send(&mut frames.buffers[..frames.count])) {
                self.dropped_at = Some(now);
            }
            frames.count = 0;
        }
    }
}
