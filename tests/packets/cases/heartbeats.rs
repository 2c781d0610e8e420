//! Heartbeats between two nodes: which get a reply, which update the peer's state, and which are dropped.

use fixtures::decode::{Body, decode};
use fixtures::heartbeat;
use fixtures::heartbeat::{
    INTERVAL, all_link_rx, frame, heartbeat_config, heartbeat_of, link_rx, next_request, packet,
};
use fixtures::node::{Done, Family, mac, send};
use redirector_dataplane::maps::in_memory::MemoryTables;
use redirector_ebpf::abi::HEARTBEAT_PORT;
use redirector_ebpf::heartbeat::{BYTES, Heartbeat};
use redirector_ebpf::pipeline::link_echo;
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::liveness::{
    HeartbeatConfig, NodeStatus, REMEMBERED, ROUND_TRIP_EVERY, answered_at, link, measures_round_trip, slot, state,
};
use redirector_tables::address::mac_word;

/// Two nodes that send each other heartbeats.
fn pair(family: Family) -> (MemoryTables, MemoryTables) {
    (heartbeat::node(family, 1, &[2]), heartbeat::node(family, 2, &[1]))
}

/// Two nodes that have received a reply from each other. Node 2 replies to further requests, until it sends one itself.
fn pair_after_exchange() -> (MemoryTables, MemoryTables) {
    let (one, two) = pair(Family::V4);
    exchange(&one, &two);
    exchange(&two, &one);
    assert!(!is_replied(&one, &two), "node 2's next request is answer enough");
    (one, two)
}

/// Sends a request from one node to another, and the reply back.
fn exchange(requester: &MemoryTables, responder: &MemoryTables) {
    let from = requester.desired.node.id;
    let to = responder.desired.node.id;
    let done = deliver(responder, &next_request(requester, to));
    assert_eq!(done.verdict.reason, Reason::HeartbeatReplied);
    let reply = heartbeat_of(&done.bytes);
    let reply = frame(Family::V4, to, from, &reply);
    assert_eq!(send(requester, &reply).verdict.reason, Reason::HeartbeatAccepted);
}

/// Sends a heartbeat to this node, from the source that the heartbeat names.
fn deliver(to: &MemoryTables, heartbeat: &Heartbeat) -> Done {
    send(to, &frame(Family::V4, heartbeat.source(), to.desired.node.id, heartbeat))
}

/// Asserts that a frame ends with this reason and changes no peer state.
fn assert_ignored(label: &str, by: &MemoryTables, frame: &[u8], reason: Reason) {
    let before = all_link_rx(by);
    assert_eq!(send(by, frame).verdict.reason, reason, "{label}");
    assert_eq!(all_link_rx(by), before, "{label}: peer state changed");
}

/// Like [`assert_ignored`], for a heartbeat from the source that it names.
fn assert_dropped(label: &str, by: &MemoryTables, heartbeat: &Heartbeat, reason: Reason) {
    assert_ignored(label, by, &frame(Family::V4, heartbeat.source(), by.desired.node.id, heartbeat), reason);
}

const STATUS: NodeStatus = NodeStatus {
    state: state::DRAINING,
    health: 90,
    load: 100,
    shed: 3,
    is_behind: true,
    link_grade: 0xa5,
    agent_age: 0,
};

fn set_status(tables: &mut MemoryTables) {
    let status = &tables.local_status;
    status.node_status.store(STATUS.word());
    status.agent.store(tables.now.get() - 42_900_000);
    status.applied.store(5);
    status.slots.store(6 << 40);
    status.pools.store(u64::MAX);
    [3, 64, 200, 254].into_iter().for_each(|node| tables.desired.alive.set(node, true));
    tables.desired.alive.set(4, false);
}

