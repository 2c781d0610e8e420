//! The exchange by which a host joins a cluster: one request and one response, over TLS 1.3 on TCP.
//!
//! ```text
//! host ◄── proof of the CA's key ─── node      the token has the CA's hash
//! host ─── token, signing request ─► node      checks the token, commits the new member
//! host ◄── certificate, settings ─── node      a new node also gets the keys; a witness gets none
//! ```
//!
//! It does not use the agents' transport. So that transport never has a client without a certificate.

pub mod place;
#[cfg(test)]
mod tests;
mod tls;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use redirector_policy::access::MemberKeys;
use redirector_types::node::NodeId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
pub use tls::{acceptor, tls_error};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

use super::pki::{MemberRole, Token};

/// Longest request. Its sender is not authenticated yet. A host with 3,000 interfaces still fits.
pub const REQUEST_BYTES_MAX: u32 = 64 << 10;

/// Longest response. It has the configuration.
const RESPONSE_BYTES_MAX: u32 = 128 << 20;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Time limit for the exchange. The node waits for the cluster to commit the new member.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(90);

/// A host's request. Its address is the source of the connection.
#[derive(Serialize, Deserialize)]
pub struct JoinRequest {
    /// The join token, as `redirector pki token` prints it.
    pub token: String,
    /// The role that the host asks for. The token must allow it.
    pub role: MemberRole,
    /// The host's name. If a member has its address already, it gets the name of that one.
    pub name: String,
    /// Certificate signing request for the host's key, in PEM.
    pub signing_request: String,
    /// A signing request for a fresh key, if the host's key existed before. It is used unless the old key still belongs
    /// to a member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub new_signing_request: Option<String>,
    /// The id that the host must get, since its data directory belongs to that member.
    pub id: Option<NodeId>,
    /// The interface that has the host's address. Here and below, an `alias` replaces the name.
    pub interface: String,
    /// All interfaces that the host can attach XDP to.
    pub interfaces: Vec<String>,
    /// Whether a router is between the host and the node.
    pub is_routed: bool,
    /// Whether the host may take the place of a lost member at another address, or of one of two voters.
    pub replace: bool,
    /// The source addresses of a new member, for pools in mode `snat`.
    pub sources: Vec<IpAddr>,
}

/// The welcome, or why the node refuses the host.
pub type JoinResponse = Result<Welcome, String>;

/// What a new member needs for its files.
#[derive(Serialize, Deserialize)]
pub struct Welcome {
    /// The member's name. It differs from the requested one if a member had the host's address already.
    pub name: String,
    /// The id in the member's certificate, 1 to 254.
    pub id: NodeId,
    /// The trusted CAs, in PEM.
    pub ca: String,
    /// The member's certificate, in PEM.
    pub certificate: String,
    /// The keys of all members. The new one needs them before it has the Raft log.
    pub member_keys: MemberKeys,
    /// Lifetime of renewed certificates, in seconds.
    pub certificate_lifetime_s: u64,
    /// The shared tables of the configuration. They list the new member.
    pub shared: String,
    /// `None` for a witness.
    pub node: Option<NodeWelcome>,
}

/// What only a node gets.
#[derive(Serialize, Deserialize)]
pub struct NodeWelcome {
    /// The CA's key, in PEM.
    pub ca_key: String,
    /// The cluster's shared secret, from which the flow hash key is derived.
    pub key: [u8; 16],
    /// The key of path heartbeats, if one is configured.
    pub path_heartbeat_key: Option<[u8; 16]>,
    /// The interfaces of the responding node that the host has too, by their names in the shared tables.
    pub interfaces: Vec<String>,
    /// The one of these that has the host's address, if the host has another name for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub alias: Option<String>,
}

/// Why a host has not joined.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error("cannot connect to {0}: check that its agent runs, and that no firewall blocks this TCP port")]
    Connect(SocketAddr, #[source] io::Error),
    #[error("{0} has another CA than the token names, so the token was not sent: check the address and the token")]
    OtherCa(SocketAddr),
    #[error("{0} did not prove that it has the CA's key, so the token was not sent: check the address and both clocks")]
    Handshake(SocketAddr, #[source] io::Error),
    #[error("{0} did not respond: it is safe to run the command again")]
    NoResponse(SocketAddr, #[source] io::Error),
    #[error("{0} refuses this host: {1}")]
    Refused(SocketAddr, String),
}

/// Sends a request from the host's address `own` to a node.
///
/// # Errors
/// The node is unreachable, has another CA than the join token names, fails the TLS handshake, or rejects the request.
/// After [`JoinError::NoResponse`], no valid response has arrived, but the node may have accepted the request.
pub async fn ask(own: IpAddr, node: SocketAddr, token: &Token, request: &JoinRequest) -> Result<Welcome, JoinError> {
    let stream = within(CONNECT_TIMEOUT, connect(own, node)).await.map_err(|error| JoinError::Connect(node, error))?;
    let mut stream =
        within(CONNECT_TIMEOUT, tls::connect(stream, token)).await.map_err(|error| match tls_error(&error) {
            Some(rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer)) => {
                JoinError::OtherCa(node)
            }
            _ => JoinError::Handshake(node, error),
        })?;
    let exchange = async {
        send(&mut stream, request).await?;
        receive::<JoinResponse>(&mut stream, RESPONSE_BYTES_MAX).await
    };
    let response = within(RESPONSE_TIMEOUT, exchange).await.map_err(|error| JoinError::NoResponse(node, error))?;
    response.map_err(|why| JoinError::Refused(node, why))
}

async fn connect(own: IpAddr, node: SocketAddr) -> io::Result<TcpStream> {
    let socket = if own.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.bind(SocketAddr::new(own, 0))?;
    socket.connect(node).await
}

/// Gives work a time limit.
pub async fn within<T>(limit: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(limit, work).await?
}

/// Sends a message: its length in four bytes, then JSON.
pub async fn send(stream: &mut (impl AsyncWrite + Unpin), message: &impl Serialize) -> io::Result<()> {
    let json = serde_json::to_vec(message)?;
    stream.write_u32(u32::try_from(json.len()).map_err(io::Error::other)?).await?;
    stream.write_all(&json).await?;
    stream.flush().await
}

/// Receives a message of [`send`].
pub async fn receive<T: DeserializeOwned>(stream: &mut (impl AsyncRead + Unpin), bytes_max: u32) -> io::Result<T> {
    let length = stream.read_u32().await?;
    if length > bytes_max {
        return Err(io::Error::new(io::ErrorKind::InvalidData, format!("the message has {length} bytes")));
    }
    let mut json = vec![0; length as usize];
    stream.read_exact(&mut json).await?;
    Ok(serde_json::from_slice(&json)?)
}
