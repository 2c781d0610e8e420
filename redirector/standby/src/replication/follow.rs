//! A standby's end of a connection.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use quinn::{RecvStream, SendStream};
use redirector_base::clock::Time;
use redirector_base::node::{NodeId, name};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::{Directory, Hello, KEEPALIVE, Replica, Reply, Welcome, transport};
use crate::files::identity::{Identity, files_in};
use crate::lease::Token;
use crate::network::{self, HANDSHAKE_TIMEOUT};
use crate::stream::Epoch;
use crate::stream::frame::Frame;
use crate::stream::operation::Operation;

/// The pause after a failure doubles from the first to the longest one.
const FIRST_PAUSE: Duration = Duration::from_millis(20);
const LONGEST_PAUSE: Duration = Duration::from_secs(2);

/// Most changes that wait for the disk. The others wait at the active instance.
const QUEUE_LENGTH: usize = 64;

/// The active instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Upstream {
    pub(crate) token: Token,
    pub(crate) node: NodeId,
    pub(crate) address: SocketAddr,
}

/// Follows an active instance, without an end. Nothing changes after the epoch.
pub(crate) async fn follow(replica: Arc<Replica>, upstream: Upstream, epoch: Epoch) {
    let mut pause = FIRST_PAUSE;
    loop {
        let started = Time::now();
        let Err(error) = connect_and_apply(&replica, upstream, epoch).await;
        if started.elapsed() > 5 * LONGEST_PAUSE {
            pause = FIRST_PAUSE;
        }
        // The first attempts may come before the holder has its lease.
        if pause == LONGEST_PAUSE || error.raw_os_error().is_some() {
            let problem = format!("cannot replicate from {} at {}: {error}", name(upstream.node), upstream.address);
            *replica.problem.lock() = Some(problem);
        }
        sleep(pause).await;
        pause = LONGEST_PAUSE.min(2 * pause);
    }
}

async fn connect_and_apply(replica: &Arc<Replica>, upstream: Upstream, epoch: Epoch) -> io::Result<Infallible> {
    let (credentials, Upstream { token, node, address }) = (&*replica.credentials, upstream);
    let endpoint = network::endpoint(credentials, 0)?;
    let connection = network::dial(&endpoint, credentials, (node, address), transport()).await?;
    let (mut send, mut receive) = connection.open_bi().await?;
    Frame::encode(&Hello { token, copy: replica.copy }).write(0, &mut send).await?;
    let welcome = timeout(HANDSHAKE_TIMEOUT, Frame::read(&mut receive)).await??.1.decode()?;
    let shared = replica.clone();
    spawn_blocking(move || accept(&shared, &welcome)).await??;

    let ((frames, waiting), (results, applied)) = (mpsc::channel(QUEUE_LENGTH), mpsc::unbounded_channel());
    let shared = replica.clone();
    let applier = spawn_blocking(move || apply_all(&shared, epoch, waiting, &results));
    let Err(ended) = tokio::select! {
        ended = read(&mut receive, frames) => ended,
        ended = reply(&mut send, applied, replica) => ended,
    };
    connection.close(0u32.into(), b"");
    // The next connection must not overtake this one.
    applier.await??;
    Err(ended)
}

/// Checks that this host may become a copy of the active instance.
fn accept(replica: &Replica, welcome: &Welcome) -> io::Result<()> {
    if welcome.contents != replica.contents() {
        return Err(io::Error::other("start both supervisors with the same --checkpoints and --directory"));
    }
    let (Some(Directory { files, storage, identity }), Some(lineage)) = (&replica.directory, welcome.lineage) else {
        return Ok(());
    };
    let own = *identity.lock();
    if own.lineage != lineage {
        if !files.is_empty()? {
            let path = files_in(storage);
            return Err(io::Error::other(format!(
                "{} has other data, which is not overwritten: empty it",
                path.display()
            )));
        }
        let adopted = Identity { lineage, ..own };
        adopted.save(storage)?;
        *identity.lock() = adopted;
    }
    Ok(())
}

async fn read(stream: &mut RecvStream, frames: mpsc::Sender<(u64, Frame)>) -> io::Result<Infallible> {
    loop {
        let frame = Frame::read(stream).await?;
        frames.send(frame).await.map_err(|_| io::Error::other("a change has failed"))?;
    }
}

/// The number of a change that is applied, and the answer if it was a comparison.
type Applied = (u64, Option<Vec<u32>>);

async fn reply(
    stream: &mut SendStream,
    mut applied: mpsc::UnboundedReceiver<Applied>,
    replica: &Replica,
) -> io::Result<Infallible> {
    let (mut last, mut batch) = (0, Vec::new());
    loop {
        Frame::encode(&Reply::Acknowledge { is_fit: replica.is_fit.load(Relaxed) }).write(last, stream).await?;
        if timeout(KEEPALIVE, applied.recv_many(&mut batch, usize::MAX)).await == Ok(0) {
            return Err(io::Error::other("a change has failed"));
        }
        for (number, differences) in batch.drain(..) {
            last = number;
            if let Some(blocks) = differences {
                Frame::encode(&Reply::Differences(blocks)).write(last, stream).await?;
            }
        }
    }
}

fn apply_all(
    replica: &Replica,
    epoch: Epoch,
    mut frames: mpsc::Receiver<(u64, Frame)>,
    results: &mpsc::UnboundedSender<Applied>,
) -> io::Result<()> {
    while let Some((number, frame)) = frames.blocking_recv() {
        let operation = frame.decode()?;
        let is_complete = matches!(operation, Operation::SyncAll);
        let differences = match (operation, &replica.directory) {
            (Operation::Sections(sections), _) => replica.checkpoints.replace(epoch, sections).map(|()| None)?,
            (Operation::Commit(changes), _) => replica.checkpoints.follow(epoch, &changes).map(|()| None)?,
            (operation, Some(directory)) => directory.files.follow(epoch, &operation)?,
            (_, None) => None,
        };
        if is_complete {
            *replica.problem.lock() = None;
        }
        // If the connection has ended, so does the queue.
        let _ = results.send((number, differences));
    }
    Ok(())
}
