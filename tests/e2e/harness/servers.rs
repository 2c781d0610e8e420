//! Servers, sockets and settings on the hosts of a lab.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;
use std::{slice, thread};

use anyhow::{Context, Result, ensure};
use redirector_base::clock::timespec;
use rustix::event::{PollFd, PollFlags, poll};
use socket2::{Domain, Socket, Type};

use crate::harness::Cluster;

/// Port of the backends' health endpoints.
const HEALTH_PORT: u16 = 8080;

/// A health endpoint that reports success or, once `is_unhealthy` is set, status 503.
pub(crate) struct HealthEndpoint {
    pub(crate) is_unhealthy: Arc<AtomicBool>,
    is_over: Arc<AtomicBool>,
    pub(crate) thread: Option<JoinHandle<()>>,
}

impl HealthEndpoint {
    pub(crate) fn start(cluster: &Cluster, host: &str) -> Result<Self> {
        let is_unhealthy = Arc::<AtomicBool>::default();
        let is_over = Arc::<AtomicBool>::default();
        let thread = cluster.lab.host(host)?.run(|| -> Result<_> {
            let listener = TcpListener::bind((Ipv6Addr::UNSPECIFIED, HEALTH_PORT))?;
            listener.set_nonblocking(true)?;
            let is_unhealthy = is_unhealthy.clone();
            let is_over = is_over.clone();
            Ok(thread::spawn(move || {
                while !is_over.load(Ordering::Relaxed) {
                    let Ok((mut stream, _)) = listener.accept() else {
                        wait_for_connection(slice::from_ref(&listener));
                        continue;
                    };
                    let _ = stream.set_nonblocking(false);
                    let _ = stream.set_read_timeout(Some(Duration::from_millis(200)));
                    let _ = stream.read(&mut [0; 1024]);
                    let status = if is_unhealthy.load(Ordering::Relaxed) { "503 No" } else { "200 OK" };
                    let _ = stream.write_all(format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n").as_bytes());
                }
            }))
        })??;
        Ok(Self { is_unhealthy, is_over, thread: Some(thread) })
    }
}

impl Drop for HealthEndpoint {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
        self.thread.take().map(JoinHandle::join);
    }
}

/// Waits until a listener has a connection, but so briefly that its server notices when it must stop.
pub(crate) fn wait_for_connection(listeners: &[TcpListener]) {
    let mut events: Vec<_> = listeners.iter().map(|listener| PollFd::new(listener, PollFlags::IN)).collect();
    // A signal only ends the wait early.
    let _ = poll(&mut events, Some(&timespec(Duration::from_millis(50))));
}

/// Connects from this port.
pub(crate) fn connect_from(port: u16, vip: SocketAddr, timeout: Duration) -> Result<TcpStream> {
    let any: IpAddr = if vip.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = Socket::new(Domain::for_address(vip), Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.bind(&SocketAddr::new(any, port).into())?;
    socket.connect_timeout(&vip.into(), timeout).with_context(|| format!("from port {port} to {vip}"))?;
    Ok(socket.into())
}

/// Forgets a connection without a packet, as a NAT gateway does.
pub(crate) fn forget(connection: &TcpStream) -> Result<()> {
    let on: libc::c_int = 1;
    // SAFETY: the option's value outlives the call, and its size is given.
    let result = unsafe {
        libc::setsockopt(
            connection.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_REPAIR,
            (&raw const on).cast(),
            size_of_val(&on) as u32,
        )
    };
    ensure!(result == 0, "{}", std::io::Error::last_os_error());
    Ok(())
}

/// Sets a socket to `PMTUDISC_PROBE`: it ignores the known path MTU when it sends, and still reports ICMP errors.
pub(crate) fn set_mtu_probing(socket: &UdpSocket, to: IpAddr) -> Result<()> {
    let (level, option) = match to {
        IpAddr::V4(_) => (libc::IPPROTO_IP, libc::IP_MTU_DISCOVER),
        IpAddr::V6(_) => (libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER),
    };
    let mode: libc::c_int = 3;
    // SAFETY: the option's value outlives the call, and its size is given.
    let set = unsafe {
        libc::setsockopt(socket.as_raw_fd(), level, option, (&raw const mode).cast(), size_of_val(&mode) as u32)
    };
    ensure!(set == 0, "{}", std::io::Error::last_os_error());
    Ok(())
}
