use std::fs;
use std::os::unix::fs::{FileExt as _, symlink};
use std::process::Command;

use fastrand::Rng;
use redirector_policy::lease::Position;
use tempfile::TempDir;

use super::checksums::{BLOCK, EXTENT};
use super::repair::RepairResponse;
use super::*;
use crate::files::entry::EntryKind;
use crate::stream::operation::SyncTarget;

/// Returns the store of a first holder.
pub(crate) fn begun() -> (TempDir, Store) {
    let storage = tempfile::tempdir().unwrap();
    let mut store = Store::load(storage.path()).unwrap();
    store.begin_generation(Token(1), Origin::Recovered).unwrap();
    (storage, store)
}

pub(crate) fn create(path: &str, kind: EntryKind) -> FileChange {
    FileChange::Create(Entry { path: path.into(), kind, attributes: Attributes::default() })
}

pub(crate) fn write(path: &str, offset: u64, data: &[u8]) -> FileChange {
    FileChange::Write { path: path.into(), offset, data: data.to_vec(), modified: (1, 0) }
}

fn fsync(store: &mut Store, path: &str) -> io::Result<()> {
    let flush = store.flush(&[SyncTarget { path: path.into(), is_data_only: false }])?;
    flush.run()?;
    store.promise(&flush, None).map(drop)
}

pub(super) fn put(store: &mut Store, path: &str, data: &[u8]) {
    store.apply(&create(path, EntryKind::File)).unwrap();
    store.apply(&write(path, 0, data)).unwrap();
    fsync(store, path).unwrap();
}

pub(super) fn condition(store: &Store) -> Condition {
    store.status.lock().files.condition
}

/// Reads all files. Returns whether they match the manifest.
pub(super) fn is_intact(store: &mut Store) -> bool {
    let files = store.manifest.starting_at("".as_ref()).filter(|(_, item)| item.kind == EntryKind::File);
    let files: Vec<PathBuf> = files.map(|(path, _)| path.clone()).collect();
    files.iter().all(|path| store.read(path, 0, u64::MAX).is_ok()) && store.damage.is_empty()
}

pub(super) const PATHS: [&str; 6] = ["a", "b", "d", "d/a", "e", "e/a"];

/// Draws a change near the borders of blocks and extents. It may be one that fails.
pub(super) fn random_change(random: &mut Rng) -> FileChange {
    let [path, other] = [(); 2].map(|()| PATHS[random.usize(..PATHS.len())]);
    let offset = [0, BLOCK, EXTENT][random.usize(..3)].saturating_add_signed(random.i64(-2..3) * 5_000);
    match random.u8(..10) {
        0..2 if matches!(path, "d" | "e") => create(path, EntryKind::Directory),
        0..2 => create(path, EntryKind::File),
        2 => FileChange::Remove { path: path.into() },
        3 => FileChange::Rename { from: path.into(), to: other.into() },
        4 => FileChange::Set { path: path.into(), attributes: Attributes { size: Some(offset), ..Default::default() } },
        _ => write(path, offset, &vec![random.u8(..3); random.usize(1..40_000)]),
    }
}

/// After a power cut, the disk has all, some or none of the changes since the last sync. The two extremes are tried.
#[test]
fn unsynced_changes_are_never_taken_for_damage() {
    for seed in 0..12 {
        let mut random = Rng::with_seed(seed);
        let (storage, mut store) = begun();
        let files = files_in(storage.path());
        let image = storage.path().join("image");
        for round in 0..4 {
            for _ in 0..25 {
                drop(store.apply(&random_change(&mut random)));
                if random.bool() {
                    drop(fsync(&mut store, ["", PATHS[random.usize(..PATHS.len())]][random.usize(..2)]));
                }
            }
            assert!(Command::new("cp").arg("-a").args([&files, &image]).status().unwrap().success());
            (0..10).for_each(|_| drop(store.apply(&random_change(&mut random))));
            assert!(is_intact(&mut store), "seed {seed}, round {round}");

            if random.bool() {
                fs::remove_dir_all(&files).and_then(|()| fs::rename(&image, &files)).unwrap();
            } else {
                fs::remove_dir_all(&image).unwrap();
            }
            store = Store::load(storage.path()).unwrap();
            assert!(is_intact(&mut store), "seed {seed}, round {round}: {:?}", store.status.lock().problem);
        }
    }
}

