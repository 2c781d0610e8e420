//! The event loop: waits for an event, passes it to the node, and carries out the outputs.
//!
//! The loop awaits only the kernel's responses by netlink. Jobs and other tasks wait for the disk and for the network.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use redirector_base::netlink::Event as NetlinkEvent;
use redirector_base::signals::{ProcessSignal, ProcessSignals};
use redirector_base::{memory, netlink, systemd};
use redirector_config::{Config, XdpMode};
use redirector_node::Input;
use redirector_policy::event::Event;
use redirector_transport::quic::Incoming;
use tokio::sync::mpsc;

use super::alarm::Alarm;
use super::{Agent, respond};
use crate::data_dir;
use crate::member::connections::PeerMessaging;
use crate::request::peer::Gate;
use crate::request::{Changed, Handle, Operation, Rejection};
use crate::upgrade::Ending;
use crate::vip::Vips;

/// Time limit for closing the connections to peers at the end.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs the agent until it is asked to end, or an upgrade replaces it. `mode` overrides the configured XDP mode.
/// `serve` gets the agent's handle as soon as it accepts requests. Its result is dropped when the agent has stopped.
///
/// # Errors
/// Fails if the agent cannot start, or cannot open its netlink socket again. Other errors are only logged.
pub async fn run<S>(
    path: &Path,
    mode: Option<XdpMode>,
    serve: impl FnOnce(&Config, Handle) -> Result<S>,
) -> Result<Ending> {
    let mut signals = ProcessSignals::listen()?;
    data_dir::create_private_files();
    memory::unmap_large_buffers();
    tracing::info!(config = %path.display(), "agent starting");
    let mut watch = netlink::watch()?;
    let mut agent = Agent::start(path, mode).await?;
    agent.drills.update(&agent.cluster, &agent.event_log);
    // Netlink reports only future changes, so read the current state once.
    agent.read_interfaces().await;
    agent.data_plane.read_next_hops().await;
    // Subscribe before the first state is read, so that no commit is missed.
    let mut commits = agent.cluster.state_changes();
    settle(&mut agent).await;

    let mut peer_requests = agent.cluster.messaging.as_mut().and_then(PeerMessaging::take_requests);
    let mut liveness_changes = agent.cluster.liveness.changes();
    agent.vips = Some(Vips::start(&agent.config.running, &agent.host.breakers, agent.event_log.clone())?);
    agent.cluster.handle(Input::Started);
    settle(&mut agent).await;

    let (mut requests, mut messages) = Handle::new(agent.status_cache.clone());
    requests.last_scan = agent.flow_scans.last.clone();
    let mut gate = Gate::new(agent.config.running.cluster.id, agent.event_log.clone());
    requests.peers = agent.cluster.transport().cloned();
    agent.start_signing(&requests);
    agent.history.set_handle(requests.clone());
    let _server = serve(&agent.config.running, requests.clone())?;
    let alarm = Alarm::new().context("cannot create a timer")?;
    tracing::info!(node = agent.config.running.node.name, version = %agent.config.saved.version, "agent started");
    agent.event_log.record(Event::AgentStarted);
    systemd::ready();
    memory::release_free_pages();

    let ending = loop {
        if let Some(ending) = agent.ending.take() {
            break ending;
        }
        // Requests stay queued while a change is being installed, since their responses would be stale at once.
        let is_settled = !agent.is_busy();
        tokio::select! {
            event = watch.next() => {
                if event.is_none() {
                    tracing::warn!("the netlink socket failed, opening it again");
                    watch = netlink::watch()?;
                }
                handle_netlink_event(&mut agent, event.unwrap_or(NetlinkEvent::Missed)).await;
            }
            Some(message) = messages.recv(), if is_settled => {
                respond::respond_to_client(&mut agent, message).await;
                agent.cluster.handle(Input::AddressesStale);
            }
            Some(incoming) = next_peer_request(&mut peer_requests), if is_settled => {
                if let Some((request, caller)) = gate.admit(incoming) {
                    respond::respond_to_peer(&mut agent, &requests, request, caller).await;
                }
            }
            Ok(()) = commits.changed() => agent.cluster.handle(Input::Committed),
            Ok(()) = liveness_changes.changed() => agent.cluster.handle(Input::PeersChanged),
            Some(finished) = agent.jobs.join_next() => agent.finish_job(finished).await,
            slept = alarm.sleep_until(agent.cluster.node.poll_timeout()) => slept.context("cannot set a timer")?,
            signal = signals.next(), if is_settled => match signal {
                ProcessSignal::Stop => {
                    systemd::stopping();
                    break Ending::Exit;
                }
                ProcessSignal::Reload => drop(tokio::spawn(reload(requests.clone()))),
            },
        }
        // After every event, so that a stream of events cannot starve the timers.
        agent.cluster.handle(Input::Timeout);
        agent.execute_outputs().await;
    };
    stop(&mut agent).await;
    Ok(ending)
}

