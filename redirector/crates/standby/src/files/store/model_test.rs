//! Two copies under random changes, power cuts and flipped bits. A plain directory is the model.
//!
//! A power cut leaves each host with all or none of its unsynced changes. Bits flip in the journals, and in files without
//! such changes: elsewhere, damage looks like an unfinished write.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::net::Ipv4Addr;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use fastrand::Rng;
use redirector_policy::lease::{
    Condition, Copies, CopyId, GroupRecord, Host, Origin, Position, Token, View, describe_choices, recoverable,
};
use redirector_types::node::NodeId;

use super::checksums::BLOCK;
use super::tests::{PATHS, begun, random_change, standby_of};
use super::{Store, files_in, set_aside_in};
use crate::files::entry::EntryKind;
use crate::stream::operation::FileChange;

fn apply_to_model(model: &Path, change: &FileChange) -> io::Result<()> {
    let open = |path| File::options().write(true).open(model.join(path));
    match change {
        FileChange::Create(entry) if entry.kind == EntryKind::Directory => fs::create_dir(model.join(&entry.path)),
        FileChange::Create(entry) => File::create_new(model.join(&entry.path)).map(drop),
        FileChange::Write { path, offset, data, .. } => open(path)?.write_all_at(data, *offset),
        FileChange::Set { path, attributes } => open(path)?.set_len(attributes.size.unwrap()),
        FileChange::Remove { path } => fs::remove_file(model.join(path)).or_else(|_| fs::remove_dir(model.join(path))),
        FileChange::Rename { from, to } => fs::rename(model.join(from), model.join(to)),
    }
}

fn touches(change: &FileChange, file: &str) -> bool {
    let is_below = |top| Path::new(file).starts_with(top);
    match change {
        FileChange::Create(entry) => is_below(&entry.path),
        FileChange::Write { path, .. } | FileChange::Set { path, .. } | FileChange::Remove { path } => is_below(path),
        FileChange::Rename { from, to } => is_below(from) || is_below(to),
    }
}

