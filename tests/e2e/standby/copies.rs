//! An emptier, damaged or inconsistent copy never overwrites a better one.
//!
//! Each step begins and ends with a redundant group, so that several steps share a lab.

use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{GROUP, GroupOptions, GroupSite};
use xtask::step;

use super::files::{ensure_equal_copies, mount, plain, shell, start, write_synced};
use super::{BOTH, heal, nft, run, run_ok, stop, wait_for_problem, with_site};
use crate::harness::{ensure_for, output_text, wait_at_most, wait_until};

/// Time limit for the scrub, which starts late and reads slowly.
const SCRUB_TIMEOUT: Duration = Duration::from_secs(90);

/// Returns data in which no block is zero, and no two blocks are equal.
fn pattern(bytes: u32) -> Vec<u8> {
    (0..bytes / 4).flat_map(|word| (word + 1).to_le_bytes()).collect()
}

/// Writes and syncs files that contain their numbers.
fn write_numbered(directory: &Path, numbers: Range<u32>) -> Result<()> {
    for number in numbers {
        write_synced(&directory.join(format!("file-{number}")), number.to_string().as_bytes())?;
    }
    Ok(File::open(directory)?.sync_all()?)
}

/// Counts the intact files of [`write_numbered`].
fn count_numbered(directory: &Path, numbers: Range<u32>) -> usize {
    numbers.filter(|number| has(&directory.join(format!("file-{number}")), number.to_string().as_bytes())).count()
}

fn has(file: &Path, data: &[u8]) -> bool {
    fs::read(file).is_ok_and(|found| found == data)
}

/// Checks that the application sees these files, and that both hosts store them.
fn ensure_numbered(site: &GroupSite, active: &str, numbers: Range<u32>) -> Result<()> {
    for directory in [mount(site, active), plain(site, "n1"), plain(site, "n2")] {
        let count = count_numbered(&directory, numbers.clone());
        ensure!(count == numbers.len(), "{} has {count} of {} files", directory.display(), numbers.len());
    }
    Ok(())
}

/// Returns the directories that a node has set aside.
pub(super) fn set_aside(site: &GroupSite, node: &str) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(site.storage(node).join("set-aside"));
    entries.with_context(|| format!("{node} has set nothing aside"))?.map(|entry| Ok(entry?.path())).collect()
}

pub(super) fn status(site: &GroupSite, node: &str) -> Result<String> {
    let text = output_text(&run(site, node, &["status", "-o", "wide"])?);
    Ok(text.split_whitespace().collect::<Vec<_>>().join(" "))
}

/// Waits until a node's own instance has a role, and returns the token.
pub(super) fn wait_for_role(site: &GroupSite, node: &str, role: &str) -> Result<u64> {
    site.wait_for(node, 0, |instance| instance.node == node && instance.role == role)
}

fn emptied_active_host_is_repaired(site: &GroupSite) -> Result<()> {
    let (active, _) = site.wait_until_redundant()?;
    write_numbered(&mount(site, &active), 0..20)?;
    let standby = GroupSite::other(&active);
    shell(&plain(site, &active), "rm file-*")?;
    // A standby that connects again must not take over the loss.
    stop(site, standby)?;
    start(site, standby)?;

    wait_until("the files are back", || Ok(count_numbered(&plain(site, &active), 0..20) == 20))?;
    let (active, _) = site.wait_until_redundant()?;
    ensure_numbered(site, &active, 0..20)
}

/// Flips one bit of a plain file, as a disk would: its size and its time stay.
pub(super) fn flip_bit(path: &Path, offset: u64) -> Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    let modified = file.metadata()?.modified()?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset)?;
    file.write_all_at(&[byte[0] ^ 1], offset)?;
    file.set_modified(modified)?;
    Ok(file.sync_all()?)
}

fn count_repairs(site: &GroupSite) -> Result<usize> {
    Ok((site.output("n1")? + &site.output("n2")?).matches("repaired").count())
}

/// Waits until a further repair is logged, and both hosts store the data.
fn wait_for_repair(site: &GroupSite, repairs: usize, name: &str, data: &[u8]) -> Result<()> {
    wait_at_most(SCRUB_TIMEOUT, "the block is repaired, with an event", || {
        Ok(count_repairs(site)? > repairs && BOTH.iter().all(|node| has(&plain(site, node).join(name), data)))
    })
}

