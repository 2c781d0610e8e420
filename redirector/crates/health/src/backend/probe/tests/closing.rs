//! How connections of probes end: servers see no reset, and this process keeps no socket.

use std::io;

use redirector_config::TcpStep;
use tokio::sync::mpsc;

use super::*;

/// Talks to one client as a database does, and fails if the client resets the connection.
async fn greet(mut stream: TcpStream) -> io::Result<()> {
    stream.write_all(b"5.7 database, please log in").await?;
    while stream.read(&mut [0; 1024]).await? > 0 {}
    // The client has announced its end, but must still read.
    stream.write_all(b"no login").await?;
    tokio::time::sleep(Duration::from_millis(20)).await;
    stream.write_all(b"goodbye").await
}

#[tokio::test]
async fn tcp_probe_ends_without_a_reset() {
    let (sender, mut ends) = mpsc::unbounded_channel();
    let port = serve(move |stream| {
        let sender = sender.clone();
        async move { sender.send(greet(stream).await) }
    })
    .await;
    let mut prober = Prober::new(Path::new("/"));
    let target = target(tcp(port), Duration::from_secs(10));
    prober.configure(BTreeMap::from([(1, target)])).unwrap();
    for _ in 0..5 {
        ends.recv().await.unwrap().expect("the probe ends as a client should");
    }
}

/// Returns a probe with these texts to send and to expect. An empty text is none.
fn with_steps(port: u16, steps: &[(&str, &str)]) -> ProbeKind {
    let text = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    let steps = steps.iter().map(|(send, expect)| TcpStep { send: text(send), expect: text(expect) });
    ProbeKind::Tcp { port, steps: steps.collect() }
}

#[tokio::test]
async fn tcp_probe_takes_its_steps_in_order() {
    let port = serve(|mut stream| async move {
        let mut request = [0; 4];
        while stream.read_exact(&mut request).await.is_ok() && &request != b"QUIT" {
            let _ = stream.write_all(if &request == b"PING" { b"+PONG" } else { b"role:slave, up" }).await;
        }
    })
    .await;
    assert_eq!(probe(with_steps(port, &[("PING", "+PONG"), ("INFO", "role:slave"), ("QUIT", "")])).await, Ok(()));
    assert_eq!(probe(with_steps(port, &[("INFO", "role"), ("", "up")])).await, Ok(()), "one reply for two steps");
    let why = probe(with_steps(port, &[("PING", "+PONG"), ("INFOQUIT", "role:master")])).await.unwrap_err();
    assert_eq!(why, "step 2 got 14 bytes without the expected text");
    let why = probe(with_steps(port, &[("PING", "+PONG"), ("QUIT", "+PONG")])).await.unwrap_err();
    assert_eq!(why, "step 2 got 0 bytes without the expected text", "a reply counts once");
}

#[tokio::test]
async fn tcp_probe_compares_the_banner() {
    let banner = |port, wanted: &str| with_steps(port, &[("", wanted)]);
    let port = serve(|mut stream| async move {
        let _ = stream.write_all(b"220 mail.exam").await;
        tokio::time::sleep(Duration::from_millis(10)).await;
        let _ = stream.write_all(b"ple ESMTP\r\n").await;
    })
    .await;
    assert_eq!(probe(banner(port, "220 mail.example")).await, Ok(()), "the banner arrives in two parts");
    let why = probe(banner(port, "SSH-2.0")).await.unwrap_err();
    assert_eq!(why, "step 1 got 24 bytes without the expected text");
    let unresponsive = server(b"", b"", NOW, true).await;
    assert_timeout(banner(unresponsive, "220"), "step 1 took longer than 300ms").await;
}

/// Returns how many sockets of this process are connected to a port.
fn open_sockets(port: u16) -> usize {
    let remote = format!(":{port:04X}");
    let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
    // Fields: number, local and remote address, state, five others, inode. The inode is 0 once the socket is closed.
    let sockets = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    sockets.filter(|fields| fields[2].ends_with(&remote) && fields[9] != "0").count()
}

#[tokio::test]
async fn closed_connections_leave_no_sockets() {
    // This server neither responds nor closes.
    let port = server(b"", b"", NOW, true).await;
    let mut prober = Prober::new(Path::new("/"));
    let kinds = [tcp(port), http(port, None), ProbeKind::Grpc { port, service: String::new(), headers: Vec::new() }];
    let targets = kinds.map(|request| target(request, Duration::from_millis(40)));
    let probed = prober.configure((0..).zip(targets).collect()).unwrap();
    let has_run_thrice = |probed: &Arc<ProbeResults>| probed.status().succeeded + probed.status().failed >= 3;
    wait_until("each probe has run three times", || probed.values().all(has_run_thrice)).await;
    prober.configure(BTreeMap::new()).unwrap();
    wait_until("all sockets are closed", || open_sockets(port) == 0).await;
}
