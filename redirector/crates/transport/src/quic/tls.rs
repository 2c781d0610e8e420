//! TLS configuration. TLS 1.3 with certificates on both sides, issued by an authority of the cluster.

use std::sync::Arc;
use std::time::Duration;

use quinn::crypto::rustls::{HandshakeData, QuicClientConfig, QuicServerConfig};
use quinn::{Connection, IdleTimeout, TransportConfig, VarInt};
use redirector_policy::version::{ClusterVersion, ProtocolVersion, SupportedVersions};
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::SingleCertAndKey;

use super::clock::{Clock, OrWallClock};
use super::{Identity, StartError};
use crate::crypto::provider;

/// Protocol name for ALPN (RFC 7301), before the cluster version. The frames carry the protocol version.
const PROTOCOL: &str = "redirector/";
/// The name for a supervisor's connections, to an agent or to another supervisor, before the protocol version.
const SUPERVISOR_PROTOCOL: &str = "redirector-supervisor/";

/// Interval of keepalives on a connection without other traffic. The node that dialled sends them.
const KEEP_ALIVE: Duration = Duration::from_secs(2);

/// A connection that receives nothing for this long is closed.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Assumed round-trip time before the first measurement. Nodes are near each other.
const INITIAL_RTT: Duration = Duration::from_millis(50);

/// Most one-way streams per peer: one per channel, doubled because streams may just be replaced.
const ONE_WAY_STREAMS: u32 = 6;

/// Most unread bytes per stream. There is no limit per connection, so a blocked channel takes nothing from the others.
const STREAM_WINDOW: u32 = 1 << 20;

/// Most unacknowledged bytes to a peer.
const SEND_WINDOW: u64 = 8 << 20;

/// Most bytes of datagrams that wait in each direction. Only supervisors use them.
const DATAGRAM_BUFFER: usize = 16 << 10;

#[derive(Clone)]
pub(super) struct Configs {
    pub(super) server: quinn::ServerConfig,
    pub(super) client: quinn::ClientConfig,
}

/// Creates both configurations of an agent.
pub(super) fn configs(identity: &Identity, requests: u32, versions: SupportedVersions) -> Result<Configs, StartError> {
    let own = protocols(versions);
    build(identity, requests, [own.clone(), vec![supervisor_protocol()]].concat(), own)
}

/// Creates both configurations of a supervisor.
pub(super) fn supervisor_configs(identity: &Identity) -> Result<Configs, StartError> {
    build(identity, 0, vec![supervisor_protocol()], vec![supervisor_protocol()])
}

/// TLS session resumption is off, so each connection checks the current certificates.
fn build(
    identity: &Identity,
    requests: u32,
    accepted: Vec<Vec<u8>>,
    offered: Vec<Vec<u8>>,
) -> Result<Configs, StartError> {
    let certificate = Arc::new(SingleCertAndKey::from(identity.key.clone()));
    let own = identity.validity();
    let clock = Arc::new(Clock::new(own));

    let verifier =
        WebPkiClientVerifier::builder_with_provider(identity.roots.clone(), provider()).build().map_err(tls_error)?;
    let mut server = rustls::ServerConfig::builder_with_details(provider(), clock.clone())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(tls_error)?
        .with_client_cert_verifier(Arc::new(OrWallClock { verifier, own }))
        .with_cert_resolver(certificate.clone());
    server.alpn_protocols = accepted;
    server.session_storage = Arc::new(NoServerSessionStorage {});
    server.send_tls13_tickets = 0;

    let verifier =
        WebPkiServerVerifier::builder_with_provider(identity.roots.clone(), provider()).build().map_err(tls_error)?;
    let mut client = rustls::ClientConfig::builder_with_details(provider(), clock)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(tls_error)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(OrWallClock { verifier, own }))
        .with_client_cert_resolver(certificate);
    client.alpn_protocols = offered;
    client.resumption = Resumption::disabled();

    let server = QuicServerConfig::try_from(server).map_err(tls_error)?;
    let client = QuicClientConfig::try_from(client).map_err(tls_error)?;
    let mut server = quinn::ServerConfig::with_crypto(Arc::new(server));
    server.transport_config(Arc::new(transport(requests)));
    let mut client = quinn::ClientConfig::new(Arc::new(client));
    // The peer acknowledges a keepalive, so those of one side keep the connection open on both.
    let mut dialling = transport(requests);
    dialling.keep_alive_interval(Some(KEEP_ALIVE));
    client.transport_config(Arc::new(dialling));
    Ok(Configs { server, client })
}

/// Returns the names for ALPN, the newest first. So TLS chooses the newest version that both nodes support.
fn protocols(versions: SupportedVersions) -> Vec<Vec<u8>> {
    versions.numbers().rev().map(|version| format!("{PROTOCOL}{version}").into_bytes()).collect()
}

fn supervisor_protocol() -> Vec<u8> {
    format!("{SUPERVISOR_PROTOCOL}{}", ProtocolVersion::OWN.0).into_bytes()
}

fn negotiated_protocol(connection: &Connection) -> Option<String> {
    String::from_utf8(connection.handshake_data()?.downcast::<HandshakeData>().ok()?.protocol?).ok()
}

/// Returns the version that two agents have agreed on.
pub(super) fn negotiated_version(connection: &Connection) -> Option<ClusterVersion> {
    negotiated_protocol(connection)?.strip_prefix(PROTOCOL)?.parse().ok().map(ClusterVersion)
}

/// Returns whether a supervisor has made a connection.
pub(super) fn is_supervisor(connection: &Connection) -> bool {
    negotiated_protocol(connection).is_some_and(|protocol| protocol.starts_with(SUPERVISOR_PROTOCOL))
}

fn transport(requests: u32) -> TransportConfig {
    let mut transport = TransportConfig::default();
    transport
        .max_idle_timeout(Some(IdleTimeout::from(VarInt::from_u32(IDLE_TIMEOUT.as_millis() as u32))))
        .initial_rtt(INITIAL_RTT)
        .max_concurrent_uni_streams(VarInt::from_u32(ONE_WAY_STREAMS))
        .max_concurrent_bidi_streams(VarInt::from_u32(requests))
        .stream_receive_window(VarInt::from_u32(STREAM_WINDOW))
        .receive_window(VarInt::MAX)
        .send_window(SEND_WINDOW)
        .datagram_receive_buffer_size(Some(DATAGRAM_BUFFER))
        .datagram_send_buffer_size(DATAGRAM_BUFFER);
    transport
}

fn tls_error(error: impl std::fmt::Display) -> StartError {
    StartError::Tls(error.to_string())
}
