//! The direction of replication: this host sends its changes, follows another one, or does neither.

use std::net::SocketAddr;
use std::sync::Arc;

use redirector_policy::lease::{Activity, Duty, Instance, View};
use redirector_types::node::NodeId;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::host::HostResources;
use crate::network;
use crate::replication::follow::{Upstream, follow};
use crate::replication::repair::keep_repaired;
use crate::replication::serve::listen;
use crate::stream::source::Source;

/// The replication tasks of this host. Each is in a [`JoinSet`], which cancels it when dropped.
#[derive(Default)]
pub(super) struct ReplicationRole {
    pub(super) source: Option<Arc<Source>>,
    /// During a handover: the sequence number that the standbys must reach.
    flushed_at: Option<u64>,
    following: Option<(Upstream, JoinSet<()>)>,
    /// Whether this standby has already reconnected to repair a damaged section.
    is_repairing: bool,
    /// The port, and the tasks that listen at it and that request repairs.
    listener: Option<(u16, JoinSet<()>)>,
    /// Why the replication port cannot be opened.
    pub(super) failure: Option<String>,
    view: watch::Sender<Option<View>>,
    /// Whether this host's copy has been part of a standby group since the start.
    pub(super) is_used: bool,
}

impl ReplicationRole {
    /// Follows the instance's duty. `may_follow` is false while this host cannot take changes.
    pub(super) fn update(&mut self, host: &HostResources, instance: &Instance, me: NodeId, may_follow: bool) {
        if self.view.borrow().as_ref() != instance.view() {
            self.view.send_replace(instance.view().cloned());
        }
        match (instance.duty(), instance.view()) {
            (Duty::Serve(_) | Duty::Leave(_), Some(view)) => self.act_as_source(host, instance, view, me),
            (_, view) => self.follow(host, view.filter(|_| may_follow).and_then(|view| upstream(view, me))),
        }
        debug_assert!(self.source.is_none() || self.following.is_none(), "replication runs in one direction");
        if let Some(view) = instance.view() {
            self.listen(host, me, view.port);
        }
    }

    fn act_as_source(&mut self, host: &HostResources, instance: &Instance, view: &View, me: NodeId) {
        let valid_until = instance.deadlines().stop;
        let source = self.source.get_or_insert_with(|| {
            tracing::info!(token = view.record.token.0, "lease acquired");
            let others = view.record.in_sync.keys().copied().filter(|node| *node != me);
            let source = Source::new(view.record.token, view.record.origin, valid_until, others);
            host.replica.writer.replace(Some(source.clone()));
            *host.replica.problem.lock() = None;
            let replica = host.replica.clone();
            host.data.spawn_blocking(move || {
                replica.files.iter().for_each(|files| files.begin_generation());
                replica.wake_supervisor.notify_one();
            });
            source
        });
        source.renew(valid_until, |node| instance.may_be_in_sync(node));
        self.following = None;
        self.is_used = true;
    }

    fn follow(&mut self, host: &HostResources, upstream: Option<Upstream>) {
        // A new connection replaces all sections. Reconnect only once, or each step would abort the repair.
        let is_damaged = host.damage.lock().is_some();
        let must_repair = is_damaged && !self.is_repairing;
        self.is_repairing = is_damaged;
        if self.source.is_none() && self.following.as_ref().map(|(known, _)| *known) == upstream && !must_repair {
            return;
        }
        if let Some(source) = self.source.take() {
            if self.flushed_at.take().is_some_and(|number| source.is_replicated(number)) {
                tracing::info!(token = source.token.0, "lease handed over")
            } else {
                tracing::error!(token = source.token.0, "lease lost")
            }
            source.end();
        }
        let epoch = host.replica.writer.replace(None);
        *host.replica.problem.lock() = None;
        self.is_used |= upstream.is_some();
        self.following = upstream.map(|upstream| {
            let mut task = JoinSet::new();
            task.spawn_on(follow(host.replica.clone(), upstream, epoch), &host.data);
            (upstream, task)
        });
    }

    fn listen(&mut self, host: &HostResources, me: NodeId, port: u16) {
        if self.listener.as_ref().is_some_and(|(known, _)| *known == port) {
            return;
        }
        let _runtime = host.data.enter();
        match network::endpoint(&host.replica.credentials, port) {
            Ok(endpoint) => {
                let mut task = JoinSet::new();
                task.spawn(listen(endpoint, host.replica.clone(), self.view.subscribe()));
                task.spawn(keep_repaired(host.replica.clone(), me, self.view.subscribe()));
                self.listener = Some((port, task));
                self.failure = None;
            }
            Err(error) => self.failure = Some(format!("cannot listen on UDP port {port}: {error}")),
        }
    }

    /// Returns whether the standbys have all changes of an application that has stopped.
    pub(super) fn is_flushed(&mut self, host: &HostResources, duty: Duty, activity: Activity) -> bool {
        let (Some(source), Duty::Leave(_), Activity::Idle | Activity::Stuck) = (&self.source, duty, activity) else {
            return false;
        };
        source.is_replicated(*self.flushed_at.get_or_insert_with(|| host.replica.checkpoints.flush(source)))
    }
}

fn upstream(view: &View, me: NodeId) -> Option<Upstream> {
    let node = view.record.holder_node().filter(|node| *node != me)?;
    Some(Upstream {
        token: view.record.token,
        node,
        address: SocketAddr::new(view.hosts.get(&node)?.address, view.port),
    })
}
