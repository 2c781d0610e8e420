//! The supervised application, with or without a standby group. [`Lifecycle`] makes the decisions, and this module
//! starts and stops the processes.

pub(crate) mod fence;
mod keepalive;
mod processes;
mod program;

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::lchown;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use keepalive::KeepaliveListener;
use processes::{Confinement, Processes};
pub use program::{Program, StandbyMode};
use redirector_policy::lease::{Activity, Token};
use redirector_policy::lifecycle::{Goal, Lifecycle, Promotion, Runner, Timeouts};
use redirector_types::time::Time;
use rustix::process::{getpid, set_child_subreaper};

use crate::checkpoints::Checkpoints;
use crate::error::Error;

/// Decides whether the application is healthy, from keepalives or probes.
pub trait LivenessCheck {
    /// Returns whether the check has passed since the last call. `has_keepalive`: a keepalive has arrived.
    fn has_passed(&mut self, has_keepalive: bool) -> bool;

    /// Returns how long the application may go without passing the check.
    fn timeout(&self) -> Duration;

    /// Returns whether the application must send keepalives.
    fn needs_keepalives(&self) -> bool;

    /// Returns why the last failed probe failed.
    fn failure(&self) -> Option<String>;
}

/// An application that is started, watched and restarted.
pub struct Application {
    lifecycle: Lifecycle,
    runner: HostRunner,
}

struct HostRunner {
    program: Program,
    liveness: Box<dyn LivenessCheck>,
    keepalives: KeepaliveListener,
    group: Option<GroupParts>,
    processes: Option<Processes>,
    /// The hook that was started last: `promote` or `demote`.
    hook: &'static str,
}

/// What only the application of a standby group has.
struct GroupParts {
    events: Arc<Checkpoints>,
    /// A file that exists from the start of `promote` until `demote` has succeeded. A restarted supervisor checks it.
    marker: PathBuf,
}

impl Application {
    /// Creates an application without a standby group. This needs no privileges. Other children of this process are
    /// killed whenever the application ends.
    pub fn alone(program: Program, liveness: Box<dyn LivenessCheck>) -> Result<Self, Error> {
        set_child_subreaper(Some(getpid())).map_err(Into::into).map_err(Error::system("adopt orphans"))?;
        Self::new(program, liveness, None)
    }

    /// Creates the application of a standby group. `socket` is where it gets checkpoints and events.
    pub(crate) fn in_group(
        mut program: Program,
        liveness: Box<dyn LivenessCheck>,
        events: Arc<Checkpoints>,
        socket: &Path,
    ) -> Result<Self, Error> {
        program.environment.push((redirector_client::SOCKET_VARIABLE, socket.into()));
        // The marker is in the run directory: a reboot undoes a promotion, and the supervisor's loop must not block on
        // a disk.
        let marker = socket.with_file_name("promoted");
        let is_promoted = fs::exists(&marker).map_err(Error::file(&marker))?;
        let mut application = Self::new(program, liveness, Some(GroupParts { events, marker }))?;
        if is_promoted {
            application.lifecycle.inherit_promotion();
        }
        Ok(application)
    }

    fn new(mut program: Program, liveness: Box<dyn LivenessCheck>, group: Option<GroupParts>) -> Result<Self, Error> {
        let keepalives = KeepaliveListener::listen(&program.notify_socket, &program.keepalive_socket);
        let keepalives = keepalives.map_err(Error::system("listen for keepalives"))?;
        for socket in [&program.notify_socket, &program.keepalive_socket] {
            lchown(socket, program.user.as_ref().map(|user| user.id), None).map_err(Error::file(socket))?;
        }
        if liveness.needs_keepalives() {
            program.environment.push(("WATCHDOG_USEC", liveness.timeout().as_micros().to_string().into()));
        }

        let promotion = match program.mode {
            StandbyMode::Cold => Promotion::Start,
            StandbyMode::Events => Promotion::Event,
            StandbyMode::Hooks { .. } => Promotion::Hook,
        };
        let timeouts =
            Timeouts { start: program.start_timeout, keepalive: liveness.timeout(), stop: program.stop_timeout };
        let runner = HostRunner { program, liveness, keepalives, group, processes: None, hook: "" };
        Ok(Self { lifecycle: Lifecycle::new(promotion, timeouts), runner })
    }