#[test]
fn request_gets_reply_to_its_sender() {
    for (family, tags) in [(Family::V4, &[][..]), (Family::V6, &[]), (Family::V4, &[12]), (Family::V6, &[12])] {
        let (one, mut two) = pair(family);
        set_status(&mut two);
        let request = next_request(&one, 2);
        let mut request_packet = packet(family, 1, 2, heartbeat::bytes(&request)).tags(tags).ttl(9).tos(0xc0);
        request_packet.layer = fixtures::packet::Layer::Udp(5_555, HEARTBEAT_PORT);
        let done = send(&two, &request_packet.bytes());
        assert_eq!((done.verdict.reason, done.verdict.interface), (Reason::HeartbeatReplied, 0), "{family:?} {tags:?}");
        assert!(all_link_rx(&two).iter().all(|word| *word == 0), "a request of an unknown peer changed peer state");

        let seen = decode(&done.bytes);
        assert_eq!((seen.to, seen.from, &seen.tags[..]), (mac(1, 0), mac(2, 0), tags));
        let ip = seen.outer();
        assert_eq!((ip.src, ip.dst), (heartbeat::address(family, 2), heartbeat::address(family, 1)));
        assert_eq!((ip.ttl, ip.tos, ip.dont_fragment), (64, 0xc0, true));
        let Body::Udp(udp, _) = &ip.body else { panic!("{ip:?}") };
        assert_eq!((udp.source_port, udp.destination_port), (HEARTBEAT_PORT, 5_555));

        let reply = heartbeat_of(&done.bytes);
        assert_eq!(reply.check(&one.heartbeat_config, 7, 1), Ok(()));
        assert!(reply.is_reply());
        assert_eq!((reply.source(), reply.target()), (2, 1));
        assert_eq!((reply.nonce(), reply.requester_boot_id()), (request.nonce(), one.heartbeat_config.boot_id));
        assert_eq!(
            (reply.incarnation(), reply.boot_id()),
            (two.heartbeat_config.incarnation, two.heartbeat_config.boot_id)
        );
        assert_eq!(reply.sequence(), 20, "the sequence number of node 2's own last request");
        assert_eq!(reply.words[6], two.now.get(), "the send time");
    }
}

#[test]
fn reply_carries_status_of_its_sender() {
    let (one, mut two) = pair(Family::V4);
    set_status(&mut two);
    let request = next_request(&one, 2);
    let reply = deliver(&two, &request).bytes;
    one.now.set(one.now.get() + 700_000);
    assert_eq!(send(&one, &reply).verdict.reason, Reason::HeartbeatAccepted);
    let link_rx = link_rx(&one, 2);
    assert_eq!(NodeStatus::of(link_rx.node_status.load()), NodeStatus { agent_age: 42, ..STATUS });
    assert_eq!([link_rx.applied.load(), link_rx.slots.load(), link_rx.pools.load()], [5, 6 << 40, u64::MAX]);
    assert_eq!([0, 1, 2, 3].map(|word| link_rx.view[word].load()), two.desired.alive.words);
    assert_eq!(link_rx.incarnation.load(), u64::from(two.heartbeat_config.incarnation));
    assert_eq!(link_rx.boot_id.load(), two.heartbeat_config.boot_id);
    assert_eq!((link_rx.last_reply.load(), link_rx.last_peer_request.load()), (21, 20));
    assert_eq!((link_rx.at.load(), slot(&link_rx.times, 21).load()), (one.now.get(), one.now.get()));
    let others = one.link_rx.iter().enumerate().filter(|(at, _)| *at != link(2, 0) as usize);
    assert!(
        others.flat_map(|(_, link_rx)| heartbeat::words(link_rx)).all(|word| word == 0),
        "the reply changed another link's state"
    );
}

#[test]
fn request_of_known_peer_updates_its_state() {
    let (mut one, two) = pair_after_exchange();
    let last_reply = link_rx(&two, 1).last_reply.load();
    set_status(&mut one);
    two.now.set(two.now.get() + 5_000);
    assert_eq!(deliver(&two, &next_request(&one, 2)).verdict.reason, Reason::HeartbeatReplied);
    let link_rx = link_rx(&two, 1);
    assert_eq!((link_rx.last_peer_request.load(), link_rx.at.load(), link_rx.applied.load()), (23, two.now.get(), 5));
    assert_eq!(NodeStatus::of(link_rx.node_status.load()).health, 90);
    assert_eq!(link_rx.last_reply.load(), last_reply, "a request was counted as a reply");
}

/// Sends a node's next request to the other one. Returns whether it got a reply, which also arrives.
fn is_replied(from: &MemoryTables, to: &MemoryTables) -> bool {
    let done = deliver(to, &next_request(from, to.desired.node.id));
    match done.verdict.reason {
        Reason::HeartbeatAccepted => false,
        Reason::HeartbeatReplied => {
            assert_eq!(send(from, &done.bytes).verdict.reason, Reason::HeartbeatAccepted);
            true
        }
        reason => panic!("{reason:?}"),
    }
}

