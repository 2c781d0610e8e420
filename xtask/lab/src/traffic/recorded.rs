//! Clients that record each request, so that it can be evaluated against the times of faults.

use std::net::{SocketAddr, UdpSocket};
use std::sync::mpsc::Sender;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use parking_lot::RwLock;

use super::{KeptConnection, ask, fetch};
use crate::testbed::client_addresses;

/// Time limit for a response. It is too short for a repeated SYN.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_millis(900);
/// An open connection without a response for this time is broken. TCP repeats ever more rarely during a fault.
pub const CONNECTION_TIMEOUT: Duration = Duration::from_secs(40);
/// Time between two requests of a client.
const PAUSE: Duration = Duration::from_millis(100);
/// Length of the path in a web request. The request then fills a whole packet.
const PATH_BYTES: usize = 1_500;

/// Kinds of traffic. The names say which protocol's pattern of flows each has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pattern {
    /// A new TCP connection for each request.
    Web,
    /// The same through NAT, where the backend does not see the VIP.
    NatWeb,
    /// A new UDP port for each query.
    Dns,
    /// A UDP flow that never ends.
    Sip,
    /// A TCP connection that sends all the time.
    Busy,
    /// A TCP connection that sends only when it is woken.
    Idle,
}

#[derive(Clone, Debug)]
pub struct Observation {
    pub pattern: Pattern,
    pub target: SocketAddr,
    pub sent: Instant,
    pub took: Duration,
    /// The backend of its flow so far, and since when. `None` for the first request of a flow.
    pub flow: Option<(String, Instant)>,
    /// The backend that responded, or the error.
    pub result: Result<String, String>,
}

/// A client that repeats its request.
pub(crate) struct Client {
    pattern: Pattern,
    target: SocketAddr,
    number: usize,
    flow: Option<(String, Instant)>,
    call: Option<UdpSocket>,
    connection: Option<KeptConnection>,
}

impl Client {
    /// `number` selects the client's address.
    pub(crate) fn new(pattern: Pattern, target: SocketAddr, number: usize) -> Self {
        Self { pattern, target, number, flow: None, call: None, connection: None }
    }

    /// Sends requests until the receiver of the observations is dropped.
    pub(crate) fn run(mut self, observations: &Sender<Observation>, waiting: &RwLock<()>) {
        loop {
            // Only connections can wait beyond the end of a fault. Other clients never pause.
            let guard = (self.pattern == Pattern::Busy).then(|| waiting.read());
            let sent = Instant::now();
            let flow = self.flow.clone();
            let result = self.request().map_err(|error| format!("{error:#}"));
            match (self.pattern, &result) {
                (Pattern::Busy, Err(_)) => self.flow = None,
                (Pattern::Busy | Pattern::Sip, Ok(backend)) if flow.as_ref().is_none_or(|(own, _)| own != backend) => {
                    self.flow = Some((backend.clone(), sent));
                }
                _ => {}
            }
            let Self { pattern, target, .. } = self;
            if observations.send(Observation { pattern, target, sent, took: sent.elapsed(), flow, result }).is_err() {
                return;
            }
            drop(guard);
            thread::sleep(PAUSE);
        }
    }

    /// Sends a request. Returns the backend that responds.
    fn request(&mut self) -> Result<String> {
        let source = client_addresses(self.target.ip())[self.number];
        match self.pattern {
            // `fetch` would insist that the backend has seen the VIP.
            Pattern::NatWeb => {
                let mut connection = KeptConnection::open(&[self.target], self.number, RESPONSE_TIMEOUT)?;
                connection.send().and_then(|()| connection.receive(RESPONSE_TIMEOUT))?;
                Ok(connection.backend)
            }
            Pattern::Web => Ok(fetch(self.target, &"/".repeat(PATH_BYTES), Some(source), RESPONSE_TIMEOUT)?.backend),
            Pattern::Dns => ask(self.target, Some(source), b"query", RESPONSE_TIMEOUT),
            Pattern::Sip => {
                let call = match &self.call {
                    Some(call) => call,
                    None => self.call.insert(UdpSocket::bind((source, 0))?),
                };
                call.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
                call.send_to(b"call", self.target)?;
                let mut reply = [0; 64];
                let length = call.recv(&mut reply).context("no reply")?;
                Ok(str::from_utf8(&reply[..length])?.strip_suffix(" call").context("a wrong reply")?.to_owned())
            }
            Pattern::Busy | Pattern::Idle => {
                let mut connection = match self.connection.take() {
                    Some(connection) => connection,
                    None => KeptConnection::open(&[self.target], self.number, RESPONSE_TIMEOUT)?,
                };
                connection.send()?;
                connection.receive(CONNECTION_TIMEOUT)?;
                Ok(self.connection.insert(connection).backend.clone())
            }
        }
    }
}

/// A connection that has had one response, and sends only when it is woken.
#[derive(Debug)]
pub(crate) struct IdleClient {
    connection: KeptConnection,
    opened: Instant,
    reply_timeout: Duration,
    is_awake: bool,
}

impl IdleClient {
    pub(crate) fn new(mut connection: KeptConnection, reply_timeout: Duration) -> Result<Self> {
        connection.send()?;
        connection.receive(reply_timeout)?;
        Ok(Self { connection, opened: Instant::now(), reply_timeout, is_awake: false })
    }

    /// Sends a request, unless one is pending. An error shows when the response is read.
    pub(crate) fn wake(&mut self) {
        if !self.is_awake {
            let _ = self.connection.send();
            self.is_awake = true;
        }
    }

    /// Waits for the response. The time limit counts from `sent`.
    pub(crate) fn observe(&mut self, sent: Instant) -> Observation {
        self.is_awake = false;
        let flow = Some((self.connection.backend.clone(), self.opened));
        let result = match self.connection.receive(self.reply_timeout.saturating_sub(sent.elapsed())) {
            Ok(()) => Ok(self.connection.backend.clone()),
            Err(error) => Err(format!("{error:#}")),
        };
        Observation { pattern: Pattern::Idle, target: self.connection.target, sent, took: sent.elapsed(), flow, result }
    }
}
