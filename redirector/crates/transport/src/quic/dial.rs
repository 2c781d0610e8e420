//! Keeps a connection to each peer. While there is none, it dials with growing delays.

use std::sync::Arc;
use std::time::Duration;

use quinn::{ConnectError, Connection, ConnectionError};
use redirector_base::clock::TimeExt as _;
use redirector_policy::dial_failure::DialFailure;
use redirector_policy::version::SupportedVersions;
use redirector_types::node::name;
use redirector_types::time::Time;
use tokio::time::{sleep, timeout};

use super::alerts::{is_expiry, is_own_expiry, is_rejection, is_version_mismatch};
use super::frame::{FrameError, Kind};
use super::peer::Peer;
use super::shared::Shared;
use super::stream::{FrameReadError, read_last_frame};
use super::{code, receive};
use crate::pki::NodeName;

/// Timeout of a dial attempt, and of an incoming handshake.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Extra delay of the node with the higher id, so that both nodes rarely dial at once.
const HEAD_START: Duration = Duration::from_millis(100);

/// After a connection that lasted this long, dial delays start again from the shortest.
const STABLE_AFTER: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
enum DialError {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error(transparent)]
    Connection(#[from] ConnectionError),
    #[error(transparent)]
    Welcome(FrameError),
    #[error("the peer does not support {}, which this node does: upgrade the older node", SupportedVersions::OWN)]
    NoCommonVersion,
    #[error("no response within {HANDSHAKE_TIMEOUT:?}")]
    TimedOut,
    #[error("{0}")]
    UnknownKey(String),
}

/// Keeps a connection to the peer until the peer is removed.
pub(super) async fn keep_connected(shared: Arc<Shared>, peer: Arc<Peer>) {
    let mut current = peer.watch();
    let mut backoff = Backoff::default();
    loop {
        if peer.connection().is_some() {
            let since = Time::now();
            let has_moved = tokio::select! {
                ended = current.wait_for(Option::is_none) => match ended {
                    Ok(_) => false,
                    Err(_) => return,
                },
                () = peer.moved.notified() => true,
            };
            if has_moved {
                // The old address may be removed soon. The new connection replaces the present one.
                connect(&shared, &peer).await;
                continue;
            }
            if since.elapsed() >= STABLE_AFTER {
                backoff = Backoff::default();
            }
        }
        let head_start = if peer.dials_first() { Duration::ZERO } else { HEAD_START };
        tokio::select! {
            () = sleep(head_start + backoff.next(random())) => {}
            _ = current.wait_for(Option::is_some) => continue,
        }
        if let Some(connection) = connect(&shared, &peer).await {
            // Wait until the connection is in use, or was closed before that.
            tokio::select! {
                _ = current.wait_for(Option::is_some) => {}
                _ = connection.closed() => {}
            }
        }
    }
}

/// Dials the peer once. The new connection has a task of its own, which reads from it and ends with it.
async fn connect(shared: &Arc<Shared>, peer: &Arc<Peer>) -> Option<Connection> {
    match timeout(HANDSHAKE_TIMEOUT, dial(shared, peer)).await.unwrap_or(Err(DialError::TimedOut)) {
        Ok(connection) => {
            drop(shared.runtime.spawn(receive::read_connection(shared.clone(), peer.clone(), connection.clone())));
            Some(connection)
        }
        Err(error) => {
            report_failure(peer, &error);
            None
        }
    }
}

async fn dial(shared: &Shared, peer: &Peer) -> Result<Connection, DialError> {
    let name = NodeName { node: peer.id, cluster: shared.own.cluster };
    let connecting = shared.endpoint.connect_with(shared.client(), peer.address(), &name.to_string())?;
    let connection = connecting
        .await
        .map_err(|error| if is_version_mismatch(&error) { DialError::NoCommonVersion } else { error.into() })?;
    let accepted = wait_until_accepted(shared, peer, &connection).await;
    let refused_at_version = shared.keys.version_of_refusal(&connection);
    peer.count(|counters| counters.refused_at_version = refused_at_version);
    accepted.map(|()| connection)
}

/// In TLS 1.3, the dialled node checks our certificate after we have checked its. Its first frame confirms that it accepts
/// us.
async fn wait_until_accepted(shared: &Shared, peer: &Peer, connection: &Connection) -> Result<(), DialError> {
    let mut stream = connection.accept_uni().await?;
    match read_last_frame(&mut stream, Kind::Accepted, None).await {
        Ok(_) => shared.keys.check(connection).map_err(DialError::UnknownKey),
        Err(FrameReadError::Frame(error)) => {
            let code = if matches!(error, FrameError::Version { .. }) { code::VERSION } else { code::DAMAGED };
            connection.close(code, error.to_string().as_bytes());
            peer.count(|counters| counters.damaged_frames += 1);
            Err(DialError::Welcome(error))
        }
        Err(FrameReadError::Reset(_) | FrameReadError::Lost) => Err(connection.closed().await.into()),
    }
}

/// Counts rejected certificates, and logs the failure. A peer that does not respond is logged at debug level only.
fn report_failure(peer: &Peer, error: &DialError) {
    let is_refused = matches!(
        error,
        DialError::Connection(ConnectionError::ApplicationClosed(close)) if close.error_code == code::NOT_A_MEMBER
    );
    let is_certificate_rejected = match error {
        DialError::Connection(error) => is_refused || is_rejection(error),
        DialError::UnknownKey(_) => true,
        _ => false,
    };
    let failure = match error {
        DialError::TimedOut | DialError::Connection(ConnectionError::TimedOut) => DialFailure::NoResponse,
        DialError::Connection(error) if is_own_expiry(error) => DialFailure::OwnExpired,
        DialError::Connection(error) if is_expiry(error) => DialFailure::PeerExpired,
        DialError::Connection(error) if is_rejection(error) => DialFailure::Untrusted,
        DialError::UnknownKey(_) => DialFailure::Untrusted,
        _ => DialFailure::Other,
    };
    let is_connected = peer.is_connected();
    peer.count(|counters| {
        // The peer may have connected while this attempt waited.
        counters.dial_failure = (!is_connected).then_some(failure);
        counters.refuses_this_node = is_refused && !is_connected;
        counters.has_no_common_version =
            matches!(error, DialError::NoCommonVersion | DialError::Welcome(FrameError::Version { .. }));
        counters.rejected_certificates += u64::from(is_certificate_rejected);
    });
    let address = peer.address();
    if failure == DialFailure::NoResponse {
        tracing::debug!(peer = name(peer.id), %address, "no response");
    } else if let Some(suppressed) = peer.log_limiter.due() {
        tracing::warn!(peer = name(peer.id), %address, %error, suppressed, "cannot connect");
    }
}

/// Delays that double up to a limit. Each is randomized by ±50 %, so that nodes that lost each other do not dial at the
/// same time.
#[derive(Debug)]
struct Backoff(Duration);

impl Backoff {
    const FIRST: Duration = Duration::from_millis(50);
    const MAX: Duration = Duration::from_secs(2);

    fn next(&mut self, random: u32) -> Duration {
        let base = self.0;
        self.0 = (base * 2).min(Self::MAX);
        base / 2 + base.mul_f64(f64::from(random) / f64::from(u32::MAX))
    }
}

impl Default for Backoff {
    fn default() -> Self {
        Self(Self::FIRST)
    }
}

/// Returns a random number. If the system has none, all delays are equal.
fn random() -> u32 {
    getrandom::u32().unwrap_or(u32::MAX / 2)
}
