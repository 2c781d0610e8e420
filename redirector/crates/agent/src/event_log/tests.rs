use std::fs;
use std::path::PathBuf;
use std::time::Instant;

use redirector_base::breaker::Policy;
use tempfile::TempDir;

use super::*;

/// Time limit for the thread and the disk, on a busy machine too.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns an event with this message.
fn event(message: &str) -> Event {
    Event::RenewalFailed { error: message.to_owned() }
}

pub(super) fn logged(message: &str) -> LoggedEvent {
    LoggedEvent::new(event(message), moment::now()).unwrap()
}

fn log(data: &TempDir) -> PathBuf {
    data.path().join("events.log")
}

fn messages(data: &TempDir) -> Vec<String> {
    let words = |entry| match entry {
        Entry::Event(event) => event.message,
        Entry::Damaged { line, damage, .. } => format!("{line}: {damage}"),
        Entry::Unknown { line, unknown_format, .. } => format!("{line} is not damaged: {unknown_format}"),
    };
    read(data.path()).unwrap().into_iter().map(words).collect()
}

/// Returns a circuit breaker that repeats failed writes quickly.
fn breaker() -> Arc<Breaker> {
    let time = Duration::from_millis(10);
    let policy = Policy { failures: 1, window: time, timeout: time, call_timeout: Duration::from_secs(60) };
    Arc::new(Breaker::new("event log", policy))
}

fn write_events(data: &TempDir, whats: &[&str]) {
    let event_log = EventLog::start(data.path(), breaker());
    whats.iter().for_each(|what| event_log.record(event(what)));
    event_log.flush_within(TIMEOUT);
}

#[test]
fn events_survive_restarts() {
    let data = tempfile::tempdir().unwrap();
    assert_eq!(messages(&data), [""; 0]);
    write_events(&data, &["one", "two\nlines"]);
    write_events(&data, &["three"]);
    assert_eq!(messages(&data), ["one", "two\nlines", "three"]);
    let Entry::Event(first) = &read(data.path()).unwrap()[0] else { panic!("it is damaged") };
    assert_eq!(first.event, Some(event("one")));
    assert!(first.at.at_ms > 0 && first.at.uptime_ms > 0);
}

#[test]
fn torn_line_affects_one_event() {
    let data = tempfile::tempdir().unwrap();
    write_events(&data, &["one", "two"]);
    let valid = fs::read(log(&data)).unwrap();
    let second = valid.iter().position(|byte| *byte == b'\n').unwrap() + 1;
    for cut in second + 1..valid.len() {
        fs::write(log(&data), &valid[..cut]).unwrap();
        write_events(&data, &["three"]);
        let messages = messages(&data);
        assert_eq!(
            (messages.len(), messages[0].as_str(), messages[2].as_str()),
            (3, "one", "three"),
            "cut at {cut}: {messages:?}"
        );
        // Without its last byte, the line break, the event is still complete.
        assert!(messages[1].starts_with("2: ") || cut + 1 == valid.len(), "cut at {cut}: {messages:?}");
    }
}

#[test]
fn every_flipped_bit_is_detected() {
    let data = tempfile::tempdir().unwrap();
    write_events(&data, &["one", "two", "three"]);
    let valid = fs::read(log(&data)).unwrap();
    for at in 0..valid.len() {
        let mut damaged = valid.clone();
        damaged[at] ^= 1 << (at % 7);
        fs::write(log(&data), &damaged).unwrap();
        let messages = messages(&data);
        assert!(messages.iter().any(|line| line.contains(": ")), "byte {at} was flipped, and it says {messages:?}");
        let valid = ["one", "two", "three"].iter().filter(|what| messages.iter().any(|line| line == *what)).count();
        // A damaged line break affects two events.
        assert!(valid >= 1, "byte {at} was flipped, and it says {messages:?}");
    }
}

#[test]
fn size_is_limited() {
    let data = tempfile::tempdir().unwrap();
    let mut file = file::File::new(data.path());
    let event = logged(&"x".repeat(5000));
    let batch = vec![event; 100];
    for _ in 0..40 {
        file.append(&batch).unwrap();
    }
    let sizes: Vec<u64> =
        fs::read_dir(data.path()).unwrap().map(|file| file.unwrap().metadata().unwrap().len()).collect();
    assert_eq!(sizes.len(), 2);
    assert!(sizes.iter().all(|size| *size < (1 << 20) + 200_000), "{sizes:?}");
    assert!(messages(&data).iter().all(|what| what.len() == 1000));
}

#[test]
fn failing_disk_delays_events_and_drops_beyond_the_queue() {
    let data = tempfile::tempdir().unwrap();
    fs::create_dir(log(&data)).unwrap();
    let breaker = breaker();
    let event_log = EventLog::start(data.path(), breaker.clone());
    let until = Instant::now() + TIMEOUT;
    let wait_until = |what: &str, holds: &dyn Fn() -> bool| {
        while !holds() {
            assert!(Instant::now() < until, "{what}");
            std::thread::sleep(Duration::from_millis(1));
        }
    };
    event_log.record(event("0"));
    wait_until("the thread does not try to write the first event", &|| breaker.status().counters.failed > 0);
    (1..QUEUE_LENGTH + 8).for_each(|at| event_log.record(event(&at.to_string())));
    fs::remove_dir(log(&data)).unwrap();
    wait_until("the held events are not written", &|| event_log.counts.waiting.load(Relaxed) == 0);
    event_log.record(event("the last"));
    event_log.flush_within(TIMEOUT);
    let held = (0..=QUEUE_LENGTH).map(|at| at.to_string());
    let expected: Vec<_> = held.chain(["7 events before this one were not stored".into(), "the last".into()]).collect();
    assert_eq!(messages(&data), expected);
}

#[test]
fn newer_format_is_reported_as_such() {
    let data = tempfile::tempdir().unwrap();
    write_events(&data, &["one"]);
    let text = fs::read_to_string(log(&data)).unwrap();
    let present: u32 = super::file::VERSION.parse().unwrap();
    let newer = present + 1;
    fs::write(log(&data), text.replacen(&format!("{present} "), &format!("{newer} "), 1)).unwrap();
    let expected = format!("1 is not damaged: written in format {newer}, but this release reads only format {present}");
    assert!(messages(&data)[0].starts_with(&expected), "{:?}", messages(&data));
}
