//! The replication server: it accepts other hosts, resyncs each standby, and then streams changes to it.

use std::convert::Infallible;
use std::future::pending;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use quinn::{Connection, Endpoint, RecvStream, SendStream};
use redirector_policy::lease::{CopyId, Token, View};
use redirector_transport::quic::{HandshakePermit, Handshakes};
use redirector_types::node::{NodeId, name};
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::timeout;

use super::{Hello, KEEPALIVE, Replica, Reply, repair, transport};
use crate::files::resync::Listed;
use crate::network::HANDSHAKE_TIMEOUT;
use crate::stream::frame::{self, Frame};
use crate::stream::operation::{Differences, Operation, Summary};
use crate::stream::source::{Link, Queue, Source};

/// Serves the hosts that connect: standbys while this instance is active, and repairs at any time.
pub(crate) async fn listen(endpoint: Endpoint, replica: Arc<Replica>, view: watch::Receiver<Option<View>>) {
    let mut connections = JoinSet::new();
    let mut handshakes = Handshakes::default();
    while let Some(incoming) = endpoint.accept().await {
        while connections.try_join_next().is_some() {}
        let is_instance =
            |address| view.borrow().iter().flat_map(|view| view.hosts.values()).any(|host| host.address == address);
        if let Some((incoming, permit)) = handshakes.admit(incoming, is_instance) {
            connections.spawn(serve(incoming, permit, replica.clone(), view.clone()));
        }
    }
}

/// A host of the group that has connected.
struct Peer {
    node: NodeId,
    connection: Connection,
    streams: (SendStream, RecvStream),
    /// How long a standby may send nothing before the connection times out.
    idle_timeout: Duration,
}

async fn serve(
    incoming: quinn::Incoming,
    permit: HandshakePermit,
    replica: Arc<Replica>,
    mut view: watch::Receiver<Option<View>>,
) {
    let address = incoming.remote_address();
    let (peer, hello) = match timeout(2 * HANDSHAKE_TIMEOUT, handshake(incoming, &replica, &view)).await {
        Ok(Ok(accepted)) => accepted,
        // The standby logs the reason.
        Ok(Err(error)) => return tracing::debug!(%address, %error, "replication connection rejected"),
        Err(_) => return,
    };
    drop(permit);

    let node = peer.node;
    let connection = peer.connection.clone();
    let work = async {
        match hello {
            Hello::Follow { token, copy } => serve_standby(peer, token, copy, &replica).await,
            Hello::Repair => repair::respond(peer.streams, &replica).await,
        }
    };
    let has_left = |view: &Option<View>| view.as_ref().is_none_or(|view| !view.hosts.contains_key(&node));
    tokio::select! {
        Err(error) = work => tracing::debug!(%address, %error, "replication connection closed"),
        error = replica.credentials.close_when_revoked(&connection) => {
            tracing::warn!(node = name(node), %error, "replication to a standby has ended");
        }
        _ = view.wait_for(has_left) => tracing::warn!(node = name(node), "a standby has left the group"),
    }
    replica.wake_supervisor.notify_one();
}

async fn handshake(
    incoming: quinn::Incoming,
    replica: &Replica,
    view: &watch::Receiver<Option<View>>,
) -> io::Result<(Peer, Hello)> {
    let mut config = replica.credentials.server();
    config.transport_config(Arc::new(transport()));
    let connection = incoming.accept_with(Arc::new(config))?.await?;
    let node = replica.credentials.peer(&connection)?;
    // Every member has a valid certificate, but only the hosts of this standby group may read its data.
    let view = view.borrow().clone().filter(|view| view.hosts.contains_key(&node));
    let view = view.ok_or_else(|| io::Error::other("it is not in this group"))?;
    let (send, mut receive) = connection.accept_bi().await?;
    let hello = frame::receive(&mut receive).await?;
    Ok((Peer { node, connection, streams: (send, receive), idle_timeout: view.lease.max(5 * KEEPALIVE) }, hello))
}

