use raft::Storage as _;
use redirector_policy::state::{ClusterState, LogIndex};
use redirector_types::node::NodeId;

use super::disk::Memory;
use super::redb::File;
use super::*;
use crate::raft::tests::set_format;

const IDENTITY: Identity = Identity { cluster: 7, node: NodeId(3), disk: 99 };

fn entry(index: u64, term: u64) -> eraftpb::Entry {
    eraftpb::Entry { index, term, data: format!("entry {index}").into_bytes().into(), ..Default::default() }
}

fn snapshot(index: u64) -> Snapshot {
    Snapshot {
        term: 1,
        voters: vec![1, 2],
        learners: vec![],
        state: ClusterState { index: LogIndex(index), ..ClusterState::default() },
    }
}

fn hard_state(term: u64, vote: u64, commit: u64) -> HardState {
    HardState { term, vote, commit, ..Default::default() }
}

/// A log with a snapshot at 5 and entries up to 12, of which 9 are committed.
fn written<D: Disk>(disk: D) -> Log<D> {
    let mut log = Log::create(disk, IDENTITY).map_err(|(_, error)| error).unwrap();
    log.persist(Some(snapshot(5)), &[], Some(&hard_state(1, 0, 5))).unwrap();
    log.persist(None, &(6..=10).map(|index| entry(index, 1)).collect::<Vec<_>>(), None).unwrap();
    let rest: Vec<_> = (9..=12).map(|index| entry(index, 2)).collect();
    log.persist(None, &rest, Some(&hard_state(2, 8, 9))).unwrap();
    log
}

/// Returns everything that a log holds.
fn content<D: Disk>(log: &Log<D>) -> (Identity, Position, Option<Snapshot>, Vec<eraftpb::Entry>) {
    (log.identity, log.position, log.snapshot.clone(), log.entries.values().cloned().collect())
}

fn open<D: Disk>(disk: D) -> Result<OpenedLog<D>, OpenError> {
    OpenedLog::of(disk, 7, NodeId(3))
}

/// Returns whether a damaged disk gives the original records, reports what is missing, or is lost. It must never give
/// other records.
fn is_correct_or_reported<D: Disk>(opening: Result<OpenedLog<D>, OpenError>, good: &Log<Memory>) -> bool {
    match opening {
        Ok(OpenedLog::Loaded(log, damage)) => {
            let (identity, position, snapshot, entries) = content(&log);
            let all: Vec<u64> = log.entries.keys().chain(damage.entries.keys()).copied().collect();
            identity == good.identity
                && (position.term, position.vote) == (good.position.term, good.position.vote)
                && (snapshot == good.snapshot || snapshot.is_none() && damage.snapshot.is_some())
                && entries.iter().all(|entry| good.entries.get(&entry.index) == Some(entry))
                && damage.entries.iter().all(|(index, checksum)| checksum.term == good.term(*index).unwrap())
                && all.len() == (position.last - position.base.index) as usize
                && position.last == good.position.last
        }
        Ok(OpenedLog::Lost(..)) => true,
        Ok(OpenedLog::Unreadable(..) | OpenedLog::Empty(_)) | Err(_) => false,
    }
}

#[test]
fn log_is_read_as_written() {
    let log = written(Memory::default());
    let Ok(OpenedLog::Loaded(again, damage)) = open(log.disk.clone()) else { panic!() };
    assert!(damage.is_empty());
    assert_eq!(content(&again), content(&log));
    assert_eq!((again.term(8).unwrap(), again.term(9).unwrap(), again.term(5).unwrap()), (1, 2, 1));
    assert_eq!(again.initial_state().unwrap().hard_state, hard_state(2, 8, 9));
    assert!(again.entries(5, 7, None, GetEntriesContext::empty(false)).is_err());
    assert_eq!(again.entries(6, 9, None, GetEntriesContext::empty(false)).unwrap().len(), 3);
}

