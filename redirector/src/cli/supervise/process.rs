//! The supervised application: its process, and the processes that it leaves behind.

use std::ffi::OsString;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::Path;
use std::process::{Child, Command, ExitStatus};
use std::time::{Duration, Instant};
use std::{fs, io};

/// An application that exits this early and leaves processes behind has probably moved to the background.
const EARLY_EXIT: Duration = Duration::from_secs(2);

/// How long the application may take to stop after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// The supervised application. The supervisor must be a child subreaper (`PR_SET_CHILD_SUBREAPER`) to find orphans.
#[derive(Debug, Default)]
pub(crate) struct SupervisedProcess {
    child: Option<(Child, Instant)>,
    /// Orphans that were killed and not yet reaped.
    left: Vec<i32>,
}

impl SupervisedProcess {
    /// Starts the application in its own process group, with the environment of a systemd service with a watchdog. The
    /// kernel kills it when the thread that started it ends: the next supervisor would start a second one otherwise.
    ///
    /// # Errors
    /// The program cannot be run.
    pub(crate) fn start(
        &mut self,
        command: &[OsString],
        socket: &Path,
        lines: &Path,
        timeout: Duration,
    ) -> io::Result<()> {
        let mut started = Command::new(&command[0]);
        started.args(&command[1..]).process_group(0);
        started.env("NOTIFY_SOCKET", socket).env("WATCHDOG_USEC", timeout.as_micros().to_string());
        started.env("KEEPALIVE_SOCKET", lines);
        // SAFETY: `prctl` is async-signal-safe and gets integers only.
        unsafe {
            started.pre_exec(|| match libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) {
                0 => Ok(()),
                _ => Err(io::Error::last_os_error()),
            });
        }
        self.child = Some((started.spawn()?, Instant::now()));
        Ok(())
    }

    /// Returns how the application exited, once, or `None`. Kills all processes that it left behind.
    pub(crate) fn exited(&mut self) -> Option<String> {
        // SAFETY: a null pointer is allowed for the status. `waitpid` returns 0 while the process still exists.
        self.left.retain(|process| unsafe { libc::waitpid(*process, std::ptr::null_mut(), libc::WNOHANG) } == 0);
        if self.child.is_none() && !self.left.is_empty() {
            // The killed orphans had children of their own.
            self.kill_orphans();
        }
        let (child, since) = self.child.as_mut()?;
        let (group, lived) = (child.id() as i32, since.elapsed());
        let status = match child.try_wait() {
            Ok(None) => return None,
            Ok(Some(status)) => status,
            Err(error) => return Some(format!("cannot check whether the application runs: {error}")),
        };
        self.child = None;
        // SAFETY: signals the process group that was created for the application.
        unsafe { libc::kill(-group, libc::SIGKILL) };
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
        let new: Vec<i32> = children().into_iter().filter(|process| !self.left.contains(process)).collect();
        for process in &new {
            // SAFETY: signals a child of this process that is not yet reaped, so its id cannot belong to another
            // process.
            unsafe { libc::kill(*process, libc::SIGKILL) };
        }
        self.left.extend(&new);
        !new.is_empty()
    }

    /// Sends a signal to the application's process group.
    pub(crate) fn kill(&mut self, signal: i32) {
        if let Some((child, _)) = &self.child {
            // SAFETY: signals the group created for the application. Its first process is not yet reaped.
            unsafe { libc::kill(-(child.id() as i32), signal) };
        }
    }

    /// Stops the application: SIGTERM first, then SIGKILL after 10 s.
    pub(crate) async fn end(&mut self) {
        self.kill(libc::SIGTERM);
        let until = Instant::now() + STOP_TIMEOUT;
        while self.child.is_some() && self.exited().is_none() && Instant::now() < until {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        self.kill(libc::SIGKILL);
    }
}

fn children() -> Vec<i32> {
    let own = std::process::id().to_string();
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let ids = processes.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    let is_child = |process: &i32| {
        let stat = fs::read_to_string(format!("/proc/{process}/stat")).unwrap_or_default();
        // The process name before the bracket may contain anything, also spaces and brackets.
        stat.rsplit_once(')').and_then(|(_, rest)| rest.split_whitespace().nth(1)) == Some(own.as_str())
    };
    ids.filter(is_child).collect()
}

fn describe(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exited with status {code}"),
        (None, Some(signal)) => format!("was ended by signal {signal}"),
        (None, None) => "ended".to_owned(),
    }
}