#[test]
fn request_answers_the_last_one_of_its_receiver() {
    let (one, two) = pair_after_exchange();
    is_replied(&two, &one);
    for round in 0..3 * ROUND_TRIP_EVERY {
        for (from, to) in [(&one, &two), (&two, &one)] {
            to.now.set(to.now.get() + INTERVAL / 2);
            let me = from.desired.node.id;
            let link_rx = link_rx(to, me);
            let asked = to.link_tx[link(me, 0) as usize].sequence.load();
            let measures = measures_round_trip(link_rx.last_peer_request.load() + 1);
            assert_eq!(is_replied(from, to), measures, "round {round}, from node {me}");
            assert_eq!(
                link_rx.last_reply.load(),
                asked,
                "round {round}: node {me} has not replied to the last request"
            );
            assert_eq!(slot(&link_rx.times, asked).load(), to.now.get(), "round {round}, from node {me}");
        }
    }
    let last = one.link_tx[link(2, 0) as usize].sequence.load();
    let measured = link_rx(&one, 2).round_trip.load() >> 32;
    assert!(measures_round_trip(measured) && last - measured < ROUND_TRIP_EVERY, "{measured} of {last}");
}

/// The next response of a node may be far away: its agent has ended, or it sends heartbeats more rarely.
#[test]
fn second_request_without_own_one_in_between_gets_reply() {
    let (one, two) = pair_after_exchange();
    for round in 0..4 {
        is_replied(&two, &one);
        let unreplied = (0..5).filter(|_| !is_replied(&one, &two)).count();
        assert!(unreplied <= 1, "round {round}: {unreplied} requests got no reply");
    }
}

/// Somebody on the path could otherwise let a dead node look alive. Statistics need the real time.
#[test]
fn timeout_after_late_response_starts_with_next_request() {
    let (one, two) = pair_after_exchange();
    is_replied(&two, &one);
    let asked = one.link_tx[link(2, 0) as usize].sequence.load();
    let sent_at = one.now.get();
    let response = next_request(&two, 1);
    one.now.set(sent_at + 7 * INTERVAL);
    deliver(&one, &response);
    let tx = &one.link_tx[link(2, 0) as usize];
    let rx = link_rx(&one, 2);
    assert_eq!((rx.last_reply.load(), slot(&rx.times, asked).load()), (asked, one.now.get()));
    assert_eq!(answered_at(INTERVAL, tx, rx), sent_at + INTERVAL);
}

/// Otherwise a node whose requests were lost would wait for a response for too long.
#[test]
fn request_after_a_lost_one_gets_reply() {
    let (one, two) = pair_after_exchange();
    for round in 0..2 * ROUND_TRIP_EVERY {
        is_replied(&two, &one);
        next_request(&one, 2);
        assert!(is_replied(&one, &two), "round {round}");
    }
}

/// A node that does not hear this one, or has an older version, needs a reply.
#[test]
fn request_that_answers_no_recent_one_gets_reply() {
    let (one, two) = pair_after_exchange();
    is_replied(&two, &one);
    let last_reply = link_rx(&two, 1).last_reply.load();
    let tx = &two.link_tx[link(1, 0) as usize];
    let last = tx.sequence.load();
    let nonce_base = tx.nonce_base.load();
    for (label, nonce) in [
        ("none", 0),
        ("the time, as in older versions", one.now.get()),
        ("the one before the last", nonce_base + last - 1),
        ("an older one", nonce_base + last - 2),
        ("a later one", nonce_base + last + 1),
        ("one before a restart", 77),
    ] {
        let mut request = next_request(&one, 2);
        request.set_answered_nonce(nonce);
        request.seal(&one.heartbeat_config);
        assert_eq!(deliver(&two, &request).verdict.reason, Reason::HeartbeatReplied, "{label}");
        assert_eq!(link_rx(&two, 1).last_reply.load(), last_reply, "{label}");
    }
}