#[test]
fn any_flipped_byte_is_detected() {
    let good = written(Memory::default());
    for (key, record) in &good.disk.records {
        for byte in 0..record.len() {
            let mut disk = good.disk.clone();
            disk.records.get_mut(key).unwrap()[byte] ^= 0x40;
            let opening = open(disk);
            match (&opening, key.0) {
                (Ok(OpenedLog::Lost(..)), 1 | 2) => {}
                (Ok(OpenedLog::Loaded(_, damage)), 3) => assert_eq!(damage.snapshot, Some(5)),
                (Ok(OpenedLog::Loaded(_, damage)), 4) => assert!(damage.entries.keys().eq([&key.1])),
                (Ok(OpenedLog::Loaded(log, damage)), 5) => {
                    assert!(damage.is_empty());
                    assert_eq!(log.disk.records, good.disk.records, "a damaged checksum is rebuilt from the entry");
                }
                _ => panic!("{key:?}"),
            }
            assert!(is_correct_or_reported(opening, &good), "{key:?}");
        }
    }
}

#[test]
fn any_missing_record_is_detected() {
    let good = written(Memory::default());
    for key in good.disk.records.keys() {
        let mut disk = good.disk.clone();
        disk.records.remove(key);
        assert!(is_correct_or_reported(open(disk), &good), "{key:?}");
    }
    let mut disk = good.disk.clone();
    disk.records.remove(&key(Kind::Entry, 8));
    disk.records.remove(&key(Kind::Mark, 8));
    assert!(matches!(open(disk), Ok(OpenedLog::Lost(..))), "an acknowledged entry is lost");
}

#[test]
fn damaged_entries_before_the_snapshot_are_dropped() {
    let mut log = written(Memory::default());
    log.compact(snapshot(9)).unwrap();
    log.disk.records.get_mut(&key(Kind::Entry, 7)).unwrap()[20] ^= 1;
    let Ok(OpenedLog::Loaded(log, damage)) = open(log.disk) else { panic!() };
    assert!(damage.is_empty());
    assert_eq!((log.first_index().unwrap(), log.term(7).unwrap(), log.last_index().unwrap()), (8, 1, 12));
}

#[test]
fn foreign_log_and_newer_format_are_errors() {
    let log = written(Memory::default());
    assert!(matches!(OpenedLog::of(log.disk.clone(), 7, NodeId(4)), Err(OpenError::Foreign(IDENTITY))));
    assert!(matches!(OpenedLog::of(log.disk.clone(), 8, NodeId(3)), Err(OpenError::Foreign(IDENTITY))));
    let mut disk = log.disk;
    set_format(disk.records.get_mut(&key(Kind::Position, 0)).unwrap(), 200);
    let Err(error) = open(disk) else { panic!() };
    assert!(error.to_string().contains("format 200") && error.to_string().contains("upgrade this node"), "{error}");
}

#[test]
fn unknown_format_does_not_count_as_a_lost_log() {
    let mut only_newer = written(Memory::default()).disk;
    only_newer.records.retain(|key, _| key.0 == Kind::Entry as u8);
    only_newer.records.values_mut().for_each(|record| set_format(record, 200));
    let mut other_snapshot = written(Memory::default()).disk;
    other_snapshot.records.insert(key(Kind::Snapshot, 5), codec::seal(Kind::Snapshot, 5, &"other fields"));

    for (disk, format) in [(only_newer, "format 200"), (other_snapshot, "unknown variant of format 1")] {
        let Err(error) = open(disk) else { panic!("{format} was opened") };
        assert!(error.to_string().contains(format), "{error}");
    }
}

#[test]
fn file_of_a_newer_database_is_left_as_it_is() {
    let scratch = tempfile::tempdir().unwrap();
    let path = scratch.path().join("consensus.redb");
    drop(written(File::new(path.clone())));
    let mut newer = std::fs::read(&path).unwrap();
    for slot in [64, 192] {
        newer[slot] += 1;
    }
    std::fs::write(&path, &newer).unwrap();

    let Ok(OpenedLog::Unreadable(_, error)) = open(File::new(path.clone())) else { panic!("it counts as damaged") };
    assert!(error.to_string().contains("written in format 4"), "{error}");
    assert!(std::fs::read(&path).unwrap() == newer);
}

