//! How the processes of an upgrade start each other. All get the arguments of the first one.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, path};

use redirector_base::process::own_binary;

/// Environment variable with the [`Role`] of a process that an upgrade has started.
const ROLE_ENV: &str = "REDIRECTOR_UPGRADE_ROLE";

/// Environment variable with the path of the installed binary, from which the first process was started.
const INSTALLED_ENV: &str = "REDIRECTOR_INSTALLED";

/// What follows when an agent has stopped.
#[derive(Debug)]
pub enum Ending {
    /// The process ends.
    Exit,
    /// This program replaces the process.
    Replace(Box<Command>),
}

impl Ending {
    /// Runs this program again. It keeps its pid, so a process manager notices nothing.
    pub(crate) fn restart() -> Self {
        Self::replace(&own_binary(), if Role::own() == Role::OnTrial { Role::OnTrial } else { Role::Chosen })
    }

    pub(super) fn replace(binary: &Path, role: Role) -> Self {
        Self::Replace(Box::new(command(binary, role)))
    }
}

/// Why a process runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// An operator or a process manager has started it.
    Started,
    /// It runs the new binary as its child.
    Guard,
    /// It is that child.
    OnTrial,
    /// An earlier process has chosen this binary.
    Chosen,
}

impl Role {
    /// Returns the role of this process.
    pub(super) fn own() -> Self {
        let name = env::var(ROLE_ENV).unwrap_or_default();
        [Self::Guard, Self::OnTrial, Self::Chosen].into_iter().find(|role| role.name() == name).unwrap_or(Self::Started)
    }

    fn name(self) -> &'static str {
        match self {
            Self::Started => "",
            Self::Guard => "guard",
            Self::OnTrial => "on-trial",
            Self::Chosen => "chosen",
        }
    }
}

/// Returns the command that runs a binary with the arguments of this process.
pub(super) fn command(binary: &Path, role: Role) -> Command {
    let mut command = Command::new(binary);
    command.args(env::args_os().skip(1)).env(ROLE_ENV, role.name()).env(INSTALLED_ENV, installed());
    command
}

/// Returns the path from which the first process was started. Links stay unresolved: an upgrade may change one.
pub(super) fn installed() -> PathBuf {
    if let Some(path) = env::var_os(INSTALLED_ENV).filter(|_| Role::own() != Role::Started) {
        return path.into();
    }
    let started = Path::new(OsStr::from_bytes(rustix::param::linux_execfn().to_bytes()));
    path::absolute(started).unwrap_or_else(|_| started.to_owned())
}
