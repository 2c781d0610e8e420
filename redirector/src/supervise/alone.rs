//! The loop of `supervise` without `--group`: keeps one application running, and takes its node or backend out of
//! service while the application keeps failing.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use redirector_base::clock::TimeExt as _;
use redirector_base::signals::ProcessSignals;
use redirector_policy::lease::Token;
use redirector_policy::lifecycle::{Goal, ServiceChange};
use redirector_standby::Application;
use redirector_types::time::Time;

use super::health_endpoint::HealthEndpoint;
use super::node_drain::NodeDrain;

/// How often the supervisor checks the application.
const TICK: Duration = Duration::from_millis(50);

/// What is out of service while the application is unhealthy.
pub(crate) enum SupervisedTarget {
    /// This node. Its agent drains it.
    Node(NodeDrain),
    /// A backend. Its health endpoint rejects probes.
    Backend(HealthEndpoint),
}

impl SupervisedTarget {
    pub(crate) async fn backend(at: SocketAddr) -> Result<Self> {
        let endpoint = HealthEndpoint::new_closed(at).await;
        Ok(Self::Backend(endpoint.with_context(|| format!("cannot listen for probes at {at}"))?))
    }

    /// Responds to the next probe. Never returns for a node, because it has no health endpoint.
    async fn respond(&self) -> io::Result<()> {
        match self {
            Self::Node(_) => std::future::pending().await,
            Self::Backend(endpoint) => endpoint.respond().await,
        }
    }

    /// Returns whether it is out of service when the supervisor starts.
    fn is_out_of_service(&self) -> bool {
        match self {
            Self::Node(drain) => drain.must_drain(),
            Self::Backend(_) => true,
        }
    }

    /// Takes the target out of service, or puts it back. Errors are only logged, since [`Self::poll`] retries.
    async fn handle(&mut self, name: &str, change: ServiceChange) {
        let why = if let ServiceChange::TakeOut(why) = change { Some(why) } else { None };
        match (self, why) {
            (Self::Node(drain), why) => drain.set_reason(why),
            (Self::Backend(endpoint), Some(why)) => {
                tracing::warn!(name, "backend taken out of service: {why}");
                endpoint.close();
            }
            (Self::Backend(endpoint), None) => match endpoint.open().await {
                Ok(()) => tracing::warn!(name, "application is healthy: this backend is in service"),
                Err(error) => tracing::error!(name, %error, "application is healthy, but cannot listen for probes"),
            },
        }
    }

    /// Retries a change that has not taken effect yet.
    async fn poll(&mut self, name: &str, is_out_of_service: bool) {
        match self {
            Self::Node(drain) => drain.poll(name).await,
            // An earlier bind may have failed because another process had the address.
            Self::Backend(endpoint) => {
                if !is_out_of_service && !endpoint.is_open() && endpoint.open().await.is_ok() {
                    tracing::warn!(name, "this backend is in service");
                }
            }
        }
    }
}

/// Runs an application until SIGTERM or SIGINT. Its target is out of service after this many `failures` in a row.
pub(crate) async fn run(
    name: &str,
    mut application: Application,
    mut target: SupervisedTarget,
    failures: u32,
    mut signals: ProcessSignals,
) {
    let mut goal = Goal::Active(Token::default());
    let mut is_out_of_service = target.is_out_of_service();
    let mut tick = tokio::time::interval(TICK);
    while goal != Goal::Off || !application.state().is_off() {
        tokio::select! {
            result = target.respond() => {
                if let Err(error) = result {
                    tracing::warn!(name, %error, "cannot answer a probe");
                    tokio::time::sleep(TICK).await;
                }
            }
            _ = tick.tick() => {
                application.step(goal, None, Time::now());
                if let Some(change) = application.state().service_change(is_out_of_service, failures) {
                    is_out_of_service = change != ServiceChange::PutBack;
                    target.handle(name, change).await;
                }
                target.poll(name, is_out_of_service).await;
            }
            () = signals.stop() => goal = Goal::Off,
        }
    }
    tracing::info!(name, "application and supervisor stopped");
}
