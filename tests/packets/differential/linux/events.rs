//! What may happen, and random sequences of it. An event names no source port, so it applies to both systems.

use std::time::Duration;

use fixtures::random::Random;

/// Events before each flood, and after the last one.
const EVENTS_PER_ROUND: usize = 1_500;

/// Steps of time in milliseconds, on both sides of each timeout of a closed or young flow.
const WAITS_MS: [u64; 12] = [1, 10, 300, 1_100, 2_100, 2_100, 3_000, 9_000, 9_000, 25_000, 35_000, 70_000];

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Protocol {
    Tcp,
    Udp,
}

/// The kind of a packet. For UDP, all but [`Kind::IcmpError`] are a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// A client's SYN, or a backend's SYN-ACK.
    Syn,
    Ack,
    Data,
    Fin,
    Rst,
    /// An error about a packet in the other direction.
    IcmpError,
}

/// The sequence and acknowledgement numbers of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Numbers {
    Right,
    /// Those of a sender that has not seen the connection. Its segments follow each other.
    Wrong,
}

/// A flow, counted back from the newest one, modulo their number.
#[derive(Clone, Copy, Debug)]
pub(super) struct Recent(pub(super) usize);

#[derive(Clone, Copy, Debug)]
pub(super) enum Event {
    /// A new client sends its first packet.
    Open(Protocol),
    /// A client forgets its flow, and opens another one from the same port.
    Reopen(Recent),
    /// A packet from a flow's client.
    Request(Recent, Kind, Numbers),
    /// A packet that the backend has written for a flow, which may have ended long ago.
    Reply(Recent, Kind, Numbers),
    /// The backend sends data for every flow.
    Publish,
    /// The backend's host is unreachable until the end of the next wait. It keeps its connections.
    Outage,
    /// Time passes, and the agent scans the flows.
    Wait(Duration),
    /// More strangers than there are source ports send a first packet.
    Flood(Protocol),
}

/// Returns the events of a seed. Floods take most of the test's time, so there is exactly one for each protocol.
pub(super) fn generate(seed: u64) -> Vec<Event> {
    let mut random = Random::new(seed);
    let mut events = vec![Event::Open(Protocol::Tcp)];
    let floods = random.pick(&[[Protocol::Tcp, Protocol::Udp], [Protocol::Udp, Protocol::Tcp]]);
    for protocol in floods {
        (0..EVENTS_PER_ROUND).for_each(|_| add_event(&mut events, &mut random));
        events.extend([Event::Flood(protocol), Event::Publish]);
    }
    (0..EVENTS_PER_ROUND).for_each(|_| add_event(&mut events, &mut random));
    events.push(Event::Publish);
    events
}

fn add_event(events: &mut Vec<Event>, random: &mut Random) {
    use Kind::{Ack, Data, Fin, IcmpError, Rst, Syn};

    let among = random.pick(&[4, 40, usize::MAX]);
    let flow = Recent(random.below(among));
    let kind = random.pick(&[Syn, Ack, Ack, Data, Data, Data, Data, Data, Data, Fin, Rst, IcmpError]);
    let wrong_kind = random.pick(&[Syn, Ack, Data, Fin, Rst, Rst]);
    let event = match random.below(1_000) {
        0..120 => Event::Open(Protocol::Tcp),
        120..220 => Event::Open(Protocol::Udp),
        220..240 => Event::Reopen(flow),
        240..500 => Event::Request(flow, kind, Numbers::Right),
        500..620 => Event::Request(flow, wrong_kind, Numbers::Wrong),
        620..940 => Event::Reply(flow, kind, Numbers::Right),
        940..975 => Event::Reply(flow, wrong_kind, Numbers::Wrong),
        975..977 => Event::Publish,
        977..980 => Event::Outage,
        _ => Event::Wait(Duration::from_millis(random.pick(&WAITS_MS))),
    };
    events.push(event);

    // Most clients finish their handshake at once.
    if matches!(event, Event::Open(Protocol::Tcp) | Event::Reopen(_)) && !random.once_in(5) {
        events.extend([Ack, Data].map(|kind| Event::Request(Recent(0), kind, Numbers::Right)));
    }
}
