//! What all probes need for their connections: sockets bound to the right interface, a deadline, and a graceful close.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use redirector_policy::backend::check_failure::CheckFailure;
use redirector_policy::backend::verdict::{BackendVerdict, ServerState};
use redirector_tables::desired::checks::Target;
use redirector_types::net::fwmark;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::Instant;

use super::limited::LimitedStream;
use super::via_vip::VipConnection;

/// A step of a probe was not finished at the deadline.
#[derive(Debug, thiserror::Error)]
#[error("{step} took longer than {}", humantime::format_duration(*limit))]
pub(super) struct StepTimeout {
    step: String,
    limit: Duration,
}

impl From<StepTimeout> for CheckFailure {
    /// A server that accepts a connection and then stalls may be frozen. For a host that never responds, use
    /// [`CheckFailure::timed_out`].
    fn from(late: StepTimeout) -> Self {
        Self::new(BackendVerdict::NotReady(ServerState::Stalled), late)
    }
}

/// When a probe must be finished.
#[derive(Clone, Copy, Debug)]
pub(super) struct Deadline {
    at: Instant,
    limit: Duration,
}

impl Deadline {
    pub(super) fn after(limit: Duration) -> Self {
        Self { at: Instant::now() + limit, limit }
    }

    /// Runs a step of the probe. If it takes too long, the error names `step`.
    pub(super) async fn within<T>(self, step: &str, work: impl Future<Output = T>) -> Result<T, StepTimeout> {
        tokio::time::timeout_at(self.at, work)
            .await
            .map_err(|_| StepTimeout { step: step.to_owned(), limit: self.limit })
    }
}

/// A connection to a server, with or without TLS.
pub(super) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// Closes a connection gracefully: sends a FIN, and reads until the server closes too. If bytes were left unread, the
/// kernel would send a RST, which servers count as an error of this host.
pub(super) async fn close(mut stream: Box<dyn Stream>, deadline: Deadline) {
    let server_closes = async {
        stream.shutdown().await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
    };
    // The probe already has its result. If the server does not close in time, the kernel ends the connection.
    let _ = deadline.within("the end of the connection", server_closes).await;
}

/// Where the packets of a probe go, and how.
pub(super) struct Route<'a> {
    pub(super) address: IpAddr,
    origin: Origin<'a>,
}

enum Origin<'a> {
    /// The interface that the kernel's routes choose.
    AnyInterface,
    /// This address of the host, with a mark that bypasses the routes for `local_clients`. If the kernel chose a VIP as
    /// the source, the response would follow those routes.
    OwnAddress(IpAddr),
    Interface(&'a str),
    Vip(&'a VipConnection),
}

impl<'a> Route<'a> {
    /// Returns the way to a VIP through the path, or else to the path's end.
    pub(crate) fn new(target: &'a Target, vip: Option<&'a VipConnection>) -> Self {
        let origin = match vip {
            Some(vip) => return Self { address: vip.vip, origin: Origin::Vip(vip) },
            None if target.follows_routes => target.local_source.map_or(Origin::AnyInterface, Origin::OwnAddress),
            None => Origin::Interface(&target.interface),
        };
        Self { address: target.address, origin }
    }

    /// Opens a non-blocking socket.
    pub(super) fn socket(&self, kind: Type, protocol: Option<Protocol>) -> Result<Socket, CheckFailure> {
        self.open(kind.nonblocking(), protocol)
            .map_err(|error| CheckFailure::unhealthy(format!("cannot open a socket: {error}")))
    }

    fn open(&self, kind: Type, protocol: Option<Protocol>) -> io::Result<Socket> {
        if let Origin::Vip(vip) = self.origin {
            return vip.socket(kind, protocol);
        }
        let socket = Socket::new(Domain::for_address(SocketAddr::new(self.address, 0)), kind, protocol)?;
        match self.origin {
            Origin::OwnAddress(source) => {
                socket.set_mark(fwmark::TO_OWN_SERVER)?;
                socket.bind(&SocketAddr::new(source, 0).into())?;
            }
            Origin::Interface(name) => socket.bind_device(Some(name.as_bytes()))?,
            Origin::AnyInterface | Origin::Vip(_) => {}
        }
        Ok(socket)
    }
}

/// Opens a TCP connection to a port at the end of the route.
pub(super) async fn tcp(route: &Route<'_>, port: u16, deadline: Deadline) -> Result<LimitedStream, CheckFailure> {
    let socket = route.socket(Type::STREAM, Some(Protocol::TCP))?;
    // A request that follows a TLS handshake would wait for a delayed ACK.
    socket.set_tcp_nodelay(true).map_err(CheckFailure::unhealthy)?;
    connect(socket, route, port, deadline).await.map(LimitedStream::new)
}

/// Checks that a port is open without the application seeing a connection: a RST replaces the handshake's last ACK.
pub(super) async fn half_open(route: &Route<'_>, port: u16, deadline: Deadline) -> Result<(), CheckFailure> {
    let socket = route.socket(Type::STREAM, Some(Protocol::TCP))?;
    socket.set_tcp_quickack(false).map_err(CheckFailure::unhealthy)?;
    socket.set_linger(Some(Duration::ZERO)).map_err(CheckFailure::unhealthy)?;
    connect(socket, route, port, deadline).await.map(drop)
}

async fn connect(socket: Socket, route: &Route<'_>, port: u16, deadline: Deadline) -> Result<TcpStream, CheckFailure> {
    let socket = TcpSocket::from_std_stream(socket.into());
    let to = SocketAddr::new(route.address, port);
    let step = format!("connecting to {to}");
    let connected = deadline.within(&step, socket.connect(to)).await.map_err(CheckFailure::timed_out)?;
    connected.map_err(|error| CheckFailure::unreachable(step, &error))
}