#[test]
fn journal_of_an_unknown_format_is_refused_and_kept() {
    let (storage, _) = begun();
    let journal = storage.path().join("manifest/journal");
    let unknown_record = journal_frames::encode(&[1, 99]).unwrap();
    for (bytes, format) in [
        (b"redirector-manifest-3\nanything".to_vec(), "written in format 3"),
        ([b"redirector-manifest-2\n".as_slice(), &unknown_record, &[0; 1024]].concat(), "variant of format 2"),
    ] {
        fs::write(&journal, &bytes).unwrap();
        let Err(error) = Store::load(storage.path()) else { panic!("{format} was opened") };
        assert!(error.to_string().contains(format), "{error}");
        assert_eq!(fs::read(&journal).unwrap(), bytes);
    }
}

#[test]
fn synced_file_that_is_missing_or_shorter_is_damage() {
    let harms: [fn(&Path) -> io::Result<()>; 3] =
        [|file| fs::remove_file(file), |file| fs::write(file, "d"), |file| fs::remove_dir_all(file.parent().unwrap())];
    for harm in harms {
        let (storage, mut store) = begun();
        put(&mut store, "next", b"data");
        store.apply(&FileChange::Rename { from: "next".into(), to: "file".into() }).unwrap();
        fsync(&mut store, "").unwrap();
        harm(&files_in(storage.path()).join("file")).unwrap();

        assert_eq!(store.scan("".as_ref(), 10), None);
        assert_eq!(condition(&store), Condition::Damaged);
        let mut restarted = Store::load(storage.path()).unwrap();
        assert_eq!(condition(&restarted), Condition::Damaged);
        restarted.begin_generation(Token(2), Origin::Forced).unwrap();
        assert!(condition(&restarted) == Condition::Consistent && is_intact(&mut restarted));
    }
}

#[test]
fn flipped_bit_is_neither_read_nor_hidden_by_a_write() {
    let (storage, mut store) = begun();
    let file = Path::new("file");
    let data = vec![7; 3 * BLOCK as usize];
    put(&mut store, "file", &data);
    let plain = File::options().write(true).open(files_in(storage.path()).join(file)).unwrap();
    plain.write_all_at(&[6], BLOCK + 100).unwrap();

    let mut store = Store::load(storage.path()).unwrap();
    assert!(store.read(file, 0, BLOCK).is_ok() && store.read(file, BLOCK, 1).is_err());
    assert!(store.apply(&write("file", BLOCK + 5, b"x")).is_err());
    let request = store.next_repair(None).unwrap();
    store.repair(&request, RepairResponse::Block(vec![6; BLOCK as usize]));
    assert!(store.read(file, BLOCK, 1).is_err());
    store.repair(&request, RepairResponse::Block(vec![7; BLOCK as usize]));
    assert!(store.read(file, 0, u64::MAX).unwrap() == data);
}

#[test]
fn rewritten_journal_keeps_history_and_promises() {
    let (storage, mut store) = begun();
    put(&mut store, "file", b"data");
    while !store.journal.is_long() {
        store.journal.append(&[journal::Record::Withdraw("x".repeat(100_000).into())]).unwrap();
    }
    store.compact().unwrap();
    assert!(!store.journal.is_long());
    fs::write(storage.path().join("manifest/journal"), "cut short while it is open").unwrap();
    put(&mut store, "later", b"data");

    for name in ["file", "later"] {
        fs::write(files_in(storage.path()).join(name), "dada").unwrap();
    }
    let mut restarted = Store::load(storage.path()).unwrap();
    assert_eq!(restarted.history, store.history);
    assert!(["file", "later"].iter().all(|name| restarted.read(name.as_ref(), 0, 4).is_err()));
}

