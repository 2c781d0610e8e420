//! A probe that the server denies logs in rarely. Any other probe keeps its interval.

use std::sync::atomic::{AtomicU32, Ordering};

use redirector_base::clock::TimeExt as _;
use redirector_types::time::Time;

use super::*;
use crate::backend::probe::backoff::{Backoff, PASSING_PAUSE};

const PROBES: u32 = 8;
const FALL: u32 = 3;

/// The probes of one server, which always gives the same response.
struct Trial {
    target: Target,
    files: ProbeFiles,
    backoff: Backoff,
    /// Number of probes that did more than check the port.
    logins: AtomicU32,
}

impl Trial {
    async fn new(request: fn(u16) -> ProbeKind, password: Option<&str>, response: &[u8]) -> Self {
        let response: &[u8] = response.to_vec().leak();
        let port = serve(move |mut stream| async move {
            stream.write_all(response).await?;
            tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
        });
        let mut target = target(request(port.await), Duration::from_secs(30));
        target.probe.fall = FALL;
        let files = ProbeFiles { authorities: None, password: password.map(Into::into) };
        Self { target, files, backoff: Backoff::default(), logins: AtomicU32::new(0) }
    }

    async fn probe(&mut self, now: Time) -> Result<(), CheckFailure> {
        let attempt = attempt(&self.target, &self.files);
        let login = async {
            self.logins.fetch_add(1, Ordering::Relaxed);
            dispatch::send(&attempt, &NeighbourProber::default(), &mut None).await
        };
        self.backoff.run(&attempt, now, login).await
    }

    /// Sends [`PROBES`] probes, which must have the same result. Returns how many of them logged in.
    async fn count_logins(&mut self, passes: bool) -> u32 {
        let now = Time::now();
        let first = self.probe(now).await;
        assert_eq!(first.is_ok(), passes, "{first:?}");
        for _ in 1..PROBES {
            assert_eq!(self.probe(now).await, first);
        }
        self.logins.swap(0, Ordering::Relaxed)
    }
}

fn postgres(port: u16) -> ProbeKind {
    ProbeKind::Postgres { port, name: None, query: None, receive: None }
}

fn postgres_query(port: u16) -> ProbeKind {
    ProbeKind::Postgres { port, name: None, query: Some("select 1".into()), receive: None }
}

fn mysql(port: u16) -> ProbeKind {
    ProbeKind::Mysql { port, query: None, receive: None }
}

fn redis(port: u16) -> ProbeKind {
    ProbeKind::Redis { port, query: None, receive: None }
}

fn ldap(port: u16) -> ProbeKind {
    ProbeKind::Ldap { port }
}

fn web(port: u16) -> ProbeKind {
    http(port, None)
}

fn postgres_error(state: &str) -> Vec<u8> {
    format!("E\0\0\0\x0cC{state}\0\0").into_bytes()
}

fn mysql_error(number: u16) -> Vec<u8> {
    [&[3, 0, 0, 0, 0xff][..], &number.to_le_bytes()].concat()
}

fn ldap_result(code: u8) -> Vec<u8> {
    vec![0x30, 12, 2, 1, 2, 0x61, 7, 0x0a, 1, code, 4, 0, 4, 0]
}

fn http_status(status: u16) -> Vec<u8> {
    format!("HTTP/1.1 {status} No\r\nContent-Length: 0\r\n\r\n").into_bytes()
}

async fn logins(request: fn(u16) -> ProbeKind, password: Option<&str>, response: &[u8], passes: bool) -> u32 {
    Trial::new(request, password, response).await.count_logins(passes).await
}

#[tokio::test]
async fn denied_probe_that_passes_logs_in_once() {
    assert_eq!(logins(postgres, None, &postgres_error("28000"), true).await, 1);
    assert_eq!(logins(postgres, None, &postgres_error("3D000"), true).await, 1);
    assert_eq!(logins(mysql, None, &mysql_error(1130), true).await, 1);
}

#[tokio::test]
async fn denied_probe_that_fails_logs_in_until_the_backend_is_out() {
    let wrong = Some("wrong");
    assert_eq!(logins(postgres_query, None, &postgres_error("28000"), false).await, FALL);
    assert_eq!(logins(postgres, wrong, &postgres_error("28P01"), false).await, FALL);
    assert_eq!(logins(mysql, wrong, &mysql_error(1045), false).await, FALL);
    assert_eq!(logins(redis, wrong, b"-WRONGPASS no\r\n", false).await, FALL);
    assert_eq!(logins(ldap, wrong, &ldap_result(49), false).await, FALL);
    assert_eq!(logins(web, wrong, &http_status(401), false).await, FALL);

    let mut trial = Trial::new(web, wrong, b"").await;
    trial.target.probe.request = grpc(&[], "16").await;
    assert_eq!(trial.count_logins(false).await, FALL);
}

#[tokio::test]
async fn server_that_is_starting_full_or_read_only_is_no_denial() {
    let right = Some("right");
    assert_eq!(logins(postgres, right, &postgres_error("57P03"), false).await, PROBES);
    assert_eq!(logins(postgres, right, &postgres_error("53300"), false).await, PROBES);
    let read_only = [b"Z\0\0\0\x05I".to_vec(), postgres_error("25006")].concat();
    assert_eq!(logins(postgres_query, right, &read_only, false).await, PROBES);
    assert_eq!(logins(mysql, right, &mysql_error(1040), false).await, PROBES);
    assert_eq!(logins(redis, None, b"-LOADING wait\r\n", false).await, PROBES);
    assert_eq!(logins(ldap, right, &ldap_result(53), false).await, PROBES);
    assert_eq!(logins(web, right, &http_status(503), false).await, PROBES);
}

#[tokio::test]
async fn request_for_a_password_is_no_denial() {
    assert_eq!(logins(postgres, None, b"R\0\0\0\x08\0\0\0\x03", true).await, PROBES);
    assert_eq!(logins(redis, None, b"-NOAUTH log in\r\n", true).await, PROBES);
    assert_eq!(logins(ldap, None, &ldap_result(48), true).await, PROBES);
}

#[tokio::test]
async fn pause_ends_with_time_a_new_password_or_a_closed_port() {
    let mut trial = Trial::new(postgres, Some("wrong"), &postgres_error("28P01")).await;
    assert_eq!(trial.count_logins(false).await, FALL);

    trial.probe(Time::now() + PASSING_PAUSE).await.unwrap_err();
    assert_eq!(trial.count_logins(false).await, 1);

    trial.files.password = Some("new".into());
    assert_eq!(trial.count_logins(false).await, 1);

    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind((LOCAL, 0).into()).unwrap();
    let open = std::mem::replace(&mut trial.target.probe.request, postgres(closed.local_addr().unwrap().port()));
    assert!(trial.probe(Time::now()).await.unwrap_err().verdict.is_refusal());
    trial.target.probe.request = open;
    assert_eq!(trial.count_logins(false).await, FALL);
}
