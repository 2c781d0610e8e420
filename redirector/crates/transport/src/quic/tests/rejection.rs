//! Tests with malicious or faulty peers that have valid certificates.

use std::net::UdpSocket;
use std::sync::Arc;

use quinn::{Connection, ConnectionError, Endpoint, EndpointConfig, TokioRuntime, VarInt};
use redirector_policy::version::{ClusterVersion, SupportedVersions};

use super::*;
use crate::crypto::provider;
use crate::quic::frame::{HEADER, Kind, PAYLOAD_MAX, VERSION, header};
use crate::quic::tls;

/// A QUIC node that sends whatever the test wants.
pub(super) struct Rogue {
    endpoint: Endpoint,
    configs: tls::Configs,
}

impl Rogue {
    pub(super) fn new(identity: &Identity) -> Self {
        Self::at(ANY, identity)
    }

    fn at(address: SocketAddr, identity: &Identity) -> Self {
        Self::with_versions(address, identity, SupportedVersions::OWN)
    }

    fn with_versions(address: SocketAddr, identity: &Identity, versions: SupportedVersions) -> Self {
        let configs = tls::configs(identity, 8, versions).unwrap();
        let socket = UdpSocket::bind(address).unwrap();
        let server = Some(configs.server.clone());
        let endpoint = Endpoint::new(EndpointConfig::default(), server, socket, Arc::new(TokioRuntime)).unwrap();
        Self { endpoint, configs }
    }

    /// Connects without waiting to be accepted.
    async fn connect_unaccepted(&self, node: NodeId, address: SocketAddr) -> Connection {
        let name = pki::NodeName { node, cluster: 7 }.to_string();
        let connecting = self.endpoint.connect_with(self.configs.client.clone(), address, &name).unwrap();
        timeout(TIMEOUT, connecting).await.unwrap().unwrap()
    }

    async fn dial(&self, node: &TestNode) -> Connection {
        self.dial_at(node.id, node.address()).await
    }

    pub(super) async fn dial_at(&self, node: NodeId, address: SocketAddr) -> Connection {
        let connection = self.connect_unaccepted(node, address).await;
        let mut welcome = timeout(TIMEOUT, connection.accept_uni()).await.unwrap().unwrap();
        let bytes = timeout(TIMEOUT, welcome.read_to_end(100)).await.unwrap().unwrap();
        assert_eq!(bytes, header(Channel::Control, Kind::Accepted, b""));
        connection
    }
}

/// Creates node 1, which waits until node 2 dials.
fn waiting_node() -> (Authority, TestNode) {
    let authority = Authority::of(7);
    let node = authority.node(NodeId(1));
    node.set_peer(NodeId(2), NOWHERE);
    (authority, node)
}

/// Creates a node and a rogue that is connected as node 2.
async fn connected_rogue() -> (TestNode, Rogue, Connection) {
    let (authority, node) = waiting_node();
    let rogue = Rogue::new(&authority.identity(NodeId(2)));
    let connection = rogue.dial(&node).await;
    node.wait_connected(NodeId(2)).await;
    (node, rogue, connection)
}

fn frame(kind: Kind, payload: &[u8]) -> Vec<u8> {
    codec::frame(Channel::Flows, kind, payload)
}

/// Sends the whole content of a stream.
async fn send(connection: &Connection, bytes: &[u8]) {
    let mut stream = connection.open_uni().await.unwrap();
    // The node may stop the stream at once.
    let _ = stream.write_all(bytes).await;
    let _ = stream.finish();
}

/// Waits until the node closes a connection. Returns its error code and its reason.
async fn close_reason(connection: &Connection) -> (VarInt, String) {
    match timeout(TIMEOUT, connection.closed()).await.unwrap() {
        ConnectionError::ApplicationClosed(close) => (close.error_code, String::from_utf8_lossy(&close.reason).into()),
        other => panic!("{other}"),
    }
}

/// Creates an identity signed by the authority, with any names.
fn certified(authority: &Authority, names: &[&str]) -> Identity {
    let names: Vec<_> = names.iter().map(|name| (*name).to_owned()).collect();
    signed(authority, rcgen::CertificateParams::new(names).unwrap())
}

/// Creates an identity for node 2, signed by the authority, that is valid between two years.
fn certified_for(authority: &Authority, from: i32, to: i32) -> Identity {
    let mut wanted = rcgen::CertificateParams::new(["node-2.cluster-7.redirector".to_owned()]).unwrap();
    wanted.not_before = rcgen::date_time_ymd(from, 1, 1);
    wanted.not_after = rcgen::date_time_ymd(to, 1, 1);
    signed(authority, wanted)
}

