//! The replicated directory, with real mounts on small disks.

use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use lab::testbed::{Disks, GROUP, GroupOptions, GroupSite};
use rustix::fs::{CWD, Mode, OFlags, RenameFlags, XattrFlags, open, renameat_with, setxattr};
use rustix::io::Errno;
use rustix::thread::{Pid, gettid};
use xtask::{setup, step};

use super::{BOTH, heal, run_ok, wait_for_problem, with_site};
use crate::harness::{output_text, wait_until};

/// Operations of `fsx` that the directory supports, with their weights.
const FSX: &str = "flen = 1048576\n[weights]\nclose_open = 2\nread = 10\nwrite = 10\nmapread = 10\nmapwrite = 10\ninvalidate = 1\n\
                   truncate = 2\nfsync = 1\nfdatasync = 1\nsendfile = 1\nposix_fadvise = 1\ncopy_file_range = 1\n";

/// Uses each kind of entry and of change, with common programs.
const SCRIPT: &str = "set -e; mkdir -p a/b/c empty; echo one >a/b/file; ln -s b/file a/link; chmod 640 a/b/file; chown 7:8 a/b/file
    touch -d 2001-02-03 a/b/file; mv a z; cp -a z copy; echo two >z/new; mv z/new z/b/other; rm -r copy/b/c; rmdir empty
    exec 3>gone; rm gone; echo unlinked >&3; printf x >\"$(printf 'not\\377utf8')\"; test \"$(cat z/link)\" = one; sync .";

const PJDFSTEST: &str = "[features]\nutimensat = {}\nutime_now = {}\nrename_ctime = {}\n[settings]\nnaptime = 0.02\n\
                         allow_remount = false\nexpected_failures = []\n\
                         [dummy_auth]\nentries = [['nobody', 'nogroup'], ['daemon', 'daemon']]\n";

/// Parts of the names of the cases that need what the guide lists as not supported.
const SPECIAL_FILES: &[&str] =
    &["mkfifo", "mknod", "fifo", "block", "char", "socket", "socket_error", "fifo_nonblock_wronly"];
const HARD_LINKS: &[&str] = &[
    "link",
    "to_multiply_linked",
    "rename::preserve_metadata",
    "unlink::update_ctime_success",
    "unlink::unchanged_ctime_failed",
];
const ACCESS_TIMES: &[&str] = &["subsecond", "utimensat::follow_symlink", "changes_timestamps", "y2038", "utime_omit"];

pub(super) fn mount(site: &GroupSite, node: &str) -> PathBuf {
    site.path(node, "mount")
}

/// Returns the directory of a node's plain files.
pub(super) fn plain(site: &GroupSite, node: &str) -> PathBuf {
    site.storage(node).join("files")
}

pub(super) fn start(site: &GroupSite, node: &str) -> Result<()> {
    site.supervise(node, &["--directory", &mount(site, node).display().to_string()], &["sleep", "1000"]).map(drop)
}

pub(super) fn shell(directory: &Path, script: &str) -> Result<String> {
    step::read(Command::new("sh").args(["-c", script]).current_dir(directory))
}

/// Compares the plain files of both nodes: content, kind, mode and owner.
pub(super) fn ensure_equal_copies(site: &GroupSite) -> Result<()> {
    let list = "(find . -printf '%p %y %m %U %G %l\\n'; find . -type f -exec sha256sum {} +) | sort | cat -v";
    let [one, other] = [shell(&plain(site, "n1"), list)?, shell(&plain(site, "n2"), list)?];
    ensure!(one == other && one.lines().count() > 2, "the copies differ:\n{one}\n{other}");
    Ok(())
}

fn fails_with<T>(result: io::Result<T>, code: i32) -> bool {
    result.is_err_and(|error| error.raw_os_error() == Some(code))
}

pub(super) fn write_synced(path: &Path, data: &[u8]) -> io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(data)?;
    file.sync_all()
}

/// Tries what the guide lists as not supported. The directory has the file `fsx` and the directory `z`.
fn ensure_unsupported_calls_fail(directory: &Path) -> Result<()> {
    let file = directory.join("fsx");
    ensure!(fails_with(fs::hard_link(&file, directory.join("twin")), libc::EOPNOTSUPP));
    ensure!(shell(directory, "mkfifo pipe").is_err() && shell(directory, "fallocate -l 1 fsx").is_err());
    ensure!(setxattr(&file, "user.a", b"b", XattrFlags::empty()) == Err(Errno::OPNOTSUPP));
    ensure!(open(directory, OFlags::TMPFILE | OFlags::WRONLY, Mode::WUSR).err() == Some(Errno::OPNOTSUPP));
    ensure!(renameat_with(CWD, &file, CWD, directory.join("z"), RenameFlags::EXCHANGE) == Err(Errno::INVAL));
    Ok(())
}

