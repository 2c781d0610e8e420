//! The readiness of this pod. The port of its probe is open while it is ready, and otherwise an Event says why not.

use std::net::Ipv4Addr;

use anyhow::{Context as _, Result};
use k8s_openapi::api::core::v1::ObjectReference;
use kube::Client;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::api::FailureLog;
use crate::events::{Events, Reason, Warning};
use crate::installation::Pod;

/// The port of the chart's `readinessProbe`.
const PORT: u16 = 4204;

#[derive(PartialEq)]
pub(crate) enum PodState {
    Ready,
    /// It is not ready, for a reason that normally ends by itself.
    Waiting(String),
    Failed(String),
}

pub(crate) struct Readiness {
    pod: ObjectReference,
    events: Events,
    failures: FailureLog,
    /// The task that accepts probes, while the pod is ready.
    listener: JoinSet<()>,
}

impl Readiness {
    pub(crate) fn new(client: &Client, pod: &Pod) -> Self {
        Self {
            pod: pod.reference(),
            events: Events::new(client),
            failures: FailureLog::default(),
            listener: JoinSet::new(),
        }
    }

    pub(crate) async fn update(&mut self, state: PodState) {
        let problem = match state {
            PodState::Ready => self.listen().await.err().map(|error| (Reason::CannotServe, format!("{error:#}"))),
            PodState::Waiting(note) => Some((Reason::Waiting, note)),
            PodState::Failed(note) => Some((Reason::CannotServe, note)),
        };
        if problem.is_some() {
            self.listener.shutdown().await;
        }
        let warning = problem.map(|(reason, note)| Warning { object: self.pod.clone(), reason, note });
        self.failures.record(&self.events.update(warning.as_slice()).await);
    }

    async fn listen(&mut self) -> Result<()> {
        // A task that has failed is replaced.
        self.listener.try_join_next();
        if self.listener.is_empty() {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, PORT)).await;
            let listener = listener.with_context(|| format!("cannot listen for the readiness probe at port {PORT}"))?;
            self.listener.spawn(async move { while listener.accept().await.is_ok() {} });
        }
        Ok(())
    }
}