fn signed(authority: &Authority, wanted: rcgen::CertificateParams) -> Identity {
    let mut identity = authority.identity(NodeId(2));
    let ca_key = rcgen::KeyPair::from_pem(&fs::read_to_string(authority.ca.join("ca.key")).unwrap()).unwrap();
    let ca = fs::read_to_string(authority.ca.join("ca.crt")).unwrap();
    let issuer = rcgen::Issuer::from_ca_cert_pem(&ca, ca_key).unwrap();
    let key = rcgen::KeyPair::generate().unwrap();
    let certificate = wanted.signed_by(&key, &issuer).unwrap();
    let chain = vec![certificate.der().clone()];
    let der = rustls::pki_types::PrivateKeyDer::try_from(key.serialize_der()).unwrap();
    let key = rustls::sign::CertifiedKey::from_der(chain, der, &provider()).unwrap();
    identity.key = Arc::new(key);
    identity
}

/// A replacement host got the certificate of a living node.
#[tokio::test(flavor = "multi_thread")]
async fn second_host_does_not_replace_a_connected_peer() {
    let (authority, one, two) = pair().await;
    let elsewhere = SocketAddr::from(([127, 0, 0, 9], 0));
    let connection =
        Rogue::at(elsewhere, &authority.identity(NodeId(2))).connect_unaccepted(NodeId(1), one.address()).await;
    let reason = timeout(TIMEOUT, connection.closed()).await.unwrap().to_string();
    assert!(reason.contains("is already connected from 127.0.0.1"), "{reason}");
    assert!(one.transport.connected() == [NodeId(2)] && two.transport.connected() == [NodeId(1)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn certificate_must_name_exactly_one_other_member() {
    let (authority, node) = waiting_node();
    let two = "node-2.cluster-7.redirector";
    let identities = [
        (authority.identity(NodeId(1)), "is the name of the node that was dialled"),
        (authority.identity(NodeId(3)), "is not a member"),
        (certified(&authority, &[two, "node-3.cluster-7.redirector"]), "names no node"),
        (certified(&authority, &["node-02.cluster-7.redirector"]), "names no node"),
        (certified(&authority, &["cluster-7.redirector"]), "names no node"),
        (certified(&authority, &[]), "names no node"),
        // TLS already rejects what the authority may not sign.
        (certified(&authority, &["node-2.cluster-8.redirector"]), "error"),
        (certified_for(&authority, 2001, 2002), "error"),
        (certified_for(&authority, 4000, 4001), "error"),
    ];
    for (count, (identity, words)) in identities.iter().enumerate() {
        let connection = Rogue::new(identity).connect_unaccepted(NodeId(1), node.address()).await;
        let reason = timeout(TIMEOUT, connection.closed()).await.unwrap().to_string();
        assert!(reason.contains(words), "{reason:?} does not say {words:?}");
        until("the count", || node.unknown_senders() == count as u64 + 1).await;
    }
    assert!(node.transport.connected().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_frames_are_counted_and_the_connection_stays_open() {
    let (mut node, _rogue, connection) = connected_rogue().await;
    let good = frame(Kind::OneWay, b"good");
    let changed = |at: usize, to: u8| {
        let mut bytes = good.clone();
        bytes[at] = to;
        bytes
    };
    let oversized = {
        let mut bytes = good.clone();
        bytes[8..12].copy_from_slice(&(PAYLOAD_MAX as u32 + 1).to_be_bytes());
        bytes
    };
    let bad = [
        b"GET / HTTP/1.1\r\nHost: node-1\r\n\r\n".to_vec(),
        oversized,
        good[..HEADER - 1].to_vec(),
        good[..HEADER + 2].to_vec(),
        changed(6, 9),
        changed(7, 1),
        changed(5, 7),
        frame(Kind::Request, b"a request without a way back"),
        [good.clone(), b"rubbish after a good frame".to_vec()].concat(),
    ];
    for (count, bytes) in bad.iter().enumerate() {
        send(&connection, bytes).await;
        until("the refusal", || node.counts(NodeId(2)).damaged_frames == count as u64 + 1).await;
        send(&connection, &frame(Kind::OneWay, &[count as u8])).await;
        let mut payload = next(&mut node.inboxes.flows).await.payload;
        if payload == b"good" {
            payload = next(&mut node.inboxes.flows).await.payload;
        }
        assert_eq!(payload, [count as u8]);
    }
    // A damaged request gets no response and reaches no inbox.
    let (mut stream, mut response) = connection.open_bi().await.unwrap();
    let mut damaged = frame(Kind::Request, b"what");
    damaged[0] ^= 1;
    stream.write_all(&damaged).await.unwrap();
    let _ = stream.finish();
    assert!(timeout(TIMEOUT, response.read_to_end(100)).await.unwrap().is_err());
    assert_eq!(node.counts(NodeId(2)).damaged_frames, bad.len() as u64 + 1);
    assert!(node.inboxes.flows.try_recv().is_err());
    assert!(connection.close_reason().is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn too_many_bad_frames_close_the_connection() {
    let (node, rogue, connection) = connected_rogue().await;
    for _ in 0..receive::BAD_FRAMES_MAX {
        let Ok(Ok(mut stream)) = timeout(TIMEOUT, connection.open_uni()).await else { break };
        let _ = stream.write_all(b"anything of sixteen bytes or more").await;
        let _ = stream.finish();
    }
    let (error_code, reason) = close_reason(&connection).await;
    assert_eq!(error_code, code::DAMAGED);
    assert!(reason.contains("16 bad frames"), "{reason:?}");
    assert_eq!(node.counts(NodeId(2)).damaged_frames, u64::from(receive::BAD_FRAMES_MAX));
    // The peer may connect again: its fault may be fixed.
    rogue.dial(&node).await;
}

fn names_both_versions(reason: &str) -> bool {
    [VERSION, VERSION + 1].iter().all(|version| reason.contains(&format!("version {version}")))
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_version_closes_the_connection_and_names_both_versions() {
    let (node, _rogue, connection) = connected_rogue().await;
    let mut bytes = frame(Kind::OneWay, b"from the future");
    bytes[4] = VERSION + 1;
    send(&connection, &bytes).await;
    let (error_code, reason) = close_reason(&connection).await;
    assert_eq!(error_code, code::VERSION);
    assert!(names_both_versions(&reason), "{reason}");
    assert_eq!(node.counts(NodeId(2)).damaged_frames, 1);
    until("the end of the connection", || node.transport.connected().is_empty()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn newer_node_connects_with_the_common_version() {
    let (authority, node) = waiting_node();
    let newer = Rogue::with_versions(ANY, &authority.identity(NodeId(2)), SupportedVersions::new(1, 3));
    let connection = newer.dial(&node).await;
    node.wait_connected(NodeId(2)).await;
    assert_eq!(tls::negotiated_version(&connection), Some(ClusterVersion(1)));
    assert_eq!(node.counts(NodeId(2)).version, Some(ClusterVersion(1)));
}

#[tokio::test(flavor = "multi_thread")]
async fn node_without_a_common_version_is_reported() {
    let authority = Authority::of(7);
    let node = authority.node(NodeId(1));
    let newer = Rogue::with_versions(ANY, &authority.identity(NodeId(2)), SupportedVersions::new(2, 3));
    node.set_peer(NodeId(2), newer.endpoint.local_addr().unwrap());
    assert!(timeout(TIMEOUT, newer.endpoint.accept()).await.unwrap().unwrap().await.is_err());
    until("the report", || node.counts(NodeId(2)).has_no_common_version).await;
    assert_eq!((node.counts(NodeId(2)).connections, node.counts(NodeId(2)).rejected_certificates), (0, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn dialled_node_of_unknown_version_is_rejected() {
    let authority = Authority::of(7);
    let node = authority.node(NodeId(1));
    let rogue = Rogue::new(&authority.identity(NodeId(2)));
    node.set_peer(NodeId(2), rogue.endpoint.local_addr().unwrap());
    let connection = timeout(TIMEOUT, rogue.endpoint.accept()).await.unwrap().unwrap().await.unwrap();
    let mut welcome = header(Channel::Control, Kind::Accepted, b"");
    welcome[4] = VERSION + 1;
    send(&connection, &welcome).await;
    let reason = timeout(TIMEOUT, connection.closed()).await.unwrap();
    assert!(names_both_versions(&reason.to_string()), "{reason}");
    until("the count", || node.counts(NodeId(2)).damaged_frames > 0).await;
    assert_eq!(node.counts(NodeId(2)).connections, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_response_is_reported_as_error() {
    let (node, _rogue, connection) = connected_rogue().await;
    let responses = tokio::spawn({
        let connection = connection.clone();
        async move {
            let mut response = frame(Kind::Response, b"answer");
            for at in [7, 0, 5] {
                let (mut stream, mut request) = connection.accept_bi().await.unwrap();
                request.read_to_end(100).await.unwrap();
                response[at] ^= 1;
                stream.write_all(&response).await.unwrap();
                response[at] ^= 1;
                let _ = stream.finish();
            }
            // One response is truncated, and one is lost with its connection.
            let (mut stream, _request) = connection.accept_bi().await.unwrap();
            stream.write_all(&response[..HEADER + 1]).await.unwrap();
            let _ = stream.finish();
            let _lost = connection.accept_bi().await.unwrap();
            connection.close(code::ENDED, b"");
        }
    });
    for count in 1..=4 {
        let response = node.transport.request(NodeId(2), Channel::Flows, b"?".to_vec(), TIMEOUT).await;
        assert!(matches!(response, Err(RequestError::Damaged { peer: NodeId(2), .. })), "{response:?}");
        assert_eq!(node.counts(NodeId(2)).damaged_frames, count);
    }
    let response = node.transport.request(NodeId(2), Channel::Flows, b"?".to_vec(), TIMEOUT).await;
    assert_eq!(response, Err(RequestError::Lost(NodeId(2))));
    responses.await.unwrap();
}
