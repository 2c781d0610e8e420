//! A client that repeats its request on one flow.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::KeptConnection;
use super::client::any_port;
use super::observation::{CONNECT_TIMEOUT, CONNECTION_TIMEOUT, Failure, Flow, Observation, Pattern, RESPONSE_TIMEOUT};

/// Time between two requests of a client that is not idle.
const PAUSE: Duration = Duration::from_millis(100);

/// Asks for a request. The client drops it after the result, so its receiver can wait for many clients.
pub(super) type Ticket = Sender<()>;

pub(super) struct FlowClient {
    pattern: Pattern,
    source: Option<IpAddr>,
    target: SocketAddr,
    recorder: Sender<Observation>,
    flow: Option<Flow>,
    call: Option<UdpSocket>,
    connection: Option<KeptConnection>,
}

impl FlowClient {
    pub(super) fn new(
        pattern: Pattern,
        source: Option<IpAddr>,
        target: SocketAddr,
        recorder: Sender<Observation>,
    ) -> Self {
        assert!(pattern >= Pattern::Sip, "{pattern:?} keeps no flow");
        Self { pattern, source, target, recorder, flow: None, call: None, connection: None }
    }

    /// Sends requests until the other end of `wakeups` is dropped. An idle client also ends with its connection.
    pub(super) fn run(mut self, wakeups: &Receiver<Ticket>) {
        let pause = if self.pattern == Pattern::Idle { Duration::MAX } else { PAUSE };
        loop {
            let _ticket = match wakeups.recv_timeout(pause) {
                Err(RecvTimeoutError::Disconnected) => return,
                ticket => ticket,
            };
            let sent = Instant::now();
            let result = if self.pattern.is_connection() { self.request(sent) } else { self.call() };
            let result = result.map_err(Failure::of);
            self.record(sent, result.clone());

            match result {
                Ok(backend) => self.follow(backend),
                Err(_) if self.pattern == Pattern::Idle => return,
                Err(_) if self.pattern == Pattern::Busy => self.flow = None,
                Err(_) => {}
            }
        }
    }

    fn record(&self, sent: Instant, result: Result<String, Failure>) {
        let Self { pattern, target, .. } = *self;
        let flow = self.flow.clone();
        let _ = self.recorder.send(Observation { pattern, target, sent, took: sent.elapsed(), flow, result });
    }

    /// A response of another backend begins a new flow.
    fn follow(&mut self, backend: String) {
        if self.flow.as_ref().is_none_or(|flow| flow.backend != backend) {
            let snat_address = self.connection.as_ref().and_then(KeptConnection::snat_address);
            self.flow = Some(Flow { backend, opened: Instant::now(), snat_address });
        }
    }

    fn request(&mut self, sent: Instant) -> Result<String> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => KeptConnection::open_from(self.source, self.target, CONNECT_TIMEOUT)?,
        };
        connection.send()?;
        while !connection.has_response_within(RESPONSE_TIMEOUT)? {
            ensure!(sent.elapsed() < CONNECTION_TIMEOUT, "no response");
            self.record(sent, Err(Failure::Pending));
        }
        connection.receive(CONNECTION_TIMEOUT)?;
        Ok(self.connection.insert(connection).backend.clone())
    }

    fn call(&mut self) -> Result<String> {
        let call = match &self.call {
            Some(call) => call,
            None => self.call.insert(UdpSocket::bind((self.source.unwrap_or(any_port(self.target).ip()), 0))?),
        };
        call.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        call.send_to(b"call", self.target)?;
        let mut reply = [0; 64];
        let length = call.recv(&mut reply).context("no reply")?;
        Ok(str::from_utf8(&reply[..length])?.strip_suffix(" call").context("a wrong reply")?.to_owned())
    }
}
