//! The event loop: waits for an event, passes it to the node, and carries out the outputs.
//!
//! The loop awaits only the kernel's responses by netlink. Jobs and other tasks wait for the disk and for the network.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use redirector_base::clock::TimeExt as _;
use redirector_base::memory;
use redirector_base::netlink::Event as NetlinkEvent;
use redirector_base::signals::{ProcessSignal, ProcessSignals};
use redirector_base::{netlink, systemd};
use redirector_config::{Config, XdpMode};
use redirector_node::Input;
use redirector_policy::event::Event;
use redirector_transport::quic::Incoming;
use redirector_types::time::Time;
use tokio::sync::mpsc;
use tokio::time::{Interval, MissedTickBehavior, interval, sleep};

use super::member::connections::PeerMessaging;
use super::request::peer::Gate;
use super::request::{Changed, Handle, Operation, Rejection, StatusPeers};
use super::upgrade::Ending;
use super::{Agent, data_dir, handle, next_hop_verifier};
use crate::vip::Vips;

/// Time limit for closing the connections to peers at the end.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Interval for refreshing next hops that the kernel does not refresh itself.
const REFRESH_INTERVAL: Duration = Duration::from_secs(20);

/// Runs the agent until it is asked to end, or an upgrade replaces it. `mode` overrides the configured XDP mode.
/// `serve` gets the agent's handle as soon as it takes requests. Its result is dropped when the agent has stopped.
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
    let mut node = Agent::start(path, mode).await?;
    node.update_drill();
    // Changes while no agent ran were not reported.
    node.read_interfaces().await;
    node.data_plane.read_next_hops().await;
    // Before the first state is read, so that no later one is missed.
    let mut decisions = node.cluster.decisions();
    settle(&mut node).await;
    let mut peer_requests = node.cluster.messaging.as_mut().and_then(PeerMessaging::take_requests);
    let mut liveness_changes = node.cluster.liveness.changes();
    node.vips = Some(Vips::start(&node.config.running, &node.host.breakers, node.event_log.clone())?);
    node.cluster.handle(Input::Started);
    settle(&mut node).await;
    let (mut requests, mut requested) = Handle::new(node.snapshot.clone());
    requests.last_scan = node.data_plane.last_scan.clone();
    let mut gate = Gate::new(node.config.running.cluster.id, node.event_log.clone());
    let transport = node.cluster.messaging.as_ref().map(|messaging| messaging.transport().clone());
    let requests = requests.with_peers(transport.map(|transport| StatusPeers { transport }));
    node.start_signing(&requests);
    let _server = serve(&node.config.running, requests.clone())?;
    let mut refresh = timer(REFRESH_INTERVAL);
    let mut verify = timer(next_hop_verifier::INTERVAL);
    tracing::info!(node = node.config.running.node.name, version = %node.config.saved.version, "agent started");
    node.event_log.record(Event::AgentStarted);
    systemd::ready();
    memory::release_free_pages();

    let ending = loop {
        if let Some(ending) = node.ending.take() {
            break ending;
        }
        // Requests stay in their queues while a change is prepared. Their responses would be outdated at once.
        let is_settled = !node.is_busy();
        tokio::select! {
                    event = watch.next() => match event {
                        Some(event) => {
                            if matches!(event, NetlinkEvent::AddressesChanged | NetlinkEvent::Link { .. } | NetlinkEvent::Missed) {
        node.host_repair.schedule_now();
                            }
                            handle_netlink_event(&mut node, event).await;
                        }
                        None => {
                            tracing::warn!("the netlink socket failed, opening it again");
                            watch = netlink::watch()?;
                            handle_netlink_event(&mut node, NetlinkEvent::Missed).await;
                        }
                    },
                    Some(message) = requested.recv(), if is_settled => {
                        handle::respond(&mut node, message).await;
                        node.cluster.handle(Input::AddressesStale);
                    }
                    Some(peer_request) = next_peer_request(&mut peer_requests), if is_settled => {
                        if let Some((request, caller)) = gate.admit(peer_request) {
                            handle::respond_to_peer(&mut node, &requests, request, caller).await;
                        }
                    }
                    Ok(()) = decisions.changed() => node.cluster.handle(Input::Committed),
                    Some(finished) = node.jobs.join_next() => node.finish_job(finished).await,
                    Ok(()) = liveness_changes.changed() => node.cluster.handle(Input::PeersChanged),
                    () = sleep(node.cluster.node.poll_timeout() - Time::now()) => {}
                    _ = refresh.tick() => node.data_plane.refresh_next_hops().await,
                    _ = verify.tick() => node.verify_next_hops().await,
                    signal = signals.next(), if is_settled => match signal {
                        ProcessSignal::Stop => {
                            systemd::stopping();
                            break Ending::Exit;
                        }
                        ProcessSignal::Reload => drop(tokio::spawn(reload(requests.clone()))),
                    },
                }
        // After every event, so that a stream of events cannot starve the timers.
        node.cluster.handle(Input::Timeout);
        node.execute_outputs().await;
    };
    if let Some(vips) = node.vips.take() {
        vips.end().await;
    }
    // If this takes too long, peers detect the end of the connection themselves.
    let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, node.end()).await;
    node.event_log.record(Event::AgentStopped);
    node.history.end();
    node.event_log.flush();
    tracing::info!("agent stopped; the data plane keeps forwarding");
    Ok(ending)
}

