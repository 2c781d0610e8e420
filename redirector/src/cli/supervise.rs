//! `supervise`: runs an application in the foreground. Restarts it if it ends, or if its keepalives or its probe stop.
//! If it keeps failing, the agent drains the node, or the nodes' probes find the backend's port closed.

use std::ffi::OsString;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use redirector_agent::logging;
use redirector_base::process::{User, has_capabilities};
use redirector_base::signals::ProcessSignals;
use redirector_base::worker::runtime;
use redirector_config::parse::values;
use redirector_config::{LogFormat, ProbeConfig};
use redirector_standby::{Application, LivenessCheck as _, Program, Settings, StandbyMode};
use rustix::process::Signal;
use rustix::thread::CapabilitySet;

use super::config_link::RUN_DIR;
use super::target::NodeArgs;
use crate::supervise::alone::{self, SupervisedTarget};
use crate::supervise::liveness_check::LivenessCheck;
use crate::supervise::node_drain::NodeDrain;
use crate::supervise::{group, socket_directory};

/// The default of `--timeout-start`.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// The signals with which programs are asked to stop.
const KILL_SIGNALS: [(&str, Signal); 8] = [
    ("TERM", Signal::TERM),
    ("INT", Signal::INT),
    ("QUIT", Signal::QUIT),
    ("HUP", Signal::HUP),
    ("USR1", Signal::USR1),
    ("USR2", Signal::USR2),
    ("WINCH", Signal::WINCH),
    ("KILL", Signal::KILL),
];

#[derive(Debug, clap::Args)]
pub(crate) struct Supervise {
    /// Name of the application in log messages. Its sockets are `supervisor-NAME.sock` for datagrams and `supervisor-NAME.lines`
    /// for lines of a stream. They are in the node's run directory, or in /run/redirector on a backend [default: the
    /// program's file name].
    #[arg(long, value_parser = name)]
    name: Option<String>,
    /// Expect keepalives, at most this far apart. With --probe: the longest time without a successful probe. Without
    /// both flags, the application is healthy while it runs.
    #[arg(long, value_name = "TIME", value_parser = redirector_config::parse_duration)]
    timeout: Option<Duration>,
    /// The application is healthy while this probe of 127.0.0.1 succeeds. It has the fields of [pool.probe], as in
    /// '{ kind = "http", port = 80 }'.
    #[arg(long, value_name = "TABLE", value_parser = probe)]
    probe: Option<Box<ProbeConfig>>,
    /// The longest time from a start to the first keepalive or successful probe, and for a promotion [default: 30s, or
    /// --timeout if that is longer].
    #[arg(long, value_name = "TIME", value_parser = redirector_config::parse_duration)]
    timeout_start: Option<Duration>,
    /// The longest time for an orderly stop or a demotion. Then the application is killed.
    #[arg(long, value_name = "TIME", value_parser = redirector_config::parse_duration, default_value = "30s")]
    timeout_stop: Duration,
    /// The signal that asks the application to stop.
    #[arg(long, value_name = "SIGNAL", value_parser = kill_signal, default_value = "SIGTERM")]
    kill_signal: Signal,
    /// Run the application and its hooks --promote and --demote as this user, with the user's groups and HOME.
    #[arg(long)]
    user: Option<String>,
    /// Format of the log.
    #[arg(long, value_enum, value_name = "FORMAT", default_value_t)]
    log_format: LogFormat,
    /// Failures in a row (keepalive timeout or exit) after which the node drains or the backend is out of service.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1000))]
    failures: u32,
    /// The application is a backend on a host without an agent. Accept connections at this address while it is healthy,
    /// and reject them otherwise, so that a [pool.probe] of kind `tcp` or `http` can check this port.
    #[arg(long, value_name = "ADDRESS:PORT", conflicts_with = "config")]
    health_listen: Option<SocketAddr>,
    #[command(flatten)]
    node: NodeArgs,
    /// The application and its arguments. It must stay in the foreground. A keepalive is `WATCHDOG=1` or any
    /// datagram to the Unix socket in NOTIFY_SOCKET, as for systemd, or any line to the Unix stream socket in
    /// KEEPALIVE_SOCKET.
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
    #[command(flatten)]
    standby: GroupOptions,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Hot standby")]
#[group(skip)]
struct GroupOptions {
    /// Run one instance of this standby group, which is a pool with [pool.group]. The application is started when this
    /// instance becomes active, with its fencing token in REDIRECTOR_TOKEN.
    #[arg(long, value_name = "NAME", value_parser = group_name, conflicts_with_all = ["name", "failures", "health_listen"])]
    group: Option<String>,
    /// The application also runs on a standby, and follows the events at the socket in REDIRECTOR_SOCKET.
    #[arg(long, requires = "group", conflicts_with = "promote")]
    hot: bool,
    /// The application also runs on a standby, and this shell command makes it active.
    #[arg(long, value_name = "COMMAND", requires_all = ["group", "demote"])]
    promote: Option<String>,
    /// The shell command that makes it stand by again. It follows every --promote, also one that has failed, and
    /// must succeed without the application too. Until it has, no other instance is promoted without --fence.
    #[arg(long, value_name = "COMMAND", requires = "promote")]
    demote: Option<String>,
    /// A shell command that must succeed before a promotion, if the last active host has not said that it has stopped.
    /// REDIRECTOR_FENCE has the names of such nodes.
    #[arg(long, value_name = "COMMAND", requires = "group")]
    fence: Option<String>,
    /// Replicate the checkpoints that the application commits at the socket.
    #[arg(long, requires = "group")]
    checkpoints: bool,
    /// Mount a replicated directory here.
    #[arg(long, value_name = "DIR", requires = "group")]
    directory: Option<PathBuf>,
    /// Keep the plain files of that directory in DIR/files. Only root may enter DIR. A failure of this disk leads to a
    /// failover [default: groups/NAME in the node's data directory].
    #[arg(long, value_name = "DIR", requires = "group")]
    storage: Option<PathBuf>,
}

/// Parses `--group`. The name becomes a directory name, so it must not be `.` or `..`.
fn group_name(text: &str) -> Result<String, String> {
    match values::name(text) {
        Ok(name) if !name.starts_with('.') => Ok(name),
        _ => Err("write the name of a pool; it must not begin with a dot".to_owned()),
    }
}

fn name(text: &str) -> Result<String, String> {
    let fits = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    if (1..=32).contains(&text.len()) && text.chars().all(fits) {
        Ok(text.to_owned())
    } else {
        Err("use 1 to 32 of the characters A-Z a-z 0-9 - _ .".to_owned())
    }
}

fn probe(text: &str) -> Result<Box<ProbeConfig>, String> {
    let probe = redirector_config::parse_local_probe("--probe", text).map_err(|errors| errors.to_string())?;
    probe.map(Box::new).ok_or_else(|| "write a table, as in '{ kind = \"http\", port = 80 }'".to_owned())
}

fn kill_signal(text: &str) -> Result<Signal, String> {
    let wanted = text.strip_prefix("SIG").unwrap_or(text);
    match KILL_SIGNALS.iter().find(|(name, _)| *name == wanted) {
        Some((_, signal)) => Ok(*signal),
        None => Err(format!("write one of {}", KILL_SIGNALS.map(|(name, _)| format!("SIG{name}")).join(", "))),
    }
}

impl Supervise {
    pub(crate) fn run(self) -> Result<()> {
        let _log = logging::start(self.log_format);
        for (flag, timeout) in [("--timeout", self.timeout), ("--timeout-start", self.timeout_start)] {
            if let Some(timeout) = timeout.filter(|timeout| *timeout < Duration::from_millis(100)) {
                bail!("{flag} {timeout:?} is less than 100ms: a busy host is slower than that");
            }
        }
        let liveness = LivenessCheck::of(self.timeout, self.probe.as_deref())?;
        runtime()?.block_on(async {
            match &self.standby.group {
                Some(group) => self.run_in_group(group, liveness).await,
                None => self.run_alone(&self.name()?, liveness).await,
            }
        })
    }

