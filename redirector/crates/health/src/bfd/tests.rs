//! Tests of the wire format, the state machine and the authentication, and of two sessions with each other.

use std::time::Duration;

use proptest::prelude::*;
use redirector_config::{BfdAuthKind, BfdKey};
use redirector_policy::backend::check_result::CheckResult;
use redirector_types::time::Time;

use super::auth::{self, RcvAuthSeq};
use super::packet::{BfdState, Discard, LENGTH, Packet, diagnostic};
use super::session::{MAX_USEFUL_DETECTION, Session, Timers};

const T: Time = Time::from_secs(1000);
const TIMERS: Timers = Timers { min_tx: Duration::from_millis(50), min_rx: Duration::from_millis(100), multiplier: 3 };
const PEER: Packet = Packet {
    diagnostic: 0,
    state: BfdState::Down,
    poll: false,
    is_final: false,
    control_plane_independent: false,
    authenticated: false,
    demand: false,
    multiplier: 4,
    my_discriminator: 77,
    your_discriminator: 0,
    min_tx: 200_000,
    min_rx: 20_000,
    min_echo: 0,
};

fn packet_in_state(state: BfdState) -> Packet {
    Packet { state, your_discriminator: 9, ..PEER }
}

fn session() -> Session {
    Session::new(TIMERS, 9, 1, T)
}

/// Returns all packets to send now.
fn sent(session: &mut Session, now: Time) -> Vec<Packet> {
    std::iter::from_fn(|| session.poll_packet(now)).collect()
}

fn in_state(state: BfdState) -> Session {
    let mut session = session();
    match state {
        BfdState::AdminDown => session.end(T),
        BfdState::Down => {}
        BfdState::Init => session.handle_packet(&packet_in_state(BfdState::Down), T).unwrap(),
        BfdState::Up => session.handle_packet(&packet_in_state(BfdState::Init), T).unwrap(),
    }
    assert_eq!(session.state(), state);
    sent(&mut session, T);
    while session.poll_change().is_some() {}
    session
}

/// Table of RFC 5880, sections 6.2 and 6.8.6.
#[test]
fn state_machine_matches_the_table() {
    use BfdState::{AdminDown, Down, Init, Up};
    use diagnostic::{ADMIN_DOWN, EXPIRED, NEIGHBOR_DOWN, NONE};
    let table = [
        (AdminDown, [AdminDown, AdminDown, AdminDown, AdminDown], AdminDown, [ADMIN_DOWN; 5]),
        (Down, [Down, Init, Up, Down], Down, [NONE; 5]),
        (Init, [Down, Init, Up, Up], Down, [NEIGHBOR_DOWN, NONE, NONE, NONE, EXPIRED]),
        (Up, [Down, Down, Up, Up], Down, [NEIGHBOR_DOWN, NEIGHBOR_DOWN, NONE, NONE, EXPIRED]),
    ];
    for (state, heard, timed_out, why) in table {
        for (at, remote) in BfdState::ALL.into_iter().enumerate() {
            let mut session = in_state(state);
            let handled = session.handle_packet(&packet_in_state(remote), T);
            assert_eq!(handled.err(), (state == AdminDown).then_some(Discard::Held));
            assert_eq!((session.state(), session.diagnostic()), (heard[at], why[at]), "{state:?} hears {remote:?}");
            let change = session.poll_change();
            assert_eq!(
                change.map(|change| (change.from, change.to)),
                (state != heard[at]).then_some((state, heard[at]))
            );
            // A state change is sent at once.
            let news = sent(&mut session, T);
            assert_eq!(!news.is_empty(), state != heard[at], "{state:?} hears {remote:?}");
            assert!(news.iter().all(|packet| packet.state == heard[at] && packet.your_discriminator == 77));
        }
        let mut session = in_state(state);
        session.handle_timeout(T + Duration::from_secs(10));
        assert_eq!((session.state(), session.diagnostic()), (timed_out, why[4]), "{state:?}, silence");
    }
}