async fn serve_standby(mut peer: Peer, token: Token, copy: CopyId, replica: &Arc<Replica>) -> io::Result<Infallible> {
    let source = replica.writer.source().ok().filter(|source| source.token == token);
    let source = source.ok_or_else(|| io::Error::other("it wants another holder"))?;
    let (send, receive) = &mut peer.streams;
    frame::send(send, &replica.contents()).await?;
    let summary = timeout(2 * HANDSHAKE_TIMEOUT, frame::receive(receive)).await??;

    let node = name(peer.node);
    tracing::info!(node, "a standby has connected");
    let ended = replicate(peer, copy, summary, source, replica).await;
    ended.inspect_err(|error| tracing::warn!(node, %error, "replication to a standby has ended"))
}

/// Closes a link when it is dropped.
struct LinkGuard(Link);

impl Drop for LinkGuard {
    fn drop(&mut self) {
        self.0.close();
    }
}

async fn replicate(
    standby: Peer,
    copy: CopyId,
    summary: Summary,
    source: Arc<Source>,
    replica: &Arc<Replica>,
) -> io::Result<Infallible> {
    let Peer { node, streams: (mut send, mut receive), idle_timeout, .. } = standby;
    // A copy that still counts as in sync could be promoted halfway through its resync.
    source.release(node).await.map_err(io::Error::other)?;
    let shared = replica.clone();
    let begun = spawn_blocking(move || begin(&shared, &source, node, copy, &summary)).await?;
    *replica.problem.lock() = begun.as_ref().err().map(|error| format!("cannot replicate: {error}"));
    let (guard, mut queue, listed) = begun?;
    let link = &guard.0;
    let (responses, mut differences) = mpsc::channel(1);
    let write = async {
        while let Some((sequence, frame)) = queue.recv().await {
            frame.write(sequence, &mut send).await?;
        }
        Err(io::Error::other("the connection was replaced, or the lease has ended"))
    };
    let sync = async {
        if let Some(files) = replica.files.clone() {
            let link = link.clone();
            let differences = differences.recv().await.ok_or(io::ErrorKind::BrokenPipe)?;
            spawn_blocking(move || files.resync(&link, &listed, &differences)).await??;
        }
        // The first sync of the disk may take long, so the application does not wait for it.
        link.acknowledged(link.send(&Operation::SyncAll)?).await?;
        link.complete()?;
        pending().await
    };
    tokio::select! {
        ended = write => ended,
        ended = read_replies(&mut receive, link, replica, &responses, idle_timeout) => ended,
        ended = sync => ended,
    }
}

/// Handles a standby's replies until its connection fails or times out.
async fn read_replies(
    stream: &mut RecvStream,
    link: &Link,
    replica: &Replica,
    differences: &mpsc::Sender<Differences>,
    idle_timeout: Duration,
) -> io::Result<Infallible> {
    loop {
        let timed_out = |_| io::Error::other(format!("it has sent nothing for {idle_timeout:?}"));
        let (sequence, frame) = timeout(idle_timeout, Frame::read(stream)).await.map_err(timed_out)??;
        match frame.decode()? {
            Reply::Acknowledge { is_eligible } => {
                if link.acknowledge(sequence, is_eligible)? {
                    replica.wake_supervisor.notify_one();
                }
            }
            Reply::Differences(files) => differences.try_send(files).map_err(io::Error::other)?,
        }
    }
}

/// Opens the link, and queues the present state.
fn begin(
    replica: &Replica,
    source: &Arc<Source>,
    node: NodeId,
    copy: CopyId,
    summary: &Summary,
) -> io::Result<(LinkGuard, Queue, Listed)> {
    let open = || {
        replica.checkpoints.with_all(|sections| {
            let (link, queue) = Link::open(source, node, copy)?;
            link.send(&Operation::Sections(sections))?;
            Ok((link, queue))
        })
    };
    let (link, queue, listed) = match &replica.files {
        Some(files) => files.begin_resync(summary, open)?,
        None => open().map(|(link, queue)| (link, queue, Vec::new()))?,
    };
    Ok((LinkGuard(link), queue, listed))
}