#[test]
fn failed_write_changes_nothing_and_may_be_repeated() {
    let mut log = written(Memory::default());
    let before = (content(&log), log.disk.records.clone());
    log.disk.is_full = true;
    assert!(log.persist(None, &[entry(13, 2)], Some(&hard_state(3, 1, 9))).is_err());
    assert!(log.persist(Some(snapshot(20)), &[], None).is_err());
    assert!(log.compact(snapshot(9)).is_err());
    assert!(log.truncate(11).is_err());
    assert_eq!((content(&log), log.disk.records.clone()), before);
    log.disk.is_full = false;
    log.persist(None, &[entry(13, 2)], Some(&hard_state(3, 1, 9))).unwrap();
    assert_eq!(log.last_index().unwrap(), 13);
}

#[test]
fn peer_snapshot_keeps_later_entries() {
    let mut log = written(Memory::default());
    log.disk.records.get_mut(&key(Kind::Entry, 7)).unwrap()[20] ^= 1;
    log.disk.records.get_mut(&key(Kind::Entry, 11)).unwrap()[20] ^= 1;
    let Ok(OpenedLog::Loaded(mut log, mut damage)) = open(log.disk) else { panic!() };
    let before = damage.clone();
    log.disk.is_full = true;
    assert!(log.adopt(snapshot(8), &mut damage).is_err());
    assert_eq!(damage, before, "a failed write repairs nothing");
    log.disk.is_full = false;
    log.adopt(snapshot(8), &mut damage).unwrap();
    assert!(damage.entries.keys().eq([&11]));
    assert_eq!((log.first_index().unwrap(), log.last_index().unwrap()), (9, 12));
    log.restore((&entry(11, 2)).into()).unwrap();
    let Ok(OpenedLog::Loaded(again, damage)) = open(log.disk.clone()) else { panic!() };
    assert!(damage.is_empty());
    assert_eq!(content(&again), content(&log));
    assert_eq!(again.position.vote, 8, "the vote is unchanged");
}

#[test]
fn file_holds_the_same_records_as_memory() {
    let scratch = tempfile::tempdir().unwrap();
    let path = scratch.path().join("consensus.redb");
    let good = written(Memory::default());
    let mut log = written(File::new(path.clone()));
    assert_eq!(log.disk.read().unwrap(), good.disk.records);
    drop(log);
    let Ok(OpenedLog::Loaded(again, damage)) = open(File::new(path.clone())) else { panic!() };
    assert!(damage.is_empty());
    assert_eq!(content(&again), content(&good));
    let mut disk = again.disk;
    disk.set_aside().unwrap();
    assert!(disk.read().unwrap().is_empty());
    assert!(path.with_extension("damaged").exists());
}

/// Flips bytes all over a file, once after a clean close and once as a crash leaves it.
#[test]
fn damaged_file_never_gives_wrong_records() {
    let scratch = tempfile::tempdir().unwrap();
    let path = scratch.path().join("consensus.redb");
    let copy = scratch.path().join("copy.redb");
    let good = written(Memory::default());
    let log = written(File::new(path.clone()));
    let crashed = std::fs::read(&path).unwrap();
    drop(log);
    let ended = std::fs::read(&path).unwrap();
    let mut intact = 0;
    let mut detected = 0;
    let mut wrong = Vec::new();
    for bytes in [&ended, &crashed] {
        let used: Vec<usize> = (0..bytes.len()).filter(|&at| bytes[at] != 0).collect();
        let anywhere = used.iter().step_by(used.len() / 100 + 1).copied();
        let header = (0..320).step_by(8);
        let records = good.disk.records.values().flat_map(|record| {
            let places = bytes.windows(record.len()).enumerate().filter(|(_, window)| window == record);
            places.map(|(at, _)| at + record.len() / 2).collect::<Vec<_>>()
        });
        for at in anywhere.chain(header).chain(records) {
            let mut damaged = bytes.clone();
            damaged[at] ^= 0x08;
            std::fs::write(&copy, &damaged).unwrap();
            let opening = open(File::new(copy.clone()));
            match &opening {
                Ok(OpenedLog::Loaded(log, damage)) if damage.is_empty() && log.position == good.position => intact += 1,
                _ => detected += 1,
            }
            let found = match &opening {
                Ok(OpenedLog::Unreadable(_, error)) => error.to_string(),
                Ok(OpenedLog::Loaded(log, damage)) => format!("{:?} {damage:?}", log.position),
                Ok(OpenedLog::Empty(_)) => "fresh".to_owned(),
                Ok(OpenedLog::Lost(_, why)) => why.clone(),
                Err(error) => error.to_string(),
            };
            if !is_correct_or_reported(opening, &good) {
                wrong.push((at, found));
            }
        }
        for length in [0, 1, 100, 4096, bytes.len() / 2, bytes.len() - 1] {
            std::fs::write(&copy, &bytes[..length]).unwrap();
            let opening = open(File::new(copy.clone()));
            let is_empty_file = length == 0 && matches!(opening, Ok(OpenedLog::Empty(_)));
            if !is_empty_file && !is_correct_or_reported(opening, &good) {
                wrong.push((length, "cut".to_owned()));
            }
        }
    }
    println!("{intact} flips had no effect, {detected} were detected");
    assert_eq!(wrong, []);
    assert!(detected >= 2 * good.disk.records.len());
}

