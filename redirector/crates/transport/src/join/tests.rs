use std::net::Ipv4Addr;

use redirector_golden::Golden;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::net::TcpListener;

use super::*;
use crate::pki;
use crate::pki::Authority;

fn request(token: &Token) -> JoinRequest {
    JoinRequest {
        name: "lb2".to_owned(),
        token: token.to_string(),
        role: MemberRole::Node,
        signing_request: "request".to_owned(),
        new_signing_request: None,
        id: Some(NodeId(2)),
        interface: "eth0".to_owned(),
        interfaces: vec!["eth0".to_owned()],
        is_routed: false,
        replace: false,
        sources: Vec::new(),
    }
}

/// Returns whether a server with this chain and key gets the join token.
async fn gets_token(token: &Token, chain: Vec<CertificateDer<'static>>, key: PrivateKeyDer<'static>) -> bool {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let request = request(token);
    let serve = async {
        let mut stream = acceptor(chain, key).unwrap().accept(listener.accept().await?.0).await?;
        receive::<JoinRequest>(&mut stream, REQUEST_BYTES_MAX).await
    };
    tokio::join!(serve, ask(address.ip(), address, token, &request)).0.is_ok()
}

#[tokio::test]
async fn only_a_holder_of_the_cas_key_gets_the_token() {
    let own = tempfile::tempdir().unwrap();
    let other = tempfile::tempdir().unwrap();
    let ca = Authority::create_in(own.path());
    let foreign = Authority::create_in(other.path());
    let token = Token::new(own.path(), MemberRole::Node, 7, &ca, Duration::from_secs(60)).unwrap();
    let (chain, key) = ca.join_server(7).unwrap();
    let public_ca = chain[1].clone();
    assert!(gets_token(&token, chain, key).await);

    let (chain, key) = foreign.join_server(7).unwrap();
    assert!(!gets_token(&token, chain.clone(), key.clone_key()).await, "another CA");
    assert!(
        !gets_token(&token, vec![chain[0].clone(), public_ca.clone()], key).await,
        "a copy of the CA's certificate"
    );

    let witness = pki::issue(own.path(), "n254", own.path(), 1).unwrap();
    let chain = vec![pki::pem(&witness.certificate).unwrap().remove(0), public_ca];
    assert!(!gets_token(&token, chain, PrivateKeyDer::from_pem_file(witness.key).unwrap()).await, "a member");
}

#[tokio::test]
async fn long_request_is_not_read() {
    let mut input = &(REQUEST_BYTES_MAX + 1).to_be_bytes()[..];
    let error = receive::<String>(&mut input, REQUEST_BYTES_MAX).await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidData);
}

#[test]
fn messages_match_their_golden_file() {
    let token: Token = format!("rdr1.node.7.1700000000.{0}.1f.{0}", "A".repeat(43)).parse().unwrap();
    let interfaces = vec!["eth0".to_owned()];
    let welcome = Welcome {
        name: "lb2".to_owned(),
        id: NodeId(2),
        ca: "ca".to_owned(),
        certificate: "certificate".to_owned(),
        member_keys: MemberKeys::default(),
        certificate_lifetime_s: 60,
        shared: "# text".to_owned(),
        node: Some(NodeWelcome {
            ca_key: "key".to_owned(),
            key: [1; 16],
            path_heartbeat_key: None,
            interfaces,
            alias: None,
        }),
    };
    let mut golden = Golden::default();
    golden.line(serde_json::to_string(&request(&token)).unwrap());
    for response in [Ok(welcome), JoinResponse::Err("why".to_owned())] {
        golden.line(serde_json::to_string(&response).unwrap());
    }
    golden.check("join.txt");
}
