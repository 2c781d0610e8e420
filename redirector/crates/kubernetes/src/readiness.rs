//! Answers kubelet's probes. While this pod is not ready, an Event says why.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use k8s_openapi::api::core::v1::ObjectReference;
use kube::Client;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::api::FailureLog;
use crate::events::{Events, Reason, Warning};
use crate::installation::Pod;

/// The port of the chart's probes.
const PORT: u16 = 4204;

/// Time without an update after which the pod's main loop hangs. One step may run several commands of 45 s.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(240);

/// Time after which the connection of a silent client is closed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) enum PodState {
    Ready,
    /// It is not ready, for a reason that normally ends by itself.
    Waiting(String),
    Failed(String),
}

#[derive(Clone, Copy)]
struct Update {
    is_ready: bool,
    at: Instant,
}

pub(crate) struct Readiness {
    pod: ObjectReference,
    events: Events,
    failures: FailureLog,
    last: watch::Sender<Update>,
    /// The task that accepts probes.
    listener: JoinSet<()>,
}

impl Readiness {
    pub(crate) fn new(client: &Client, pod: &Pod) -> Self {
        Self {
            pod: pod.reference(),
            events: Events::new(client),
            failures: FailureLog::default(),
            last: watch::Sender::new(Update { is_ready: false, at: Instant::now() }),
            listener: JoinSet::new(),
        }
    }

    pub(crate) async fn update(&mut self, state: PodState) {
        let problem = match (state, self.listen().await) {
            (PodState::Failed(note), _) => Some((Reason::CannotServe, note)),
            (_, Err(error)) => Some((Reason::CannotServe, format!("{error:#}"))),
            (PodState::Waiting(note), Ok(())) => Some((Reason::Waiting, note)),
            (PodState::Ready, Ok(())) => None,
        };
        self.last.send_replace(Update { is_ready: problem.is_none(), at: Instant::now() });
        let warning = problem.map(|(reason, note)| Warning { object: self.pod.clone(), reason, note });
        self.failures.record(&self.events.update(warning.as_slice()).await);
    }

    async fn listen(&mut self) -> Result<()> {
        // A task that has failed is replaced.
        self.listener.try_join_next();
        if self.listener.is_empty() {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, PORT)).await;
            let listener = listener.with_context(|| format!("cannot listen for kubelet's probes at port {PORT}"))?;
            self.listener.spawn(accept_probes(listener, self.last.subscribe()));
        }
        Ok(())
    }
}

async fn accept_probes(listener: TcpListener, last: watch::Receiver<Update>) {
    while let Ok((stream, _)) = listener.accept().await {
        tokio::spawn(timeout(REQUEST_TIMEOUT, answer(stream, *last.borrow())));
    }
}

/// Answers by HTTP. A TCP probe would not do, since the kernel accepts connections for a frozen process too.
async fn answer(mut stream: TcpStream, last: Update) -> Result<()> {
    let mut request = [0; 1024];
    let length = stream.read(&mut request).await?;
    let is_alive = last.at.elapsed() < LIVENESS_TIMEOUT;
    let passes = is_alive && (last.is_ready || request[..length].starts_with(b"GET /livez "));
    let status = if passes { "200 OK" } else { "503 Service Unavailable" };
    Ok(stream.write_all(format!("HTTP/1.0 {status}\r\n\r\n").as_bytes()).await?)
}
