//! Background processes on a lab's hosts. They are recorded on disk, so that only they are stopped.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use anyhow::{Context, Result, bail};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, WaitOptions, kill_process, waitid, waitpid};

use super::host::Host;

/// Time between SIGTERM and SIGKILL.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// Time limit for the end of a killed process. Each of its threads needs a CPU for that, also on a busy machine.
const KILL_TIMEOUT: Duration = Duration::from_secs(20);
const OWNER: &str = "owner";
const POLL: Duration = Duration::from_millis(5);
const LOG_TAIL_BYTES: usize = 4096;

/// A process that a lab started. The start time distinguishes it from a later process with the same pid.
#[derive(Clone, Debug)]
pub struct Process {
    /// `HOST-PROGRAM`, such as `n1-agent`.
    pub label: String,
    pub pid: i32,
    started: u64,
    log: PathBuf,
}

impl Process {
    /// Starts a command in the background. Its output goes to a log file, and Ctrl-C in the terminal does not reach it.
    pub(super) fn start(lab: &Path, host: &Host, what: &str, mut command: Command) -> Result<Self> {
        let label = format!("{}-{what}", host.name());
        let log_path = lab.join(format!("{label}.log"));
        let log = fs::File::options().create(true).append(true).open(&log_path);
        let log = log.with_context(|| format!("cannot write {}", log_path.display()))?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        std::os::unix::process::CommandExt::process_group(&mut command, 0);
        let child = command.spawn().with_context(|| format!("cannot start {label}: {command:?}"))?;
        let pid = child.id() as i32;
        let started = started(pid).unwrap_or_default();
        let process = Self { label, pid, started, log: log_path };
        fs::write(record(lab, &process.label), format!("{pid} {started}"))
            .with_context(|| format!("cannot record the process {}", process.label))?;
        Ok(process)
    }

    /// Returns the process with this label, even if it has ended.
    pub(super) fn recorded(lab: &Path, label: &str) -> Result<Self> {
        let path = record(lab, label);
        let text = fs::read_to_string(&path).with_context(|| format!("no process {label} was started in this lab"))?;
        let (pid, started) = text.split_once(' ').with_context(|| format!("damaged record {}", path.display()))?;
        let log = lab.join(format!("{label}.log"));
        Ok(Self { label: label.into(), pid: pid.parse()?, started: started.parse()?, log })
    }

    /// Returns all recorded processes, by label.
    pub(super) fn all(lab: &Path) -> Result<Vec<Self>> {
        let Ok(entries) = fs::read_dir(lab.join("processes")) else { return Ok(Vec::new()) };
        let mut labels = Vec::new();
        for entry in entries {
            labels.push(entry?.file_name().to_string_lossy().into_owned());
        }
        labels.sort();
        labels.iter().map(|label| Self::recorded(lab, label)).collect()
    }

    /// Returns whether it runs. A zombie does not.
    pub fn alive(&self) -> bool {
        started(self.pid).is_some_and(|started| started == self.started)
    }

    /// Sends SIGKILL, and waits until the process has ended.
    pub fn kill(&self) -> Result<()> {
        self.signal(libc::SIGKILL);
        self.wait_for_end(Instant::now() + KILL_TIMEOUT)
    }

    /// Sends SIGTERM, and SIGKILL if the process does not end in time.
    pub fn stop(&self) -> Result<()> {
        self.signal(libc::SIGTERM);
        self.wait_for_end(Instant::now() + STOP_TIMEOUT).or_else(|_| self.kill())
    }

    /// Sends a signal, unless the process has ended.
    pub fn signal(&self, signal: i32) {
        let signal = Signal::from_named_raw(signal).expect("callers pass a constant such as `SIGTERM`");
        // The start time shows that the pid is still this process.
        if let Some(pid) = Pid::from_raw(self.pid).filter(|_| self.alive()) {
            let _ = kill_process(pid, signal);
        }
    }

    /// Describes how it ended. The kernel reports that only to its parent.
    pub(super) fn end(&self) -> String {
        // NOWAIT leaves the zombie.
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        let status = Pid::from_raw(self.pid).and_then(|pid| waitid(WaitId::Pid(pid), options).ok()?);
        match status.map(|status| (status.exit_status(), status.terminating_signal())) {
            Some((Some(code), _)) => format!("exit status {code}"),
            Some((_, Some(signal))) => format!("killed by signal {signal}"),
            _ => "exit status unknown".to_owned(),
        }
    }

