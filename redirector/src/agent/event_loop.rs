//! The event loop: waits for events, and passes each to the parts of the agent.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;
use redirector_base::event_log::Kind;
use redirector_base::netlink;
use redirector_base::netlink::Event;
use redirector_base::signals::{ProcessSignal, ProcessSignals};
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval};

use super::member::connections::PeerMessaging;
use super::request::{Handle, Snapshot};
use super::{Agent, data_dir, handle};
use crate::cluster::transport::Incoming;
use crate::config::{Config, ConfigFiles, XdpMode};
use crate::vip::{self, Vips};

/// Interval of checks that repair what an event may have missed.
const REPAIR_INTERVAL: Duration = Duration::from_secs(5);

/// Interval of the agent tick: sends the keepalive to XDP, and checks peers and backends. The peers are also checked as
/// soon as their alive bit or incarnation changes, and less often while all of them serve.
pub(super) const TICK_INTERVAL: Duration = Duration::from_millis(40);

/// Interval of audits and checks of counters.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Time limit for closing the connections to peers at the end.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Interval for refreshing next hops that the kernel does not refresh itself.
const REFRESH_INTERVAL: Duration = Duration::from_secs(20);

/// Runs the agent until it receives SIGINT or SIGTERM. `mode` overrides the XDP mode in the configuration file.
/// `serve` gets the agent's handle as soon as it takes requests. Its result is dropped when the agent has stopped.
///
/// # Errors
/// Fails if the agent cannot start. Later errors are only logged.
pub async fn run<S>(
    path: &Path,
    mode: Option<XdpMode>,
    serve: impl FnOnce(&Config, Handle) -> Result<S>,
) -> Result<()> {
    let mut signals = ProcessSignals::listen()?;
    data_dir::create_private_files();
    tracing::info!(config = %path.display(), "agent starting");
    let files = ConfigFiles::read(path)?;
    let mut watch = netlink::watch()?;
    let mut node = Agent::start(&files, mode).await?;
    // Changes while no agent ran were not reported.
    node.read_interfaces().await;
    node.data_plane.read_next_hops().await;
    let mut sessions = node.cluster.liveness.start_bfd(&node.config.in_force)?;
    node.follow().await;
    let mut questions = node.cluster.messaging.as_mut().and_then(PeerMessaging::take_requests);
    let (mut liveness_changes, mut decisions) = (node.cluster.liveness.changes(), node.cluster.decisions());
    let mut vips = Vips::start(&node.config.in_force, &node.host.breakers, node.events.event_log.clone())?;
    update_vips(&mut vips, &mut node).await;
    let (snapshot, mut publish_at) = (Snapshot::default(), Instant::now());
    let (requests, mut requested) = Handle::new(snapshot.clone());
    let _server = serve(&node.config.in_force, requests)?;
    let (mut repair, mut refresh) = (interval(REPAIR_INTERVAL), interval(REFRESH_INTERVAL));
    let (mut tick, mut checks) = (interval(TICK_INTERVAL), interval(CHECK_INTERVAL));
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    repair.set_missed_tick_behavior(MissedTickBehavior::Delay);
    refresh.set_missed_tick_behavior(MissedTickBehavior::Delay);
    tracing::info!(node = node.config.in_force.node.name, version = node.config.saved.version, "agent started");
    node.events.event_log.note(Kind::Agent, None, "the agent has started");

    loop {
        tokio::select! {
            event = watch.next() => match event {
                Some(event) => handle_netlink_event(&mut node, event).await,
                None => {
                    tracing::warn!("the netlink socket failed, opening it again");
                    watch = netlink::watch()?;
                    handle_netlink_event(&mut node, Event::Missed).await;
                }
            },
            Some(query) = requested.recv() => {
                handle::answer(&mut node, query).await;
                update_vips(&mut vips, &mut node).await;
            }
            Some(question) = next_question(&mut questions) => node.answer_peer(question).await,
            Ok(()) = sessions.changed() => {
                let results = sessions.borrow_and_update().clone();
                node.cluster.liveness.set_sessions(results);
            }
            Ok(()) = decisions.changed() => {
                let before = (node.config.saved.version, node.cluster.planned_vips());
                node.follow().await;
                if (node.config.saved.version, node.cluster.planned_vips()) != before {
                    update_vips(&mut vips, &mut node).await;
                }
            }
            _ = repair.tick() => {
                node.follow().await;
                node.update_interfaces().await;
                node.data_plane.read_next_hops().await;
                node.update_consensus();
                update_vips(&mut vips, &mut node).await;
                if Instant::now() >= publish_at {
                    publish_at = handle::publish(&node, &snapshot);
                }
            }
            _ = tick.tick() => match node.is_quiet() {
                true => node.run_quiet_tick(),
                false => update_peers(&mut vips, &mut node).await,
            },
            _ = checks.tick() => {
                node.host.breakers.look();
                node.audit();
                node.update_drains();
                node.sample_traffic();
                node.update_flow_scan();
                node.check_programs().await;
                node.check_confirmation().await;
                node.cluster.update_membership();
                node.cluster.update_peer_versions(&node.config.in_force, &node.events.event_log);
                node.log_events(true);
            }
            Ok(()) = liveness_changes.changed() => update_peers(&mut vips, &mut node).await,
            _ = refresh.tick() => node.data_plane.refresh_next_hops().await,
            signal = signals.next() => match signal {
                ProcessSignal::Stop => break,
                ProcessSignal::Reload => {
                    reload(&mut node, path).await;
                    update_vips(&mut vips, &mut node).await;
                }
            },
        }
    }
    vips.end().await;
    // If this takes too long, peers detect the end of the connection themselves.
    let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, node.end()).await;
    node.events.event_log.note(Kind::Agent, None, "the agent stops; the data plane keeps forwarding");
    node.events.event_log.flush();
    tracing::info!("agent stopped; the data plane keeps forwarding");
    Ok(())
}

