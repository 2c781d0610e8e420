//! Failed probes tell whether the host is unreachable, refuses or is unhealthy.

use std::net::SocketAddr;

use redirector_base::net::reserved_port::mute;
use redirector_policy::backend::verdict::BackendVerdict::{Down, NotReady};
use redirector_policy::backend::verdict::ServerState::{Refusing, Stalled, Unhealthy};
use socket2::Type;

use super::*;

#[tokio::test]
#[ignore = "needs root"]
async fn failure_has_a_verdict() {
    let unresponsive = |kind| {
        let socket = mute(kind, SocketAddr::new(LOCAL, 0)).unwrap();
        let port = socket.local_addr().unwrap().as_socket().unwrap().port();
        (socket, port)
    };
    let (_tcp, unresponsive_tcp) = unresponsive(Type::STREAM);
    let (_udp, unresponsive_udp) = unresponsive(Type::DGRAM);
    let closed = listen().await.1;
    let failing = server(b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n", b"", NOW, true).await;
    let hanging = server(b"", b"", NOW, true).await;
    let udp = |port| ProbeKind::Udp { port, send: Bytes(vec![1]), receive: Bytes(Vec::new()) };
    let expected = [
        (tcp(unresponsive_tcp), Down),
        (udp(unresponsive_udp), Down),
        (tcp(closed), NotReady(Refusing)),
        (udp(closed), NotReady(Refusing)),
        (http(closed, None), NotReady(Refusing)),
        (http(failing, None), NotReady(Unhealthy)),
        (http(hanging, None), NotReady(Stalled)),
    ];
    for (request, verdict) in expected {
        let is_late = request.port().is_some_and(|port| [unresponsive_tcp, unresponsive_udp, hanging].contains(&port));
        let timeout = if is_late { Duration::from_millis(300) } else { Duration::from_secs(10) };
        let mut failure = ask_once(&target(request.clone(), timeout)).await.unwrap_err();
        // On a busy machine, the time may be over before the connection is open.
        if verdict == NotReady(Stalled) && failure.verdict == Down {
            failure = ask_once(&target(request.clone(), 10 * timeout)).await.unwrap_err();
        }
        assert_eq!(failure.verdict, verdict, "{request:?}: {failure}");
    }
}
