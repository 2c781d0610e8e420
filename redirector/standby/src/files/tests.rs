use std::collections::BTreeMap;
use std::os::unix::fs::symlink;
use std::sync::mpsc;
use std::time::Duration;
use std::{fs, thread};

use redirector_base::clock::Time;
use redirector_base::node::NodeId;
use tokio::runtime::Builder;

use super::tree::ROOT;
use super::*;
use crate::lease::{CopyId, Token};
use crate::stream::source::Link;

fn place(name: &str) -> Place {
    (ROOT, name.into())
}

/// Returns kind and content of each entry.
fn contents(directory: &Path) -> BTreeMap<OsString, (EntryKind, Option<Vec<u8>>)> {
    let entries = Storage::open(directory).unwrap().list().unwrap().into_iter();
    entries.map(|it| (it.path.clone(), (it.kind, fs::read(directory.join(it.path)).ok()))).collect()
}

/// The application writes, truncates, renames and removes after each comparison, while its answer is on its way.
#[test]
fn resync_under_changes_gives_equal_copies() {
    let runtime = Builder::new_current_thread().build().unwrap();
    let [here, there] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    for number in 0..8u8 {
        fs::write(here.path().join(number.to_string()), vec![number + 1; 300_000]).unwrap();
        fs::write(there.path().join((number + 4).to_string()), vec![number + 5; 100_000 * usize::from(number)])
            .unwrap();
    }
    fs::create_dir_all(there.path().join("0/deep")).unwrap();
    symlink("0", there.path().join("1")).unwrap();
    let (writer, source) =
        (Arc::<Writer>::default(), Source::new(Token(1), Time::now() + Duration::from_secs(3600), []));
    writer.replace(Some(source.clone()));
    let active = Files::open(here.path(), writer, runtime.handle().clone()).unwrap();
    let standby = Files::open(there.path(), Arc::default(), runtime.handle().clone()).unwrap();
    let (link, mut queue, unchecked) = active.begin_resync(|| Link::open(&source, NodeId(2), CopyId(2))).unwrap();
    let ((differences, answers), mut round) = (mpsc::channel(), 0u8);
    thread::scope(|scope| {
        let (active, link) = (&active, &link);
        scope.spawn(move || {
            active.resync(link, &unchecked, &answers).unwrap();
            link.send(&Operation::SyncAll).unwrap();
        });
        loop {
            let operation = queue.blocking_recv().unwrap().1.decode().unwrap();
            if matches!(operation, Operation::SyncAll) {
                return;
            }
            let Some(blocks) = standby.follow(Epoch::default(), &operation).unwrap() else { continue };
            let name = round.to_string();
            let number = active.look_up(place(&name)).unwrap().number;
            let (handle, _) = active.open_file(number, true).unwrap();
            active.write(number, handle, 65_000 * u64::from(round), &[0xee; 2_000]).unwrap();
            match round % 3 {
                0 => active.rename(&place(&name), place(&format!("moved-{name}"))).unwrap(),
                1 => drop(active.set(number, Attributes { size: Some(70_000), ..Attributes::default() }).unwrap()),
                _ => active.remove(&place(&name)).unwrap(),
            }
            round += 1;
            differences.send(blocks).unwrap();
        }
    });
    assert!(round >= 6, "{round} comparisons");
    assert!(contents(here.path()) == contents(there.path()));
}

#[test]
fn peer_cannot_write_outside_of_the_directory() {
    let outside = tempfile::tempdir().unwrap();
    let (inside, victim) = (outside.path().join("files"), outside.path().join("victim"));
    fs::create_dir(&inside).unwrap();
    fs::write(&victim, "intact").unwrap();
    symlink(outside.path(), inside.join("up")).unwrap();
    symlink(&victim, inside.join("link")).unwrap();
    let storage = Storage::open(&inside).unwrap();
    for path in ["../victim".into(), "up/victim".into(), victim.clone().into_os_string(), "link".into()] {
        let attributes = Attributes { mode: Some(0), ..Attributes::default() };
        assert!(
            storage.apply(&FileChange::Write { path: path.clone(), offset: 0, data: vec![0] }).is_err(),
            "{path:?}"
        );
        assert!(storage.apply(&FileChange::Set { path: path.clone(), attributes }).is_err(), "{path:?}");
        assert_eq!(storage.apply(&FileChange::Remove { path: path.clone() }).is_ok(), path == "link");
    }
    assert_eq!(fs::read_to_string(victim).unwrap(), "intact");
}
