//! The `mysql` probe, also for MariaDB: logs in, and runs the query if one is configured. With neither a password nor a
//! query, a server that denies the login passes.
//!
//! These servers block a host after 100 aborted logins (`max_connect_errors`). So the probe completes each login, even
//! after its deadline. They also log each denied login, so the probe backs off if the default user is denied.

mod auth;
mod session;

use std::io::{self, ErrorKind};
use std::time::Duration;

use redirector_base::clock::TimeExt as _;
use redirector_config::{Config, ProbeKind};
use redirector_policy::backend::check_failure::CheckFailure;
use redirector_types::time::Time;
use session::Session;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::attempt::{Attempt, OpenStream};
use super::connect::{self, Deadline};
use super::{dialogue, tls};

const DEFAULT_USER: &str = "redirector";

/// Time between two logins of the default user, while the server denies them. In between, only the port is checked.
const DENIED_LOGIN_INTERVAL: Duration = Duration::from_secs(300);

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
        format!(
            "create the MySQL user `{DEFAULT_USER}`, or a frozen server is noticed up to {DENIED_LOGIN_INTERVAL:?} late"
        )
    })
}

/// What the probes of one server remember.
#[derive(Default)]
pub(super) struct MysqlProber {
    /// When the server has last denied the default user, unless a probe has failed since.
    denied_at: Option<Time>,
}

impl MysqlProber {
    /// Sends one probe. It may take up to [`LOGIN_TIMEOUT`].
    pub(super) async fn send_probe(
        &mut self,
        attempt: &Attempt<'_>,
        port: u16,
        expected: Option<&str>,
        open: &mut OpenStream,
    ) -> Result<(), CheckFailure> {
        if self.denied_at.is_some_and(|denied_at| denied_at.elapsed() < DENIED_LOGIN_INTERVAL) {
            return connect::half_open(&attempt.route, port, attempt.deadline)
                .await
                .inspect_err(|_| self.denied_at = None);
        }
        let stream = connect::tcp(&attempt.route, port, attempt.deadline).await?;
        let dialogue = async {
            match check(attempt, stream, expected, open).await {
                Err(error) if error.kind() == ErrorKind::PermissionDenied && !attempt.needs_login() => {
                    self.record_denial(attempt);
                    Ok(())
                }
                result => result,
            }
        };
        dialogue::run(Deadline::after(LOGIN_TIMEOUT), dialogue).await
    }

    fn record_denial(&mut self, attempt: &Attempt<'_>) {
        if attempt.login().user.is_none() && self.denied_at.replace(Time::now()).is_none() {
            tracing::warn!(
                server = %attempt.route.address,
                "mysql probe was denied, and logs in only every {DENIED_LOGIN_INTERVAL:?}: run `CREATE USER {DEFAULT_USER}` there"
            );
        }
    }
}

async fn check(
    attempt: &Attempt<'_>,
    mut stream: TcpStream,
    expected: Option<&str>,
    open: &mut OpenStream,
) -> io::Result<()> {
    SockRef::from(&stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE))?;
    let mut session = match Session::start(&mut stream).await {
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
    if let Err(error) = session.log_in(stream, user, password.unwrap_or_default()).await {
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
