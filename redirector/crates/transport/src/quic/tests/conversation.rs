//! Tests of connected nodes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::net::UdpSocket;

use super::*;
use crate::quic::frame::PAYLOAD_MAX;
use crate::quic::tls::IDLE_TIMEOUT;

#[tokio::test(flavor = "multi_thread")]
async fn request_is_answered_declined_or_fails() {
    let (_authority, one, mut two) = pair().await;
    let handler = tokio::spawn(async move {
        let mut kept = Vec::new();
        while let Some(Incoming { from, payload, reply, .. }) = two.inboxes.control.recv().await {
            let reply = reply.expect("a request");
            match payload.as_slice() {
                b"decline" => drop(reply),
                b"never" => kept.push(reply),
                b"huge" => drop(reply.send(vec![0; PAYLOAD_MAX + 1])),
                other => drop(reply.send([&[from.0], other].concat())),
            }
        }
        drop(two.transport);
    });
    let ask = |payload: Vec<u8>, timeout| one.transport.request(NodeId(2), Channel::Control, payload, timeout);
    assert_eq!(ask(b"who".to_vec(), TIMEOUT).await, Ok(b"\x01who".to_vec()));
    assert_eq!(ask(b"decline".to_vec(), TIMEOUT).await, Err(RequestError::Declined(NodeId(2))));
    assert_eq!(ask(b"huge".to_vec(), TIMEOUT).await, Err(RequestError::Declined(NodeId(2))));
    assert_eq!(ask(b"never".to_vec(), Duration::from_millis(50)).await, Err(RequestError::TimedOut(NodeId(2))));
    let long = ask(vec![0; PAYLOAD_MAX + 1], TIMEOUT).await;
    assert_eq!(long, Err(RequestError::Oversized(FrameError::Oversized(PAYLOAD_MAX + 1))));
    let large = vec![5; 3 << 20];
    assert_eq!(ask(large.clone(), TIMEOUT).await.map(|response| response[1..] == large), Ok(true));
    assert_eq!(
        one.transport.request(NodeId(9), Channel::Control, vec![], TIMEOUT).await,
        Err(RequestError::Unknown(NodeId(9)))
    );

    // More requests than allowed, none answered: those above the limit fail at once. After the others are cancelled,
    // new requests succeed.
    let many = (0..queue::REQUESTS_MAX + 5).map(|_| one.spawn_request(NodeId(2), b"never", 2 * TIMEOUT));
    let mut rejected = 0;
    let mut waiting = many.collect::<Vec<_>>();
    until("the refusals", || {
        let ended = waiting.extract_if(.., |request| request.is_finished()).count();
        rejected += ended;
        rejected == 5
    })
    .await;
    assert_eq!(waiting.len(), queue::REQUESTS_MAX);
    for request in waiting {
        request.abort();
        assert!(request.await.unwrap_err().is_cancelled());
    }
    assert_eq!(ask(b"again".to_vec(), TIMEOUT).await, Ok(b"\x01again".to_vec()));
    handler.abort();
}