#[test]
fn invalid_packets_are_discarded() {
    let good = packet_in_state(BfdState::Up).write();
    assert_eq!(Packet::read(&good), Ok((packet_in_state(BfdState::Up), LENGTH)));
    let with = |at: usize, value: u8| {
        let mut bytes = good;
        bytes[at] = value;
        bytes
    };
    let zero = |from: usize| {
        let mut bytes = good;
        bytes[from..from + 4].fill(0);
        bytes
    };
    let table = [
        (with(0, 0x00), Discard::Version),
        (with(0, 0x40), Discard::Version),
        (with(3, 23), Discard::Length),
        (with(3, 25), Discard::Length),
        (with(3, 255), Discard::Length),
        // An authentication section has at least two bytes.
        (with(1, 0xc4), Discard::Length),
        (with(2, 0), Discard::Multiplier),
        (with(1, 0xc1), Discard::Multipoint),
        (zero(4), Discard::Discriminator),
        (zero(8), Discard::State),
    ];
    for (bytes, why) in table {
        assert_eq!(Packet::read(&bytes), Err(why), "{bytes:?}");
    }
    for length in 0..LENGTH {
        assert_eq!(Packet::read(&good[..length]), Err(Discard::Short));
    }
    for (state, fits) in
        [(BfdState::AdminDown, true), (BfdState::Down, true), (BfdState::Init, false), (BfdState::Up, false)]
    {
        assert_eq!(
            Packet::read(&Packet { your_discriminator: 0, ..packet_in_state(state) }.write()).is_ok(),
            fits,
            "{state:?}"
        );
    }
    // Data after the packet is ignored.
    assert_eq!(Packet::read(&[&good[..], &[1, 2, 3]].concat()), Ok((packet_in_state(BfdState::Up), LENGTH)));
}

#[test]
fn interval_is_one_second_until_up_and_then_negotiated() {
    let mut session = session();
    assert_eq!(sent(&mut session, T).len(), 1);
    assert_eq!(session.interval(), Some(Duration::from_secs(1)));
    assert!(sent(&mut session, T + Duration::from_millis(740)).is_empty());
    let first = sent(&mut session, T + Duration::from_secs(1));
    assert_eq!((first.len(), first[0].min_tx, first[0].poll), (1, 1_000_000, false));
    let up = T + Duration::from_secs(2);
    session.handle_packet(&packet_in_state(BfdState::Init), up).unwrap();
    let poll = sent(&mut session, up);
    assert_eq!((poll.len(), poll[0].min_tx, poll[0].min_rx, poll[0].poll), (1, 50_000, 100_000, true));
    // The peer can receive every 20 ms, but this node sends at most every 50 ms.
    assert_eq!(session.interval(), Some(Duration::from_millis(50)));
    // The peer sends every 200 ms with a multiplier of 4.
    assert_eq!(session.detection(), Some(Duration::from_millis(800)));
    // The session polls until the peer responds.
    assert!(sent(&mut session, up + Duration::from_millis(50))[0].poll);
    session.handle_packet(&Packet { is_final: true, ..packet_in_state(BfdState::Up) }, up).unwrap();
    assert!(!sent(&mut session, up + Duration::from_millis(100))[0].poll);
    // When the session is down, it sends slowly again.
    session.handle_timeout(up + Duration::from_millis(799));
    assert_eq!(session.state(), BfdState::Up);
    session.handle_timeout(up + Duration::from_millis(800));
    assert_eq!((session.state(), session.interval()), (BfdState::Down, Some(Duration::from_secs(1))));
    let down = sent(&mut session, up + Duration::from_millis(800));
    assert_eq!((down.len(), down[0].min_tx, down[0].your_discriminator, down[0].poll), (1, 1_000_000, 0, false));
}

#[test]
fn poll_is_answered_at_once_without_a_poll_bit() {
    let mut session = in_state(BfdState::Up);
    let now = T + Duration::from_millis(1);
    session.handle_packet(&Packet { poll: true, min_rx: 70_000, ..packet_in_state(BfdState::Up) }, now).unwrap();
    let responses = sent(&mut session, now);
    assert_eq!(responses.len(), 1);
    assert!(responses[0].is_final && !responses[0].poll && responses[0].min_tx == 50_000);
    assert_eq!(session.interval(), Some(Duration::from_millis(70)));
}