#[test]
fn invalid_heartbeat_is_dropped_with_its_reason() {
    let (one, two) = pair_after_exchange();
    let good = next_request(&one, 2);
    // Label, offset of the changed byte, its new value, expected reason.
    for (label, at, value, reason) in [
        ("unknown version", 2, 99, Reason::HeartbeatBadVersion),
        ("kind 0", 3, 0, Reason::HeartbeatMalformed),
        ("unknown kind", 3, 3, Reason::HeartbeatMalformed),
        ("from a node that gets no heartbeats", 4, 3, Reason::HeartbeatUnknownSender),
        ("from the receiver itself", 4, 2, Reason::HeartbeatUnknownSender),
        ("from node 0", 4, 0, Reason::HeartbeatUnknownSender),
        ("from node 255", 4, 255, Reason::HeartbeatUnknownSender),
        ("for another node", 5, 3, Reason::HeartbeatUnknownSender),
        ("unknown key id", 6, 77, Reason::HeartbeatBadAuth),
        ("key id 0", 6, 0, Reason::HeartbeatBadAuth),
        ("state 4", 7, 4, Reason::HeartbeatMalformed),
        ("another cluster", 8, 8, Reason::HeartbeatUnknownSender),
        ("incarnation 0", 12, 0, Reason::HeartbeatMalformed),
        ("sequence number 0", 24, 0, Reason::HeartbeatMalformed),
        ("request with a requester's boot id", 40, 1, Reason::HeartbeatMalformed),
        ("health 101", 80, 101, Reason::HeartbeatMalformed),
        ("load 101", 81, 101, Reason::HeartbeatMalformed),
        ("shed level 4", 82, 4, Reason::HeartbeatMalformed),
    ] {
        let mut bad = good;
        let shift = at % 8 * 8;
        bad.words[at / 8] = bad.words[at / 8] & !(0xff << shift) | value << shift;
        bad.seal(&one.heartbeat_config);
        assert_ignored(label, &two, &frame(Family::V4, 1, 2, &bad), reason);
    }
    for bit in 0..BYTES * 8 {
        let mut bad = good;
        bad.words[bit / 64] ^= 1 << (bit % 64);
        let before = all_link_rx(&two);
        let reason = deliver(&two, &bad).verdict.reason;
        assert!(
            !matches!(reason, Reason::HeartbeatReplied | Reason::HeartbeatAccepted),
            "accepted with bit {bit} flipped"
        );
        assert_eq!(all_link_rx(&two), before, "peer state changed with bit {bit} flipped");
    }
    assert_eq!(deliver(&two, &good).verdict.reason, Reason::HeartbeatReplied, "the intact heartbeat gets no reply");
}

/// A node that has sent no request may not have its keys yet. It must not report its peers' heartbeats as forged.
#[test]
fn node_that_sent_no_request_knows_no_sender() {
    let (one, mut two) = pair(Family::V4);
    two.heartbeat_config = HeartbeatConfig::default();
    two.link_tx[link(1, 0) as usize].sequence.store(0);
    assert_dropped("no keys installed", &two, &next_request(&one, 2), Reason::HeartbeatUnknownSender);
    let mut zero = next_request(&one, 2);
    two.link_tx[link(1, 0) as usize].sequence.store(1);
    zero.seal(&HeartbeatConfig { keys: [[0; 2]; 2], ..one.heartbeat_config });
    assert_dropped("sealed with an all-zero key", &two, &zero, Reason::HeartbeatBadAuth);
}

#[test]
fn both_keys_are_accepted_during_rotation() {
    let old = (7, heartbeat_config(1).keys[0]);
    let new = (9, heartbeat_config(1).keys[1]);
    let none = (0, [0; 2]);
    // Steps of a key rotation. Nodes that are at most one step apart must accept each other's heartbeats.
    let steps = [[old, none], [old, new], [new, old], [new, none]];
    for (at, first) in steps.iter().enumerate() {
        for (other, second) in steps.iter().enumerate() {
            let (mut one, mut two) = pair(Family::V4);
            for (tables, keys) in [(&mut one, first), (&mut two, second)] {
                tables.heartbeat_config.key_ids = keys.map(|(id, _)| id);
                tables.heartbeat_config.keys = keys.map(|(_, key)| key);
            }

            // Each node seals with its first key.
            if !second.contains(&first[0]) {
                assert!(at.abs_diff(other) > 1, "steps {at} and {other}");
                assert_dropped("key that the receiver lacks", &two, &next_request(&one, 2), Reason::HeartbeatBadAuth);
            } else if first.contains(&second[0]) {
                exchange(&one, &two);
            } else {
                assert_eq!(deliver(&two, &next_request(&one, 2)).verdict.reason, Reason::HeartbeatReplied);
            }
        }
    }

    let (one, two) = pair_after_exchange();
    let mut forged = next_request(&one, 2);
    forged.seal(&HeartbeatConfig { keys: [new.1, old.1], ..one.heartbeat_config });
    assert_dropped("key id of the other key", &two, &forged, Reason::HeartbeatBadAuth);
}