async fn stop(agent: &mut Agent) {
    if let Some(vips) = agent.vips.take() {
        vips.end().await;
    }
    // If this takes too long, peers detect the end of the connection themselves.
    let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, agent.end()).await;
    agent.event_log.record(Event::AgentStopped);
    agent.history.end();
    agent.event_log.flush();
    tracing::info!("agent stopped; the data plane keeps forwarding");
}

/// Waits for a request of another agent. A node without peers gets none.
async fn next_peer_request(peer_requests: &mut Option<mpsc::Receiver<Incoming>>) -> Option<Incoming> {
    peer_requests.as_mut()?.recv().await
}

/// Carries out all outputs, and waits for all slow work. Only for the start, when no tick is due yet.
async fn settle(agent: &mut Agent) {
    agent.execute_outputs().await;
    while let Some(finished) = agent.jobs.join_next().await {
        agent.finish_job(finished).await;
        agent.execute_outputs().await;
    }
}

async fn handle_netlink_event(agent: &mut Agent, event: NetlinkEvent) {
    match event {
        NetlinkEvent::Neighbour(neighbour) => {
            agent.host.link_watch.handle_neighbour(&neighbour);
            agent.data_plane.handle_neighbour(&neighbour);
        }
        NetlinkEvent::NeighbourGone { index, address } => agent.data_plane.neighbour_gone(index, address),
        NetlinkEvent::Link { index, carrier, .. } => handle_link_change(agent, index, carrier),
        NetlinkEvent::LinkGone { index } => agent.interface_gone(index),
        NetlinkEvent::AddressesChanged => handle_address_change(agent),
        NetlinkEvent::Missed => {
            agent.host.link_watch.forget_neighbours();
            agent.read_interfaces().await;
            handle_address_change(agent);
        }
    }
}

fn handle_link_change(agent: &mut Agent, index: u32, has_carrier: bool) {
    agent.host_repair.schedule_now();
    agent.interface_changed(index, has_carrier);
    // A floating VIP needs a carrier too, and its interface may be one without XDP.
    if !agent.floating_groups().is_empty() {
        agent.cluster.handle(Input::AddressesStale);
    }
    if has_carrier {
        restore_next_hops(agent);
    }
}

fn handle_address_change(agent: &mut Agent) {
    agent.host_repair.schedule_now();
    // A node holds a VIP only while its interface has an address.
    agent.cluster.handle(Input::AddressesStale);
    restore_next_hops(agent);
}

/// The kernel deletes managed neighbour entries when a link goes down or an address is removed, and does not restore them.
fn restore_next_hops(agent: &mut Agent) {
    agent.data_plane.mark_next_hops_stale();
    agent.cluster.handle(Input::InterfacesChanged);
    agent.cluster.handle(Input::NextHopsStale);
}

/// Handles `SIGHUP`. Only the log gets the result.
async fn reload(agent: Handle) {
    match agent.execute(Operation::Reload, "SIGHUP".to_owned()).await {
        Ok(Changed { version, changes, warnings, .. }) => {
            warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
            tracing::info!(%version, changes = changes.len(), "configuration reloaded");
        }
        Err(Rejection { reason, .. }) => {
            tracing::error!("cannot apply the files, keeping the running configuration: {reason}");
        }
    }
}