#[test]
fn only_a_diverged_copy_sets_its_files_aside() {
    for (origin, is_kept) in [(Origin::InSync, false), (Origin::Forced, true)] {
        let (_here, mut active) = begun();
        let (there, mut standby) = standby_of(&mut active);
        put(&mut standby, "only here", b"precious");
        put(&mut standby, "both", b"old");
        put(&mut standby, "equal", b"same");
        put(&mut active, "equal", b"same");
        active.begin_generation(Token(2), origin).unwrap();
        put(&mut active, "both", b"new");

        let listing = active.listing(&standby.summary());
        assert_eq!(standby.adopt(&listing).unwrap().len(), 1);
        assert_eq!(condition(&Store::load(there.path()).unwrap()), Condition::Inconsistent);
        assert!(!files_in(there.path()).join("only here").exists());
        assert_eq!(set_aside_in(there.path()).exists(), is_kept);
        assert_eq!(standby.read("equal".as_ref(), 0, 4).unwrap(), b"same");
        if is_kept {
            let place = fs::read_dir(set_aside_in(there.path())).unwrap().next().unwrap().unwrap().path();
            assert_eq!(
                ["only here", "both", "equal"].map(|name| fs::read_to_string(place.join(name)).unwrap()),
                ["precious", "old", "same"]
            );
        }
    }
}

pub(super) fn resync(active: &mut Store, standby: &mut Store) {
    let listing = active.listing(&standby.summary());
    for (index, theirs) in standby.adopt(&listing).unwrap() {
        let path = Path::new(&listing.entries[index as usize].entry.path);
        let item = active.manifest.get(path).unwrap();
        let blocks = 0..item.size().div_ceil(BLOCK);
        let differing: Vec<u64> = blocks.filter(|block| item.checksums.get(*block) != theirs.get(*block)).collect();
        for run in differing.chunk_by(|block, next| block + 1 == *next) {
            active.copy_blocks(path, run).unwrap().iter().for_each(|change| standby.follow(change).unwrap());
        }
    }
    standby.end_resync().unwrap();
}

/// Requests each damaged part once from another copy.
pub(super) fn repair_from(other: &mut Store, damaged: &mut Store) {
    let mut last = None;
    while let Some(request) = damaged.next_repair(last.as_ref()) {
        if let Some(response) = other.offer(&request) {
            damaged.repair(&request, response);
        }
        last = Some(request);
    }
}

/// Returns a new standby.
pub(super) fn standby_of(active: &mut Store) -> (TempDir, Store) {
    let storage = tempfile::tempdir().unwrap();
    let mut standby = Store::load(storage.path()).unwrap();
    resync(active, &mut standby);
    (storage, standby)
}

/// Restarts twice, with a background sync in between.
fn restart(storage: &TempDir) -> Store {
    Store::load(storage.path()).unwrap().settle().unwrap();
    Store::load(storage.path()).unwrap()
}

/// Returns the content of a file that was set aside.
pub(super) fn kept(storage: &TempDir, path: &str) -> Option<String> {
    let mut places = fs::read_dir(set_aside_in(storage.path())).ok()?;
    places.find_map(|place| fs::read_to_string(place.unwrap().path().join(path)).ok())
}

#[test]
fn lost_file_without_checksums_is_only_taken_from_a_copy_with_the_same_syncs() {
    for is_stale in [false, true] {
        let (here, mut active) = begun();
        active.apply(&create("d", EntryKind::Directory)).unwrap();
        put(&mut active, "d/a", b"old");
        let (_there, mut standby) = standby_of(&mut active);
        let position = active.history.position.map(|it| Position { syncs: 1, ..it });
        for store in [&mut active, &mut standby].into_iter().take(if is_stale { 1 } else { 2 }) {
            store.apply(&write("d/a", 0, b"new")).unwrap();
            let flush = store.flush(&[SyncTarget { path: "d/a".into(), is_data_only: true }]).unwrap();
            store.promise(&flush, position).unwrap();
        }
        fs::remove_dir_all(files_in(here.path()).join("d")).unwrap();

        let mut active = restart(&here);
        repair_from(&mut standby, &mut active);
        assert_eq!(active.read("d/a".as_ref(), 0, 3).ok(), (!is_stale).then(|| b"new".to_vec()));
        assert_eq!(condition(&restart(&here)) == Condition::Damaged, is_stale);
    }
}