    /// Returns all that it has written so far.
    pub(crate) fn output(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Returns the end of its output.
    pub fn log_tail(&self) -> String {
        let text = fs::read(&self.log).unwrap_or_default();
        String::from_utf8_lossy(&text[text.len().saturating_sub(LOG_TAIL_BYTES)..]).trim().to_owned()
    }

    /// Removes it from the lab's records.
    pub(super) fn remove_record(&self, lab: &Path) -> Result<()> {
        let path = record(lab, &self.label);
        fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))
    }

    fn wait_for_end(&self, deadline: Instant) -> Result<()> {
        loop {
            // Reaps the process if it is our child.
            if let Some(pid) = Pid::from_raw(self.pid) {
                let _ = waitpid(Some(pid), WaitOptions::NOHANG);
            }
            if !self.alive() {
                return Ok(());
            }
            if Instant::now() > deadline {
                bail!("{} (pid {}) does not end", self.label, self.pid);
            }
            thread::sleep(POLL);
        }
    }
}

/// As [`Process::stop`] for several processes at the same time, also for paused ones.
pub(super) fn stop_together(processes: &[Process]) -> Result<()> {
    for process in processes {
        process.signal(libc::SIGTERM);
        process.signal(libc::SIGCONT);
    }
    let deadline = Instant::now() + STOP_TIMEOUT;
    processes.iter().try_for_each(|process| process.wait_for_end(deadline).or_else(|_| process.kill()))
}

/// Kills all processes in a namespace except this process, and waits until they have ended.
pub(super) fn kill_all(namespace: &str) -> Result<()> {
    let all = processes_in(namespace)?;
    all.iter().for_each(|process| process.signal(libc::SIGKILL));
    all.iter().try_for_each(Process::kill)
}

/// Returns all processes in a namespace except this one.
pub(super) fn processes_in(namespace: &str) -> Result<Vec<Process>> {
    let mut all = Vec::new();
    let Ok(of_lab) = inode(Path::new("/run/netns").join(namespace)) else { return Ok(all) };
    let own = std::process::id() as i32;
    // A process may end during the walk.
    for process in procfs::process::all_processes().context("cannot read /proc")?.flatten() {
        let pid = process.pid;
        if pid != own && inode(format!("/proc/{pid}/ns/net").into()).is_ok_and(|inode| inode == of_lab) {
            let label = format!("a process in {namespace}");
            let started = started(pid).unwrap_or_default();
            all.push(Process { label, pid, started, log: PathBuf::new() });
        }
    }
    Ok(all)
}

/// Records this process as the owner of a lab, which ends with it.
pub(super) fn own(lab: &Path) -> Result<()> {
    let pid = std::process::id() as i32;
    let text = format!("{pid} {}", started(pid).unwrap_or_default());
    fs::write(lab.join(OWNER), text).context("cannot record the lab's owner")
}

/// Removes the owner of a lab, so that the lab outlives this process.
pub(super) fn disown(lab: &Path) -> Result<()> {
    fs::remove_file(lab.join(OWNER)).context("cannot remove the record of the lab's owner")
}

/// Returns whether a lab's owner has ended without taking it down.
pub(super) fn is_abandoned(lab: &Path) -> bool {
    fs::read_to_string(lab.join(OWNER)).is_ok_and(|text| {
        let owner = text.split_once(' ').and_then(|(pid, ticks)| Some((pid.parse().ok()?, ticks.parse().ok()?)));
        owner.is_some_and(|(pid, ticks): (i32, u64)| started(pid) != Some(ticks))
    })
}

fn record(lab: &Path, label: &str) -> PathBuf {
    lab.join("processes").join(label)
}

/// Returns the inode of a file, which identifies a namespace.
pub(super) fn inode(path: PathBuf) -> io::Result<u64> {
    fs::metadata(path).map(|metadata| std::os::unix::fs::MetadataExt::ino(&metadata))
}

/// Returns the start time of a process in ticks since boot. `None` if it does not run.
fn started(pid: i32) -> Option<u64> {
    let stat = procfs::process::Process::new(pid).ok()?.stat().ok()?;
    // If the main thread ends first, it is a zombie until all have ended. The process still holds its files and locks.
    let has_ended = matches!(stat.state, 'Z' | 'X') && stat.num_threads < 2;
    (!has_ended).then_some(stat.starttime)
}
