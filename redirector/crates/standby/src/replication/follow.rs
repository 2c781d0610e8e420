//! A standby's end of the replication stream: it receives the active instance's changes, applies and acknowledges them.

use std::convert::Infallible;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use quinn::{RecvStream, SendStream};
use redirector_base::clock::TimeExt as _;
use redirector_policy::lease::{Condition, Token};
use redirector_types::node::{NodeId, name};
use redirector_types::time::Time;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::{Contents, Hello, KEEPALIVE, Replica, Reply, transport};
use crate::network::{self, HANDSHAKE_TIMEOUT};
use crate::stream::Epoch;
use crate::stream::frame::{self, Frame};
use crate::stream::operation::{Differences, Operation, Summary};

/// Bounds of the exponential backoff between connection attempts.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// Time after which a standby tries again to store the files that it has skipped.
const SKIPPED_RETRY_INTERVAL: Duration = Duration::from_secs(15);

/// Most changes that wait for the disk. The others wait at the active instance.
const QUEUE_LENGTH: usize = 64;

/// The active instance from which a standby replicates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Upstream {
    pub(crate) token: Token,
    pub(crate) node: NodeId,
    pub(crate) address: SocketAddr,
}

/// Replicates until cancelled, and reconnects after errors. Writes stop when the epoch ends.
pub(crate) async fn follow(replica: Arc<Replica>, upstream: Upstream, epoch: Epoch) {
    let mut backoff = BACKOFF_MIN;
    loop {
        let started = Time::now();
        let Err(error) = connect_and_apply(&replica, upstream, epoch).await;
        if started.elapsed() > 5 * BACKOFF_MAX {
            backoff = BACKOFF_MIN;
        }
        // Report local errors at once, and others only if they persist: the holder may not have its lease yet.
        if backoff == BACKOFF_MAX || error.raw_os_error().is_some() || error.kind() == ErrorKind::StorageFull {
            let problem = format!("cannot replicate from {} at {}: {error}", name(upstream.node), upstream.address);
            *replica.problem.lock() = Some(problem);
        }
        sleep(backoff).await;
        backoff = BACKOFF_MAX.min(2 * backoff);
    }
}

async fn connect_and_apply(replica: &Arc<Replica>, upstream: Upstream, epoch: Epoch) -> io::Result<Infallible> {
    let credentials = &*replica.credentials;
    let Upstream { token, node, address } = upstream;
    let endpoint = network::endpoint(credentials, 0)?;
    let connection = network::dial(&endpoint, credentials, (node, address), transport()).await?;
    let (mut send, mut receive) = connection.open_bi().await?;
    frame::send(&mut send, &Hello::Follow { token, copy: replica.copy }).await?;
    let contents = timeout(HANDSHAKE_TIMEOUT, frame::receive(&mut receive)).await??;
    let shared = replica.clone();
    let summary = spawn_blocking(move || accept(&shared, contents)).await??;
    frame::send(&mut send, &summary).await?;

    let (frames, waiting) = mpsc::channel(QUEUE_LENGTH);
    let (results, applied) = mpsc::unbounded_channel();
    let shared = replica.clone();
    let applier = spawn_blocking(move || apply_all(&shared, epoch, waiting, &results));
    let Err(ended) = tokio::select! {
        ended = read(&mut receive, frames) => ended,
        ended = reply(&mut send, applied, replica) => ended,
        revoked = credentials.close_when_revoked(&connection) => Err(revoked),
    };
    connection.close(0u32.into(), b"");
    // Wait for the queued changes, or those of the next connection could be applied before them.
    applier.await??;
    Err(ended)
}

/// Checks that this host may become a copy of the active instance. Returns the summary of its files.
fn accept(replica: &Replica, contents: Contents) -> io::Result<Summary> {
    if contents != replica.contents() {
        return Err(io::Error::other("start both supervisors with the same --checkpoints and --directory"));
    }
    Ok(replica.files.as_ref().map(|files| files.summary()).unwrap_or_default())
}

async fn read(stream: &mut RecvStream, frames: mpsc::Sender<(u64, Frame)>) -> io::Result<Infallible> {
    loop {
        let frame = Frame::read(stream).await?;
        frames.send(frame).await.map_err(|_| io::Error::other("a change has failed"))?;
    }
}

/// A change that the standby has made.
struct Applied {
    sequence: u64,
    response: Option<Differences>,
    ends_resync: bool,
}

async fn reply(
    stream: &mut SendStream,
    mut applied: mpsc::UnboundedReceiver<Applied>,
    replica: &Replica,
) -> io::Result<Infallible> {
    let mut last = 0;
    let mut batch = Vec::new();
    let mut synced_at = None;
    loop {
        let is_eligible = replica.is_eligible.load(Relaxed);
        Frame::encode(&Reply::Acknowledge { is_eligible }).write(last, stream).await?;
        if timeout(KEEPALIVE, applied.recv_many(&mut batch, usize::MAX)).await == Ok(0) {
            return Err(io::Error::other("a change has failed"));
        }
        for Applied { sequence, response, ends_resync } in batch.drain(..) {
            last = sequence;
            if ends_resync {
                synced_at = Some(Time::now());
            }
            if let Some(differences) = response {
                Frame::encode(&Reply::Differences(differences)).write(last, stream).await?;
            }
        }
        // Failing forces a reconnect, and each connection begins with a resync.
        if synced_at.is_some_and(|at| needs_resync(replica, at)) {
            return Err(io::Error::other("files are damaged or skipped"));
        }
    }
}

fn needs_resync(replica: &Replica, synced_at: Time) -> bool {
    match replica.file_state().unwrap_or_default().condition {
        Condition::Consistent => false,
        Condition::Damaged => true,
        Condition::Inconsistent => synced_at.elapsed() >= SKIPPED_RETRY_INTERVAL,
    }
}

fn apply_all(
    replica: &Replica,
    epoch: Epoch,
    mut frames: mpsc::Receiver<(u64, Frame)>,
    results: &mpsc::UnboundedSender<Applied>,
) -> io::Result<()> {
    while let Some((sequence, frame)) = frames.blocking_recv() {
        let operation = frame.decode()?;
        let ends_resync = matches!(operation, Operation::SyncAll);
        let response = match (operation, &replica.files) {
            (Operation::Sections(sections), _) => replica.checkpoints.replace(epoch, sections).map(|()| None)?,
            (Operation::Commit(changes), _) => replica.checkpoints.follow(epoch, &changes).map(|()| None)?,
            (operation, Some(files)) => files.follow(epoch, &operation)?,
            (_, None) => None,
        };
        if ends_resync {
            *replica.problem.lock() = None;
        }
        // If the connection has ended, so does the queue.
        let _ = results.send(Applied { sequence, response, ends_resync });
    }
    Ok(())
}
