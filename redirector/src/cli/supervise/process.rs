//! The supervised application: its process, and the processes that it leaves behind.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::Path;
use std::process::{Child, Command, ExitStatus};
use std::time::Duration;

use redirector_base::clock::Time;
use redirector_base::process::kill_with_parent;
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, kill_process_group, waitpid};

/// An application that exits this early and leaves processes behind has probably moved to the background.
const EARLY_EXIT: Duration = Duration::from_secs(2);

/// How long the application may take to stop after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// The supervised application. The supervisor must be a child subreaper (`PR_SET_CHILD_SUBREAPER`) to find orphans.
#[derive(Debug, Default)]
pub(crate) struct SupervisedProcess {
    child: Option<(Child, Time)>,
    /// Orphans that were killed and not yet reaped.
    left: Vec<Pid>,
}

impl SupervisedProcess {
    /// Starts the application in its own process group, with the environment of a systemd service. The
    /// kernel kills it when the thread that started it ends: the next supervisor would start a second one otherwise.
    ///
    /// # Errors
    /// The program cannot be run.
    pub(crate) fn start(
        &mut self,
        command: &[OsString],
        socket: &Path,
        lines: &Path,
        watchdog: Option<Duration>,
    ) -> io::Result<()> {
        let mut started = Command::new(&command[0]);
        started.args(&command[1..]).process_group(0);
        started.env("NOTIFY_SOCKET", socket).env("KEEPALIVE_SOCKET", lines).env_remove("WATCHDOG_USEC");
        started.envs(watchdog.map(|timeout| ("WATCHDOG_USEC", timeout.as_micros().to_string())));
        kill_with_parent(&mut started);
        self.child = Some((started.spawn()?, Time::now()));
        Ok(())
    }

    /// Returns how the application exited, once, or `None`. Kills all processes that it left behind.
    pub(crate) fn exited(&mut self) -> Option<String> {
        self.left.retain(|process| matches!(waitpid(Some(*process), WaitOptions::NOHANG), Ok(None)));
        if self.child.is_none() && !self.left.is_empty() {
            // The killed orphans had children of their own.
            self.kill_orphans();
        }
        let (child, since) = self.child.as_mut()?;
        let (group, lived) = (Pid::from_child(child), since.elapsed());
        let status = match child.try_wait() {
            Ok(None) => return None,
            Ok(Some(status)) => status,
            Err(error) => return Some(format!("cannot check whether the application runs: {error}")),
        };
        self.child = None;
        // The group may be empty already.
        let _ = kill_process_group(group, Signal::KILL);
        let is_left = self.kill_orphans();
        let how = describe(status);
        Some(match (is_left, lived < EARLY_EXIT) {
            (true, _) => format!(
                "the application {how} after {lived:.1?} and left processes behind, which were killed: \
                 start it in the foreground (no --daemon, as with `Type=notify`)"
            ),
            (false, true) => format!("the application {how} after {lived:.1?}: see its own output for the reason"),
            (false, false) => format!("the application {how} after {lived:.1?}"),
        })
    }

    /// Kills all orphans while the application does not run. Returns whether there were new ones.
    fn kill_orphans(&mut self) -> bool {
        let new: Vec<Pid> = children().into_iter().filter(|process| !self.left.contains(process)).collect();
        for process in &new {
            // The child is not yet reaped, so its id cannot belong to another process.
            let _ = kill_process(*process, Signal::KILL);
        }
        self.left.extend(&new);
        !new.is_empty()
    }

    /// Sends a signal to the application's process group.
    pub(crate) fn kill(&mut self, signal: Signal) {
        if let Some((child, _)) = &self.child {
            // The group's first process is not yet reaped, so its id cannot belong to another group.
            let _ = kill_process_group(Pid::from_child(child), signal);
        }
    }

    /// Stops the application: SIGTERM first, then SIGKILL after 10 s.
    pub(crate) async fn end(&mut self) {
        self.kill(Signal::TERM);
        let until = Time::now() + STOP_TIMEOUT;
        while self.child.is_some() && self.exited().is_none() && Time::now() < until {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        self.kill(Signal::KILL);
    }
}

fn children() -> Vec<Pid> {
    let own = getpid().as_raw_pid();
    // A process may end during the walk.
    let all = procfs::process::all_processes().into_iter().flatten().filter_map(|process| process.ok()?.stat().ok());
    all.filter(|process| process.ppid == own).filter_map(|process| Pid::from_raw(process.pid)).collect()
}

fn describe(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exited with status {code}"),
        (None, Some(signal)) => format!("was ended by signal {signal}"),
        (None, None) => "ended".to_owned(),
    }
}
