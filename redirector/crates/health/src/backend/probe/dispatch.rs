//! Sends one probe, by the module of its kind.

use redirector_config::ProbeKind;
use redirector_policy::backend::check_failure::CheckFailure;

use super::attempt::{Attempt, OpenStream};
use super::neighbour::NeighbourProber;
use super::{command, connect, datagram, dialogue, http, icmp, ldap, mysql, postgres, redis, steps, tls};

/// Sends the probe and waits for the result. Only [`mysql`] may exceed the deadline.
pub(super) async fn send(
    attempt: &Attempt<'_>,
    neighbours: &NeighbourProber,
    open: &mut OpenStream,
) -> Result<(), CheckFailure> {
    let Attempt { target, ref route, deadline, .. } = *attempt;
    match &target.probe.request {
        ProbeKind::Tcp { port, steps } => {
            steps::run(open.insert(tls::connect(attempt, *port).await?), steps, deadline).await
        }
        ProbeKind::Http { port, path, headers, status, body } => {
            let request = http::Request { port: *port, path, headers, status, body: body.as_deref() };
            http::send_probe(attempt, open.insert(tls::connect(attempt, *port).await?), &request).await
        }
        ProbeKind::Grpc { port, service, headers } => http::grpc(attempt, *port, service, headers).await,
        ProbeKind::Mysql { port, receive, .. } => mysql::send_probe(attempt, *port, receive.as_deref(), open).await,
        ProbeKind::Postgres { port, name, receive, .. } => {
            let stream = connect::tcp(route, *port, deadline).await?;
            dialogue::run(deadline, postgres::check(attempt, stream, name.as_deref(), receive.as_deref(), open)).await
        }
        ProbeKind::Redis { port, receive, .. } => {
            let stream = connect::tcp(route, *port, deadline).await?;
            dialogue::run(deadline, redis::check(attempt, stream, receive.as_deref(), open)).await
        }
        ProbeKind::Ldap { port } => {
            let stream = connect::tcp(route, *port, deadline).await?;
            dialogue::run(deadline, ldap::check(attempt, stream, open)).await
        }
        ProbeKind::Icmp => icmp::send_probe(route, deadline).await,
        ProbeKind::Udp { port, send, receive } => datagram::bytes(attempt, *port, &send.0, &receive.0).await,
        ProbeKind::Dns { port, name, query_type, response_codes } => {
            datagram::dns(attempt, *port, name, *query_type, response_codes).await
        }
        ProbeKind::Sip { port, status } => datagram::sip(attempt, *port, status).await,
        ProbeKind::Neighbour => neighbours.send_probe(target, deadline).await,
        ProbeKind::Command { command } => command::send_probe(target, command, deadline).await,
    }
}