fn good_block_wins_after_a_switchover(site: &GroupSite) -> Result<()> {
    let data = pattern(1 << 20);
    let repairs = count_repairs(site)?;
    write_synced(&mount(site, &site.wait_until_redundant()?.0).join("read"), &data)?;
    let (active, _) = site.wait_until_redundant()?;
    let standby = GroupSite::other(&active);
    flip_bit(&plain(site, standby).join("read"), 300_000)?;

    run_ok(site, &active, &["move", GROUP])?;
    ensure!(fs::read(mount(site, standby).join("read"))? == data, "the application has read the damaged block");
    wait_for_repair(site, repairs, "read", &data)
}

fn each_host_takes_the_file_that_the_other_has_kept(site: &GroupSite) -> Result<()> {
    site.wait_until_redundant()?;
    site.lab.cut_all_power()?;
    site.lab.heal()?;
    fs::remove_file(plain(site, "n1").join("file-1"))?;
    fs::write(plain(site, "n2").join("file-2"), "")?;
    let (active, _) = heal(site, |node| start(site, node))?;
    ensure_numbered(site, &active, 0..20)
}

fn bad_block_and_immutable_file_stop_no_other_file(site: &GroupSite) -> Result<()> {
    let (active, _) = site.wait_until_redundant()?;
    let standby = GroupSite::other(&active);
    stop(site, standby)?;
    write_synced(&mount(site, &active).join("bad"), &pattern(1 << 20))?;
    flip_bit(&plain(site, &active).join("bad"), 300_000)?;
    start(site, standby)?;
    wait_for_role(site, standby, "standby")?;
    wait_for_problem(site, &active, &["files/bad does not match"])?;

    shell(&plain(site, standby), "chattr +i read")?;
    write_synced(&mount(site, &active).join("read"), b"changed")?;
    wait_for_problem(site, &active, &["files/read cannot be stored"])?;
    wait_for_role(site, standby, "inconsistent")?;
    write_numbered(&mount(site, &active), 20..25)?;
    wait_until("the other files are replicated", || Ok(ensure_numbered(site, &active, 0..25).is_ok()))
}

fn changes_on_stopped_hosts_destroy_nothing(site: &GroupSite) -> Result<()> {
    let data = pattern(1 << 20);
    let (active, _) = site.wait_until_redundant()?;
    let path = mount(site, &active).join("overwritten");
    write_synced(&path, &vec![1; data.len()])?;
    let file = File::options().write(true).open(&path)?;
    file.write_all_at(&data, 0)?;
    file.sync_all()?;
    drop(file);

    // The host that stops last is the only one in sync, so its copy is promoted.
    for node in [GroupSite::other(&active), &active] {
        stop(site, node)?;
    }
    flip_bit(&plain(site, &active).join("overwritten"), 300_000)?;
    fs::write(plain(site, GroupSite::other(&active)).join("added"), "by an operator")?;
    heal(site, |node| start(site, node))?;

    wait_at_most(SCRUB_TIMEOUT, "both hosts have the good block", || {
        Ok(BOTH.iter().all(|node| has(&plain(site, node).join("overwritten"), &data)))
    })?;
    let kept = set_aside(site, GroupSite::other(&active))?;
    ensure!(kept.iter().any(|directory| has(&directory.join("added"), b"by an operator")), "not in {kept:?}");
    Ok(())
}

#[test]
fn damaged_copy_is_repaired_from_the_good_one() -> Result<()> {
    with_site("damaged", GroupOptions::default(), |site| {
        heal(site, |node| start(site, node))?;
        emptied_active_host_is_repaired(site).context("removed plain files")?;
        good_block_wins_after_a_switchover(site).context("a flipped bit")?;
        each_host_takes_the_file_that_the_other_has_kept(site).context("a loss on each host")?;
        changes_on_stopped_hosts_destroy_nothing(site).context("stopped hosts")?;
        bad_block_and_immutable_file_stop_no_other_file(site).context("single files")
    })
}

mod long {
    use super::*;

    /// How long a test watches for a promotion that must not happen: several leases, and the start of a voter.
    const WATCH: Duration = Duration::from_secs(4);

