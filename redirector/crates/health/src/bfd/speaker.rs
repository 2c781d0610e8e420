//! Thread that runs all BFD sessions. It has real-time priority, like the heartbeat sender, and never waits for a lock.
//!
//! It reads all waiting packets before it checks detection times. So a delay of this thread does not look like a
//! failure of the peers. It reads a limited number of packets per turn and then pauses, so a packet flood cannot use a
//! whole CPU.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use redirector_base::clock::{TimeExt as _, now};
use redirector_base::event_log::{EventLog, Kind};
use redirector_base::net;
use redirector_base::real_time::be_real_time;
use redirector_base::worker::{StopFlag, Worker};
use redirector_config::BfdConfig;
use redirector_policy::backend::check_result::CheckResult;
use redirector_types::time::Time;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::auth::{self, RcvAuthSeq};
use super::packet::{BfdState, Discard, Packet, diagnostic};
use super::session::{Session, Timers};
use super::socket::{RxSocket, TTL, TxSocket, wait};

/// Most datagrams to read from a socket per turn.
const MAX_DATAGRAMS: usize = 64;
/// Pause after a turn that read this many, in ns.
const PAUSE_NS: u64 = 1_000_000;
/// Interval for opening sockets that failed or whose interface was created again, in ns.
const REOPEN_NS: u64 = 1_000_000_000;
/// Interval for publishing the status, and longest delay until the thread stops, in ns.
const PUBLISH_NS: u64 = 100_000_000;

/// The speaker cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The thread cannot be started.
    #[error("cannot start the BFD thread")]
    Thread(#[source] io::Error),
    /// The kernel returned no random number.
    #[error("cannot get a random number for BFD discriminators: {0}")]
    Random(getrandom::Error),
}

/// Status of a session.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct BfdStatus {
    /// Address of the peer.
    #[schema(value_type = String)]
    pub peer: IpAddr,
    /// Interface; `None` for multihop sessions.
    pub interface: Option<String>,
    /// State of the session.
    pub state: BfdState,
    /// Time in this state, in ms.
    pub state_age_ms: u64,
    /// Why the state changed last, as named in the RFC.
    pub diagnostic: String,
    /// State that the peer reports.
    pub remote_state: BfdState,
    /// Why the peer's state changed last.
    pub remote_diagnostic: String,
    /// Discriminator of this node.
    pub discriminator: u32,
    /// Discriminator of the peer, 0 if unknown.
    pub remote_discriminator: u32,
    /// Negotiated send interval in µs; `None` if the peer wants no periodic packets.
    pub interval_us: Option<u64>,
    /// Negotiated detection time in µs; `None` if no packets arrive.
    pub detection_us: Option<u64>,
    /// Check result for paths to the peer.
    pub check_result: CheckResult,
    /// How often the session came up.
    pub ups: u64,
    /// How often the session went down after it was up.
    pub downs: u64,
    /// Packets sent.
    pub sent: u64,
    /// Valid packets received.
    pub received: u64,
    /// Discarded packets of the peer, by reason.
    pub discarded: BTreeMap<Discard, u64>,
    /// Why packets cannot be sent or received, if so.
    pub error: Option<String>,
}

/// Running BFD sessions. Dropping it disables the sessions and informs the peers.
pub struct Speaker {
    _worker: Worker,
    statuses: Arc<Mutex<Vec<BfdStatus>>>,
    results: watch::Receiver<Vec<CheckResult>>,
}

impl Speaker {
    /// Starts the thread in the caller's network namespace.
    ///
    /// # Errors
    /// Fails if the kernel provides no random numbers, or the thread cannot start.
    pub fn start(peers: &[BfdConfig], event_log: EventLog) -> Result<Self, StartError> {
        let statuses = Arc::default();
        let (results_sender, results) = watch::channel(vec![CheckResult::Unknown; peers.len()]);
        let peers = peers.iter().enumerate().map(|(at, settings)| Peer::new(at, settings)).collect::<Result<_, _>>();
        let mut speaker = SpeakerThread {
            statuses: Arc::clone(&statuses),
            results_sender,
            event_log,
            peers: peers.map_err(StartError::Random)?,
            receivers: Vec::new(),
            receive_errors: BTreeMap::new(),
            reopen_at: 0,
        };
        let worker = Worker::spawn("bfd", move |stop| speaker.run(stop)).map_err(StartError::Thread)?;
        Ok(Self { _worker: worker, statuses, results })
    }

    /// Returns the check results of all sessions, in the order of the configuration. The receiver is notified of
    /// changes.
    pub fn results(&self) -> watch::Receiver<Vec<CheckResult>> {
        self.results.clone()
    }

    /// Returns the status of all sessions.
    pub fn statuses(&self) -> Vec<BfdStatus> {
        self.statuses.lock().clone()
    }
}

struct Peer {
    settings: BfdConfig,
    session: Session,
    sender: Option<TxSocket>,
    /// Random number from which the source port is chosen (RFC 5881, section 4).
    source_port_seed: u32,
    /// Sequence number of the next authenticated packet: `bfd.XmitAuthSeq`.
    xmit_auth_seq: u32,
    rcv_auth_seq: RcvAuthSeq,
    send_error: Option<String>,
    counts: Counts,
}