fn replace_directory(from: &Path, to: &Path) {
    drop(fs::remove_dir_all(to));
    assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

fn have_same_files(one: &Path, other: &Path, paths: &[&str]) -> bool {
    paths.iter().all(|path| fs::read(one.join(path)).ok() == fs::read(other.join(path)).ok())
}

/// Flips a bit of a file that has data. Half of the time it is near the end, where a journal has its last position.
fn flip_bit(path: &Path, random: &mut Rng) {
    let bytes = fs::read(path).unwrap_or_default();
    let written: Vec<usize> = (0..bytes.len()).rev().filter(|at| bytes[*at] != 0).collect();
    let count = if random.bool() { written.len() } else { written.len().min(30) };
    let Some(&at) = random.choice(&written[..count]) else { return };
    File::options()
        .write(true)
        .open(path)
        .unwrap()
        .write_all_at(&[bytes[at] ^ 1 << random.u8(..8)], at as u64)
        .unwrap();
}

fn scrub(store: &mut Store) {
    PATHS.iter().for_each(|path| drop(store.read(path.as_ref(), 0, u64::MAX)));
}

struct Group {
    /// The first one is active.
    hosts: [Store; 2],
    /// How many of them are in sync.
    in_sync: usize,
    floor: Position,
    model: PathBuf,
    random: Rng,
}

impl Group {
    fn position(&self) -> Position {
        self.hosts[0].history.position.unwrap()
    }

    fn write_and_sync(&mut self) {
        for _ in 0..15 {
            let change = random_change(&mut self.random);
            let expected = apply_to_model(&self.model, &change).is_ok();
            for host in &mut self.hosts[..self.in_sync] {
                assert_eq!(host.apply(&change).is_ok(), expected, "{change:?}");
            }
        }
        let position = Position { syncs: self.position().syncs + 1, ..self.position() };
        for host in &mut self.hosts[..self.in_sync] {
            host.promise(&host.flush_all().unwrap(), Some(position)).unwrap();
        }
    }

    /// Cuts the power during some changes. Returns the paths that they have not touched.
    fn cut_power(&mut self) -> Vec<&'static str> {
        let mut changes: Vec<_> = (0..self.random.usize(..6)).map(|_| random_change(&mut self.random)).collect();
        for host in &mut self.hosts[..self.in_sync] {
            let image = host.storage.join("image");
            replace_directory(host.plain.path(), &image);
            changes.retain(|change| host.apply(change).is_ok());
            if self.random.bool() {
                replace_directory(&image, host.plain.path());
                // The files have other inodes now.
                host.plain = super::Plain::open(host.plain.path()).unwrap();
                host.plain
                    .list("".as_ref())
                    .entries
                    .iter()
                    .for_each(|entry| host.plain.mark_as_own(entry.path.as_ref()));
            }
        }
        PATHS.into_iter().filter(|path| !changes.iter().any(|change| touches(change, path))).collect()
    }

    fn damage_and_boot(&mut self, untouched: &[&str]) {
        let victim = self.random.usize(..2);
        let storage = &self.hosts[victim].storage;
        let is_only_copy = victim == 0 && self.in_sync == 1;
        match self.random.choice(untouched).filter(|_| !is_only_copy && self.random.bool()) {
            Some(path) => flip_bit(&files_in(storage).join(path), &mut self.random),
            None => flip_bit(&storage.join("manifest/journal"), &mut self.random),
        }
        for host in &mut self.hosts {
            *host = Store::load(&host.storage).unwrap();
        }
    }

    /// Returns the host that is promoted: by the rules, or else by the advice of `status`.
    fn choose(&mut self) -> (usize, Origin) {
        let in_sync = NodeId::up_to(self.in_sync as u8).map(|node| (node, CopyId(1))).collect();
        let record =
            GroupRecord { token: self.floor.token, in_sync, floor: Some(self.floor), ..GroupRecord::default() };
        let address = Ipv4Addr::LOCALHOST.into();
        let host = |node: NodeId| {
            (node, Host { name: format!("n{}", node.0), address, is_last_resort: false, is_draining: false })
        };
        let hosts = NodeId::up_to(2).map(host).collect();
        let view = View { record, lease: Duration::ZERO, port: 0, voters: BTreeMap::new(), hosts };
        let copies: Copies =
            NodeId::up_to(2).zip(self.hosts.iter().map(|host| (CopyId(2), host.status.lock().files))).collect();
        if let Ok(nodes) = recoverable(&view, &copies) {
            return (usize::from(self.random.choice(nodes).unwrap().0) - 1, Origin::Recovered);
        }

        let advice = describe_choices("app", &view, &copies, None);
        assert!(self.in_sync == 1 && copies[&NodeId(1)].1.condition == Condition::Damaged, "no need to ask: {advice}");
        let prefers_stale =
            ["n2 has the newest", "n2 --force` loses no synced"].iter().any(|words| advice.contains(words));
        (usize::from(prefers_stale), Origin::Forced)
    }

    fn resync(&mut self) {
        let [active, standby] = &mut self.hosts;
        scrub(active);
        while let Some((path, block)) = active.bad_block() {
            assert!(active.repair(&path, block, &standby.read(&path, block * BLOCK, BLOCK).unwrap()).unwrap());
        }
        scrub(standby);
        let listing = active.listing(&standby.summary());
        for (index, theirs) in standby.adopt(&listing).unwrap() {
            let entry = &listing.entries[index as usize].entry;
            let path = Path::new(&entry.path);
            for block in 0..entry.attributes.size.unwrap().div_ceil(BLOCK) {
                if active.manifest.get(path).unwrap().checksums.get(block) != theirs.get(block) {
                    let data = active.read(path, block * BLOCK, BLOCK).unwrap();
                    standby.write(path, block * BLOCK, &data, entry.attributes.modified.unwrap()).unwrap();
                }
            }
        }
        standby.end_resync().unwrap();
    }

    fn run_round(&mut self) {
        self.in_sync = 2;
        self.floor = Position { syncs: 0, ..self.position() };
        self.write_and_sync();
        if self.random.bool() {
            self.in_sync = 1;
            self.floor = self.position();
            self.write_and_sync();
        }
        let untouched = self.cut_power();
        self.damage_and_boot(&untouched);

        let (chosen, origin) = self.choose();
        self.hosts.swap(0, chosen);
        self.hosts[0].begin_generation(Token(self.floor.token.0 + 1), origin).unwrap();
        self.resync();
        let [active, standby] = &self.hosts;
        assert!(have_same_files(active.plain.path(), &self.model, &untouched), "an acknowledged write is lost");
        assert!(have_same_files(active.plain.path(), standby.plain.path(), &PATHS), "the copies differ");
        assert!(self.hosts.iter().all(|host| host.status.lock().files.condition == Condition::Consistent));
        let has_set_aside = fs::remove_dir_all(set_aside_in(&standby.storage)).is_ok();
        assert!(origin == Origin::Forced || !has_set_aside, "an operator must clean up");
        replace_directory(active.plain.path(), &self.model);
    }
}

#[test]
fn acknowledged_writes_survive_power_cuts_and_flipped_bits() {
    for seed in 0..20 {
        println!("seed {seed}");
        let model = tempfile::tempdir().unwrap();
        let (_here, mut active) = begun();
        let (_there, standby) = standby_of(&mut active);
        let floor = active.history.position.unwrap();
        let mut group = Group {
            hosts: [active, standby],
            in_sync: 2,
            floor,
            model: model.path().into(),
            random: Rng::with_seed(seed),
        };
        (0..5).for_each(|_| group.run_round());
    }
}