/// A newer connection replaces an older one while a request waits for its response.
#[tokio::test(flavor = "multi_thread")]
async fn newer_connection_takes_over_without_loss() {
    let (authority, one, mut two) = pair().await;
    let rogue = rejection::Rogue::new(&authority.identity(NodeId(2)));
    let address = one.address();
    let connections = one.counts(NodeId(2)).connections;
    let request = two.spawn_request(NodeId(1), b"?", TIMEOUT);
    let TestNode { transport, mut inboxes, .. } = one;
    let pending_request = next(&mut inboxes.control).await;
    // A second connection in the name of node 2, as if both nodes had dialled at once.
    let newer = rogue.dial_at(NodeId(1), address).await;
    let counts = || transport.counters().peers[&NodeId(2)].clone();
    until("the newer connection", || counts().connections > connections).await;
    pending_request.reply.unwrap().send(b"!".to_vec()).unwrap();
    assert_eq!(request.await.unwrap(), Ok(b"!".to_vec()));
    transport.send(NodeId(2), Channel::Flows, b"over the newer".to_vec());
    let mut stream = timeout(TIMEOUT, newer.accept_uni()).await.unwrap().unwrap();
    let mut frame = [0; frame::HEADER + 14];
    timeout(TIMEOUT, stream.read_exact(&mut frame)).await.unwrap().unwrap();
    assert_eq!(&frame[frame::HEADER..], b"over the newer");
    assert!(two.inboxes.flows.try_recv().is_err());
    // The older connection closes after its grace period.
    until("the end of the older", || two.transport.connected().is_empty() || two.counts(NodeId(1)).connections > 1)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_without_messages_stays_open() {
    let (_authority, one, two) = pair().await;
    let connections = || (one.counts(NodeId(2)).connections, two.counts(NodeId(1)).connections);
    let before = connections();
    sleep(2 * IDLE_TIMEOUT).await;
    assert_eq!(
        (connections(), one.transport.connected(), two.transport.connected()),
        (before, [2].map(NodeId).to_vec(), [1].map(NodeId).to_vec())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_peer_is_connected_again() {
    let (authority, one, two) = pair().await;
    let address_entry = two.address_entry();
    timeout(TIMEOUT, two.transport.close()).await.unwrap();
    drop(two);
    until("the end of the connection", || one.transport.connected().is_empty()).await;
    one.transport.send(NodeId(2), Channel::Control, b"to nobody".to_vec());
    assert_eq!(one.counts(NodeId(2)).dropped, 1);
    assert_eq!(
        one.transport.request(NodeId(2), Channel::Control, vec![], TIMEOUT).await,
        Err(RequestError::Away(NodeId(2)))
    );
    // The old socket closes after QUIC has ended its connections.
    let begin = Instant::now();
    let (transport, mut inboxes) = loop {
        match start(authority.identity(NodeId(2)), NodeId(2), address_entry.address.port(), vec![one.address_entry()]) {
            Ok(started) => break started,
            Err(error) => assert!(begin.elapsed() < TIMEOUT, "{error:?}"),
        }
        sleep(Duration::from_millis(20)).await;
    };
    one.wait_connected(NodeId(2)).await;
    until("the other end", || transport.connected() == [NodeId(1)]).await;
    one.transport.send(NodeId(2), Channel::Control, b"welcome back".to_vec());
    let message = next(&mut inboxes.control).await;
    assert_eq!(message.payload, b"welcome back");
    assert!(message.from == NodeId(1) && message.reply.is_none());
    assert!(one.counts(NodeId(2)).connections >= 2);
}

/// A peer fails without closing its connection, and returns before the other node notices.
#[tokio::test(flavor = "multi_thread")]
async fn returning_peer_is_connected_before_the_old_connection_times_out() {
    for (stays, returns) in [(NodeId(1), NodeId(2)), (NodeId(2), NodeId(1))] {
        let authority = Authority::of(7);
        let one = authority.node(stays);
        let two = authority.node(returns);
        connect(&one, &two).await;
        let mut again = authority.node(returns);
        // For node `stays`, the old connection is open and idle. The new one comes from another address.
        again.transport.set_members(vec![one.address_entry()]);
        again.wait_connected(stays).await;
        until("the newer connection", || one.counts(returns).connections >= 2).await;
        one.transport.send(returns, Channel::Control, b"to the newest".to_vec());
        assert_eq!(next(&mut again.inboxes.control).await.payload, b"to the newest");
        drop(two);
    }
}

/// Forwards datagrams between a node and the client that dials the returned address, while `forwards` is true.
async fn relay(to: SocketAddr, forwards: Arc<AtomicBool>) -> SocketAddr {
    let outer = UdpSocket::bind(ANY).await.unwrap();
    let inner = UdpSocket::bind(ANY).await.unwrap();
    let address = outer.local_addr().unwrap();
    tokio::spawn(async move {
        let mut there = [0; 65_535];
        let mut back = [0; 65_535];
        let mut dialler = None;
        loop {
            // Errors about closed ports do not matter here.
            tokio::select! {
                Ok((length, from)) = outer.recv_from(&mut there) => {
                    dialler = Some(from);
                    if forwards.load(Ordering::Relaxed) {
                        let _ = inner.send_to(&there[..length], to).await;
                    }
                }
                Ok((length, _)) = inner.recv_from(&mut back) => {
                    if let Some(dialler) = dialler.filter(|_| forwards.load(Ordering::Relaxed)) {
                        let _ = outer.send_to(&back[..length], dialler).await;
                    }
                }
            }
        }
    });
    address
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_connection_times_out_and_is_replaced() {
    let authority = Authority::of(7);
    let one = authority.node(NodeId(1));
    let mut two = authority.node(NodeId(2));
    let forwards = Arc::new(AtomicBool::new(true));
    let between = relay(two.address(), forwards.clone()).await;
    one.set_peer(NodeId(2), between);
    two.set_peer(NodeId(1), NOWHERE);
    for _ in 0..2 {
        one.wait_connected(NodeId(2)).await;
        two.wait_connected(NodeId(1)).await;
        one.transport.send(NodeId(2), Channel::Flows, b"heard".to_vec());
        assert_eq!(next(&mut two.inboxes.flows).await.payload, b"heard");
        forwards.store(false, Ordering::Relaxed);
        let cut = || one.transport.connected().is_empty() && two.transport.connected().is_empty();
        until("both to notice the silence", cut).await;
        forwards.store(true, Ordering::Relaxed);
    }
    one.wait_connected(NodeId(2)).await;
    assert!(one.counts(NodeId(2)).connections >= 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_member_is_disconnected_and_can_return() {
    let authority = Authority::of(7);
    let one = authority.node(NodeId(1));
    let two = authority.node(NodeId(2));
    connect_all(&[&one, &two]).await;
    one.transport.set_members(vec![one.address_entry()]);
    assert!(one.transport.connected().is_empty());
    assert_eq!(
        one.transport.request(NodeId(2), Channel::Control, vec![], TIMEOUT).await,
        Err(RequestError::Unknown(NodeId(2)))
    );
    until("the other end's notice", || two.counts(NodeId(1)).rejected_certificates > 0).await;
    one.transport.set_members(vec![two.address_entry()]);
    one.wait_connected(NodeId(2)).await;
    two.wait_connected(NodeId(1)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn blocked_channel_does_not_block_others() {
    let (_authority, one, mut two) = pair().await;
    let payload = |number: u32| [&number.to_be_bytes()[..], &[0; 4096]].concat();
    let message_count = 4 * queue::FRAMES_MAX as u32;
    for number in 0..message_count {
        one.transport.send(NodeId(2), Channel::Flows, payload(number));
        tokio::task::yield_now().await;
    }
    until("the queue to overflow", || one.counts(NodeId(2)).dropped > 0).await;
    // Other channels and requests still work.
    for number in 0..200u32 {
        one.transport.send(NodeId(2), Channel::Consensus, payload(number));
        assert_eq!(next(&mut two.inboxes.consensus).await.payload[..4], number.to_be_bytes());
    }
    let request = one.spawn_request(NodeId(2), b"?", TIMEOUT);
    next(&mut two.inboxes.control).await.reply.unwrap().send(b"!".to_vec()).unwrap();
    assert_eq!(request.await.unwrap(), Ok(b"!".to_vec()));
    // All messages that were not dropped arrive in order.
    let dropped = one.counts(NodeId(2)).dropped;
    let mut last = None;
    for _ in 0..u64::from(message_count) - dropped {
        let number = u32::from_be_bytes(next(&mut two.inboxes.flows).await.payload[..4].try_into().unwrap());
        assert!(last.is_none_or(|last| last < number), "{number} after {last:?}");
        last = Some(number);
    }
    assert_eq!(one.counts(NodeId(2)).dropped, dropped);
}

#[tokio::test(flavor = "multi_thread")]
async fn connected_peer_is_dialled_at_its_new_address() {
    let (_authority, one, two) = pair().await;
    let connections = one.counts(NodeId(2)).connections;
    one.set_peer(NodeId(2), SocketAddr::from(([127, 0, 0, 2], two.transport.port())));
    until("the new connection", || one.counts(NodeId(2)).connections > connections).await;
    one.wait_connected(NodeId(2)).await;
    two.wait_connected(NodeId(1)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_is_reached_at_all_addresses_of_its_host() {
    let authority = Authority::of(7);
    let one = authority.node(NodeId(1));
    let two = authority.node(NodeId(2));
    let three = authority.node(NodeId(3));
    // The host has all addresses of 127.0.0.0/8. Node 3 knows no address of its peers.
    one.set_peer(NodeId(3), SocketAddr::from(([127, 0, 0, 3], three.transport.port())));
    two.set_peer(NodeId(3), SocketAddr::from((Ipv6Addr::LOCALHOST, three.transport.port())));
    three.transport.set_members(vec![Member::node(NodeId(1), NOWHERE), Member::node(NodeId(2), NOWHERE)]);
    three.wait_connected(NodeId(1)).await;
    three.wait_connected(NodeId(2)).await;
}
