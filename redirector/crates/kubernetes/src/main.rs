//! The program in the pods of the Helm chart. Packets and failover never wait for it.
//!
//! | module | runs in | does |
//! |---|---|---|
//! | [`lease`] | each pod | elects one pod whose agent has a quorum |
//! | [`controller`] | the elected pod | turns Services into bundles of the agents, and reports the result |
//! | [`member`] | each pod, unless the hosts have agents | runs the agent, and keeps its cluster in step with the Nodes |
//! | [`placer`] | the pods of a Deployment | chooses the Nodes on which the DaemonSet has pods |
//! | [`settings`] | each pod | watches the pools and the class |
//! | [`installation`] | each pod | tells an uninstallation from a restart |

mod agent;
mod api;
mod controller;
mod events;
mod installation;
mod lease;
mod member;
mod node;
mod placer;
mod pool;
mod range;
mod readiness;
mod selector;
mod settings;

use std::convert::Infallible;
use std::net::IpAddr;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use clap::Parser;
use kube::Client;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::installation::{INCOMPLETE, Installation, Pod};
use crate::lease::Election;
use crate::member::Member;
use crate::readiness::{PodState, Readiness};
use crate::settings::SettingsWatch;

/// Serve Kubernetes Services of type LoadBalancer. The Helm chart runs this program.
#[derive(Parser)]
#[command(version)]
enum Command {
    /// Run in a pod of the DaemonSet.
    Run(Box<Options>),
    /// Label the Nodes that should run an agent.
    Place(Pod),
    /// Remove Redirector's addresses from all Services and its label from all Nodes, after an uninstallation.
    Release,
}

#[derive(clap::Args)]
struct Options {
    /// The agent's `run_dir`.
    #[arg(long, value_name = "DIR", default_value = "/run/redirector")]
    run_dir: PathBuf,
    /// The primary address of this Node.
    #[arg(long, env = "HOST_IP")]
    address: IpAddr,
    /// Use the agent of the host, and run none.
    #[arg(long)]
    host_agent: bool,
    #[command(flatten)]
    pod: Pod,
    /// Further tables of the agent's node.toml, as JSON.
    #[arg(long, value_name = "JSON", default_value = "{}", value_parser = member::parse_node_config)]
    node_config: serde_json::Value,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let command = Command::parse();
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_target(false).init();
    // The first process of a container ignores signals that have no handler.
    let terminate = signal(SignalKind::terminate())?;
    let client = Client::try_default().await.context("cannot find the API server: run this program in a pod")?;
    match command {
        Command::Run(options) => run(*options, client, terminate).await,
        Command::Place(pod) => {
            until(terminate, placer::run(&client, &pod)).await;
            Ok(())
        }
        Command::Release => controller::release_addresses(&client).await.and(placer::remove_labels(&client).await),
    }
}

async fn run(options: Options, client: Client, terminate: Signal) -> Result<()> {
    let Options { run_dir, address, host_agent, pod, node_config } = options;
    let settings = SettingsWatch::start(&client, &pod);
    let sockets = run_dir.join("controller");
    let installation = Installation::watch(&client, &pod);
    let election = Election::new(&client, &pod);
    let mut readiness = Readiness::new(&client, &pod);

    let until_shutdown = async {
        if host_agent {
            election.set_eligible(true);
            until(terminate, follow_host_agent(&election, &mut readiness)).await;
            return Ok(());
        }
        let host = member::Host::open(&pod.node, address, run_dir, node_config, settings.clone()).await?;
        let mut member = Member::new(&client, &pod, host, &election, &installation);
        until(terminate, member.run(&mut readiness)).await;
        member.shut_down().await
    };
    tokio::select! {
        result = until_shutdown => result?,
        never = election.run(&sockets) => match never {},
        never = controller::run(&client, &sockets, &settings, &election) => match never {},
    }

    // An agent of the host outlives the chart, and would keep its Services.
    if installation.is_removed().await {
        controller::delete_bundles(&sockets).await?;
    }
    Ok(())
}

/// Runs `work`, and cancels it when the signal arrives.
async fn until(mut signal: Signal, work: impl Future<Output = Infallible>) {
    tokio::select! {
        _ = signal.recv() => {}
        never = work => match never {},
    }
}

/// Keeps the readiness of a pod that runs no agent itself.
async fn follow_host_agent(election: &Election, readiness: &mut Readiness) -> Infallible {
    const NO_AGENT: &str = "no Node has an agent with a quorum: check `redirector status` on the hosts, or set `agents` \
                            of the chart to run agents in the pods";
    loop {
        let state = if election.is_deleted() {
            PodState::Failed(INCOMPLETE.to_owned())
        } else if election.state().has_leader {
            PodState::Ready
        } else {
            PodState::Failed(NO_AGENT.to_owned())
        };
        readiness.update(state).await;
        tokio::time::sleep(lease::POLL).await;
    }
}
