use std::fs::{self, File, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::time::Duration;

use redirector_base::file;
use redirector_golden::Golden;
use redirector_policy::state::LogIndex;
use redirector_policy::upgrade::Reach;
use redirector_policy::upgrade::trial::ToGuard;
use redirector_policy::upgrade::turn::{Build, Digest, Verdict};
use redirector_policy::version::{ProtocolVersion, SupportedVersions};

use super::check::check_trust;
use super::store::{FORMAT, Record, Store, Substitute, Trial};

pub(super) fn trial(old: &Digest, new: &Digest) -> Trial {
    Trial {
        turn: LogIndex(7),
        asked_at: LogIndex(9),
        old: old.clone(),
        new: new.clone(),
        changes_layout: true,
        watch: Duration::from_secs(30),
        timeout: Duration::from_secs(60),
        reaches: [("web".to_owned(), Reach::Answered)].into(),
        verdict: Some(Verdict::RolledBack("why".to_owned())),
    }
}

#[test]
fn start_runs_the_winner_until_another_binary_is_installed() {
    let data = tempfile::tempdir().unwrap();
    let store = Store::new(data.path());
    let installed = data.path().join("redirector");
    let install = |content: &str| {
        fs::write(&installed, content).unwrap();
        store.save_binary(&mut File::open(&installed).unwrap()).unwrap()
    };
    let old = install("old");
    let new = install("new");

    // After a rollback, the saved old binary runs in place of the installed one.
    assert_eq!(store.choose(trial(&old, &new), &old, &installed).unwrap(), store.binary(&old));
    store.end_turn().unwrap();
    assert_eq!(store.substitute(&installed).unwrap(), Some(store.binary(&old)));
    assert!(store.read().trial.is_none() && !store.binary(&new).exists());

    // Installing another binary ends the substitution.
    let fixed = install("fixed");
    assert_eq!(store.substitute(&installed).unwrap(), None);
    assert!(store.read() == Record::default() && !store.binary(&old).exists());

    // A winner that is the installed binary needs no substitute.
    assert_eq!(store.choose(trial(&old, &fixed), &fixed, &installed).unwrap(), installed);
    assert_eq!(store.substitute(&installed).unwrap(), None);
}

#[test]
fn named_binary_needs_its_name_and_safe_permissions() {
    let directory = tempfile::tempdir().unwrap();
    let set_mode = |mode| fs::set_permissions(&directory, Permissions::from_mode(mode)).unwrap();
    set_mode(0o755);
    for (name, mode, is_trusted) in [("redirector-2", 0o755, true), ("redirector", 0o775, false), ("sh", 0o755, false)]
    {
        let path = directory.path().join(name);
        let binary = File::create(&path).unwrap();
        binary.set_permissions(Permissions::from_mode(mode)).unwrap();
        assert_eq!(check_trust(&path).is_ok(), is_trusted, "{name}");
    }

    let path = |name| directory.path().join(name);
    symlink("sh", path("redirector-link")).unwrap();
    symlink(".", path("link")).unwrap();
    rustix::fs::mkfifoat(rustix::fs::CWD, path("redirector-fifo"), rustix::fs::Mode::RWXU).unwrap();
    for name in ["redirector-link", "link/redirector-2", "redirector-fifo"] {
        assert!(check_trust(&path(name)).is_err(), "{name}");
    }
    for (mode, is_trusted) in [(0o777, false), (0o1777, true)] {
        set_mode(mode);
        assert_eq!(check_trust(&path("redirector-2")).is_ok(), is_trusted, "directory with mode {mode:o}");
    }
}

#[test]
fn record_of_an_unknown_format_keeps_its_copies() {
    let data = tempfile::tempdir().unwrap();
    let store = Store::new(data.path());
    let copy = store.save_binary(&mut tempfile::tempfile().unwrap()).unwrap();
    let record = data.path().join("upgrade/record");
    fs::write(&record, "2 anything").unwrap();

    assert!(store.end_turn().unwrap_err().to_string().contains("written in format 2"));
    assert!(store.choose(trial(&copy, &copy), &copy, &store.binary(&copy)).is_err());
    assert!(fs::read_to_string(record).unwrap() == "2 anything" && store.binary(&copy).exists());
}

#[test]
fn formats_shared_between_releases_match_their_golden_file() {
    let old = Digest("01".to_owned());
    let new = Digest("02".to_owned());
    let record = Record { trial: Some(trial(&old, &new)), substitute: Some(Substitute { installed: new, copy: old }) };
    let cluster_versions = SupportedVersions::new(1, 2);
    let build = Build { release: "1.2.3".to_owned(), cluster_versions, map_layout: 3, protocol: ProtocolVersion(4) };
    let mut golden = Golden::default();
    golden.line(file::seal(FORMAT, &record).unwrap().trim_end());
    golden.line(serde_json::to_string(&build).unwrap());
    for message in [ToGuard::Keepalive, ToGuard::Keep, ToGuard::GiveUp("why".to_owned())] {
        golden.line(serde_json::to_string(&message).unwrap());
    }
    golden.check("upgrade.txt");
}
