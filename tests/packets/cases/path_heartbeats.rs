//! Path heartbeats: the backend's decap program replies, and the requesting node accepts each reply once.

use fixtures::backend::{Backend, NOW, PATH_KEY};
use fixtures::decode::decode;
use fixtures::heartbeat::heartbeat_of;
use fixtures::node::{Family, mac, send};
use fixtures::path_monitor::{Encapsulation, frame, next_request, node};
use redirector_ebpf::heartbeat::{Heartbeat, HeartbeatKind};
use redirector_ebpf::reason::Reason;

const ALL: [Encapsulation; 3] = [Encapsulation::Plain, Encapsulation::Ipip, Encapsulation::Gue];
const MONITOR: u32 = 3;

#[test]
fn request_through_each_tunnel_gets_reply_that_counts_once() {
    for family in [Family::V4, Family::V6] {
        for encapsulation in ALL {
            let tables = node(family);
            let request = next_request(&tables, MONITOR);
            let (reason, reply_frame) = Backend::default().run(&frame(family, encapsulation, &request));
            assert_eq!(reason, Reason::HeartbeatReplied, "{family:?} {encapsulation:?}");
            let seen = decode(&reply_frame);
            assert_eq!((seen.from, seen.to, seen.ips.len()), (mac(9, 0), mac(1, 0), 1), "{family:?} {encapsulation:?}");
            let reply = heartbeat_of(&reply_frame);
            assert!(reply.check_path(&PATH_KEY, 5, tables.desired.node.cluster, HeartbeatKind::PathReply).is_ok());
            assert_eq!(
                (reply.monitor(), reply.nonce(), reply.requester_boot_id()),
                (MONITOR, request.nonce(), tables.heartbeat_config.boot_id)
            );
            assert_eq!((reply.boot_id(), reply.words[6], reply.target()), (0xb00d, NOW, 1));

            assert_eq!(
                send(&tables, &reply_frame).verdict.reason,
                Reason::HeartbeatAccepted,
                "{family:?} {encapsulation:?}"
            );
            let rx = &tables.monitor_heard[MONITOR as usize];
            assert_eq!((rx.answered.load(), rx.at.load(), rx.boot_id.load()), (1, tables.now.get(), 0xb00d));
            assert_eq!(send(&tables, &reply_frame).verdict.reason, Reason::HeartbeatReplayed, "replayed reply");
        }
    }
}

/// A change of a request before it is sealed.
type Change = fn(&mut Heartbeat);

/// The backend's reason for a request after `change` changed it and `key` sealed it.
fn reason_for(change: Change, key: [u64; 2]) -> Reason {
    let mut request = next_request(&node(Family::V4), MONITOR);
    change(&mut request);
    request.seal_with(&key);
    Backend::default().run(&frame(Family::V4, Encapsulation::Ipip, &request)).0
}

#[test]
fn backend_replies_to_its_own_cluster_only() {
    assert_eq!(reason_for(|_| (), PATH_KEY), Reason::HeartbeatReplied);
    assert_eq!(reason_for(|_| (), [1, 2]), Reason::HeartbeatBadAuth, "unknown key");
    for (label, change, reason) in [
        ("unknown key id", (|request| request.words[0] ^= 1 << 48) as Change, Reason::HeartbeatBadAuth),
        ("unknown version", |request| request.words[0] ^= 1 << 16, Reason::HeartbeatBadVersion),
        ("another cluster", |request| request.words[1] ^= 1, Reason::HeartbeatUnknownSender),
        ("reply instead of a request", |request| request.make_path_reply(1, 1), Reason::HeartbeatMalformed),
        ("bit above the monitor's number", |request| request.words[7] |= 1 << 40, Reason::HeartbeatMalformed),
    ] {
        assert_eq!(reason_for(change, PATH_KEY), reason, "{label}");
    }

    let request = next_request(&node(Family::V4), MONITOR);
    let other_cluster = Backend { sources: Vec::new(), ..Backend::default() };
    for encapsulation in ALL {
        assert_eq!(
            other_cluster.run(&frame(Family::V4, encapsulation, &request)).0,
            Reason::TunnelUnknownSource,
            "{encapsulation:?}"
        );
    }
    let mut without_key = Backend::default();
    without_key.config.key_id = 0;
    assert_eq!(without_key.run(&frame(Family::V4, Encapsulation::Ipip, &request)).0, Reason::OtherTunnel);
    let plain = frame(Family::V4, Encapsulation::Plain, &request);
    assert_eq!(
        without_key.run(&plain),
        (Reason::NotVip, plain),
        "without a key, a plain heartbeat passes to the kernel"
    );
    for encapsulation in ALL {
        let whole = frame(Family::V4, encapsulation, &request);
        for len in 14..whole.len() {
            let (reason, _) = Backend::default().run(&whole[..len]);
            assert_ne!(reason, Reason::HeartbeatReplied, "{encapsulation:?} truncated to {len} bytes");
        }
    }
}

#[test]
fn reply_must_match_nonce_path_monitor_and_boot() {
    let tables = node(Family::V4);
    let reply_to = |request: &Heartbeat| Backend::default().run(&frame(Family::V4, Encapsulation::Plain, request)).1;
    let reason_of = |frame: &[u8]| send(&tables, frame).verdict.reason;
    let first = reply_to(&next_request(&tables, MONITOR));
    // A node remembers its last 16 requests. After 16 more, the first one is too old.
    for _ in 0..16 {
        next_request(&tables, MONITOR);
    }
    assert_eq!(reason_of(&first), Reason::HeartbeatReplayed, "reply to a request that is too old");

    let not_sent_yet: Change = |request| request.words[3..=4].iter_mut().for_each(|word| *word += 1);
    for (label, change, reason) in [
        ("request that was not sent yet", not_sent_yet, Reason::HeartbeatReplayed),
        ("another boot id", |request| request.words[2] += 1, Reason::HeartbeatReplayed),
        ("path monitor number out of range", |request| request.words[7] = 4096, Reason::HeartbeatUnknownSender),
        ("request of another node", |request| request.words[0] ^= 3 << 32, Reason::HeartbeatUnknownSender),
    ] {
        let mut request = next_request(&tables, MONITOR);
        change(&mut request);
        request.seal_with(&PATH_KEY);
        assert_eq!(reason_of(&reply_to(&request)), reason, "{label}");
    }
    assert_eq!(tables.monitor_heard[MONITOR as usize].answered.load(), 0);
    assert_eq!(reason_of(&reply_to(&next_request(&tables, MONITOR))), Reason::HeartbeatAccepted);
}