#[test]
fn shorter_receive_interval_takes_effect_at_once() {
    let mut session = in_state(BfdState::Up);
    session.handle_packet(&Packet { min_rx: 900_000, ..packet_in_state(BfdState::Up) }, T).unwrap();
    assert!(sent(&mut session, T + Duration::from_millis(600)).is_empty());
    session.handle_packet(&packet_in_state(BfdState::Up), T + Duration::from_millis(600)).unwrap();
    assert_eq!(sent(&mut session, T + Duration::from_millis(600)).len(), 1);
}

#[test]
fn peer_without_periodic_packets_gets_none() {
    let later = T + Duration::from_millis(500);
    for quiet in [
        Packet { min_rx: 0, ..packet_in_state(BfdState::Up) },
        Packet { demand: true, is_final: true, ..packet_in_state(BfdState::Up) },
    ] {
        let mut session = in_state(BfdState::Up);
        session.handle_packet(&quiet, T).unwrap();
        assert_eq!((sent(&mut session, later).len(), session.interval()), (0, None), "{quiet:?}");
        // Its polls get responses nevertheless, and its failure is detected.
        session.handle_packet(&Packet { poll: true, ..quiet }, later).unwrap();
        assert_eq!(sent(&mut session, later).len(), 1);
        session.handle_timeout(later + Duration::from_secs(1));
        assert_eq!((session.state(), session.interval()), (BfdState::Down, Some(Duration::from_secs(1))));
    }
}

#[test]
fn extreme_timers_are_handled() {
    for (min_tx, min_rx, multiplier) in [(u32::MAX, u32::MAX, 255), (0, 1, 1), (1, 0, 255), (u32::MAX, 0, 1)] {
        let mut session = in_state(BfdState::Init);
        let absurd = Packet { min_tx, min_rx, multiplier, ..packet_in_state(BfdState::Up) };
        session.handle_packet(&absurd, T).unwrap();
        sent(&mut session, T);
        assert_eq!(session.state(), BfdState::Up);
        // The session never sends faster than configured.
        let second = (1..=1000).map(|ms| sent(&mut session, T + Duration::from_millis(ms)).len()).sum::<usize>();
        assert!(second <= 27, "{second} packets in a second");
        let detection = session.detection().unwrap();
        assert!(detection >= TIMERS.min_rx * u32::from(multiplier));
        // A detection time of days gives no check result.
        assert_eq!(session.check_result() == CheckResult::Healthy, detection <= MAX_USEFUL_DETECTION);
        session.handle_timeout(T + detection);
        assert_eq!(session.state(), BfdState::Down);
    }
}

#[test]
fn check_result_follows_the_session() {
    assert_eq!(
        [BfdState::AdminDown, BfdState::Down, BfdState::Init].map(|state| in_state(state).check_result()),
        [CheckResult::Unknown; 3]
    );
    let mut session = in_state(BfdState::Up);
    assert_eq!(session.check_result(), CheckResult::Healthy);
    session.handle_timeout(T + Duration::from_secs(1));
    assert_eq!(session.check_result(), CheckResult::Unhealthy);
    session.handle_packet(&packet_in_state(BfdState::Down), T + Duration::from_secs(2)).unwrap();
    assert_eq!((session.state(), session.check_result()), (BfdState::Init, CheckResult::Unhealthy));
    session.handle_packet(&packet_in_state(BfdState::Up), T + Duration::from_secs(2)).unwrap();
    assert_eq!(session.check_result(), CheckResult::Healthy);
    // A session that the peer's administrator disables is not a failure.
    session.handle_packet(&packet_in_state(BfdState::AdminDown), T + Duration::from_secs(2)).unwrap();
    assert_eq!((session.state(), session.check_result()), (BfdState::Down, CheckResult::Unknown));
}

/// Runs two sessions over a network with a delay of 1 ms. `lost` returns whether a packet is lost.
fn run_both(a: &mut Session, b: &mut Session, from: u64, until: u64, lost: impl Fn(u64) -> bool) -> u64 {
    let mut flying = Vec::<(u64, bool, Packet)>::new();
    let mut count = 0;
    for ms in from..until {
        let now = T + Duration::from_millis(ms);
        for (_, to_b, packet) in flying.extract_if(.., |(at, ..)| *at <= ms) {
            let (packet, _) = Packet::read(&packet.write()).unwrap();
            if to_b { b.handle_packet(&packet, now) } else { a.handle_packet(&packet, now) }.unwrap();
        }
        for (session, to_b) in [(&mut *a, true), (&mut *b, false)] {
            session.handle_timeout(now);
            for packet in sent(session, now) {
                count += 1;
                if !lost(ms) {
                    flying.push((ms + 1, to_b, packet));
                }
            }
        }
    }
    count
}

