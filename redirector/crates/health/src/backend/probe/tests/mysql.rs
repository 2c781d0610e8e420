//! A server that counts connections without a login, as MySQL does.

use std::sync::atomic::{AtomicU32, Ordering};

use tokio::net::TcpStream;

use super::*;

const GREETING: &[u8] = b"\x0a8.0.36\0\x07\0\0\0saltsalt\0\xff\xff\x21\x02\0\xff\xc1\x15";
const OK: &[u8] = b"\0\0\0\x02\0\0\0";
const OTHER_METHOD: &[u8] = b"\xfecaching_sha2_password\0saltsaltsaltsaltsalt\0";
const DENIED: &[u8] = b"\xff\x15\x04#28000Access denied for user 'redirector'@'n1' (using password: NO)";
const TOO_MANY: &[u8] = b"\xff\x10\x04#08004Too many connections";
/// The greeting of MariaDB 10.11, if it has no user for this host.
const HOST_DENIED: &[u8] = b"\xff\x6a\x04Host 'n1' is not allowed to connect to this MariaDB server";
const BLOCKED: &[u8] = b"\xff\x69\x04Host 'n1' is blocked because of many connection errors";

async fn send(stream: &mut TcpStream, number: u8, payload: &[u8]) {
    let _ = stream.write_all(&[&[payload.len() as u8, 0, 0, number], payload].concat()).await;
}

/// Returns the client's next packet, if it has this number.
async fn receive(stream: &mut TcpStream, number: u8) -> Option<Vec<u8>> {
    let mut header = [0; 4];
    stream.read_exact(&mut header).await.ok()?;
    let mut payload = vec![0; header[0].into()];
    stream.read_exact(&mut payload).await.ok()?;
    (header[1..] == [0, 0, number]).then_some(payload)
}

/// Starts a server that replies to a login with this packet, and accepts an empty password after [`OTHER_METHOD`].
/// Returns its port, and how many connections ended without a login or without the word that the client quits.
async fn mysql(reply: &'static [u8]) -> (u16, Arc<AtomicU32>) {
    let (listener, port) = listen().await;
    let errors = Arc::new(AtomicU32::new(0));
    let counted = errors.clone();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            if counted.load(Ordering::Relaxed) >= 3 {
                send(&mut stream, 0, BLOCKED).await;
                continue;
            }
            send(&mut stream, 0, GREETING).await;
            let login = receive(&mut stream, 1).await;
            let mut is_complete = login.is_some_and(|login| login[32..].starts_with(b"redirector\0\0"));
            send(&mut stream, 2, reply).await;
            if reply == OTHER_METHOD {
                is_complete &= receive(&mut stream, 3).await.is_some_and(|password| password.is_empty());
                send(&mut stream, 4, OK).await;
            }
            if reply == OTHER_METHOD || reply == OK {
                is_complete &= receive(&mut stream, 0).await == Some(vec![1]);
            }
            counted.fetch_add(u32::from(!is_complete), Ordering::Relaxed);
        }
    });
    (port, errors)
}

#[tokio::test]
async fn mysql_probe_is_not_counted_as_an_error() {
    for reply in [OK, OTHER_METHOD, DENIED] {
        let (port, errors) = mysql(reply).await;
        for _ in 0..5 {
            assert_eq!(probe(ProbeKind::Mysql { port, user: "redirector".into() }).await, Ok(()));
        }
        assert_eq!(errors.load(Ordering::Relaxed), 0, "{}", String::from_utf8_lossy(reply));
    }
}

#[tokio::test]
async fn mysql_server_without_a_user_for_the_node_serves() {
    let (listener, port) = listen().await;
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        send(&mut stream, 0, HOST_DENIED).await;
    });
    assert_eq!(probe(ProbeKind::Mysql { port, user: "redirector".into() }).await, Ok(()));
}

#[tokio::test]
async fn mysql_probe_reports_servers_that_do_not_serve() {
    let log_in = |port| probe(ProbeKind::Mysql { port, user: "redirector".into() });
    let (port, _) = mysql(TOO_MANY).await;
    assert_eq!(log_in(port).await.unwrap_err(), "server returned error 1040");
    let (port, errors) = mysql(OK).await;
    errors.store(3, Ordering::Relaxed);
    let why = log_in(port).await.unwrap_err();
    assert_eq!(why, "server returned error 1129");
}
