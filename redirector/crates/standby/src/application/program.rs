//! How to run the application and its hooks.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use redirector_base::process::User;
use redirector_policy::lease::Token;
use rustix::process::Signal;

/// The variable with the fencing token.
pub(super) const TOKEN_VARIABLE: &str = "REDIRECTOR_TOKEN";

/// What the application does on a standby.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StandbyMode {
    /// It does not run, or there is no standby group.
    Cold,
    /// It runs, and follows the events at the socket.
    Events,
    /// It runs, and shell commands change its role.
    Hooks {
        /// Shell command that makes the application active.
        promote: String,
        /// Shell command that makes the application a standby.
        demote: String,
    },
}

/// How to run the application.
#[derive(Clone, Debug)]
pub struct Program {
    /// The program and its arguments.
    pub command: Vec<OsString>,
    /// Additional environment variables for the application and its hooks.
    pub environment: Vec<(&'static str, OsString)>,
    /// The user that runs the application and its hooks. `None`: the supervisor's user.
    pub user: Option<User>,
    /// What the application does while this host is a standby.
    pub mode: StandbyMode,
    /// Unix socket for keepalives as datagrams, passed as `NOTIFY_SOCKET`.
    pub notify_socket: PathBuf,
    /// Unix socket for keepalives as lines, passed as `KEEPALIVE_SOCKET`.
    pub keepalive_socket: PathBuf,
    /// The signal for a graceful stop.
    pub kill_signal: Signal,
    /// Time limit for the application to become healthy, and for a promotion.
    pub start_timeout: Duration,
    /// Time limit for an orderly stop, and for a demotion.
    pub stop_timeout: Duration,
}

impl Program {
    pub(super) fn application(&self, token: Option<Token>) -> Result<Command, String> {
        let (name, arguments) = self.command.split_first().ok_or("there is no command")?;
        let mut command = Command::new(name);
        command.args(arguments);
        Ok(self.prepare(command, token))
    }

    pub(super) fn hook(&self, script: &str, token: Option<Token>) -> Command {
        let mut shell = Command::new("sh");
        shell.args(["-c", script]);
        self.prepare(shell, token)
    }

    fn prepare(&self, mut command: Command, token: Option<Token>) -> Command {
        // A background process group that reads from a terminal would be stopped.
        command.stdin(Stdio::null()).process_group(0);
        command.env("NOTIFY_SOCKET", &self.notify_socket).env("KEEPALIVE_SOCKET", &self.keepalive_socket);
        command.env_remove("WATCHDOG_USEC").envs(self.environment.clone());
        if let Some(Token(token @ 1..)) = token {
            command.env(TOKEN_VARIABLE, token.to_string());
        }
        if let Some(user) = &self.user {
            user.log_in(&mut command);
        }
        command
    }
}
