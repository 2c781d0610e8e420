//! Responses of PostgreSQL, Redis and LDAP servers that serve, and of those that do not.

use super::*;

async fn assert_verdicts(kind: fn(u16) -> ProbeKind, serving: &[&'static [u8]], failing: &[&'static [u8]]) {
    let other_protocols: [&[u8]; 2] = [b"", b"HTTP/1.1 400 Bad Request\r\n\r\n"];
    for response in serving.iter().chain(failing).chain(&other_protocols) {
        let result = probe(kind(server(response, b"", Duration::ZERO, false).await)).await;
        assert_eq!(result.is_ok(), serving.contains(response), "{}: {result:?}", response.escape_ascii());
    }
}

#[tokio::test]
async fn postgres_serves_unless_it_is_starting_or_stopping() {
    let trusted = b"R\0\0\0\x08\0\0\0\0Z\0\0\0\x05I";
    let password = b"R\0\0\0\x17\0\0\0\x0aSCRAM-SHA-256\0\0";
    let denied = b"E\0\0\0\x13SFATAL\0C28000\0\0";
    let starting = b"E\0\0\0\x13SFATAL\0C57P03\0\0";
    let kind = |port| ProbeKind::Postgres { port, user: "postgres".into() };
    assert_verdicts(kind, &[trusted, password, denied], &[starting]).await;
}

#[tokio::test]
async fn redis_serves_if_it_responds_or_asks_for_a_password() {
    let serving: [&[u8]; 2] = [b"+PONG\r\n", b"-NOAUTH Authentication required.\r\n"];
    let loading = b"-LOADING Redis is loading the dataset in memory\r\n";
    assert_verdicts(|port| ProbeKind::Redis { port }, &serving, &[loading]).await;
}

#[tokio::test]
async fn ldap_serves_if_it_accepts_or_denies_the_bind() {
    let success = b"\x30\x0c\x02\x01\x01\x61\x07\x0a\x01\x00\x04\x00\x04\x00";
    let long_lengths = b"\x30\x84\0\0\0\x10\x02\x01\x01\x61\x84\0\0\0\x07\x0a\x01\x00\x04\x00\x04\x00";
    let denied = b"\x30\x0c\x02\x01\x01\x61\x07\x0a\x01\x30\x04\x00\x04\x00";
    let unavailable = b"\x30\x0c\x02\x01\x01\x61\x07\x0a\x01\x34\x04\x00\x04\x00";
    assert_verdicts(|port| ProbeKind::Ldap { port }, &[success, long_lengths, denied], &[unavailable]).await;
}