/// All sessions of one kind share a receiving socket.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SocketKind {
    v6: bool,
    multihop: bool,
}

#[derive(Default)]
struct Counts {
    ups: u64,
    downs: u64,
    sent: u64,
    received: u64,
    discarded: BTreeMap<Discard, u64>,
}

impl Peer {
    fn new(at: usize, settings: &BfdConfig) -> Result<Self, getrandom::Error> {
        let mut bytes = [0; 16];
        getrandom::fill(&mut bytes)?;
        let word = |at: usize| u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
        // Unique on this host, because the lower half is the session's position.
        let discriminator = word(0) & 0xffff_0000 | (at as u32 + 1) & 0xffff;
        let timers = Timers { min_tx: settings.interval, min_rx: settings.interval, multiplier: settings.multiplier };
        let seed = u64::from(word(4)) << 32 | u64::from(word(8));
        Ok(Self {
            settings: settings.clone(),
            session: Session::new(timers, discriminator, seed, Time::now()),
            sender: None,
            source_port_seed: word(8),
            xmit_auth_seq: word(12),
            rcv_auth_seq: RcvAuthSeq::default(),
            send_error: None,
            counts: Counts::default(),
        })
    }

    fn is_multihop(&self) -> bool {
        self.settings.interface.is_none()
    }

    fn socket_kind(&self) -> SocketKind {
        SocketKind { v6: self.settings.peer.is_ipv6(), multihop: self.is_multihop() }
    }

    /// Opens the sending socket if there is none, or if the interface was created again.
    fn open(&mut self) {
        let BfdConfig { peer, interface, local, .. } = &self.settings;
        let index = interface.as_deref().map_or(Some(0), |name| net::interface::index(name).ok());
        if self.sender.as_ref().is_some_and(|sender| Some(sender.interface) == index) {
            return;
        }
        self.sender = match TxSocket::open(*peer, interface.as_deref(), *local, self.source_port_seed) {
            Ok(sender) => Some(sender),
            Err(error) => {
                self.send_error = Some(match interface {
                    Some(name) if index.is_none() => format!("interface {name} does not exist"),
                    _ => format!("cannot send: {error}"),
                });
                None
            }
        };
    }

    /// Checks a packet of this session and passes it to the state machine.
    fn handle_packet(&mut self, packet: &Packet, bytes: &[u8], at: Time) -> Result<(), Discard> {
        let is_authentic = match &self.settings.key {
            None => !packet.authenticated,
            Some(key) => {
                packet.authenticated
                    && auth::verify(key, bytes, self.session.remote().multiplier, &mut self.rcv_auth_seq)
            }
        };
        if !is_authentic {
            return Err(Discard::Authentication);
        }
        self.session.handle_packet(packet, at)?;
        if let Some(detection) = self.session.detection() {
            self.rcv_auth_seq.refresh(at, detection);
        }
        Ok(())
    }

    fn send(&mut self, at: Time) {
        while let Some(mut packet) = self.session.poll_packet(at) {
            packet.authenticated = self.settings.key.is_some();
            let mut bytes = packet.write().to_vec();
            if let Some(key) = &self.settings.key {
                auth::append(key, &mut bytes, self.xmit_auth_seq);
                self.xmit_auth_seq = self.xmit_auth_seq.wrapping_add(1);
            }
            let Some(sender) = &self.sender else { continue };
            match sender.send(&bytes) {
                Ok(()) => {
                    self.counts.sent += 1;
                    self.send_error = None;
                }
                Err(error) => self.send_error = Some(format!("cannot send: {error}")),
            }
        }
    }

    fn status(&self, at: Time, receive_error: Option<&String>) -> BfdStatus {
        let session = &self.session;
        let counts = &self.counts;
        let remote = session.remote();
        BfdStatus {
            peer: self.settings.peer,
            interface: self.settings.interface.clone(),
            state: session.state(),
            state_age_ms: (at - session.since()).as_millis() as u64,
            diagnostic: diagnostic::name(session.diagnostic()).to_owned(),
            remote_state: remote.state,
            remote_diagnostic: diagnostic::name(remote.diagnostic).to_owned(),
            discriminator: session.discriminator(),
            remote_discriminator: remote.discriminator,
            interval_us: session.interval().map(|time| time.as_micros() as u64),
            detection_us: session.detection().map(|time| time.as_micros() as u64),
            check_result: session.check_result(),
            ups: counts.ups,
            downs: counts.downs,
            sent: counts.sent,
            received: counts.received,
            discarded: counts.discarded.clone(),
            error: receive_error.or(self.send_error.as_ref()).cloned(),
        }
    }
}

struct SpeakerThread {
    statuses: Arc<Mutex<Vec<BfdStatus>>>,
    results_sender: watch::Sender<Vec<CheckResult>>,
    event_log: EventLog,
    peers: Vec<Peer>,
    receivers: Vec<RxSocket>,
    /// Why no packets can be received, by kind of socket.
    receive_errors: BTreeMap<SocketKind, String>,
    reopen_at: u64,
}

