//! A name server that behaves like Consul's: its UDP answers have a changing part of the records, and no TC bit.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use hickory_resolver::proto::op::Message;
use hickory_resolver::proto::rr::rdata::{A, SRV};
use hickory_resolver::proto::rr::{Name, RData, Record, RecordType};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream, UdpSocket};

/// The hosts of each service.
pub(super) const HOSTS: usize = 40;

/// Most records in an answer by UDP.
pub(super) const HOSTS_BY_UDP: usize = 18;

/// What becomes of a connection to the server.
#[derive(Clone, Copy, Debug)]
pub(super) enum Tcp {
    Served,
    Refused,
    Silent,
}

/// Starts a server that runs until its runtime ends.
pub(super) async fn start(behaviour: Tcp) -> SocketAddr {
    let (udp, tcp) = bind().await;
    let address = udp.local_addr().unwrap();
    tokio::spawn(serve_udp(udp));
    match behaviour {
        Tcp::Served => {
            let listener = tcp.listen(16).unwrap();
            tokio::spawn(async move {
                while let Ok((stream, _)) = listener.accept().await {
                    tokio::spawn(serve_tcp(stream));
                }
            });
        }
        Tcp::Refused => keep(tcp),
        Tcp::Silent => keep(tcp.listen(16).unwrap()),
    }
    address
}

/// Returns two sockets with the same port.
async fn bind() -> (UdpSocket, TcpSocket) {
    for _ in 0..100 {
        let udp = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let tcp = TcpSocket::new_v4().unwrap();
        if tcp.bind(udp.local_addr().unwrap()).is_ok() {
            return (udp, tcp);
        }
    }
    panic!("no port is free for both UDP and TCP");
}

/// Keeps a socket open, so that no other test gets its port.
fn keep(socket: impl Send + 'static) {
    tokio::spawn(async move {
        let _socket = socket;
        std::future::pending::<()>().await;
    });
}

async fn serve_udp(socket: UdpSocket) -> io::Result<()> {
    let mut query = [0; 512];
    for first in (0..HOSTS).cycle() {
        let (length, client) = socket.recv_from(&mut query).await?;
        let hosts = (0..HOSTS).cycle().skip(first).take(HOSTS_BY_UDP);
        socket.send_to(&answer(&query[..length], hosts), client).await?;
    }
    Ok(())
}

async fn serve_tcp(mut stream: TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    loop {
        let mut query = vec![0; stream.read_u16().await?.into()];
        stream.read_exact(&mut query).await?;
        let response = answer(&query, 0..HOSTS);
        stream.write_u16(response.len() as u16).await?;
        stream.write_all(&response).await?;
    }
}

/// Answers with these hosts of a service. The host number 7 is also known as `7.node.consul`.
fn answer(query: &[u8], hosts: impl Iterator<Item = usize>) -> Vec<u8> {
    let mut message = Message::from_vec(query).unwrap().into_response();
    let question = message.queries[0].clone();
    let address = |host: usize| RData::A(A::new(192, 0, 2, host as u8));
    let target = |host| RData::SRV(SRV::new(1, 1, 8080, Name::from_ascii(format!("{host}.node.consul.")).unwrap()));
    let node = question.name().to_ascii().split('.').next().and_then(|label| label.parse().ok());
    let records = match (question.query_type(), node) {
        (RecordType::A, Some(host)) => vec![address(host)],
        (RecordType::A, None) => hosts.map(address).collect(),
        (RecordType::SRV, _) => hosts.map(target).collect(),
        _ => Vec::new(),
    };
    message.add_answers(records.into_iter().map(|data| Record::from_rdata(question.name().clone(), 0, data)));
    message.to_vec().unwrap()
}