#[test]
fn replayed_request_is_dropped() {
    let (one, two) = pair_after_exchange();
    let first = next_request(&one, 2);
    let second = next_request(&one, 2);
    assert_eq!(deliver(&two, &second).verdict.reason, Reason::HeartbeatReplied);
    assert_dropped("replayed request", &two, &second, Reason::HeartbeatReplayed);
    assert_dropped("older request", &two, &first, Reason::HeartbeatReplayed);
}

#[test]
fn reply_is_accepted_once_and_only_to_recent_request() {
    let (one, two) = pair_after_exchange();
    let replies: Vec<Vec<u8>> = (0..=REMEMBERED).map(|_| deliver(&two, &next_request(&one, 2)).bytes).collect();
    assert_ignored("reply to a request that is too old", &one, &replies[0], Reason::HeartbeatReplayed);
    for (age, reply) in replies.iter().enumerate().skip(1) {
        assert_eq!(send(&one, reply).verdict.reason, Reason::HeartbeatAccepted, "reply {age}");
        assert_ignored("replayed reply", &one, reply, Reason::HeartbeatReplayed);
    }
    assert_ignored("older than the last accepted reply", &one, &replies[REMEMBERED / 2], Reason::HeartbeatReplayed);

    let last = heartbeat_of(&deliver(&two, &next_request(&one, 2)).bytes);
    for (label, at, value) in [
        ("unused nonce", 4, last.nonce() + 1),
        ("nonce of another agent", 4, last.nonce() ^ 1 << 40),
        ("boot id of an earlier boot", 5, last.requester_boot_id() + 1),
        ("requester's boot id 0", 5, 0),
    ] {
        let mut bad = last;
        bad.words[at] = value;
        bad.seal(&two.heartbeat_config);
        assert_dropped(label, &one, &bad, Reason::HeartbeatReplayed);
    }
    // The agent restarts with other nonces.
    one.link_tx[link(2, 0) as usize].nonce_base.store(99);
    assert_dropped("reply to the agent before its restart", &one, &last, Reason::HeartbeatReplayed);
}

#[test]
fn request_shows_the_mac_address_of_a_peer_that_has_never_replied() {
    let (one, two) = pair(Family::V4);
    deliver(&one, &next_request(&two, 1));
    assert_eq!(link_rx(&one, 2).source_mac.load(), mac_word(mac(2, 0)));
}

#[test]
fn new_incarnation_is_learnt_from_replies_only() {
    let (one, mut two) = pair_after_exchange();
    let old_reply = deliver(&two, &next_request(&one, 2)).bytes;
    let old_request = next_request(&two, 1);
    two = heartbeat::node(Family::V4, 2, &[1]);
    two.heartbeat_config.incarnation += 1;
    let before = all_link_rx(&one);
    let done = deliver(&one, &next_request(&two, 1));
    assert_eq!(done.verdict.reason, Reason::HeartbeatReplied, "a node with a new incarnation gets a reply");
    assert_eq!(all_link_rx(&one), before, "a request with a new incarnation changed peer state");
    assert_eq!(link_rx(&one, 2).incarnation.load(), 102);

    exchange(&one, &two);
    assert_eq!((link_rx(&one, 2).incarnation.load(), link_rx(&one, 2).last_peer_request.load()), (103, 21));
    assert_ignored("reply of the old incarnation", &one, &old_reply, Reason::HeartbeatReplayed);
    assert_dropped("request of the old incarnation", &one, &old_request, Reason::HeartbeatReplayed);
    let next = next_request(&two, 1);
    assert_eq!(deliver(&one, &next).verdict.reason, Reason::HeartbeatReplied);
    assert_eq!(
        link_rx(&one, 2).last_peer_request.load(),
        next.sequence(),
        "a request of the learnt incarnation is accepted"
    );
}

/// A host that loses its disk and its clock may come back with a lower incarnation.
#[test]
fn lower_incarnation_is_learnt_from_reply() {
    let (one, _) = pair_after_exchange();
    let mut two = heartbeat::node(Family::V4, 2, &[1]);
    two.heartbeat_config.incarnation -= 1;
    assert_dropped("request with a lower incarnation", &one, &next_request(&two, 1), Reason::HeartbeatReplayed);
    exchange(&one, &two);
    assert_eq!(link_rx(&one, 2).incarnation.load(), 101);
    assert_eq!(deliver(&one, &next_request(&two, 1)).verdict.reason, Reason::HeartbeatReplied);
}