impl SpeakerThread {
    fn run(&mut self, stop: &StopFlag) {
        if let Err(error) = be_real_time() {
            tracing::warn!(%error, "BFD thread has no real-time priority: sessions may flap under load");
        }
        let mut publish_at = 0;
        while !stop.is_set() {
            let time = now();
            if time >= self.reopen_at {
                self.reopen_at = time + REOPEN_NS;
                self.open();
            }
            let needs_pause = self.receive();
            let at = Time::now();
            for peer in &mut self.peers {
                peer.session.handle_timeout(at);
                peer.rcv_auth_seq.expire(at);
                peer.send(at);
            }
            if self.report_changes() || time >= publish_at {
                publish_at = time + PUBLISH_NS;
                self.publish(at);
            }
            if needs_pause {
                thread::sleep(Duration::from_nanos(PAUSE_NS));
                continue;
            }
            let due = self.peers.iter().filter_map(|peer| peer.session.poll_timeout()).min();
            let due = due.map_or(u64::MAX, |due| due.as_nanos());
            wait(&self.receivers, due.saturating_sub(now()).min(PUBLISH_NS));
        }
        let at = Time::now();
        for peer in &mut self.peers {
            peer.session.end(at);
            peer.send(at);
        }
    }

    fn open(&mut self) {
        for peer in &mut self.peers {
            peer.open();
            let kind = peer.socket_kind();
            if self.receivers.iter().any(|receiver| receiver.v6 == kind.v6 && receiver.multihop == kind.multihop) {
                continue;
            }
            match RxSocket::open(kind.v6, kind.multihop) {
                Ok(receiver) => {
                    self.receivers.push(receiver);
                    self.receive_errors.remove(&kind);
                }
                Err(error) => {
                    let port = if kind.multihop { super::socket::MULTIHOP } else { super::socket::SINGLE_HOP };
                    let why = format!(
                        "cannot listen on UDP port {port} ({error}): is a routing daemon with BFD running on this host?"
                    );
                    if self.receive_errors.insert(kind, why.clone()).is_none() {
                        tracing::error!("{why}");
                    }
                }
            }
        }
    }

    /// Reads waiting packets. Returns whether there may be more.
    fn receive(&mut self) -> bool {
        let mut has_more = false;
        for receiver in 0..self.receivers.len() {
            let mut count = 0;
            while count < MAX_DATAGRAMS
                && let Some(datagram) = self.receivers[receiver].receive()
            {
                count += 1;
                let multihop = self.receivers[receiver].multihop;
                // Packets from unknown senders are not counted.
                let is_from = |peer: &&mut Peer| {
                    let settings = &peer.settings;
                    let ifindex = peer.sender.as_ref().map_or(0, |sender| sender.interface);
                    settings.peer == datagram.source
                        && peer.is_multihop() == multihop
                        && (multihop || ifindex == datagram.interface)
                };
                let Some(peer) = self.peers.iter_mut().find(is_from) else { continue };
                let bytes = &datagram.bytes[..datagram.length];
                let at = Time::now();
                let result = match Packet::read(bytes) {
                    Err(why) => Err(why),
                    Ok(_) if !multihop && datagram.ttl != TTL => Err(Discard::Ttl),
                    Ok((packet, _)) if ![0, peer.session.discriminator()].contains(&packet.your_discriminator) => {
                        Err(Discard::Stranger)
                    }
                    Ok((packet, length)) => peer.handle_packet(&packet, &bytes[..length], at),
                };
                match result {
                    Ok(()) => peer.counts.received += 1,
                    Err(why) => *peer.counts.discarded.entry(why).or_default() += 1,
                }
            }
            has_more |= count == MAX_DATAGRAMS;
        }
        has_more
    }

    /// Reports state changes. Returns whether there were any.
    fn report_changes(&mut self) -> bool {
        let mut has_changed = false;
        for peer in &mut self.peers {
            while let Some(change) = peer.session.poll_change() {
                has_changed = true;
                peer.counts.ups += u64::from(change.to == BfdState::Up);
                peer.counts.downs += u64::from(change.from == BfdState::Up);
                let address = peer.settings.peer;
                let why = diagnostic::name(change.diagnostic);
                tracing::info!(peer = %address, from = ?change.from, to = ?change.to, why, "BFD session changed");
                if change.to == BfdState::Up {
                    self.event_log.note(Kind::Bfd, None, format!("BFD session with {address} is up"));
                } else if change.from == BfdState::Up {
                    self.event_log.note(Kind::Bfd, None, format!("BFD session with {address} is down: {why}"));
                }
            }
        }
        let results: Vec<CheckResult> = self.peers.iter().map(|peer| peer.session.check_result()).collect();
        self.results_sender.send_if_modified(|published| {
            let differs = *published != results;
            *published = results;
            differs
        });
        has_changed
    }

    fn publish(&self, at: Time) {
        let status = |peer: &Peer| peer.status(at, self.receive_errors.get(&peer.socket_kind()));
        let statuses = self.peers.iter().map(status).collect();
        if let Some(mut place) = self.statuses.try_lock() {
            *place = statuses;
        }
    }
}