    /// The UDP port from which the active host replicates.
    const GROUP_PORT: u16 = 4203;

    fn ensure_no_promotion(site: &GroupSite, by: &str, token: u64) -> Result<()> {
        ensure_for(WATCH, || {
            let (seen, instances) = site.group(by)?;
            ensure!(seen <= token, "an instance was promoted after token {token}: {instances:?}");
            Ok(())
        })
    }

    fn first_start_serves_the_existing_data(site: &GroupSite) -> Result<()> {
        let precious = mount(site, "n1").join("precious");
        fs::create_dir_all(mount(site, "n1"))?;
        fs::write(&precious, "the only copy")?;
        BOTH.iter().try_for_each(|node| start(site, node))?;
        wait_until("the supervisor of n1 has refused", || Ok(!site.supervisor("n1")?.alive()))?;
        let refusal = site.output("n1")?;
        let files = plain(site, "n1");
        ensure!(refusal.contains("move") && refusal.contains(&files.display().to_string()), "{refusal}");

        wait_until("the empty host has reported", || Ok(site.group("n2")?.1[1].role != "absent"))?;
        ensure_no_promotion(site, "n2", 0)?;
        let mut messages = status(site, "n2")?;

        fs::create_dir_all(&files)?;
        step::run(Command::new("mv").arg(&precious).arg(&files))?;
        let (active, _) = heal(site, |node| start(site, node))?;
        ensure!(has(&mount(site, &active).join("precious"), b"the only copy"), "{active} does not serve the data");
        ensure_equal_copies(site)?;

        messages.extend([status(site, "n1")?, site.output("n1")?, site.output("n2")?]);
        let advice =
            ["empty it", "empty the", "empty /", "delete", "remove "].into_iter().find(|it| messages.contains(it));
        ensure!(advice.is_none(), "a message says {advice:?}: {messages}");
        Ok(())
    }

    /// Writes a file without the standby, and cuts the power of the active host during the resync. Returns that host.
    fn interrupt_resync(site: &GroupSite, name: &str, data: &[u8]) -> Result<String> {
        let (active, _) = site.wait_until_redundant()?;
        let standby = GroupSite::other(&active);
        stop(site, standby)?;
        write_synced(&mount(site, &active).join(name), data)?;
        File::open(mount(site, &active))?.sync_all()?;

        // The resync stalls at a quarter, however fast or slow this machine is.
        let quota = format!(
            "add table inet stall; add chain inet stall in {{ type filter hook input priority 0; }}; \
         add rule inet stall in udp sport {GROUP_PORT} quota over {} bytes counter drop",
            data.len() / 4
        );
        nft(site, standby, &quota)?;
        start(site, standby)?;
        wait_until("the resync stalls", || Ok(!nft(site, standby, "list table inet stall")?.contains("packets 0 ")))?;
        site.lab.cut_power(&active)?;
        nft(site, standby, "delete table inet stall")?;
        Ok(active)
    }

    fn inconsistent_copy_refuses_force_and_waits_for_the_good_one(site: &GroupSite) -> Result<()> {
        let data = pattern(8 << 20);
        let torn = GroupSite::other(&interrupt_resync(site, "first", &data)?);
        wait_for_role(site, torn, "inconsistent")?;
        // The mark outlives a power cut.
        site.lab.cut_power(torn)?;
        site.lab.boot(torn)?;
        start(site, torn)?;
        wait_for_role(site, torn, "inconsistent")?;

        let refusal = run(site, torn, &["move", GROUP, torn, "--force"])?;
        ensure!(
            !refusal.status.success() && output_text(&refusal).contains("inconsistent"),
            "{}",
            output_text(&refusal)
        );
        let (active, _) = heal(site, |node| start(site, node))?;
        ensure!(has(&mount(site, &active).join("first"), &data), "the file is damaged");
        ensure_equal_copies(site)
    }

    fn accepted_damage_sets_the_good_copy_aside(site: &GroupSite) -> Result<()> {
        let data = pattern(8 << 20);
        let good = interrupt_resync(site, "second", &data)?;
        let torn = GroupSite::other(&good);
        wait_for_role(site, torn, "inconsistent")?;
        run_ok(site, torn, &["move", GROUP, torn, "--force", "--accept-damage"])?;

        site.lab.heal()?;
        start(site, &good)?;
        wait_for_role(site, &good, "standby")?;
        let kept = set_aside(site, &good)?;
        ensure!(kept.iter().any(|directory| has(&directory.join("second"), &data)), "the good file is not in {kept:?}");
        ensure_equal_copies(site)
    }

