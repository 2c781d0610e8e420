//! Accepts connections from peers.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use quinn::{Connection, ConnectionError};
use redirector_base::clock::TimeExt as _;
use redirector_policy::access::Permission;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::alerts::{is_own_expiry, is_rejection};
use super::dial::HANDSHAKE_TIMEOUT;
use super::frame::Kind;
use super::member_keys::identify;
use super::peer::Peer;
use super::shared::Shared;
use super::stream::FrameStream;
use super::{Channel, HandshakePermit, Handshakes, code, receive, tls};

/// Accepts connections until the endpoint is closed.
pub(super) async fn accept(shared: Arc<Shared>) {
    let mut handshakes = Handshakes::default();
    while let Some(incoming) = shared.endpoint.accept().await {
        let is_validated = incoming.remote_address_validated();
        match handshakes.admit(incoming, |address| shared.is_member_address(address)) {
            Some((incoming, permit)) => drop(shared.runtime.spawn(handle_incoming(shared.clone(), incoming, permit))),
            None if is_validated => drop(shared.over_limit.fetch_add(1, Relaxed)),
            None => {}
        }
    }
}

/// Completes a handshake, identifies the peer, and reads from the connection until it ends.
async fn handle_incoming(shared: Arc<Shared>, incoming: quinn::Incoming, permit: HandshakePermit) {
    let address = incoming.remote_address();
    let accepted = tokio::time::timeout(HANDSHAKE_TIMEOUT, accept_peer(&shared, incoming)).await;
    drop(permit);
    match accepted {
        Ok(Ok((Caller::Agent(peer), connection))) => receive::read_connection(shared, peer, connection).await,
        Ok(Ok((Caller::Supervisor(node), connection))) => {
            // The supervisor dials again if it gets no response.
            let _ = shared.supervisors.send((node, connection.clone()));
            tokio::select! {
                _ = connection.closed() => {}
                _ = shared.keys.close_when_revoked(&connection) => {}
            }
        }
        Ok(Err(AcceptError::Rejected(why))) => {
            shared.unknown_senders.fetch_add(1, Relaxed);
            if let Some(suppressed) = shared.log_limiter.due() {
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
    // The host that dials checks first. So this side learns of it even if the certificates of both have expired.
    let connection = incoming.accept()?.await.inspect_err(|error| {
        if is_own_expiry(error) {
            *shared.found_expired_at.lock() = Some(Time::now());
        }
    })?;
    let reject = |why: String| {
        shared.keys.refuse(&connection, &why);
        AcceptError::Rejected(why)
    };
    let (name, _) = identify(&connection).map_err(reject)?;
    if name.cluster != shared.own.cluster {
        return Err(reject(format!("{name} is in another cluster than {}", shared.own)));
    }
    if tls::is_supervisor(&connection) {
        let is_peer = shared.peer(name.node).is_some_and(|peer| peer.role().has(Permission::HoldLease));
        if !is_peer && name.node != shared.own.node {
            return Err(reject(format!("{name} is not a node")));
        }
        shared.keys.check(&connection).map_err(AcceptError::Rejected)?;
        return Ok((Caller::Supervisor(name.node), connection));
    }
    let Some(peer) = shared.peer(name.node) else {
        if name.node == shared.own.node {
            return Err(reject(format!("{name} is the name of the node that was dialled")));
        }
        shared.unlisted.lock().insert(name.node, Time::now());
        return Err(reject(format!("{name} is not a member")));
    };
    shared.keys.check(&connection).map_err(AcceptError::Rejected)?;
    // Another host with a copy of the certificate must not displace the real peer.
    if peer.is_at_its_address() && !peer.is_from_its_address(&connection) {
        let why = format!("{name} is already connected from {}", peer.address().ip());
        connection.close(code::SUPERSEDED, why.as_bytes());
        return Err(AcceptError::Rejected(why));
    }
    let mut stream = FrameStream::new(connection.open_uni().await?);
    // If the write fails, the connection has failed, and its reader notices that.
    let _ = stream.write(Channel::Control, Kind::Accepted, &[]).await;
    Ok((Caller::Agent(peer), connection))
}
