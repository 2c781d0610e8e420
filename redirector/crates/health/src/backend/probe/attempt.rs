//! Sends one probe, by the module of its kind.

use std::net::SocketAddr;
use std::time::Duration;

use redirector_config::{ProbeKind, ProbeLogin};
use redirector_policy::backend::check_failure::CheckFailure;
use redirector_tables::desired::checks::Target;

use super::connect::{self, Deadline, Route, Stream};
use super::files::ProbeFiles;
use super::mysql::MysqlProber;
use super::neighbour::NeighbourProber;
use super::{command, datagram, dialogue, http, icmp, ldap, postgres, redis, steps, tls};

/// Where a probe leaves its connection, so that its result does not wait until the server has closed it.
pub(super) type OpenStream = Option<Box<dyn Stream>>;

/// One probe of a target.
pub(super) struct Attempt<'a> {
    pub(super) target: &'a Target,
    pub(super) route: Route<'a>,
    pub(super) files: &'a ProbeFiles,
    pub(super) deadline: Deadline,
    /// Time since the last probe that passed, or since the probes started.
    pub(super) since_success: Duration,
}

impl Attempt<'_> {
    /// Sends the probe and waits for the result. Only [`MysqlProber`] may exceed the deadline.
    pub(super) async fn send(
        &self,
        neighbours: &NeighbourProber,
        mysql: &mut MysqlProber,
        open: &mut OpenStream,
    ) -> Result<(), CheckFailure> {
        let Self { target, ref route, deadline, .. } = *self;
        match &target.probe.request {
            ProbeKind::Tcp { port, steps } => {
                steps::run(open.insert(self.connect(*port).await?), steps, deadline).await
            }
            ProbeKind::Http { port, path, headers, status, body } => {
                let request = http::Request { port: *port, path, headers, status, body: body.as_deref() };
                http::send_probe(self, open.insert(self.connect(*port).await?), &request).await
            }
            ProbeKind::Grpc { port, service, headers } => http::grpc(self, *port, service, headers).await,
            ProbeKind::Mysql { port, receive, .. } => mysql.send_probe(self, *port, receive.as_deref(), open).await,
            ProbeKind::Postgres { port, name, receive, .. } => {
                let stream = connect::tcp(route, *port, deadline).await?;
                dialogue::run(deadline, postgres::check(self, stream, name.as_deref(), receive.as_deref(), open)).await
            }
            ProbeKind::Redis { port, receive, .. } => {
                let stream = connect::tcp(route, *port, deadline).await?;
                dialogue::run(deadline, redis::check(self, stream, receive.as_deref(), open)).await
            }
            ProbeKind::Ldap { port } => {
                let stream = connect::tcp(route, *port, deadline).await?;
                dialogue::run(deadline, ldap::check(self, stream, open)).await
            }
            ProbeKind::Icmp => icmp::send_probe(route, deadline).await,
            ProbeKind::Udp { port, send, receive } => {
                datagram::bytes(route, *port, &send.0, &receive.0, deadline).await
            }
            ProbeKind::Dns { port, name, query_type, response_codes } => {
                datagram::dns(route, *port, name, *query_type, response_codes, deadline).await
            }
            ProbeKind::Sip { port, status } => datagram::sip(route, *port, status, deadline).await,
            ProbeKind::Neighbour => neighbours.send_probe(target, deadline).await,
            ProbeKind::Command { command } => command::send_probe(target, command, deadline).await,
        }
    }

    /// Opens a connection, with TLS if the probe uses it.
    pub(super) async fn connect(&self, port: u16) -> Result<Box<dyn Stream>, CheckFailure> {
        let stream = connect::tcp(&self.route, port, self.deadline).await?;
        let secured = self.deadline.within("the TLS handshake", tls::start_if_configured(self, stream)).await?;
        secured.map_err(CheckFailure::unhealthy)
    }

    pub(super) fn login(&self) -> &ProbeLogin {
        &self.target.probe.login
    }

    pub(super) fn password(&self) -> Option<&str> {
        self.files.password.as_deref()
    }

    pub(super) fn query(&self) -> Option<&str> {
        self.target.probe.request.query()
    }

    /// Returns whether a database must accept the login. Otherwise a denial shows that it serves.
    pub(super) fn needs_login(&self) -> bool {
        self.password().is_some() || self.query().is_some()
    }

    /// Returns the server as HTTP names it.
    pub(super) fn authority(&self, port: u16) -> String {
        self.login().host.clone().unwrap_or_else(|| SocketAddr::new(self.route.address, port).to_string())
    }
}
