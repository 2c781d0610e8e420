//! Accepts connections from peers.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, PoisonError};

use quinn::{Connection, ConnectionError};
use redirector_base::clock::Time;
use redirector_base::node::NodeId;
use rustls::pki_types::CertificateDer;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::dial::HANDSHAKE;
use super::frame::Kind;
use super::log_limiter::is_rejection;
use super::peer::Peer;
use super::shared::Shared;
use super::stream::FrameStream;
use super::{Channel, code, receive, tls};
use crate::pki::{Certificate, NodeName};

/// Most handshakes at a time. A member needs only one, and each costs CPU time.
const HANDSHAKES_MAX: usize = 64;

/// With fewer free handshakes than this, a client must first prove its address (RFC 9000, section 8.1).
const HANDSHAKES_SPARE: usize = 48;

/// Accepts connections until the endpoint is closed.
pub(super) async fn accept(shared: Arc<Shared>) {
    let permits = Arc::new(Semaphore::new(HANDSHAKES_MAX));
    while let Some(incoming) = shared.endpoint.accept().await {
        if permits.available_permits() < HANDSHAKES_SPARE && !incoming.remote_address_validated() {
            // It fails only for validated addresses, which are excluded above.
            let _ = incoming.retry();
            continue;
        }
        match permits.clone().try_acquire_owned() {
            Ok(permit) => drop(shared.runtime.spawn(handle_incoming(shared.clone(), incoming, permit))),
            Err(_) => {
                shared.crowded.fetch_add(1, Relaxed);
                incoming.refuse();
            }
        }
    }
}

/// Completes a handshake, identifies the peer, and reads from the connection until it ends.
async fn handle_incoming(shared: Arc<Shared>, incoming: quinn::Incoming, permit: OwnedSemaphorePermit) {
    let address = incoming.remote_address();
    let accepted = tokio::time::timeout(HANDSHAKE, accept_peer(&shared, incoming)).await;
    drop(permit);
    match accepted {
        Ok(Ok((Caller::Agent(peer), connection))) => receive::read_connection(shared, peer, connection).await,
        // The supervisor dials again if its connection is dropped.
        Ok(Ok((Caller::Supervisor(node), connection))) => drop(shared.supervisors.send((node, connection))),
        Ok(Err(AcceptError::Rejected(why))) => {
            shared.strangers.fetch_add(1, Relaxed);
            if let Some(suppressed) = shared.pace.due() {
                tracing::warn!(%address, %why, suppressed, "connection rejected");
            }
        }
        Ok(Err(AcceptError::Failed(error))) => tracing::debug!(%address, %error, "incoming connection failed"),
        Err(_) => tracing::debug!(%address, "handshake timed out"),
    }
}

/// Who has made a connection.
enum Caller {
    Agent(Arc<Peer>),
    Supervisor(NodeId),
}

enum AcceptError {
    /// The peer's identity is not acceptable.
    Rejected(String),
    /// The network or the peer failed.
    Failed(ConnectionError),
}

impl From<ConnectionError> for AcceptError {
    fn from(error: ConnectionError) -> Self {
        if is_rejection(&error) { Self::Rejected(error.to_string()) } else { Self::Failed(error) }
    }
}

async fn accept_peer(shared: &Shared, incoming: quinn::Incoming) -> Result<(Caller, Connection), AcceptError> {
    let connection = incoming.accept()?.await?;
    let reject = |why: String| {
        connection.close(code::NOT_A_MEMBER, why.as_bytes());
        AcceptError::Rejected(why)
    };
    let name = certificate_name(&connection).map_err(reject)?;
    if name.cluster != shared.own.cluster {
        return Err(reject(format!("{name} is in another cluster than {}", shared.own)));
    }
    if tls::is_of_supervisor(&connection) {
        return match name.node == shared.own.node || shared.peer(name.node).is_some() {
            true => Ok((Caller::Supervisor(name.node), connection)),
            false => Err(reject(format!("{name} is not a member"))),
        };
    }
    let Some(peer) = shared.peer(name.node) else {
        if name.node == shared.own.node {
            return Err(reject(format!("{name} is the name of the node that was dialled")));
        }
        shared.unlisted.lock().unwrap_or_else(PoisonError::into_inner).insert(name.node, Time::now());
        return Err(reject(format!("{name} is not a member")));
    };
    if peer.is_at_its_address() && !peer.is_from_its_address(&connection) {
        let why = format!("{name} is connected from {} already", peer.address().ip());
        connection.close(code::SUPERSEDED, why.as_bytes());
        return Err(AcceptError::Rejected(why));
    }
    let mut stream = FrameStream::new(connection.open_uni().await?);
    // If the write fails, the connection has failed, and its reader notices that.
    let _ = stream.write(Channel::Control, Kind::Accepted, &[]).await;
    Ok((Caller::Agent(peer), connection))
}

/// Returns the node that the certificate names. TLS has already verified the signature.
pub(super) fn certificate_name(connection: &Connection) -> Result<NodeName, String> {
    let chain = connection.peer_identity().and_then(|any| any.downcast::<Vec<CertificateDer<'static>>>().ok());
    let leaf = chain.as_ref().and_then(|chain| chain.first()).ok_or("no certificate")?;
    let certificate = Certificate::from_der(leaf)?;
    certificate.node.ok_or_else(|| format!("the certificate of {} names no node", certificate.subject))
}