    async fn run_alone(&self, name: &str, liveness: LivenessCheck) -> Result<()> {
        let signals = ProcessSignals::listen()?;
        let (target, run_dir) = match self.health_listen {
            Some(at) => (SupervisedTarget::backend(at).await?, PathBuf::from(RUN_DIR)),
            None => {
                let config = self.node.config()?;
                (SupervisedTarget::Node(NodeDrain::new(name, &config.node)), config.node.run_dir)
            }
        };
        let directory = match self.user {
            Some(_) => socket_directory(&run_dir, "users", name),
            None => fs::create_dir_all(&run_dir).map(|()| run_dir.clone()),
        };
        let directory = directory.with_context(|| format!("cannot create sockets at {}", run_dir.display()))?;

        let sockets = ["sock", "lines"].map(|kind| directory.join(format!("supervisor-{name}.{kind}")));
        let application = Application::alone(self.program(sockets, &liveness)?, Box::new(liveness))?;
        alone::run(name, application, target, self.failures, signals).await;
        Ok(())
    }

    async fn run_in_group(&self, name: &str, liveness: LivenessCheck) -> Result<()> {
        let config = self.node.config()?;
        let options = &self.standby;
        ensure!(
            has_capabilities(CapabilitySet::SYS_ADMIN),
            "--group needs root, to confine the application: use --user for it"
        );
        let directory = socket_directory(&config.node.run_dir, "groups", name);
        let directory =
            directory.with_context(|| format!("cannot create sockets at {}", config.node.run_dir.display()))?;
        let _lock = group::lock(&directory).with_context(|| format!("cannot use {}", directory.display()))?;

        let settings = Settings {
            group: name.to_owned(),
            node: config.node.id,
            agents: group::agents(&config),
            program: self.program(["notify", "keepalive"].map(|name| directory.join(name)), &liveness)?,
            fence: options.fence.clone(),
            has_checkpoints: options.checkpoints,
            directory: options.directory.clone(),
            storage: options.storage.clone().unwrap_or_else(|| config.node.data_dir.join("groups").join(name)),
            socket: directory.join("api"),
        };
        Ok(redirector_standby::run(settings, group::credentials(&config.cluster)?, Box::new(liveness)).await?)
    }

    fn program(&self, [notify_socket, keepalive_socket]: [PathBuf; 2], liveness: &LivenessCheck) -> Result<Program> {
        let mode = match (self.standby.promote.clone(), self.standby.demote.clone()) {
            (Some(promote), Some(demote)) => StandbyMode::Hooks { promote, demote },
            _ if self.standby.hot => StandbyMode::Events,
            _ => StandbyMode::Cold,
        };
        Ok(Program {
            command: self.command.clone(),
            environment: Vec::new(),
            user: self.user.as_deref().map(User::find).transpose().context("cannot use --user")?,
            mode,
            notify_socket,
            keepalive_socket,
            kill_signal: self.kill_signal,
            start_timeout: self.timeout_start.unwrap_or(START_TIMEOUT.max(liveness.timeout())),
            stop_timeout: self.timeout_stop,
        })
    }

    fn name(&self) -> Result<String> {
        if let Some(name) = &self.name {
            return Ok(name.clone());
        }
        let program = Path::new(&self.command[0]).file_name().unwrap_or_default().to_string_lossy();
        name(&program).map_err(|fix| anyhow!("{program:?} cannot be the application's name: add --name, and {fix}"))
    }
}