#[test]
fn bad_block_of_the_only_copy_costs_the_standby_only_that_block() {
    let (here, mut active) = begun();
    let file = Path::new("file");
    put(&mut active, "file", &vec![7; 3 * BLOCK as usize]);
    active.open(file, OFlags::WRONLY).unwrap().write_all_at(&[6], BLOCK).unwrap();
    let (there, mut standby) = standby_of(&mut active);
    active.apply(&write("file", 0, b"later")).unwrap();
    resync(&mut active, &mut standby);

    assert!(!set_aside_in(there.path()).exists());
    for mut store in [standby, restart(&here), restart(&there)] {
        assert_eq!([0, 1, 2].map(|block| store.read(file, block * BLOCK, 1).is_ok()), [true, false, true]);
        assert_eq!(condition(&store), Condition::Consistent);
        assert!(store.status.lock().problem.as_ref().unwrap().contains("files/file"));
    }
    restart(&here).apply(&write("file", BLOCK, &vec![8; BLOCK as usize])).unwrap();
    assert!(is_intact(&mut restart(&here)), "the block was overwritten");
}

#[test]
fn files_of_other_programs_are_set_aside_and_unfinished_writes_are_not() {
    let (_here, mut active) = begun();
    let (there, mut standby) = standby_of(&mut active);
    standby.apply(&create("unfinished", EntryKind::File)).unwrap();
    standby.apply(&write("unfinished", 0, b"data")).unwrap();
    put(&mut active, "taken", b"of the group");

    let files = files_in(there.path());
    let script = "mkdir new; printf added >new/file; printf mine >taken; cp -a unfinished backup";
    assert!(Command::new("sh").args(["-ec", script]).current_dir(&files).status().unwrap().success());
    let has_marks = standby.plain.is_own("unfinished".as_ref()).unwrap();
    resync(&mut active, &mut restart(&there));

    assert_eq!(["new/file", "taken", "backup"].map(|path| kept(&there, path).unwrap()), ["added", "mine", "data"]);
    // tmpfs has no extended attributes for users before Linux 6.6.
    let has_attributes = rustix::fs::setxattr(&files, "user.test", b"", rustix::fs::XattrFlags::empty()).is_ok();
    assert_eq!(has_marks, has_attributes);
    assert_eq!(kept(&there, "unfinished").is_none(), has_attributes);
    assert_eq!(fs::read_dir(files).unwrap().count(), 1);
}

#[test]
fn unverified_content_of_a_recovered_copy_does_not_destroy_the_other_version() {
    let (here, mut active) = begun();
    let (there, mut standby) = standby_of(&mut active);
    for store in [&mut active, &mut standby] {
        for path in ["damaged", "intact"] {
            put(store, path, b"old!");
            store.apply(&write(path, 0, b"good")).unwrap();
            fsync(store, path).unwrap();
        }
    }
    fs::write(files_in(here.path()).join("damaged"), "food").unwrap();

    let mut active = restart(&here);
    active.begin_generation(Token(2), Origin::Recovered).unwrap();
    active.apply(&write("intact", 0, b"next")).unwrap();
    active.settle().unwrap();
    let mut active = restart(&here);
    active.begin_generation(Token(3), Origin::Recovered).unwrap();
    let mut standby = restart(&there);
    resync(&mut active, &mut standby);
    let last_crash = there.path().join("last-crash");
    assert_eq!(fs::read(last_crash.join("damaged")).unwrap(), b"good");
    assert!(!last_crash.join("intact").exists() && !set_aside_in(there.path()).exists());

    fs::remove_dir_all(&last_crash).unwrap();
    active.apply(&write("damaged", 0, b"next")).unwrap();
    resync(&mut active, &mut standby);
    assert!(!last_crash.exists(), "a standby that has been compared keeps nothing more");
}

