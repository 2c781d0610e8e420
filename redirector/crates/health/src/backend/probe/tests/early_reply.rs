//! HTTP servers that do not wait for the request, or do not speak HTTP.

use super::*;

const RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 7\r\n\r\nhealthy";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn http_probe_accepts_a_reply_before_the_request_is_read() {
    for awaits_request in [false, true] {
        let (listener, port) = listen().await;
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                if awaits_request {
                    // The request stays unread, so the kernel resets the connection at the end.
                    stream.readable().await.unwrap();
                }
                let _ = stream.write_all(RESPONSE).await;
            }
        });
        for number in 0..300 {
            let result = probe(http(port, Some("healthy"))).await;
            assert_eq!(result, Ok(()), "probe {number}, the server awaits the request: {awaits_request}");
        }
    }
}

#[tokio::test]
async fn http_probe_says_what_is_wrong_with_a_reply() {
    for (reply, why) in [
        (&b"SSH-2.0-OpenSSH_9.2\r\n"[..], "the reply is not HTTP"),
        (b"I am healthy\n", "the reply is not HTTP"),
        (b"HTTP/1.1 200 OK\r\n", "the server closed the connection before the end of the headers"),
        (b"", "the server closed the connection before the end of the headers"),
    ] {
        let port = server(reply, b"", NOW, false).await;
        assert_eq!(probe(http(port, None)).await.unwrap_err(), format!("HTTP error: {why}"));
    }
}