#[test]
fn heartbeat_with_wrong_length_is_dropped() {
    let (one, two) = pair_after_exchange();
    let whole = heartbeat::bytes(&next_request(&one, 2));
    for family in [Family::V4, Family::V6] {
        for len in 0..whole.len() {
            let datagram = packet(family, 1, 2, whole[..len].to_vec()).bytes();
            // XDP reads the magic with the first 8-byte word, so a shorter payload is not taken for a heartbeat.
            let reason = if len < 8 { Reason::NotVip } else { Reason::HeartbeatMalformed };
            assert_ignored("datagram too short", &two, &datagram, reason);
            let padded = [&datagram[..], &whole[len..]].concat();
            assert_ignored("rest of the heartbeat in the padding", &two, &padded, Reason::HeartbeatMalformed);
        }
        let long = packet(family, 1, 2, [&whole[..], &[0]].concat()).bytes();
        assert_ignored("datagram too long", &two, &long, Reason::HeartbeatMalformed);
        let frame = packet(family, 1, 2, whole.clone()).bytes();
        let udp = frame.len() - BYTES - 8;
        for len in [0, 8, 135, 137, 255] {
            let mut wrong = frame.clone();
            wrong[udp + 5] = len;
            assert_ignored("wrong UDP length", &two, &wrong, Reason::HeartbeatMalformed);
        }
        // Change the low byte of the IP length. Padding keeps the frame long enough.
        let at = if family == Family::V4 { 14 + 3 } else { 14 + 5 };
        for by in [-8, -1, 1, 8] {
            let mut wrong = [&frame[..], &[0; 8]].concat();
            wrong[at] = wrong[at].checked_add_signed(by).expect("far from its ends");
            assert_ignored("wrong IP length", &two, &wrong, Reason::HeartbeatMalformed);
        }
        for len in 14..frame.len() {
            let cut = if family == Family::V4 { Reason::MalformedIpv4 } else { Reason::MalformedIpv6 };
            assert_ignored("truncated frame", &two, &frame[..len], cut);
        }
    }
    let options = packet(Family::V4, 1, 2, whole).options(8).bytes();
    let done = send(&two, &options);
    assert_eq!(done.verdict.reason, Reason::HeartbeatReplied);
    assert!(heartbeat_of(&done.bytes).is_reply(), "no reply to a request with IPv4 options");
}

#[test]
fn packet_similar_to_heartbeat_passes_unchanged() {
    let (one, two) = pair_after_exchange();
    let whole = heartbeat::bytes(&next_request(&one, 2));
    let mut frames = vec![packet(Family::V4, 1, 2, vec![0; BYTES]).bytes()];
    for family in [Family::V4, Family::V6] {
        let mut other = whole.clone();
        other[1] = b'b';
        frames.push(packet(family, 1, 2, other).bytes());
        let mut elsewhere = packet(family, 1, 2, whole.clone());
        elsewhere.layer = fixtures::packet::Layer::Udp(HEARTBEAT_PORT, HEARTBEAT_PORT + 1);
        frames.push(elsewhere.bytes());
        frames.extend(packet(family, 1, 2, whole.clone()).fragments(9, 64));
    }
    for frame in frames {
        let done = send(&two, &frame);
        assert_eq!((done.verdict.reason, done.bytes == frame), (Reason::NotVip, true), "{frame:02x?}");
    }
}

#[test]
fn link_echo_is_sent_back_once_and_only_to_a_peer() {
    for family in [Family::V4, Family::V6] {
        let (one, two) = pair(family);
        let echo = |from, sender, receiver| {
            packet(family, from, 2, [&link_echo::header(sender, receiver)[..], &[7; 300]].concat()).bytes()
        };
        let done = send(&two, &echo(1, 1, 2));
        assert_eq!(done.verdict.reason, Reason::LinkEchoReplied);
        assert!(done.bytes.starts_with(&mac(1, 0)) && done.bytes.ends_with(&[7; 300]));
        assert_ignored("the reply", &one, &done.bytes, Reason::HeartbeatMalformed);
        assert_ignored("another address", &two, &echo(3, 1, 2), Reason::HeartbeatMalformed);
        assert_ignored("another receiver", &two, &echo(1, 1, 3), Reason::HeartbeatMalformed);
    }
}
