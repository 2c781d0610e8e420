//! Failed probes tell whether the host is unreachable, refuses or is unhealthy.

use std::net::SocketAddr;

use redirector_base::net::reserved_port::mute;
use redirector_policy::backend::down_cause::DownCause;
use redirector_policy::backend::down_cause::DownCause::{Refusing, Silent, Unwell};
use socket2::Type;

use super::*;

#[tokio::test]
async fn failure_has_a_cause() {
    let silent = |kind| {
        let socket = mute(kind, SocketAddr::new(LOCAL, 0)).unwrap();
        let port = socket.local_addr().unwrap().as_socket().unwrap().port();
        (socket, port)
    };
    let ((_tcp, silent_tcp), (_udp, silent_udp)) = (silent(Type::STREAM), silent(Type::DGRAM));
    let closed = listen().await.1;
    let failing = server(b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n", b"", NOW, true).await;
    let hanging = server(b"", b"", NOW, true).await;
    let udp = |port| ProbeKind::Udp { port, send: Bytes(vec![1]), receive: Bytes(Vec::new()) };
    let expected: [(ProbeKind, DownCause); 7] = [
        (tcp(silent_tcp), Silent),
        (udp(silent_udp), Silent),
        (tcp(closed), Refusing),
        (udp(closed), Refusing),
        (http(closed, None), Refusing),
        (http(failing, None), Unwell),
        (http(hanging, None), Unwell),
    ];
    for (question, cause) in expected {
        let is_late = question.port().is_some_and(|port| [silent_tcp, silent_udp, hanging].contains(&port));
        let timeout = if is_late { Duration::from_millis(300) } else { Duration::from_secs(10) };
        let mut failure = ask_once(&target(question.clone(), timeout)).await.unwrap_err();
        // On a busy machine, the time may be over before the connection is open.
        if cause == Unwell && failure.cause == Silent {
            failure = ask_once(&target(question.clone(), 10 * timeout)).await.unwrap_err();
        }
        assert_eq!(failure.cause, cause, "{question:?}: {failure}");
    }
}