#[test]
fn two_sessions_come_up_and_detect_packet_loss_in_time() {
    let fast = Timers { min_tx: Duration::from_millis(20), min_rx: Duration::from_millis(30), multiplier: 3 };
    let mut a = Session::new(TIMERS, 1, 5, T);
    let mut b = Session::new(fast, 2, 6, T);
    let states = |a: &Session, b: &Session| [a.state(), b.state()];
    run_both(&mut a, &mut b, 0, 3000, |_| false);
    assert_eq!(states(&a, &b), [BfdState::Up; 2]);
    assert_eq!([&a, &b].map(|s| s.interval().unwrap().as_millis()), [50, 100]);
    assert_eq!([&a, &b].map(|s| s.detection().unwrap().as_millis()), [300, 150]);
    // For ten seconds, both send at their interval, shortened by at most a quarter.
    let count = run_both(&mut a, &mut b, 3000, 13_000, |_| false);
    assert!((300..=410).contains(&count), "{count}");
    assert_eq!((states(&a, &b), a.since() < T + Duration::from_secs(3)), ([BfdState::Up; 2], true));
    // All packets are lost: both go down, each after its own detection time.
    run_both(&mut a, &mut b, 13_000, 13_310, |_| true);
    assert_eq!(states(&a, &b), [BfdState::Down; 2]);
    let detection_ms = [&a, &b].map(|s| (s.since() - T).as_millis() as i64 - 13_000);
    assert!((175..=301).contains(&detection_ms[0]) && (90..=151).contains(&detection_ms[1]), "{detection_ms:?}");
    run_both(&mut a, &mut b, 13_310, 18_000, |_| false);
    assert_eq!(states(&a, &b), [BfdState::Up; 2]);
}

fn key(kind: BfdAuthKind) -> BfdKey {
    BfdKey { kind, id: 3, secret: b"tell nobody".to_vec() }
}

#[test]
fn only_authentic_packets_are_accepted() {
    for kind in [BfdAuthKind::Simple, BfdAuthKind::Sha1, BfdAuthKind::MeticulousSha1] {
        let packet = |number| {
            let mut bytes = Packet { authenticated: true, ..packet_in_state(BfdState::Up) }.write().to_vec();
            auth::append(&key(kind), &mut bytes, number);
            bytes
        };
        let good = packet(u32::MAX);
        assert_eq!(Packet::read(&good).unwrap().1, good.len());
        let admitted = |bytes: &[u8], rcv_auth_seq: &mut RcvAuthSeq| auth::verify(&key(kind), bytes, 3, rcv_auth_seq);
        let mut rcv_auth_seq = RcvAuthSeq::default();
        assert!(admitted(&good, &mut rcv_auth_seq), "{kind:?}");
        // The same packet again: only the meticulous method rejects it.
        assert_eq!(admitted(&good, &mut rcv_auth_seq), kind != BfdAuthKind::MeticulousSha1, "{kind:?}");
        assert!(admitted(&packet(2), &mut rcv_auth_seq), "{kind:?}: numbers wrap around");
        if kind != BfdAuthKind::Simple {
            assert!(!admitted(&packet(1), &mut rcv_auth_seq.clone()), "{kind:?}: old number");
            assert!(!admitted(&packet(12), &mut rcv_auth_seq.clone()), "{kind:?}: number too far ahead");
        }
        for at in LENGTH..good.len() {
            let mut bytes = good.clone();
            bytes[at] ^= 1;
            // The SHA-1 also covers the reserved byte.
            assert!(!admitted(&bytes, &mut RcvAuthSeq::default()), "{kind:?}: byte {at}");
        }
        for length in 0..good.len() {
            assert!(!admitted(&good[..length], &mut RcvAuthSeq::default()), "{kind:?}: {length} bytes");
        }
        let other = BfdKey { secret: b"tell anybody".to_vec(), ..key(kind) };
        assert!(!auth::verify(&other, &good, 3, &mut RcvAuthSeq::default()), "{kind:?}");
    }
}