    #[test]
    fn empty_or_inconsistent_copy_is_not_promoted() -> Result<()> {
        with_site("torn", GroupOptions::default(), |site| {
            first_start_serves_the_existing_data(site).context("the first start")?;
            inconsistent_copy_refuses_force_and_waits_for_the_good_one(site).context("plain --force")?;
            accepted_damage_sets_the_good_copy_aside(site).context("--accept-damage")
        })
    }

    /// What both hosts have done so far. The kernel counts it, so the test need not trust the product.
    struct Work {
        read_bytes: u64,
        replicated_bytes: u64,
    }

    impl Work {
        fn start_counting(site: &GroupSite) -> Result<()> {
            let counter = format!(
                "add table inet work; add chain inet work in {{ type filter hook input priority 0; }}; \
             add rule inet work in udp sport {GROUP_PORT} counter"
            );
            BOTH.iter().try_for_each(|node| nft(site, node, &counter).map(drop))
        }

        fn of(site: &GroupSite) -> Result<Self> {
            let mut work = Self { read_bytes: 0, replicated_bytes: 0 };
            for node in BOTH {
                let io = fs::read_to_string(format!("/proc/{}/io", site.supervisor(node)?.pid))?;
                work.read_bytes += number_after(&io, "rchar:")?;
                work.replicated_bytes += number_after(&nft(site, node, "list table inet work")?, "bytes")?;
            }
            Ok(work)
        }
    }

    fn number_after(text: &str, word: &str) -> Result<u64> {
        let number = text.split_whitespace().skip_while(|other| *other != word).nth(1);
        Ok(number.with_context(|| format!("no {word} in {text}"))?.parse()?)
    }

    /// Waits for the standby, and checks that its resync has cost no more than a small change.
    fn ensure_cheap_resync(site: &GroupSite, before: &Work) -> Result<()> {
        site.wait_until_redundant()?;
        let after = Work::of(site)?;
        let read = after.read_bytes - before.read_bytes;
        let replicated = after.replicated_bytes - before.replicated_bytes;
        println!("{read} bytes were read, and {replicated} replicated");
        // This includes the scrub, but is far below the sparse file.
        ensure!(read < 64 << 20, "the supervisors have read {read} bytes");
        // The names of the files alone are twice as much.
        ensure!(replicated < 250_000, "the active host has sent {replicated} bytes");
        Ok(())
    }

    #[test]
    fn work_of_a_resync_follows_what_has_changed() -> Result<()> {
        with_site("cheap", GroupOptions::default(), |site| {
            let files = plain(site, "n1");
            fs::create_dir_all(&files)?;
            (0..2_000).try_for_each(|number| fs::write(files.join(format!("{number:0250}")), pattern(1 << 10)))?;
            File::create(files.join("sparse"))?.set_len(8 << 30)?;
            let (active, _) = heal(site, |node| start(site, node))?;
            Work::start_counting(site)?;

            let before = Work::of(site)?;
            run_ok(site, &active, &["move", GROUP])?;
            ensure_cheap_resync(site, &before).context("a switchover")?;

            let (active, _) = site.wait_until_redundant()?;
            let before = Work::of(site)?;
            let standby = GroupSite::other(&active);
            site.supervisor(standby)?.signal(libc::SIGSTOP);
            // The sync returns when the cluster has committed that the standby is stale.
            let sparse = File::options().write(true).open(mount(site, &active).join("sparse"))?;
            sparse.write_all_at(b"changed", 5 << 30)?;
            sparse.sync_all()?;
            site.wait_for(&active, 0, |instance| instance.node == standby && instance.role != "standby")?;
            site.supervisor(standby)?.signal(libc::SIGCONT);
            ensure_cheap_resync(site, &before).context("a pause")?;

            let mut found = [0; 7];
            File::open(plain(site, standby).join("sparse"))?.read_exact_at(&mut found, 5 << 30)?;
            ensure!(found == *b"changed", "the standby lacks the write during its pause");
            Ok(())
        })
    }
}