/// An open file that was renamed over has no path any more. It still takes a mode, and its successor keeps its own.
fn ensure_replaced_file_takes_a_mode(directory: &Path) -> Result<()> {
    let path = directory.join("replaced");
    let next = directory.join("successor");
    let replaced = File::create(&path)?;
    File::create(&next)?.set_permissions(Permissions::from_mode(0o640))?;
    fs::rename(&next, &path)?;
    replaced.set_permissions(Permissions::from_mode(0o604))?;
    let [old, new] = [replaced.metadata()?, fs::metadata(&path)?].map(|metadata| metadata.permissions().mode() & 0o777);
    ensure!((old, new) == (0o604, 0o640), "the replaced file has the mode {old:o}, and its successor {new:o}");
    Ok(())
}

/// Returns whether a thread of this process sleeps in `fsync`.
fn is_in_fsync(thread: &Pid) -> bool {
    let call = fs::read_to_string(format!("/proc/self/task/{}/syscall", thread.as_raw_nonzero()));
    call.is_ok_and(|call| call.starts_with(&format!("{} ", libc::SYS_fsync)))
}

/// Lets many `fsync` wait for a frozen standby. Returns whether all of them still wait some time after a lookup has ended.
fn lookup_overtakes_fsyncs(site: &GroupSite) -> Result<bool> {
    /// Longer than the active host's own disk needs, and shorter than its patience with a standby.
    const OBSERVATION: Duration = Duration::from_millis(400);
    let (active, _) = site.wait_until_redundant()?;
    let here = mount(site, &active);
    let standby = GroupSite::other(&active);
    let files = (0..16).map(|number| File::create(here.join(format!("waits-{number}"))));
    let files = files.collect::<io::Result<Vec<File>>>()?;
    site.lab.freeze(standby)?;
    files.iter().try_for_each(|file| file.write_all_at(b"data", 0))?;

    let (sender, receiver) = mpsc::channel();
    thread::scope(|scope| {
        let sync = |file: &File| {
            sender.send(gettid())?;
            anyhow::Ok(file.sync_all()?)
        };
        let syncs: Vec<_> = files.iter().map(|file| scope.spawn(move || sync(file))).collect();
        let threads: Vec<Pid> = receiver.iter().take(files.len()).collect();
        let waited = wait_until("all threads wait", || {
            Ok(threads.iter().all(is_in_fsync) || syncs.iter().any(|sync| sync.is_finished()))
        });
        // The kernel has no cached answer for this name.
        let is_missing = fails_with(fs::metadata(here.join("missing")), libc::ENOENT);
        thread::sleep(OBSERVATION);
        let has_overtaken = is_missing && threads.iter().all(is_in_fsync);
        site.lab.thaw(standby)?;
        waited?;
        syncs.into_iter().try_for_each(|sync| sync.join().expect("no thread panics"))?;
        Ok(has_overtaken)
    })
}

fn ensure_waiting_fsyncs_block_no_lookup(site: &GroupSite) -> Result<()> {
    // After some seconds, the active host goes on without the frozen one. On a busy machine, that may come first.
    for _ in 0..3 {
        if lookup_overtakes_fsyncs(site)? {
            return Ok(());
        }
    }
    bail!("`fsync` does not wait for the standby, or a lookup waits for the `fsync` of other files")
}

fn pjdfstest_fails_only_where_the_guide_says_so(site: &GroupSite, directory: &Path) -> Result<()> {
    let mut suite =
        Command::new(setup::find("pjdfstest").context("pjdfstest is missing: run `cargo xtask setup --for ci`")?);
    suite.arg("-c").arg(site.lab.write_file("pjdfstest.toml", PJDFSTEST)?).arg("-p").arg(directory);
    let report = output_text(&suite.output()?);
    println!("{report}");
    let cases = |result| report.lines().filter_map(move |line| line.strip_suffix(result)).map(str::trim);
    let listed = [SPECIAL_FILES, HARD_LINKS, ACCESS_TIMES].concat();
    let is_listed = |case: &&str| listed.iter().any(|part| format!("::{case}::").contains(&format!("::{part}::")));
    let failed: Vec<&str> = cases(" FAILED").filter(|case| !is_listed(case)).collect();
    ensure!(failed.is_empty() && cases(" ok").count() > 100, "{failed:#?}");
    Ok(())
}

/// Starts a supervisor on n1 with these two directories. It must end, and say why.
fn ensure_start_is_refused(site: &GroupSite, directory: &str, storage: &str, why: &str) -> Result<()> {
    let mut command = site.lab.redirector("n1", &["supervise", "--group", GROUP])?;
    command.arg("--directory").arg(site.path("n1", directory)).arg("--storage").arg(site.path("n1", storage));
    command.args(["--", "sleep", "1000"]);
    let supervisor = site.lab.spawn("n1", storage, command)?;
    wait_until(&format!("the supervisor ends with `{why}`"), || Ok(!supervisor.alive()))?;
    ensure!(supervisor.log_tail().contains(why), "{}", supervisor.log_tail());
    Ok(())
}

fn ensure_unsafe_directories_are_refused(site: &GroupSite) -> Result<()> {
    shell(&site.path("n1", "."), "mkdir used foreign && touch used/precious && chown 7 foreign")?;
    ensure_start_is_refused(site, "used", "empty", "the mount would hide its files")?;
    ensure_start_is_refused(site, "outer/inner", "outer", "lie within each other")?;
    ensure_start_is_refused(site, "unused", "foreign", "belongs to another user")
}

