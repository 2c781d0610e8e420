//! The `mysql` probe, also for MariaDB: logs in, and runs the query if one is configured. With neither a password nor a
//! query, a server that denies the login passes.
//!
//! These servers block a host after 100 aborted logins (`max_connect_errors`). So the probe completes each login, even
//! after its deadline.

mod auth;
mod session;

use std::io::{self, ErrorKind};
use std::time::Duration;

use redirector_config::{Config, ProbeKind};
use redirector_policy::backend::check_failure::CheckFailure;
use session::Session;
use socket2::{SockRef, TcpKeepalive};
use tokio::time::timeout;

use super::attempt::{Attempt, OpenStream};
use super::backoff::PASSING_PAUSE;
use super::connect::{self, Deadline};
use super::limited::LimitedStream;
use super::{dialogue, tls};

const DEFAULT_USER: &str = "redirector";

/// How long a login to a slow or frozen server may go on. The probe counts as failed from its own deadline on.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(600);

/// Interval of the TCP keepalives that end this wait if the host has died or rebooted.
const KEEPALIVE: Duration = Duration::from_secs(2);

/// Recommends an account for the default user, if a probe may be denied as that user.
pub fn account_advice(config: &Config) -> Option<String> {
    let of_vips = config.vips.iter().filter_map(|vip| vip.probe.as_ref());
    let has_default_user = config.pools.iter().flat_map(|pool| pool.probes()).chain(of_vips).any(|probe| {
        matches!(probe.request, ProbeKind::Mysql { query: None, .. })
            && probe.login.user.is_none()
            && probe.login.password_file.is_none()
    });
    has_default_user.then(|| {
        format!("create the MySQL user `{DEFAULT_USER}`, or a frozen server is noticed up to {PASSING_PAUSE:?} late")
    })
}

/// Sends one probe. It may take up to [`LOGIN_TIMEOUT`].
pub(super) async fn send_probe(
    attempt: &Attempt<'_>,
    port: u16,
    expected: Option<&str>,
    open: &mut OpenStream,
) -> Result<(), CheckFailure> {
    let stream = connect::tcp(&attempt.route, port, attempt.deadline).await?;
    let dialogue = async {
        match check(attempt, stream, expected, open).await {
            Err(error) if error.kind() == ErrorKind::PermissionDenied && !attempt.needs_login() => Ok(()),
            result => result,
        }
    };
    dialogue::run(Deadline::after(LOGIN_TIMEOUT), dialogue).await
}

async fn check(
    attempt: &Attempt<'_>,
    mut stream: LimitedStream,
    expected: Option<&str>,
    open: &mut OpenStream,
) -> io::Result<()> {
    SockRef::from(stream.socket())
        .set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE))?;
    let record_if_denied = |error: &io::Error| {
        if error.kind() == ErrorKind::PermissionDenied {
            attempt.record_denial();
        }
    };
    let mut session = match Session::start(&mut stream).await.inspect_err(record_if_denied) {
        // No account exists for this host, although a user is configured. Fail: the clients' accounts may be lost too.
        Err(error) if error.kind() == ErrorKind::PermissionDenied && attempt.login().user.is_some() => {
            return Err(io::Error::other(error));
        }
        result => result?,
    };
    let (stream, verification) = match (attempt.login().tls, session.offers_tls) {
        (true, true) => {
            session.request_tls(&mut stream).await?;
            tls::start_unverified(attempt, stream).await?
        }
        (true, false) => (Box::new(stream) as _, Err(tls::not_offered())),
        (false, _) => (Box::new(stream) as _, Ok(())),
    };
    let stream = open.insert(stream);

    // A server that is not verified gets a login too, but neither the password nor the query.
    let password = attempt.password().filter(|_| verification.is_ok());
    let user = attempt.login().user.as_deref().unwrap_or(DEFAULT_USER);
    if let Err(error) = session.log_in(stream, user, password.unwrap_or_default()).await.inspect_err(record_if_denied) {
        return verification.and(Err(error));
    }
    let result = match (verification, attempt.query()) {
        (Ok(()), Some(query)) => {
            // Only the login may exceed the timeout. One query that hangs must not keep a healthy server down.
            timeout(attempt.target.probe.timeout, session.run_query(stream, query, expected)).await?
        }
        (verification, _) => verification,
    };
    result.and(session.quit(stream).await)
}