#[test]
#[ignore = "needs root"]
fn write_fails_while_file_system_is_full() -> anyhow::Result<()> {
    with_small_disk(|directory| {
        let filler = directory.join("filler");
        let mut log = written(File::new(directory.join("consensus.redb")));
        let mut ballast = vec![0u8; 64 << 20];
        while std::fs::write(&filler, &ballast).is_err() {
            ballast.truncate(ballast.len() - (64 << 10));
            if ballast.is_empty() {
                break;
            }
        }
        let big = eraftpb::Entry { index: 13, term: 2, data: vec![7; 3 << 20].into(), ..Default::default() };
        let error = log.persist(None, std::slice::from_ref(&big), None).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull, "{error}");
        assert_eq!(log.last_index().unwrap(), 12);
        std::fs::remove_file(&filler).unwrap();
        log.persist(None, std::slice::from_ref(&big), None).unwrap();
        let before = content(&log);
        drop(log);
        let Ok(OpenedLog::Loaded(again, _)) = open(File::new(directory.join("consensus.redb"))) else { panic!() };
        assert_eq!(content(&again), before);
    })
}

#[test]
#[ignore = "needs root"]
fn small_writes_go_on_while_other_files_fill_the_file_system() -> anyhow::Result<()> {
    with_small_disk(|directory| {
        let mut log = written(File::new(directory.join("consensus.redb")));
        let mut filler = std::fs::File::create(directory.join("filler")).unwrap();
        for index in 13..1013 {
            while io::Write::write_all(&mut filler, &[0; 4096]).is_ok() {}
            let entry = eraftpb::Entry { index, term: 2, data: vec![7; 200].into(), ..Default::default() };
            log.persist(None, &[entry], None).unwrap_or_else(|error| panic!("entry {index}: {error}"));
        }
    })
}

/// Runs a test with a tmpfs of 16 MiB, which only its thread sees.
fn with_small_disk(test: impl FnOnce(&std::path::Path) + Send) -> anyhow::Result<()> {
    use rustix::mount::{MountFlags, MountPropagationFlags, mount, mount_change};
    let scratch = tempfile::tempdir().unwrap();
    redirector_base::worker::in_new_thread(|| {
        let is_mounted = redirector_base::namespace::create_mounts().is_ok()
            && mount_change("/", MountPropagationFlags::REC | MountPropagationFlags::PRIVATE).is_ok()
            && mount("tmpfs", scratch.path(), "tmpfs", MountFlags::empty(), c"size=16m").is_ok();
        anyhow::ensure!(is_mounted, "inconclusive: cannot mount a tmpfs: {}", io::Error::last_os_error());
        test(scratch.path());
        Ok(())
    })
}

#[test]
fn few_large_entries_are_compacted() {
    let mut log = written(Memory::default());
    for index in 13..=15 {
        assert!(!log.needs_compaction());
        let large = eraftpb::Entry { data: vec![0; ENTRY_BYTES_MAX * 2 / 5].into(), ..entry(index, 2) };
        log.persist(None, &[large], None).unwrap();
    }
    assert!(log.needs_compaction());

    log.compact(snapshot(15)).unwrap();
    assert_eq!(log.first_index().unwrap(), 14);
    assert!(!log.needs_compaction());
}
