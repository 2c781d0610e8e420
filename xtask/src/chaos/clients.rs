//! The clients of a site. They record what they see, and know nothing of faults.

use std::net::{SocketAddr, UdpSocket};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, RwLock};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use super::layout::Layout;
use super::site::Site;
use crate::lab::client_addresses;
use crate::traffic::{ECHO_PORT, HTTP_PORT, KeptConnection, ask, fetch};

/// Time limit for an answer. It is too short for a repeated SYN.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_millis(900);
/// An open connection without an answer for this time is broken. TCP repeats ever more rarely during a fault.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(40);
/// Time between two requests of a client.
const PAUSE: Duration = Duration::from_millis(100);
/// Number of clients of each kind, and of further idle connections in each episode.
const CLIENTS: [(Traffic, usize); 4] = [(Traffic::Web, 8), (Traffic::Dns, 8), (Traffic::Sip, 24), (Traffic::Busy, 24)];
const IDLE: usize = 60;
/// Length of the path in a web request. The request then fills a whole packet.
const PATH_BYTES: usize = 1_500;

/// Kinds of traffic. The names say which protocol's pattern of flows each has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Traffic {
    /// A new TCP connection for each request.
    Web,
    /// A new UDP port for each query.
    Dns,
    /// A UDP flow that never ends.
    Sip,
    /// A TCP connection that sends all the time.
    Busy,
    /// A TCP connection that sends once in an episode.
    Idle,
}

/// One request.
#[derive(Clone, Debug)]
pub(super) struct Observation {
    pub(super) traffic: Traffic,
    pub(super) target: SocketAddr,
    pub(super) sent: Instant,
    pub(super) took: Duration,
    /// The backend of its flow so far, and since when. `None` for the first request of a flow.
    pub(super) flow: Option<(String, Instant)>,
    /// The backend that answered, or the error.
    pub(super) result: Result<String, String>,
}

/// All clients. Their threads end when this is dropped.
pub(super) struct Clients {
    observations: Receiver<Observation>,
    /// Each client holds this for reading while it waits for an answer.
    waiting: Arc<RwLock<()>>,
    /// With the time of opening.
    idle: Vec<(KeptConnection, Instant)>,
}

impl Clients {
    pub(super) fn start(site: &Site) -> Result<Self> {
        let ((sender, observations), waiting) = (mpsc::channel(), Arc::<RwLock<()>>::default());
        let is_translated = site.shape.layout == Layout::Nat;
        site.lab.client().run(|| {
            for (traffic, count) in CLIENTS {
                let is_udp = matches!(traffic, Traffic::Dns | Traffic::Sip);
                let targets = site.config.targets(if is_udp { ECHO_PORT } else { HTTP_PORT });
                for (number, target) in targets.into_iter().cycle().take(count).enumerate() {
                    let client =
                        Client { traffic, target, number, is_translated, flow: None, call: None, connection: None };
                    let (sender, waiting) = (sender.clone(), waiting.clone());
                    thread::spawn(move || client.run(&sender, &waiting));
                }
            }
        })?;
        Ok(Self { observations, waiting, idle: Vec::new() })
    }

    /// Opens further idle connections.
    pub(super) fn open_idle(&mut self, site: &Site) -> Result<()> {
        let targets = site.config.targets(HTTP_PORT);
        site.lab.client().run(|| {
            for number in 0..IDLE {
                let mut connection = KeptConnection::open(&targets, number, ANSWER_TIMEOUT * 3)?;
                connection.send().and_then(|()| connection.receive(CONNECTION_TIMEOUT))?;
                self.idle.push((connection, Instant::now()));
            }
            // Their copies are on the way for some milliseconds.
            thread::sleep(PAUSE);
            Ok(())
        })?
    }

    /// Sends a request on every third idle connection. An error shows when its answer is read.
    pub(super) fn wake_some_idle(&self) {
        self.idle.iter().step_by(3).for_each(|(connection, _)| drop(connection.send()));
    }