/// Waits for a request of another agent. A node without peers gets none.
async fn next_peer_request(peer_requests: &mut Option<mpsc::Receiver<Incoming>>) -> Option<Incoming> {
    match peer_requests {
        Some(peer_requests) => peer_requests.recv().await,
        None => None,
    }
}

/// Returns a timer that does not make up for missed ticks.
fn timer(period: Duration) -> Interval {
    let mut timer = interval(period);
    timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    timer
}

/// Carries out all outputs, and waits for all slow work. Only for the start, when no tick is due yet.
async fn settle(node: &mut Agent) {
    node.execute_outputs().await;
    while let Some(finished) = node.jobs.join_next().await {
        node.finish_job(finished).await;
        node.execute_outputs().await;
    }
}

async fn handle_netlink_event(node: &mut Agent, event: NetlinkEvent) {
    // A node holds VIPs only while their interfaces have a carrier and an address.
    if matches!(event, NetlinkEvent::AddressesChanged | NetlinkEvent::Missed)
        || matches!(event, NetlinkEvent::Link { .. }) && node.has_floating_vips()
    {
        node.cluster.handle(Input::AddressesStale);
    }
    match event {
        NetlinkEvent::Neighbour(neighbour) => {
            node.host.link_watch.handle_neighbour(&neighbour);
            node.data_plane.neighbour(&neighbour);
        }
        NetlinkEvent::NeighbourGone { index, address } => node.data_plane.neighbour_gone(index, address),
        NetlinkEvent::Link { index, carrier: false, .. } => node.interface_changed(index, false),
        // The kernel deletes managed neighbour entries when the link goes down or the address is removed, and does not
        // restore them.
        NetlinkEvent::Link { .. } | NetlinkEvent::AddressesChanged | NetlinkEvent::Missed => {
            match event {
                NetlinkEvent::Link { index, .. } => {
                    node.interface_changed(index, true);
                    node.data_plane.restore_offloads(index).await;
                }
                NetlinkEvent::AddressesChanged => {}
                _ => {
                    node.host.link_watch.forget_neighbours();
                    node.read_interfaces().await;
                }
            }
            node.data_plane.mark_next_hops_stale();
            node.cluster.handle(Input::InterfacesChanged);
            node.cluster.handle(Input::NextHopsStale);
        }
        NetlinkEvent::LinkGone { index } => node.interface_gone(index),
    }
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
