//! The processes of one run of the application, with those of its hooks. They end together.

use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Child, Command, ExitStatus};
use std::time::Duration;

use redirector_base::clock::TimeExt as _;
use redirector_base::process::kill_with_parent;
use redirector_base::sandbox::Sandbox;
use redirector_types::time::Time;
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, kill_process_group, waitpid};

/// An application that exits this early has probably not been able to start.
const EARLY_EXIT: Duration = Duration::from_secs(2);

/// How the supervisor finds processes that have left the application's process group.
pub(super) enum Confinement {
    /// They share a PID namespace, so they end even if the supervisor is killed. That needs root.
    Namespace(Sandbox),
    /// The supervisor adopts them as their subreaper. The list has those that are killed but not yet reaped.
    Orphans(Vec<Pid>),
}

impl Confinement {
    pub(super) fn namespace() -> Result<Self, String> {
        Sandbox::new().map(Self::Namespace).map_err(|error| format!("cannot create a PID namespace: {error}"))
    }

    fn spawn(&self, mut command: Command) -> io::Result<Child> {
        match self {
            Self::Namespace(sandbox) => sandbox.spawn(command),
            Self::Orphans(_) => {
                // The next supervisor would start a second application otherwise.
                kill_with_parent(&mut command);
                command.spawn()
            }
        }
    }

    /// Returns whether any process is left. Call it only after the application has been reaped.
    fn has_processes(&self) -> bool {
        match self {
            Self::Namespace(sandbox) => sandbox.has_processes(),
            Self::Orphans(_) => !children().is_empty(),
        }
    }
}

pub(super) struct Processes {
    confinement: Confinement,
    main: Option<Child>,
    hook: Option<Child>,
    started_at: Time,
    is_killed: bool,
}

impl Processes {
    pub(super) fn new(confinement: Confinement) -> Self {
        Self { confinement, main: None, hook: None, started_at: Time::now(), is_killed: false }
    }

    pub(super) fn start(&mut self, command: Command) -> Result<(), String> {
        let name = command.get_program().display().to_string();
        self.main = Some(self.confinement.spawn(command).map_err(|error| format!("cannot start {name}: {error}"))?);
        Ok(())
    }

    pub(super) fn start_hook(&mut self, command: Command) -> Result<(), String> {
        self.hook = Some(self.confinement.spawn(command).map_err(|error| format!("cannot start a hook: {error}"))?);
        Ok(())
    }

    /// Returns how the application has ended, if it has, and what the user can do about it.
    pub(super) fn describe_exit(&mut self) -> Option<String> {
        let status = self.main.as_mut()?.try_wait().ok()??;
        let uptime = self.started_at.elapsed();
        let how = match (status.code(), status.signal()) {
            (Some(code), _) => format!("exited with status {code}"),
            (None, Some(signal)) => format!("was ended by signal {signal}"),
            (None, None) => "ended".to_owned(),
        };
        // The processes of a hook are not the application's.
        let has_orphans = self.hook.is_none() && self.confinement.has_processes();
        let advice = match has_orphans {
            true if status.success() => " and left processes behind: it daemonizes, so start it in the foreground",
            true => " and left processes behind",
            false if uptime < EARLY_EXIT => ": see its own output for the reason",
            false => "",
        };
        Some(format!("the application {how} after {uptime:.1?}{advice}"))
    }

    /// Returns how the last hook has ended, if it has.
    pub(super) fn hook_exit(&mut self) -> Option<ExitStatus> {
        self.hook.as_mut()?.try_wait().ok()?
    }

    /// Sends a signal to the application's process group.
    pub(super) fn signal(&mut self, signal: Signal) {
        if let Some(main) = &mut self.main
            && matches!(main.try_wait(), Ok(None))
        {
            // The group's first process is not yet reaped, so its id cannot belong to another group.
            let _ = kill_process_group(Pid::from_child(main), signal);
        }
    }

    pub(super) fn kill(&mut self) {
        self.is_killed = true;
        // A namespace kills the others only when its init process gets a CPU.
        self.signal(Signal::KILL);
        if let Confinement::Namespace(sandbox) = &mut self.confinement {
            sandbox.kill();
        }
    }

    pub(super) fn is_killed(&self) -> bool {
        self.is_killed
    }

    /// Reaps the killed processes, and returns whether all have ended.
    pub(super) fn have_ended(&mut self) -> bool {
        let is_running = |child: &mut Option<Child>| child.as_mut().is_some_and(|it| matches!(it.try_wait(), Ok(None)));
        // No short circuit: both children must be reaped.
        if is_running(&mut self.main) | is_running(&mut self.hook) {
            return false;
        }
        match &mut self.confinement {
            Confinement::Namespace(sandbox) => sandbox.has_ended(),
            Confinement::Orphans(killed) => kill_orphans(killed),
        }
    }
}

/// Kills all orphans, and reaps those of the previous call. Returns whether none is left. Call it repeatedly, since a
/// killed process may leave new orphans.
fn kill_orphans(killed: &mut Vec<Pid>) -> bool {
    for orphan in killed.drain(..) {
        // A process that has not exited yet is found again below.
        let _ = waitpid(Some(orphan), WaitOptions::NOHANG);
    }
    *killed = children();
    for orphan in &*killed {
        // The child is not yet reaped, so its id cannot belong to another process.
        let _ = kill_process(*orphan, Signal::KILL);
    }
    killed.is_empty()
}

fn children() -> Vec<Pid> {
    let own = getpid().as_raw_pid();
    // A process may end during the walk.
    let all = procfs::process::all_processes().into_iter().flatten().filter_map(|process| process.ok()?.stat().ok());
    all.filter(|process| process.ppid == own).filter_map(|process| Pid::from_raw(process.pid)).collect()
}
