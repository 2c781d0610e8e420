use redirector_types::time::Time;

use super::*;

/// Returns a healthy, active backend with the differences that the words name.
fn record(words: &str) -> BackendRecord {
    let failure = |verdict, is_dead| {
        Some(Failure {
            verdict,
            is_dead,
            is_reset_due: false,
            is_lasting: is_dead,
            is_unconfirmed: false,
            since: Time::ZERO,
            verdict_since: Time::ZERO,
        })
    };
    let mut record = BackendRecord {
        admin: AdminState::Active { weight: 1 },
        rotation: Rotation::In,
        pool_mode: PoolMode::Normal,
        are_all_hosts_off: false,
        failure: None,
        is_only_path_lost: false,
        keeps_only_tcp: false,
        is_busy: false,
        closed: Closed::None,
        probe_selects_role: false,
        serves_dns: false,
        on_down: DownAction::Auto,
        eviction: None,
    };
    for word in words.split_whitespace() {
        match word {
            "admin=draining" => record.admin = AdminState::Draining,
            "admin=out" => record.admin = AdminState::Out,
            "admin=removed" => record.admin = AdminState::Removed,
            "joining" => record.rotation = Rotation::Joining,
            "slow-start" => record.rotation = Rotation::SlowStart(3),
            "last-resort" => record.rotation = Rotation::LastResort,
            "leaving" => record.rotation = Rotation::Leaving,
            "out" => record.rotation = Rotation::Out,
            "active" => record.rotation = Rotation::Active,
            "fenced" => record.rotation = Rotation::Fenced,
            "paused" => record.rotation = Rotation::Paused,
            "pool=panic" => record.pool_mode = PoolMode::Panic { healthy_percent: 20 },
            "pool=bypassed" => record.pool_mode = PoolMode::Bypassed,
            "pool=rejecting" => record.pool_mode = PoolMode::Rejecting,
            "503" => record.failure = failure(BackendVerdict::NotReady(ServerState::Unhealthy), false),
            "refuses" => record.failure = failure(BackendVerdict::NotReady(ServerState::Refusing), false),
            "short-timeout" => record.failure = failure(BackendVerdict::Down, false),
            "long-timeout" => record.failure = failure(BackendVerdict::Down, true),
            "reset-due" => record.failure.as_mut().unwrap().is_reset_due = true,
            "all-off" => record.are_all_hosts_off = true,
            "only-here" => record.is_only_path_lost = true,
            "has-refused" => record.keeps_only_tcp = true,
            "closed-port" => record.closed = Closed::Some,
            "avoided" => record.closed = Closed::All,
            "busy" => record.is_busy = true,
            "dns" => record.serves_dns = true,
            "on_down=keep" => record.on_down = DownAction::Keep,
            "on_down=reset" => record.on_down = DownAction::Reset,
            "on_down=rehash" => record.on_down = DownAction::Rehash,
            "evict=reset" => record.eviction = Some(DownAction::Reset),
            "evict=rehash" => record.eviction = Some(DownAction::Rehash),
            _ => panic!("unknown word {word}"),
        }
    }
    record
}

/// The record, what operators see, and what packets follow.
const STATES: &[(&str, &str, BackendState)] = &[
    ("", "alive", BackendState::Active),
    ("closed-port", "partial", BackendState::Active),
    ("avoided", "not-ready", BackendState::Active),
    ("busy", "busy", BackendState::Active),
    ("active busy", "busy", BackendState::Active),
    ("joining", "joining", BackendState::Active),
    ("slow-start", "slow-start", BackendState::Active),
    ("last-resort", "draining", BackendState::Active),
    ("long-timeout", "suspect", BackendState::Active),
    ("slow-start refuses", "suspect", BackendState::Active),
    ("leaving long-timeout", "down", BackendState::Active),
    ("out", "not-ready", BackendState::Unhealthy),
    ("out 503", "not-ready", BackendState::Unhealthy),
    ("out 503 dns", "not-ready", BackendState::Refusing),
    ("out 503 dns on_down=keep", "not-ready", BackendState::Unhealthy),
    ("out refuses", "not-ready", BackendState::Refusing),
    ("out short-timeout", "down", BackendState::Refusing),
    ("out long-timeout", "down", BackendState::Unreachable),
    ("out long-timeout only-here", "down", BackendState::Draining),
    ("out long-timeout only-here has-refused", "down", BackendState::Orphaned),
    ("out long-timeout only-here on_down=reset", "down", BackendState::Unreachable),
    ("out long-timeout on_down=keep", "down", BackendState::Unhealthy),
    ("out 503 on_down=reset", "not-ready", BackendState::Unreachable),
    ("out 503 on_down=rehash", "not-ready", BackendState::Rehashed),
    ("pool=panic", "alive", BackendState::Active),
    ("pool=panic 503", "panic", BackendState::Active),
    ("pool=panic 503 admin=draining", "panic", BackendState::Unhealthy),
    ("pool=panic out refuses", "not-ready", BackendState::Refusing),
    ("pool=panic long-timeout", "panic", BackendState::Active),
    ("pool=panic long-timeout all-off", "panic", BackendState::Closed),
    ("pool=panic long-timeout all-off reset-due", "panic", BackendState::Fenced),
    ("pool=panic long-timeout all-off reset-due on_down=keep", "panic", BackendState::Closed),
    ("pool=bypassed", "alive", BackendState::Active),
    ("pool=bypassed long-timeout", "down", BackendState::Unreachable),
    ("pool=rejecting 503", "not-ready", BackendState::Closed),
    ("pool=rejecting long-timeout", "down", BackendState::Fenced),
    ("pool=rejecting long-timeout only-here", "down", BackendState::Draining),
    ("pool=rejecting admin=draining", "draining", BackendState::Draining),
    ("admin=draining", "draining", BackendState::Draining),
    ("admin=draining long-timeout", "suspect", BackendState::Draining),
    ("admin=draining out long-timeout", "down", BackendState::Unreachable),
    ("admin=draining evict=rehash", "draining", BackendState::Rehashed),
    ("admin=draining evict=reset out 503", "not-ready", BackendState::Unreachable),
    ("admin=out evict=reset", "out", BackendState::Unreachable),
    ("admin=removed", "removed", BackendState::Draining),
    ("admin=removed out long-timeout", "removed", BackendState::Unreachable),
    ("admin=removed evict=rehash", "removed", BackendState::Rehashed),
    ("active", "active", BackendState::Active),
    ("active long-timeout", "suspect", BackendState::Active),
    ("fenced", "standby", BackendState::Fenced),
    ("fenced 503", "standby", BackendState::Fenced),
    ("fenced refuses", "not-ready", BackendState::Fenced),
    ("fenced admin=draining evict=rehash", "draining", BackendState::Fenced),
    ("paused", "standby", BackendState::Paused),
];

#[test]
fn each_record_has_its_phase_and_packet_state() {
    for &(words, phase, packet_state) in STATES {
        let record = record(words);
        assert_eq!(record.phase().as_str(), phase, "{words}");
        assert_eq!(serde_json::to_value(record.phase()).unwrap(), phase);
        assert_eq!(record.packet_state(), packet_state, "{words}");
    }
}