    /// Returns the lifecycle state, as of the last [`Self::step`].
    pub fn state(&self) -> &Lifecycle {
        &self.lifecycle
    }

    /// Takes the steps towards a goal that are possible now, and logs them. An active application is killed at `kill_at`.
    pub fn step(&mut self, goal: Goal, kill_at: Option<Time>, now: Time) {
        let before = self.lifecycle.activity();
        if self.lifecycle.may_act() && kill_at.is_some_and(|kill_at| now >= kill_at) {
            tracing::error!(
                "application is still active, but its lease is about to expire or its disk is dead: killing it"
            );
        }
        // Read it before the step. A kill resets the pending probe, and that error would hide the cause.
        let last_failed_probe = self.runner.liveness.failure();
        if let Some(why) = self.lifecycle.step(&mut self.runner, goal, kill_at, now) {
            tracing::error!(last_failed_probe, "{why}");
        }
        match self.lifecycle.activity() {
            activity if activity == before => {}
            Activity::Serving => tracing::info!("application is active"),
            Activity::Idle => tracing::info!("the application is no longer active"),
            Activity::Changing | Activity::Demoting | Activity::Stuck => {}
        }
    }
}

impl HostRunner {
    fn new_processes(&self) -> Result<Processes, String> {
        Ok(Processes::new(match self.group {
            Some(_) => Confinement::namespace()?,
            None => Confinement::Orphans(Vec::new()),
        }))
    }

    fn announce(&self, token: Option<Token>) {
        self.group.iter().for_each(|group| group.events.announce(token));
    }

    fn start_hook(&mut self, name: &'static str, script: &str, token: Option<Token>) -> Result<(), String> {
        let processes = match self.processes.take().filter(|processes| !processes.is_killed()) {
            Some(processes) => processes,
            None => self.new_processes()?,
        };
        self.hook = name;
        self.processes.insert(processes).start_hook(self.program.hook(script, token))
    }
}

impl Runner for HostRunner {
    fn start(&mut self, token: Option<Token>) -> Result<(), String> {
        let command = self.program.application(token)?;
        let processes = self.new_processes()?;
        self.processes.insert(processes).start(command)
    }

    fn promote(&mut self, token: Token) -> Result<(), String> {
        self.announce(Some(token));
        let (StandbyMode::Hooks { promote, .. }, Some(GroupParts { marker, .. })) = (&self.program.mode, &self.group)
        else {
            return Ok(());
        };
        // The marker comes first: if this supervisor dies during the hook, the next one must still run `demote`.
        fs::write(marker, "").map_err(|error| format!("cannot create {}: {error}", marker.display()))?;
        self.start_hook("promote", &promote.clone(), Some(token))
    }

    fn demote(&mut self) -> Result<(), String> {
        self.announce(None);
        let StandbyMode::Hooks { demote, .. } = &self.program.mode else { return Ok(()) };
        self.start_hook("demote", &demote.clone(), None)
    }

    fn has_changed(&mut self) -> Result<bool, String> {
        let Some(GroupParts { events, marker }) = &self.group else { return Ok(true) };
        if self.program.mode == StandbyMode::Events {
            return Ok(events.is_confirmed());
        }
        let Some(status) = self.processes.as_mut().and_then(Processes::hook_exit) else { return Ok(false) };
        if !status.success() {
            return Err(format!("the hook --{} has failed ({status})", self.hook));
        }
        if self.hook == "demote"
            && let Err(error) = fs::remove_file(marker)
            && error.kind() != ErrorKind::NotFound
        {
            tracing::warn!(
                file = %marker.display(),
                %error,
                "cannot remove the promotion marker: the next supervisor runs --demote again"
            );
        }
        Ok(true)
    }

    fn is_seen(&mut self) -> bool {
        self.liveness.has_passed(self.keepalives.poll())
    }

    fn exit(&mut self) -> Option<String> {
        self.processes.as_mut()?.describe_exit()
    }

    fn terminate(&mut self) {
        self.processes.iter_mut().for_each(|processes| processes.signal(self.program.kill_signal));
    }

    fn kill(&mut self) {
        self.processes.iter_mut().for_each(Processes::kill);
        self.announce(None);
    }

    fn have_ended(&mut self) -> bool {
        self.processes.as_mut().is_none_or(Processes::have_ended)
    }
}
