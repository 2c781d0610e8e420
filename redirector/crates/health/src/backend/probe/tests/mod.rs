//! Probes of servers on the loopback interface that respond correctly, wrongly, or never.

mod causes;
mod closing;
mod databases;
mod datagram;
mod denials;
mod early_reply;
mod endless;
mod failed_start;
mod neighbour;
mod old_certificates;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use http_body_util::Full;
use hyper::body::Bytes as Body;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use redirector_config::{Bytes, ProbeConfig, ProbeKind, ProbeLogin, QueryType, ResponseCode, StatusRange, Statuses};
use redirector_node::path_health::shared_probe::SharedProbe as _;
use redirector_policy::backend::check_failure::CheckFailure;
use redirector_policy::backend::check_result::CheckResult;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UdpSocket};

use super::attempt::Attempt;
use super::connect::{Deadline, Route};
use super::files::ProbeFiles;
use super::neighbour::NeighbourProber;
use super::*;

const LOCAL: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// Statuses 200 to 299.
fn ok() -> Statuses {
    Statuses(vec![StatusRange { first: 200, last: 299 }])
}

fn target(request: ProbeKind, timeout: Duration) -> Target {
    let interval = Duration::from_millis(50);
    Target::local(ProbeConfig { interval, timeout, ..ProbeConfig::new(request) }, false, "nobody")
}

fn attempt<'a>(target: &'a Target, files: &'a ProbeFiles) -> Attempt<'a> {
    Attempt {
        target,
        route: Route::new(target, None),
        files,
        since_success: Duration::ZERO,
        deadline: Deadline::after(target.probe.timeout),
        denied: AtomicBool::new(false),
    }
}

async fn ask_once(target: &Target) -> Result<(), CheckFailure> {
    let files = ProbeFiles::read(&target.probe.login).unwrap();
    dispatch::send(&attempt(target, &files), &NeighbourProber::default(), &mut None).await
}

/// Sends a probe with a timeout that only a hanging probe reaches.
async fn probe(request: ProbeKind) -> Result<(), String> {
    ask_once(&target(request, Duration::from_secs(10))).await.map_err(|failure| failure.to_string())
}

/// Sends a probe that must time out, and returns the reason.
async fn probe_timeout(request: ProbeKind) -> String {
    let began = Instant::now();
    let why =
        ask_once(&target(request, Duration::from_millis(300))).await.expect_err("the probe must time out").to_string();
    assert!(began.elapsed() < Duration::from_secs(5), "{why} after {:?}", began.elapsed());
    why
}

/// Checks the reason of a probe that must time out. On a busy machine, the time may be over before the server has replied.
/// The probe is repeated then.
async fn assert_timeout(request: ProbeKind, expected: &str) {
    let deadline = Instant::now() + Duration::from_secs(30);
    loop {
        let why = probe_timeout(request.clone()).await;
        if why == expected {
            return;
        }
        assert!(why.ends_with("took longer than 300ms") && Instant::now() < deadline, "{why:?} is not {expected:?}");
    }
}

fn tcp(port: u16) -> ProbeKind {
    ProbeKind::Tcp { port, steps: Vec::new() }
}

fn http(port: u16, body: Option<&str>) -> ProbeKind {
    ProbeKind::Http { port, path: "/health".into(), headers: Vec::new(), status: ok(), body: body.map(Into::into) }
}

async fn listen() -> (TcpListener, u16) {
    let listener = TcpListener::bind((LOCAL, 0)).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    (listener, port)
}

/// Starts a server that handles each connection in a task of its own. Returns its port.
async fn serve<F: Future<Output: Send + 'static> + Send + 'static>(
    handle: impl Fn(TcpStream) -> F + Send + 'static,
) -> u16 {
    let (listener, port) = listen().await;
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(handle(stream));
        }
    });
    port
}