/// Waits for a question of another agent. A node without peers gets none.
async fn next_question(questions: &mut Option<mpsc::Receiver<Incoming>>) -> Option<Incoming> {
    match questions {
        Some(questions) => questions.recv().await,
        None => None,
    }
}

/// Runs one agent tick, and passes changes to the VIP thread.
async fn update_peers(vips: &mut Vips, node: &mut Agent) {
    node.update_peers(vips.announces());
    if node.cluster.keeps_old_slots() {
        node.follow().await;
    }
    node.log_events(false);
    let view = node.view();
    if vips.is_news(&view) {
        node.notify_vip_thread(vips.handle());
        vips.view(view).await;
    }
}

/// Updates the VIPs from the configuration, and whether this node can hold them from the state of its interfaces.
async fn update_vips(vips: &mut Vips, node: &mut Agent) {
    node.set_links(vip::links(&node.config.in_force).await);
    vips.configure(&node.config.in_force, &node.cluster.planned_vips()).await;
    update_peers(vips, node).await;
}

async fn handle_netlink_event(node: &mut Agent, event: Event) {
    match event {
        Event::Neighbour(neighbour) => node.data_plane.neighbour(&neighbour),
        Event::NeighbourGone { index, address } => node.data_plane.neighbour_gone(index, address),
        Event::Link { index, carrier: false, .. } => node.interface_changed(index, false),
        // The kernel deletes managed neighbour entries when the link goes down or the address is removed, and does not
        // restore them.
        Event::Link { .. } | Event::AddressesChanged | Event::Missed => {
            match event {
                Event::Link { index, .. } => node.interface_changed(index, true),
                Event::AddressesChanged => {}
                _ => node.read_interfaces().await,
            }
            node.update_interfaces().await;
            node.data_plane.keep_next_hops().await;
            node.data_plane.read_next_hops().await;
        }
        other => tracing::debug!(?other, "event ignored"),
    }
}

/// Handles `SIGHUP`: reads the certificates again, and the configuration file.
async fn reload(node: &mut Agent, path: &Path) {
    node.cluster.renew_certificate(&node.config.in_force);
    let change = match ConfigFiles::read(path) {
        Ok(files) => node.reload_files(&files).await,
        Err(error) => Err(error.into()),
    };
    match change {
        Ok(change) => drop(tokio::spawn(change.log("configuration reloaded"))),
        Err(error) => {
            let error = anyhow::Error::new(error);
            tracing::error!("cannot apply the files, keeping the configuration in force: {error:#}");
        }
    }
}