#[test]
fn exerciser_passes_and_both_copies_are_equal() -> Result<()> {
    // No step expects a failover, so a stall of the machine must not end the lease.
    with_site("fsx", GroupOptions { lease: Some("3s"), ..GroupOptions::default() }, |site| {
        ensure_unsafe_directories_are_refused(site)?;
        let (active, _) = heal(site, |node| start(site, node))?;
        let here = mount(site, &active);
        let there = mount(site, GroupSite::other(&active));
        let mut fsx = Command::new(setup::find("fsx").context("fsx is missing: run `cargo xtask setup --for ci`")?);
        fsx.args(["-N", "3000", "-S", "1", "-f"]).arg(site.lab.write_file("fsx.toml", FSX)?);
        step::read(fsx.arg("-P").arg(site.lab.directory()).arg(here.join("fsx")))?;
        pjdfstest_fails_only_where_the_guide_says_so(site, &here)?;
        shell(&here, SCRIPT)?;
        ensure_replaced_file_takes_a_mode(&here)?;
        ensure_equal_copies(site)?;
        ensure!(shell(&there, "stat -c %y z/b/file; cat z/link")?.starts_with("2001-02-03"), "the standby cannot read");

        ensure_unsupported_calls_fail(&here)?;
        ensure!(
            fails_with(fs::write(there.join("new"), "x"), libc::EROFS)
                && fails_with(fs::remove_file(there.join("fsx")), libc::EROFS)
        );
        let mut open = File::create(here.join("open"))?;
        open.write_all(b"not synced")?;
        run_ok(site, &active, &["move", GROUP])?;
        ensure!(fails_with(open.write_all(b"late"), libc::EROFS), "a write without the lease");
        ensure!(fs::read(there.join("open"))? == b"not synced", "the switchover has lost a write");
        site.wait_until_redundant()?;
        ensure_equal_copies(site)?;

        ensure_waiting_fsyncs_block_no_lookup(site)?;
        site.wait_until_redundant()?;
        ensure_equal_copies(site)
    })
}

mod long {
    use super::*;

    #[test]
    fn returning_host_copies_what_differs_and_full_disks_lose_nothing() -> Result<()> {
        with_site("resync", GroupOptions { disks: Disks::Small, ..GroupOptions::default() }, |site| {
            // An empty host would wait for the other one.
            fs::create_dir_all(plain(site, "n1"))?;
            write_synced(&plain(site, "n1").join("old"), b"old")?;
            start(site, "n1")?;
            let token = site.wait_until_active("n1", 0)?;
            let here = mount(site, "n1");
            write_synced(&here.join("large"), &(0..8 << 20).map(|at: u32| (at % 251) as u8).collect::<Vec<_>>())?;

            fs::create_dir_all(plain(site, "n2"))?;
            fs::write(plain(site, "n2").join("precious"), "of another application")?;
            start(site, "n2")?;
            wait_for_problem(site, "n1", &["group-degraded: app", "n2 has set aside"])?;
            site.wait_until_redundant()?;
            let kept = shell(&site.storage("n2"), "cat set-aside/*/precious && rm -r set-aside/*")?;
            ensure!(kept == "of another application", "{kept:?} was set aside");

            site.supervisor("n2")?.kill()?;
            File::options().write(true).open(here.join("large"))?.write_all_at(b"changed", 5 << 20)?;
            fs::rename(here.join("old"), here.join("new"))?;
            heal(site, |node| start(site, node))?;
            let copied = site.group("n1")?.1[1].copied_bytes;
            ensure!(copied == Some((16 << 10) + 3), "{copied:?} bytes were copied");
            ensure_equal_copies(site)?;

            site.lab.fill("n2")?;
            write_synced(&here.join("while the standby is full"), &[1; 1 << 20])?;
            wait_for_problem(site, "n1", &["group-degraded: app", "on n2, the disk of", "is full"])?;
            ensure!(site.group("n1")?.1[1].role != "standby", "a standby without space could be promoted");
            heal(site, |node| start(site, node))?;
            ensure_equal_copies(site)?;

            site.lab.fill("n1")?;
            ensure!(fails_with(write_synced(&here.join("too much"), &[2; 4 << 20]), libc::ENOSPC));
            wait_for_problem(site, "n2", &["group-degraded: app", "on n1, the disk of", "is full"])?;
            ensure!(heal(site, |node| start(site, node))? == ("n1".to_owned(), token));
            File::open(&here)?.sync_all()?;
            ensure_equal_copies(site)?;

            // The files and their claim to be in sync outlive a power cut of both hosts.
            site.lab.cut_all_power()?;
            site.lab.heal()?;
            BOTH.iter().try_for_each(|node| start(site, node))?;
            site.wait_for("n1", token, |instance| instance.role == "active")?;
            let (active, _) = site.wait_until_redundant()?;
            ensure!(fs::read(mount(site, &active).join("new"))? == b"old");
            Ok(())
        })
    }
}