    /// Wakes the other idle connections, waits for all open ones, and returns the observations since the last call.
    pub(super) fn collect(&mut self) -> Vec<Observation> {
        let others = self.idle.iter().enumerate().filter(|(number, _)| number % 3 != 0);
        others.for_each(|(_, (connection, _))| drop(connection.send()));
        let (sent, mut all) = (Instant::now(), Vec::new());
        self.idle.retain_mut(|(connection, opened)| {
            let (target, flow) = (connection.target, Some((connection.backend.clone(), *opened)));
            let result = connection.receive(CONNECTION_TIMEOUT.saturating_sub(sent.elapsed()));
            let is_open = result.is_ok();
            let result = result.map(|()| connection.backend.clone()).map_err(|error| format!("{error:#}"));
            all.push(Observation { traffic: Traffic::Idle, target, sent, took: sent.elapsed(), flow, result });
            is_open
        });
        drop(self.waiting.write());
        all.extend(self.observations.try_iter());
        all
    }
}

struct Client {
    traffic: Traffic,
    target: SocketAddr,
    number: usize,
    is_translated: bool,
    flow: Option<(String, Instant)>,
    call: Option<UdpSocket>,
    connection: Option<KeptConnection>,
}

impl Client {
    fn run(mut self, observations: &Sender<Observation>, waiting: &RwLock<()>) {
        loop {
            // Only connections can wait beyond the end of an episode. Other clients never pause.
            let guard = (self.traffic == Traffic::Busy).then(|| waiting.read());
            let (sent, flow) = (Instant::now(), self.flow.clone());
            let result = self.request().map_err(|error| format!("{error:#}"));
            match (self.traffic, &result) {
                (Traffic::Busy, Err(_)) => self.flow = None,
                (Traffic::Busy | Traffic::Sip, Ok(backend)) if flow.as_ref().is_none_or(|(own, _)| own != backend) => {
                    self.flow = Some((backend.clone(), sent));
                }
                _ => {}
            }
            let Self { traffic, target, .. } = self;
            if observations.send(Observation { traffic, target, sent, took: sent.elapsed(), flow, result }).is_err() {
                return;
            }
            drop(guard);
            thread::sleep(PAUSE);
        }
    }

    /// Sends a request. Returns the backend that answers.
    fn request(&mut self) -> Result<String> {
        let source = client_addresses(self.target.ip())[self.number];
        match self.traffic {
            // `fetch` would insist that the backend has seen the VIP.
            Traffic::Web if self.is_translated => {
                let mut connection = KeptConnection::open(&[self.target], self.number, ANSWER_TIMEOUT)?;
                connection.send().and_then(|()| connection.receive(ANSWER_TIMEOUT))?;
                Ok(connection.backend)
            }
            Traffic::Web => Ok(fetch(self.target, &"/".repeat(PATH_BYTES), Some(source), ANSWER_TIMEOUT)?.backend),
            Traffic::Dns => ask(self.target, Some(source), b"query", ANSWER_TIMEOUT),
            Traffic::Sip => {
                let call = match &self.call {
                    Some(call) => call,
                    None => self.call.insert(UdpSocket::bind((source, 0))?),
                };
                call.set_read_timeout(Some(ANSWER_TIMEOUT))?;
                call.send_to(b"call", self.target)?;
                let mut reply = [0; 64];
                let length = call.recv(&mut reply).context("no reply")?;
                Ok(str::from_utf8(&reply[..length])?.strip_suffix(" call").context("a wrong reply")?.to_owned())
            }
            Traffic::Busy | Traffic::Idle => {
                let mut connection = match self.connection.take() {
                    Some(connection) => connection,
                    None => KeptConnection::open(&[self.target], self.number, ANSWER_TIMEOUT)?,
                };
                connection.send()?;
                connection.receive(CONNECTION_TIMEOUT)?;
                Ok(self.connection.insert(connection).backend.clone())
            }
        }
    }
}