/// Starts a server that sends `text` after each request, then `more` repeatedly with a pause, if it is not empty. At
/// the end it keeps the connection open if `stays` is set.
async fn server(text: &'static [u8], more: &'static [u8], pause: Duration, stays: bool) -> u16 {
    serve(move |mut stream| async move {
        let mut request = [0; 1024];
        let _ = stream.read(&mut request).await;
        let mut sent = stream.write_all(text).await;
        while sent.is_ok() && !more.is_empty() {
            tokio::time::sleep(pause).await;
            sent = stream.write_all(more).await;
        }
        if stays {
            std::future::pending::<()>().await;
        }
    })
    .await
}

/// Hanging probes must not delay those of other targets.
#[tokio::test]
async fn hanging_targets_do_not_delay_others() {
    const HANG: u32 = 600;
    let sound = server(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n", b"", NOW, false).await;
    let (_nobody_answers, port) = {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind((Ipv4Addr::UNSPECIFIED, 0).into()).unwrap();
        let listener = socket.listen(4096).unwrap();
        let port = listener.local_addr().unwrap().port();
        (listener, port)
    };
    let hang = |number| {
        let address = Ipv4Addr::from_bits(0x7f01_0000 + number).into();
        Target { address, next_hop: address, ..target(http(port, None), Duration::from_secs(60)) }
    };
    let hanging = (1..=HANG).map(|number| (number as u16, hang(number))).collect();
    let mut prober = Prober::new(Path::new("/"));
    let hanging = prober.configure(hanging).unwrap();
    // Let all of them hang before another target is added.
    tokio::time::sleep(Duration::from_millis(500)).await;
    let mut all: BTreeMap<u16, Target> = (1..=HANG).map(|number| (number as u16, hang(number))).collect();
    all.insert(0, target(http(sound, None), Duration::from_secs(5)));
    let probes = prober.configure(all).unwrap();
    while probes[&0].status().succeeded < 5 {
        let failed = hanging.values().map(|probed| probed.status().failed).sum::<u64>();
        assert_eq!(failed, 0, "the probe had to wait for the hanging ones");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

const NOW: Duration = Duration::ZERO;

#[tokio::test]
async fn http_probe_checks_status_and_body() {
    let sound = server(b"HTTP/1.1 200 OK\r\nContent-Length: 12\r\n\r\nI am healthy", b"", NOW, true).await;
    assert_eq!(probe(http(sound, None)).await, Ok(()));
    assert_eq!(probe(http(sound, Some("healthy"))).await, Ok(()));
    let why = probe(http(sound, Some("ready"))).await.unwrap_err();
    assert_eq!(why, "the body (12 bytes) does not contain the expected text");
    let script = server(b"HTTP/1.0 200 OK\nX-Role: a\n b\nNode is synced\n\n", b"", NOW, true).await;
    assert_eq!(probe(http(script, None)).await, Ok(()));
    let failing = server(b"HTTP/1.1 503 no\r\nContent-Length: 0\r\n\r\n", b"", NOW, true).await;
    assert_eq!(probe(http(failing, None)).await.unwrap_err(), "status 503 is not 200-299");
}

#[tokio::test]
async fn http_probe_survives_truncated_huge_slow_and_invalid_responses() {
    let head = b"HTTP/1.1 200 OK\r\nContent-Length: 1000\r\n\r\nshort";
    let truncated = server(head, b"", NOW, false).await;
    assert!(probe(http(truncated, Some("healthy"))).await.unwrap_err().starts_with("HTTP error:"));
    let garbage = server(b"SSH-2.0-OpenSSH_9.2\r\n", b"", NOW, true).await;
    assert!(probe(http(garbage, None)).await.unwrap_err().starts_with("HTTP error:"));
    let header = server(b"HTTP/1.1 200 OK\r\n", b"X-Endless: aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa\r\n", NOW, true).await;
    assert!(probe(http(header, None)).await.unwrap_err().starts_with("HTTP error:"));
    let endless = server(b"HTTP/1.1 200 OK\r\n\r\n", &[b'a'; 4096], NOW, true).await;
    let why = probe(http(endless, Some("healthy"))).await.unwrap_err();
    assert_eq!(why, "the first 65536 bytes of the body do not contain the expected text");
    assert_eq!(probe(http(endless, None)).await, Ok(()), "the body is not read if it does not matter");
    let found = server(b"HTTP/1.1 200 OK\r\n\r\nheal", b"thy", Duration::from_millis(20), true).await;
    assert_eq!(probe(http(found, Some("healthy"))).await, Ok(()), "the text arrives in two parts");
    let slow = server(b"HTTP/1.1 200 OK\r\n\r\n", b"a", Duration::from_millis(20), true).await;
    assert_timeout(http(slow, Some("healthy")), "the response body took longer than 300ms").await;
    let unresponsive = server(b"", b"", NOW, true).await;
    assert_timeout(http(unresponsive, None), "the response status took longer than 300ms").await;
}

/// Starts a gRPC server that always returns this message and status.
async fn grpc(answer: &'static [u8], status: &'static str) -> ProbeKind {
    let port = serve(move |stream| {
        let service = service_fn(move |request: hyper::Request<_>| async move {
            let known = request.uri().path() == "/grpc.health.v1.Health/Check";
            let _: hyper::body::Incoming = request.into_body();
            let response = hyper::Response::builder().header("grpc-status", if known { status } else { "12" });
            Ok::<_, Infallible>(response.body(Full::new(Body::from_static(answer))).unwrap())
        });
        hyper::server::conn::http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), service)
    })
    .await;
    ProbeKind::Grpc { port, service: "echo.v1.Echo".into(), headers: Vec::new() }
}

#[tokio::test]
async fn http_probe_falls_back_to_http_2() {
    let ProbeKind::Grpc { port, .. } = grpc(b"healthy", "0").await else { unreachable!() };
    assert_eq!(probe(http(port, Some("healthy"))).await, Ok(()));
    assert!(probe(http(port, Some("ready"))).await.unwrap_err().starts_with("the body"));
}

#[tokio::test]
async fn grpc_probe_checks_the_serving_status() {
    assert_eq!(probe(grpc(&[0, 0, 0, 0, 2, 8, 1], "0").await).await, Ok(()));
    for (answer, status, why) in [
        (&[0, 0, 0, 0, 2, 8, 2][..], "0", "server returned NOT_SERVING"),
        (&[0, 0, 0, 0, 0], "0", "server returned UNKNOWN"),
        (&[0, 0, 0], "0", "reply is truncated: 3 bytes"),
        (&[0, 0, 0, 1, 0, 8, 1], "0", "reply has a wrong message length"),
        (&[0; 2000], "0", "reply of more than 1024 bytes is not a health check"),
        (&[], "13", "gRPC status 13"),
        (&[], "secret", "gRPC status is not valid"),
        (&[], "5", "unknown service (gRPC status 5)"),
        (&[], "12", "server has no health check (gRPC status 12)"),
    ] {
        assert_eq!(probe(grpc(answer, status).await).await.unwrap_err(), why);
    }
    let port = server(b"HTTP/1.1 200 OK\r\n\r\n", b"", NOW, true).await;
    assert!(
        probe(ProbeKind::Grpc { port, service: String::new(), headers: Vec::new() })
            .await
            .unwrap_err()
            .starts_with("HTTP error:")
    );
}

/// Starts a UDP server that sends these responses to each datagram.
async fn datagrams(responses: impl Fn(&[u8]) -> Vec<Vec<u8>> + Send + 'static) -> u16 {
    let socket = UdpSocket::bind((LOCAL, 0)).await.unwrap();
    let port = socket.local_addr().unwrap().port();
    tokio::spawn(async move {
        let mut request = [0; 2048];
        while let Ok((len, from)) = socket.recv_from(&mut request).await {
            for answer in responses(&request[..len]) {
                let _ = socket.send_to(&answer, from).await;
            }
        }
    });
    port
}

/// Almost the maximum size of a datagram.
static HUGE: [u8; 60_000] = [b'x'; 60_000];

#[tokio::test]
async fn udp_probe_compares_the_reply() {
    let port = datagrams(|request| vec![b"no".to_vec(), [b"pong ", request].concat()]).await;
    let bytes = |receive: &[u8]| ProbeKind::Udp { port, send: Bytes(b"ping".into()), receive: Bytes(receive.into()) };
    assert_eq!(probe(bytes(b"pong p")).await, Ok(()), "the first, wrong answer is ignored");
    assert_eq!(probe(bytes(b"")).await, Ok(()));
    assert_timeout(bytes(b"pang"), "reply of 9 bytes does not start with the expected bytes").await;
    let huge = datagrams(|_| vec![[&b"pong"[..], &HUGE].concat()]).await;
    let bytes = |receive: &[u8]| ProbeKind::Udp { port: huge, send: Bytes(vec![1]), receive: Bytes(receive.into()) };
    assert_eq!(probe(bytes(b"pong")).await, Ok(()), "only the beginning matters");
    assert_timeout(bytes(b"pang"), "reply of 2048 bytes does not start with the expected bytes").await;
    let unresponsive = datagrams(|_| Vec::new()).await;
    let request = ProbeKind::Udp { port: unresponsive, send: Bytes(vec![1]), receive: Bytes(vec![]) };
    assert_timeout(request, "the reply took longer than 300ms").await;
    let nobody = UdpSocket::bind((LOCAL, 0)).await.unwrap().local_addr().unwrap().port();
    let request = ProbeKind::Udp { port: nobody, send: Bytes(vec![1]), receive: Bytes(vec![]) };
    assert!(probe(request).await.unwrap_err().contains("refused"));
}

fn resolves(port: u16, query_type: QueryType, codes: &[ResponseCode]) -> ProbeKind {
    ProbeKind::Dns { port, name: "example.org".into(), query_type, response_codes: codes.to_vec() }
}

#[tokio::test]
async fn dns_probe_needs_an_address_in_the_reply() {
    let dns = |code: u8, responses: u8, id: u8, len: usize| async move {
        let port = datagrams(move |request| {
            let mut answer = request.to_vec();
            answer[0] ^= id;
            answer[2] = 0x80;
            answer[3] = code;
            answer[7] = responses;
            answer.resize(if len < HUGE.len() { answer.len().min(len) } else { len }, b'x');
            vec![answer]
        });
        resolves(port.await, QueryType::A, &[ResponseCode::NoError])
    };
    assert_eq!(probe(dns(0, 1, 0, 512).await).await, Ok(()));
    assert_eq!(probe(dns(0, 1, 0, HUGE.len()).await).await, Ok(()), "only the header is checked");
    for (code, responses, id, len, why) in [
        (0, 0, 0, 512, "reply without an address"),
        (2, 0, 0, 512, "server returned SERVFAIL"),
        (3, 0, 0, 512, "server returned NXDOMAIN"),
        (0, 1, 1, 512, "reply to another query"),
        (0, 1, 1, HUGE.len(), "reply to another query"),
        (0, 1, 0, 11, "reply is truncated: 11 bytes"),
    ] {
        assert_timeout(dns(code, responses, id, len).await, why).await;
    }
}

#[tokio::test]
async fn sip_probe_checks_the_status() {
    let sip = |status: &'static str, echoes: bool, padding: &'static [u8]| async move {
        let padding = String::from_utf8_lossy(padding);
        let port = datagrams(move |request| {
            let text = String::from_utf8(request.to_vec()).unwrap();
            assert!(text.starts_with("OPTIONS sip:") && text.ends_with("Content-Length: 0\r\n\r\n"), "{text}");
            let call = text.lines().find(|line| line.starts_with("Call-ID:")).unwrap();
            let call = if echoes { call } else { "Call-ID: another" };
            vec![format!("SIP/2.0 {status}\r\n{padding}\r\n{call}\r\nContent-Length: 0\r\n\r\n").into_bytes()]
        });
        ProbeKind::Sip { port: port.await, status: ok() }
    };
    assert_eq!(probe(sip("200 OK", true, b"Server: s").await).await, Ok(()));
    assert_timeout(sip("503 Service Unavailable", true, b"Server: s").await, "status 503 is not 200-299").await;
    assert_timeout(sip("100 Trying", true, b"Server: s").await, "no final response after status 100").await;
    assert_timeout(sip("200 OK", false, b"Server: s").await, "response to another call").await;
    assert_timeout(sip("x", true, b"Server: s").await, "response is not SIP/2.0").await;
    // The call id is beyond the bytes that are read.
    assert_timeout(sip("200 OK", true, &HUGE).await, "response to another call").await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn icmp_probe_works_for_ipv4_and_ipv6() {
    let mut target = target(ProbeKind::Icmp, Duration::from_secs(10));
    assert_eq!(ask_once(&target).await, Ok(()));
    target.address = Ipv6Addr::LOCALHOST.into();
    assert_eq!(ask_once(&target).await, Ok(()));
}

#[tokio::test]
async fn command_probe_uses_the_exit_status_and_kills_all_processes() {
    let command = |script: &str| ProbeKind::Command { command: ["/bin/sh", "-c", script].map(str::to_owned).to_vec() };
    assert_eq!(probe(command("test $REDIRECTOR_ADDRESS = 127.0.0.1")).await, Ok(()));
    assert_eq!(probe(command("test $(id -un) = nobody")).await, Ok(()));
    assert_eq!(probe(command("exit 3")).await.unwrap_err(), "/bin/sh ended with exit status: 3");
    let nothing = ProbeKind::Command { command: vec!["/does/not/exist".into()] };
    assert!(probe(nothing).await.unwrap_err().starts_with("/does/not/exist cannot be started:"));
    let scratch = tempfile::tempdir().unwrap();
    // The command runs as another user.
    std::fs::set_permissions(&scratch, std::fs::Permissions::from_mode(0o777)).unwrap();
    let file = scratch.path().join("pid");
    let script = format!("sleep 600 & echo $! > {}; wait", file.display());
    let deadline = Instant::now() + Duration::from_secs(30);
    let child: i32 = loop {
        assert_timeout(command(&script), "/bin/sh took longer than 300ms").await;
        // On a busy machine, the time may be over before the shell has started its child.
        match std::fs::read_to_string(&file).unwrap_or_default().trim().parse() {
            Ok(child) => break child,
            Err(_) => assert!(Instant::now() < deadline, "the shell starts no child"),
        }
    };
    // Its child processes must be gone too.
    wait_until("the child process ends", || {
        let stat = std::fs::read_to_string(format!("/proc/{child}/stat")).unwrap_or_default();
        stat.is_empty() || stat.contains(") Z ")
    })
    .await;
}

/// Waits until the probe has this result.
async fn wait_for(probed: &ProbeResults, check_result: CheckResult) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while probed.check_result() != check_result {
        assert!(Instant::now() < deadline, "no result {check_result:?}: {:?}", probed.status());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

async fn wait_until(what: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn prober_follows_the_server() {
    let (listener, port) = listen().await;
    let mut prober = Prober::new(Path::new("/"));
    let target = target(tcp(port), Duration::from_millis(40));
    let targets = BTreeMap::from([(1, target.clone()), (2, target)]);
    let probed = prober.configure(targets.clone()).unwrap();
    assert!(Arc::ptr_eq(&probed[&1], &probed[&2]), "paths with the same target share a probe");
    wait_for(&probed[&1], CheckResult::Healthy).await;
    drop(listener);
    wait_for(&probed[&1], CheckResult::Unhealthy).await;
    assert!(probed[&1].failure().unwrap().to_string().contains("refused"));
    let again = prober.configure(targets).unwrap();
    assert!(Arc::ptr_eq(&probed[&1], &again[&1]), "unchanged targets keep their probe");
    let listener = TcpListener::bind((LOCAL, port)).await.unwrap();
    wait_for(&probed[&1], CheckResult::Healthy).await;
    prober.configure(BTreeMap::new()).unwrap();
    wait_until("all probes have ended", || prober.tasks() == 0).await;
    drop(listener);
}