#[test]
fn sequence_number_is_kept_for_twice_the_detection_time() {
    let packet = |number| {
        let mut bytes = Packet { authenticated: true, ..packet_in_state(BfdState::Up) }.write().to_vec();
        auth::append(&key(BfdAuthKind::MeticulousSha1), &mut bytes, number);
        bytes
    };
    let admitted = |number, mut rcv_auth_seq: RcvAuthSeq| {
        auth::verify(&key(BfdAuthKind::MeticulousSha1), &packet(number), 3, &mut rcv_auth_seq)
    };
    let heard = Time::from_secs(100);
    let detection = Duration::from_millis(300);
    let mut rcv_auth_seq = RcvAuthSeq::default();
    assert!(auth::verify(&key(BfdAuthKind::MeticulousSha1), &packet(1000), 3, &mut rcv_auth_seq));
    rcv_auth_seq.refresh(heard, detection);
    for (after_ms, forgotten) in [(0, false), (300, false), (599, false), (600, true), (10_000, true)] {
        rcv_auth_seq.expire(heard + Duration::from_millis(after_ms));
        assert!(admitted(1001, rcv_auth_seq), "next number, after {after_ms} ms");
        assert_eq!(admitted(1000, rcv_auth_seq), forgotten, "same number again, after {after_ms} ms");
        assert_eq!(admitted(7, rcv_auth_seq), forgotten, "number of a restarted peer, after {after_ms} ms");
    }
}

fn any_packet() -> impl Strategy<Value = Packet> {
    let flags = prop::array::uniform5(any::<bool>());
    let words = prop::array::uniform5(any::<u32>());
    (0u8..32, prop::sample::select(BfdState::ALL.to_vec()), flags, 1u8.., words).prop_map(
        |(diagnostic, state, [poll, is_final, control_plane_independent, authenticated, demand], multiplier, words)| {
            let [my_discriminator, your_discriminator, min_tx, min_rx, min_echo] = words;
            Packet {
                diagnostic,
                state,
                poll,
                is_final,
                control_plane_independent,
                authenticated,
                demand,
                multiplier,
                my_discriminator: my_discriminator.max(1),
                your_discriminator: your_discriminator.max(1),
                min_tx,
                min_rx,
                min_echo,
            }
        },
    )
}

proptest! {
    #[test]
    fn packet_survives_encoding_and_decoding(packet in any_packet()) {
        let mut bytes = packet.write().to_vec();
        if packet.authenticated {
            auth::append(&key(BfdAuthKind::Sha1), &mut bytes, 1);
        }
        prop_assert_eq!(Packet::read(&bytes), Ok((packet, bytes.len())));
    }

    #[test]
    fn any_bytes_are_decoded_or_discarded(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
        if let Ok((packet, length)) = Packet::read(&bytes) {
            prop_assert!(length <= bytes.len() && packet.my_discriminator != 0 && packet.multiplier != 0);
            auth::verify(&key(BfdAuthKind::Sha1), &bytes[..length], packet.multiplier, &mut RcvAuthSeq::default());
        }
    }

    /// For any packets at any time: the session enters only states of the table, it never sends faster than configured
    /// (except responses and changes), and a timeout ends it.
    #[test]
    fn session_survives_any_packets(packets in prop::collection::vec((any_packet(), 0u64..400), 0..40)) {
        let mut session = session();
        let mut now = T;
        let mut periodic = 0u64;
        for (packet, wait) in &packets {
            now += Duration::from_millis(*wait);
            session.handle_timeout(now);
            let before = session.state();
            session.handle_packet(packet, now).unwrap();
            let news = u64::from(before != session.state());
            let out = sent(&mut session, now);
            prop_assert!(out.iter().filter(|packet| packet.is_final).count() <= usize::from(packet.poll));
            prop_assert!(out.iter().all(|packet| !(packet.poll && packet.is_final) && packet.my_discriminator == 9));
            periodic += (out.iter().filter(|packet| !packet.is_final).count() as u64).saturating_sub(news);
        }
        prop_assert!(periodic <= (now - T).as_millis() as u64 * 4 / 3 / 50 + 2);
        session.handle_timeout(now + Duration::from_secs(u64::from(u32::MAX)));
        prop_assert_eq!(session.state(), BfdState::Down);
    }
}
