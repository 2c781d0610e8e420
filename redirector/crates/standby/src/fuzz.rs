//! The entry point for fuzzing.

use std::path::Path;
use std::sync::Arc;

use tokio::runtime::Builder;

use crate::checkpoints::Checkpoints;
use crate::files::Files;
use crate::stream::Writer;
use crate::stream::frame::Frame;
use crate::stream::operation::Operation;

/// Applies any bytes as a replication stream to a new standby in the directory `storage`.
///
/// # Panics
/// If it has found a bug, or cannot use `storage`.
pub fn fuzz(storage: &Path, mut bytes: &[u8]) {
    let runtime = Builder::new_current_thread().build().expect("a runtime starts");
    let mut stream = bytes;
    if let Ok((_, frame)) = runtime.block_on(Frame::read(&mut stream)) {
        let _ = frame.decode::<Operation>();
    }

    let writer = Arc::new(Writer::default());
    let epoch = writer.epoch();
    let checkpoints = Checkpoints::new(true, writer.clone());
    let files = Files::open(storage, writer, runtime.handle().clone()).expect("the storage is usable");
    // A fuzzer cannot guess checksums, so the payloads come without their headers.
    while let Ok((operation, rest)) = postcard::take_from_bytes(bytes) {
        bytes = rest;
        // An error ends a connection, but the next one finds the same state.
        let _ = match operation {
            Operation::Sections(sections) => checkpoints.replace(epoch, sections),
            Operation::Commit(changes) => checkpoints.follow(epoch, &changes),
            operation => files.follow(epoch, &operation).map(drop),
        };
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use redirector_policy::lease::{Position, Token};

    use super::*;
    use crate::files::entry::{Attributes, EntryKind};
    use crate::files::store::files_in;
    use crate::files::store::tests::{begun, create, write};
    use crate::stream::operation::{FileChange, Section, SyncTarget};

    /// Returns a stream with each kind of operation, and with attempts to leave the directory.
    fn stream() -> Vec<u8> {
        let (_storage, mut active) = begun();
        let mut listing = active.listing(&Vec::new());
        // Most mutations would hit the numbers of the buckets.
        listing.buckets.retain(|bucket| *bucket < 4);
        listing.entries.iter_mut().for_each(|listed| listed.entry.attributes.modified = Some((1, 0)));

        let section = Arc::new(Section { data: vec![1], checksum: crc32c::crc32c(&[1]) });
        let operations = [
            Operation::Sections(vec![("a".into(), section)]),
            Operation::Commit(vec![("a".into(), None)]),
            Operation::Listing(listing),
            Operation::SyncAll,
            Operation::File(create("d", EntryKind::Directory)),
            Operation::File(create("d/a", EntryKind::File)),
            Operation::File(create("up", EntryKind::Symlink("../..".into()))),
            Operation::File(create("up/a", EntryKind::File)),
            Operation::File(create("../../a", EntryKind::File)),
            Operation::File(write("d/a", 0, b"text")),
            Operation::File(write("d/a", u64::MAX - 1, &[1])),
            Operation::File(FileChange::Set {
                path: "d/a".into(),
                attributes: Attributes { size: Some(2), ..Attributes::default() },
            }),
            Operation::Sync {
                targets: vec![SyncTarget { path: "d/a".into(), is_data_only: false }],
                position: Position { lineage: 1, token: Token(1), syncs: 1 },
            },
            Operation::File(FileChange::Invalidate { path: "d/a".into(), block: 0, checksum: 1 }),
            Operation::File(FileChange::Rename { from: "d/a".into(), to: "b".into() }),
            Operation::File(FileChange::Remove { path: "d".into() }),
        ];
        operations.iter().flat_map(|operation| postcard::to_stdvec(operation).unwrap()).collect()
    }

    #[test]
    fn mutated_stream_causes_no_panic_and_stays_in_its_directory() {
        let stream = stream();
        for seed in 0..200 {
            let mut random = fastrand::Rng::with_seed(seed);
            let mut bytes = stream.clone();
            for _ in 0..seed.min(2) {
                bytes[random.usize(..stream.len())] ^= 1 << random.u8(..8);
            }

            // Syncs cost nothing in memory.
            let scratch = tempfile::tempdir_in("/dev/shm").unwrap();
            let storage = scratch.path().join("storage");
            fs::create_dir(&storage).unwrap();
            fuzz(&storage, &bytes);
            assert_eq!(fs::read_dir(&scratch).unwrap().count(), 1, "seed {seed}");
            if bytes == stream {
                assert_eq!(fs::read(files_in(&storage).join("b")).unwrap(), b"te");
            }
        }
    }
}
