//! The controller that serves Kubernetes Services of type `LoadBalancer`. One runs beside each agent, and only the one on
//! the Raft leader works. Packets and failover never wait for it.
//!
//! ```text
//! Services, EndpointSlices, Nodes ─► watch ─► plan ─► commit ─► agent: Raft, maps
//!               ▲                              ▲        │
//!               └──── status, Events ◄─ report ┴─ committed bundles
//! ```
//!
//! It stores nothing. The committed bundle of a Service is the allocation of its addresses.

mod agent;
mod controller;
mod range;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use clap::Parser;
use kube::Client;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use crate::agent::Agent;
use crate::controller::commit::Committer;
use crate::controller::plan::{Plan, Settings};
use crate::controller::report::Reporter;
use crate::controller::watch::Watches;

/// Time between two looks at the agent and at the watches.
const POLL: Duration = Duration::from_millis(200);

/// Pause after a commit or a failure. Each commit makes all nodes write to their disks, and compute their tables.
const PAUSE: Duration = Duration::from_millis(800);

/// Longest time between two rounds. The cause of a refusal may end without any change in Kubernetes.
const RESYNC: Duration = Duration::from_secs(30);

/// Serve Kubernetes Services of type LoadBalancer. Run it as root beside each agent: in a pod, or with KUBECONFIG.
#[derive(Parser)]
#[command(version)]
struct Options {
    /// The agent's `run_dir`. Only its subdirectory `controller` is used.
    #[arg(long, value_name = "DIR", default_value = "/run/redirector")]
    run_dir: PathBuf,
    #[command(flatten)]
    settings: Settings,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let options = Options::parse();
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_target(false).init();
    let client = Client::try_default().await.context("cannot find the API server: run in a pod, or set KUBECONFIG")?;

    // The first process of a container ignores signals that have no handler.
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        () = run(&options, &client) => {}
        _ = terminate.recv() => {}
    }
    Ok(())
}

async fn run(options: &Options, client: &Client) {
    let mut last_failure = String::new();
    loop {
        let result = match Agent::find(&options.run_dir.join("controller")).await {
            Ok(agent) => {
                last_failure.clear();
                lead_when_due(&agent, client, &options.settings).await
            }
            Err(error) => Err(error),
        };
        if let Err(error) = result.map_err(|error| format!("{error:#}"))
            && error != last_failure
        {
            tracing::warn!("{error}");
            last_failure = error;
        }
        sleep(PAUSE).await;
    }
}

/// Waits until the agent leads, and works until another controller may have written.
///
/// The watches begin after the revision was read. So this controller never knows less than the one before it, and
/// cannot delete a Service that it has merely not heard of.
async fn lead_when_due(agent: &Agent, client: &Client, settings: &Settings) -> Result<()> {
    tracing::info!("standing by until this node leads");
    while !agent.status().await?.is_leader {
        sleep(POLL).await;
    }

    tracing::info!("this node leads: reading Services, EndpointSlices and Nodes");
    let mut status = agent.status().await?;
    let mut committer = Committer::new(agent, status.revision);
    let mut reporter = Reporter::new(client.clone());
    let watches = Watches::start(client);
    let mut due = Instant::now();
    while status.is_leader && status.revision == committer.revision() {
        if watches.are_complete() && (watches.take_change() || due <= Instant::now()) {
            due = Instant::now() + RESYNC;
            if let Err(error) = run_round(agent, settings, &watches, &mut committer, &mut reporter).await {
                tracing::warn!("will retry: {error:#}");
                due = Instant::now() + PAUSE;
            }
        }
        if status.revision != committer.revision() {
            sleep(PAUSE).await;
        }
        sleep(POLL).await;

        let before = std::mem::replace(&mut status, agent.status().await?);
        // A deleted Service, or a new version of the configuration, may have freed an address.
        if status != before {
            due = Instant::now();
        }
    }
    Ok(())
}

async fn run_round(
    agent: &Agent,
    settings: &Settings,
    watches: &Watches,
    committer: &mut Committer<'_>,
    reporter: &mut Reporter,
) -> Result<()> {
    let resources = watches.resources();
    let Plan { services, changes, mut problems } = Plan::new(settings, &resources, &agent.committed().await?);
    committer.commit(changes).await?;
    committer.add_refusals(&services, &mut problems);
    reporter.report(&services, &agent.committed().await?, &problems).await
}
