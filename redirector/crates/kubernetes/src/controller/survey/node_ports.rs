//! Probes a node port of a Kubernetes Node, without a connection or datagram reaching the application in the pod.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;
use std::{fs, io};

use socket2::SockRef;
use tokio::io::Interest;
use tokio::net::{TcpSocket, UdpSocket};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::member::Uplink;

/// Time limit for the SYN-ACK. It allows for one retransmission of the SYN.
const TIMEOUT: Duration = Duration::from_millis(1500);

/// Time limit for an ICMP error. Each check of a healthy UDP port takes this long.
const ICMP_TIMEOUT: Duration = Duration::from_millis(200);

/// Keeps the checks below the usual limit of 1,024 open files.
static SOCKETS: Semaphore = Semaphore::const_new(512);

/// Waits for a SYN-ACK, and resets the connection. The application would log a complete one, and MySQL would block the
/// worker after a hundred.
pub(super) async fn connect_half_open(target: SocketAddr) -> io::Result<()> {
    let _permit = SOCKETS.acquire().await;
    let socket = if target.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // The kernel then delays the last ACK of the handshake by 200 ms, so the reset is sent first.
    SockRef::from(&socket).set_tcp_quickack(false)?;
    SockRef::from(&socket).set_linger(Some(Duration::ZERO))?;
    timeout(TIMEOUT, socket.connect(target)).await?.map(drop)
}

/// Returns whether an address belongs to this host, and the host forwards no packets of that family. Its own packets need
/// no forwarding to reach a pod, so no other check would show that.
pub(super) fn is_own_without_forwarding(address: IpAddr) -> bool {
    let family = if address.is_ipv4() { "ipv4" } else { "ipv6" };
    let setting = fs::read_to_string(format!("/proc/sys/net/{family}/conf/all/forwarding"));
    setting.is_ok_and(|value| value.trim() == "0") && Uplink::find(address).is_ok()
}

/// Returns whether a Node lacks kube-proxy's rule for a UDP port, and so delivers a datagram locally. With the rule,
/// the TTL of 1 expires before the datagram reaches a pod.
pub(super) async fn lacks_udp_rule(target: SocketAddr) -> io::Result<bool> {
    let _permit = SOCKETS.acquire().await;
    let sender = bind_for_one_hop(target.ip()).await?;
    if let Ok(own) = Uplink::find(target.ip()) {
        // The target is this host, whose pods a TTL of 1 would reach. Binding to the uplink prevents that. Such a
        // socket gets no local ICMP errors, so listen at the port instead.
        sender.bind_device(Some(own.interface.as_bytes()))?;
        let receiver = UdpSocket::bind(target).await?;
        sender.send_to(&[], target).await?;
        return Ok(timeout(ICMP_TIMEOUT, receiver.recv(&mut [0])).await.is_ok());
    }
    sender.connect(target).await?;
    sender.send(&[]).await?;
    let _ = timeout(ICMP_TIMEOUT, sender.ready(Interest::ERROR)).await;
    Ok(sender.take_error()?.is_some())
}

async fn bind_for_one_hop(target: IpAddr) -> io::Result<UdpSocket> {
    if target.is_ipv4() {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
        socket.set_ttl(1).map(|()| socket)
    } else {
        let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).await?;
        SockRef::from(&socket).set_unicast_hops_v6(1).map(|()| socket)
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn server_does_not_see_the_check() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        server.set_nonblocking(true).unwrap();
        for _ in 0..5 {
            connect_half_open(server.local_addr().unwrap()).await.unwrap();
        }
        // A stall of this thread lets a handshake complete.
        assert!(server.incoming().take_while(Result::is_ok).count() < 5);
    }
}
