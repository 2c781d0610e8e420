//! Key-value storage below the Raft log. A [`Disk`] knows only keys and bytes; the log interprets and checks them.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;

use redirector_base::breaker::Breaker;
use redirector_policy::codec::Kind;

/// Key of a record: its kind, and its log index or 0.
pub type Key = (u8, u64);

/// Returns the key of a record.
pub fn key(kind: Kind, index: u64) -> Key {
    (kind as u8, index)
}

/// Records to delete and to write, atomically.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    /// Ranges to delete.
    pub drops: Vec<RangeInclusive<Key>>,
    /// Records to write, after the deletions.
    pub puts: Vec<(Key, Vec<u8>)>,
}

pub trait Disk {
    /// Reads all records. Unreadable content is `InvalidData`.
    fn read(&mut self) -> io::Result<BTreeMap<Key, Vec<u8>>>;

    /// Writes a batch. After success it survives a power failure. After an error either all or nothing was written, and
    /// the caller may write the same batch again.
    fn write(&mut self, batch: &Batch) -> io::Result<()>;

    /// Moves the present content aside for inspection, and starts empty.
    fn set_aside(&mut self) -> io::Result<()>;
}

/// Most batches that wait for a failing disk.
const UNWRITTEN_MAX: usize = 10_000;

/// A disk behind a circuit breaker. A failing disk is retried now and then, and not on each tick. A call to a disk that
/// hangs waits for the disk; the breaker reports it.
pub(crate) struct BreakerDisk<D> {
    disk: D,
    breaker: Arc<Breaker>,
    /// Batches that a failing disk has not taken yet, on a node without peers.
    unwritten: Option<VecDeque<Batch>>,
}

impl<D: Disk> BreakerDisk<D> {
    /// Wraps a disk. If `has_peers` is false, writes succeed while the disk fails, and reach it later. No other node
    /// relies on them, and a full disk must not keep a single node from marking backends down.
    pub(crate) fn new(disk: D, breaker: Arc<Breaker>, has_peers: bool) -> Self {
        Self { disk, breaker, unwritten: (!has_peers).then(VecDeque::new) }
    }
}

impl<D: Disk> Disk for BreakerDisk<D> {
    fn read(&mut self) -> io::Result<BTreeMap<Key, Vec<u8>>> {
        let permit = self.breaker.acquire().map_err(io::Error::other)?;
        let read = self.disk.read();
        match &read {
            // Damaged content is not a failing disk: a retry would not help.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => permit.report_result(&Ok::<(), io::Error>(())),
            read => permit.report_result(read),
        }
        read
    }

    fn write(&mut self, batch: &Batch) -> io::Result<()> {
        let Self { disk, breaker, unwritten: Some(unwritten) } = self else {
            return self.breaker.call(|| self.disk.write(batch));
        };
        unwritten.push_back(batch.clone());
        while let Some(next) = unwritten.front() {
            match breaker.call(|| disk.write(next)) {
                Ok(()) => drop(unwritten.pop_front()),
                Err(error) if unwritten.len() > UNWRITTEN_MAX => {
                    unwritten.pop_back();
                    return Err(error);
                }
                Err(error) => {
                    tracing::debug!(%error, batches = unwritten.len(), "disk write failed, keeping records in memory");
                    break;
                }
            }
        }
        Ok(())
    }

    fn set_aside(&mut self) -> io::Result<()> {
        self.disk.set_aside()
    }
}

/// A disk in memory, for tests and simulation.
#[derive(Clone, Debug, Default)]
pub struct Memory {
    /// The records. Tests may damage them.
    pub records: BTreeMap<Key, Vec<u8>>,
    /// Whether writes fail as on a full disk.
    pub is_full: bool,
    /// Whether reads fail too, as with a full disk whose file needs repair first.
    pub is_unreadable: bool,
}

impl Disk for Memory {
    fn read(&mut self) -> io::Result<BTreeMap<Key, Vec<u8>>> {
        if self.is_unreadable {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(self.records.clone())
    }

    fn write(&mut self, batch: &Batch) -> io::Result<()> {
        if self.is_full {
            return Err(io::ErrorKind::StorageFull.into());
        }
        for range in &batch.drops {
            self.records.retain(|key, _| !range.contains(key));
        }
        self.records.extend(batch.puts.iter().cloned());
        Ok(())
    }

    fn set_aside(&mut self) -> io::Result<()> {
        self.records.clear();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, channel};
    use std::thread;
    use std::time::Duration;

    use redirector_base::breaker::{BreakerState, Policy};
    use redirector_base::clock::TimeExt as _;
    use redirector_types::time::Time;

    use super::*;

    /// A disk whose writes wait for the test.
    struct Stalling(Receiver<()>);

    impl Disk for Stalling {
        fn read(&mut self) -> io::Result<BTreeMap<Key, Vec<u8>>> {
            Ok(BTreeMap::new())
        }

        fn write(&mut self, _: &Batch) -> io::Result<()> {
            self.0.recv().map_err(io::Error::other)
        }

        fn set_aside(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
        let deadline = Time::now() + Duration::from_secs(30);
        while !holds() {
            assert!(Time::now() < deadline, "{what}");
            thread::sleep(Duration::from_millis(1));
        }
    }

    #[test]
    fn hanging_disk_opens_breaker_until_it_answers() {
        let minute = Duration::from_secs(60);
        let call_timeout = Duration::from_millis(50);
        let policy = Policy { failures: 3, window: minute, timeout: Duration::ZERO, call_timeout };
        let breaker = Arc::new(Breaker::new("disk", policy));
        let (response, responses) = channel();
        let mut disk = BreakerDisk::new(Stalling(responses), breaker.clone(), true);
        let writer = thread::spawn(move || {
            let stalled = disk.write(&Batch::default());
            (disk, stalled)
        });
        wait_until("the breaker does not open", || breaker.state() == BreakerState::Open);
        let status = breaker.status().counters;
        assert_eq!((status.failed, status.last_failure.as_deref()), (3, Some("a call has not returned within 50ms")));
        assert!(!writer.is_finished());
        response.send(()).unwrap();
        let (mut disk, stalled) = writer.join().unwrap();
        assert!(stalled.is_ok(), "the delayed write succeeds");
        wait_until("the breaker does not close", || {
            response.send(()).unwrap();
            disk.write(&Batch::default()).is_ok() && breaker.state() == BreakerState::Closed
        });
    }

    #[test]
    fn records_reach_a_full_disk_later_on_node_without_peers() {
        let policy = Policy {
            failures: 100,
            window: Duration::ZERO,
            timeout: Duration::ZERO,
            call_timeout: Duration::from_secs(3600),
        };
        let full = Memory { is_full: true, ..Memory::default() };
        let put = |index: u64| Batch { puts: vec![(key(Kind::Entry, index), vec![index as u8])], ..Batch::default() };
        let mut shared = BreakerDisk::new(full.clone(), Arc::new(Breaker::new("disk", policy)), true);
        assert!(shared.write(&put(1)).is_err(), "peers must not believe that the record is on disk");
        let mut own = BreakerDisk::new(full, Arc::new(Breaker::new("disk", policy)), false);
        own.write(&put(1)).unwrap();
        own.write(&put(2)).unwrap();
        assert!(own.disk.records.is_empty());
        own.disk.is_full = false;
        own.write(&put(3)).unwrap();
        assert_eq!(own.disk.records.into_values().collect::<Vec<_>>(), [[1], [2], [3]]);
    }
}