#[test]
fn longest_path_is_loaded_and_set_aside() {
    let (storage, mut store) = begun();
    let mut path = "top".to_owned();
    while store.apply(&create(&path, EntryKind::Directory)).is_ok() {
        path = format!("{path}/{}", "x".repeat(200));
    }
    assert!(path.len() > PATH_BYTES_MAX);
    path.truncate(path.len() - 199);
    put(&mut store, &path, b"deep");
    let lengthened = store.apply(&FileChange::Rename { from: "top".into(), to: "x".repeat(255).into() });
    assert_eq!(lengthened.unwrap_err().kind(), ErrorKind::InvalidFilename);

    let mut store = restart(&storage);
    assert_eq!(store.read(path.as_ref(), 0, 4).unwrap(), b"deep");
    store.set_files_aside(&[path.into()]).unwrap();
}

#[test]
fn hard_links_and_special_files_stop_nothing() {
    let (storage, mut store) = begun();
    put(&mut store, "file", b"data");
    let script = "cp -al files backup; ln files/file files/twin; mkfifo files/pipe";
    assert!(Command::new("sh").args(["-ec", script]).current_dir(&storage).status().unwrap().success());

    let mut store = restart(&storage);
    let attributes = Attributes { size: Some(0), ..Attributes::default() };
    store.apply(&FileChange::Set { path: "file".into(), attributes }).unwrap();
    assert_eq!(store.read("twin".as_ref(), 0, 4).unwrap(), b"data");
    assert!(is_intact(&mut store) && set_aside_in(storage.path()).exists());
}

#[test]
fn sync_skips_a_file_only_if_nothing_of_it_has_changed() {
    let (storage, mut store) = begun();
    let is_skipped = |store: &mut Store, is_data_only| {
        let flush = store.flush(&[SyncTarget { path: "file".into(), is_data_only }]).unwrap();
        store.promise(&flush, None).unwrap();
        flush.is_empty()
    };
    put(&mut store, "file", b"data");
    put(&mut store, "other", b"data");
    let mut store = restart(&storage);
    let attributes = Attributes { mode: Some(0o600), ..Attributes::default() };
    for change in [
        write("file", 0, b"x"),
        write("file", 0, b"y"),
        FileChange::Set { path: "file".into(), attributes },
        FileChange::Rename { from: "other".into(), to: "file".into() },
    ] {
        assert!(is_skipped(&mut store, false));
        store.apply(&change).unwrap();
        assert!(!is_skipped(&mut store, true) && !is_skipped(&mut store, false), "{change:?}");
    }
}

#[test]
fn without_room_to_set_aside_nothing_is_changed() {
    let (_here, mut active) = begun();
    let (there, mut standby) = begun();
    put(&mut active, "file", b"new");
    put(&mut standby, "file", b"old");
    let mut listing = active.listing(&standby.summary());
    listing.entries.iter_mut().for_each(|listed| listed.data_bytes = 1 << 55);

    assert!(standby.adopt(&listing).unwrap_err().to_string().contains("no room to set aside"));
    assert_eq!(condition(&standby), Condition::Consistent);
    assert_eq!(fs::read(files_in(there.path()).join("file")).unwrap(), b"old");
}

#[test]
fn peer_cannot_write_outside_of_the_directory() {
    let outside = tempfile::tempdir().unwrap();
    let inside = files_in(outside.path());
    let victim = outside.path().join("victim");
    fs::create_dir(&inside).unwrap();
    fs::write(&victim, "intact").unwrap();
    symlink(outside.path(), inside.join("up")).unwrap();
    symlink(&victim, inside.join("link")).unwrap();
    let mut store = Store::load(outside.path()).unwrap();
    for path in ["../victim", "up/victim", victim.to_str().unwrap(), "link"] {
        let attributes = Attributes { mode: Some(0), ..Attributes::default() };
        assert!(store.apply(&create(path, EntryKind::File)).is_err(), "{path}");
        assert!(store.apply(&write(path, 0, &[0])).is_err(), "{path}");
        assert!(store.apply(&FileChange::Set { path: path.into(), attributes }).is_err(), "{path}");
        assert_eq!(store.apply(&FileChange::Remove { path: path.into() }).is_ok(), path == "link");
    }
    assert_eq!(fs::read_to_string(victim).unwrap(), "intact");
}
