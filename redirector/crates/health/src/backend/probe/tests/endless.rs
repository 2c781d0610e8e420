//! Servers that never stop sending.

use super::*;

async fn assert_stops_reading(request: impl Fn(u16) -> ProbeKind, first: &'static [u8], repeated: &[u8]) {
    let port = server(first, repeated.repeat(2000).leak(), NOW, true).await;
    let why = ask_once(&target(request(port), Duration::from_secs(60))).await.unwrap_err().to_string();
    assert!(why.ends_with("the server sent more than 256 KiB"), "{why}");
}

#[tokio::test]
async fn probes_over_tcp_read_a_bounded_amount() {
    assert_stops_reading(|port| http(port, None), b"", b"HTTP/1.1 100 Continue\r\n\r\n").await;
    let postgres = |port| ProbeKind::Postgres { port, name: None, query: None, receive: None };
    assert_stops_reading(postgres, b"", b"N\0\0\0\x10Mnotice...\0\0").await;
    assert_stops_reading(|port| ProbeKind::Redis { port, query: None, receive: None }, b"+", b"endless").await;
}

#[tokio::test]
async fn probes_over_udp_read_a_bounded_amount() {
    let socket = UdpSocket::bind((LOCAL, 0)).await.unwrap();
    let port = socket.local_addr().unwrap().port();
    tokio::spawn(async move {
        let (_, from) = socket.recv_from(&mut [0; 16]).await.unwrap();
        while socket.send_to(b"no", from).await.is_ok() {
            tokio::task::yield_now().await;
        }
    });
    let request = ProbeKind::Udp { port, send: Bytes(vec![1]), receive: Bytes(b"yes".into()) };
    let target = target(request, Duration::from_secs(3600));
    let result = tokio::time::timeout(Duration::from_secs(60), ask_once(&target)).await;
    assert!(result.expect("the probe ends before its deadline").is_err());
}

#[tokio::test]
async fn http_probe_over_http_2_passes_with_a_large_body() {
    let ProbeKind::Grpc { port, .. } = grpc(b"healthy".repeat(200_000).leak(), "0").await else { unreachable!() };
    assert_eq!(probe(http(port, None)).await, Ok(()));
    assert_eq!(probe(http(port, Some("healthy"))).await, Ok(()));
}
