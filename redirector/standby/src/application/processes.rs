//! The processes of one run of the application. They share a PID namespace with its hooks, and end together.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, ExitStatus, Stdio};

use redirector_base::process::run_as;
use redirector_base::sandbox::Sandbox;
use rustix::process::{Pid, Signal, kill_process_group};

use crate::lease::Token;

/// The variable with the fencing token.
pub(super) const TOKEN_VARIABLE: &str = "REDIRECTOR_TOKEN";

/// What the application does on a standby.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StandbyMode {
    /// It does not run.
    Cold,
    /// It runs, and follows the events at the socket.
    Events,
    /// It runs, and shell commands change its role.
    Hooks {
        /// Makes it active.
        promote: String,
        /// Makes it stand by.
        demote: String,
    },
}

/// How to run the application.
#[derive(Clone, Debug)]
pub struct Program {
    /// The program and its arguments.
    pub command: Vec<OsString>,
    /// Further variables for it and its hooks.
    pub environment: Vec<(&'static str, OsString)>,
    /// The user and the group as which they run. `None`: those of the supervisor.
    pub user: Option<(u32, u32)>,
    /// What it does on a standby.
    pub mode: StandbyMode,
}

impl Program {
    fn prepare(&self, mut command: Command, token: Option<Token>) -> Command {
        command.stdin(Stdio::null()).process_group(0).env_remove("WATCHDOG_USEC").envs(self.environment.clone());
        command.envs(token.map(|Token(token)| (TOKEN_VARIABLE, token.to_string())));
        if let Some((user, group)) = self.user {
            run_as(&mut command, user, group);
        }
        command
    }
}

pub(super) struct Processes {
    sandbox: Sandbox,
    main: Child,
    hook: Option<Child>,
}

impl Processes {
    pub(super) fn start(program: &Program, token: Option<Token>) -> Result<Self, String> {
        let (name, arguments) = program.command.split_first().ok_or("there is no command")?;
        let sandbox = Sandbox::new().map_err(|error| format!("cannot create a PID namespace: {error}"))?;
        let mut command = Command::new(name);
        command.args(arguments);
        match sandbox.spawn(program.prepare(command, token)) {
            Ok(main) => Ok(Self { sandbox, main, hook: None }),
            Err(error) => {
                sandbox.close();
                Err(format!("cannot start {}: {error}", name.display()))
            }
        }
    }

    pub(super) fn start_hook(&mut self, program: &Program, script: &str, token: Option<Token>) -> Result<(), String> {
        let mut shell = Command::new("sh");
        shell.args(["-c", script]);
        let hook = self.sandbox.spawn(program.prepare(shell, token));
        self.hook = Some(hook.map_err(|error| format!("cannot start a hook: {error}"))?);
        Ok(())
    }

    /// Returns how the application has ended, if it has.
    pub(super) fn exit(&mut self) -> Option<ExitStatus> {
        self.main.try_wait().ok()?
    }

    /// Returns how the last hook has ended, if it has.
    pub(super) fn hook_exit(&mut self) -> Option<ExitStatus> {
        self.hook.as_mut()?.try_wait().ok()?
    }

    pub(super) fn terminate(&mut self) {
        self.signal(Signal::TERM);
    }

    pub(super) fn kill(&mut self) {
        // The namespace kills the others only when its init process gets a CPU.
        self.signal(Signal::KILL);
        self.sandbox.kill();
    }

    pub(super) fn have_ended(&mut self) -> bool {
        let _reaped = (self.exit(), self.hook_exit());
        self.sandbox.has_ended()
    }

    fn signal(&mut self, signal: Signal) {
        if self.exit().is_none() {
            // The group's first process is not yet reaped, so its id cannot belong to another group.
            let _ = kill_process_group(Pid::from_child(&self.main), signal);
        }
    }
}
