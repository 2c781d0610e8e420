//! `supervise`: runs an application in the foreground. Restarts it if it ends, or if its keepalives or its probe stop.
//! If it keeps failing, the agent drains the node, or the nodes' probes find the backend's port closed.

use std::ffi::OsString;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use redirector_base::clock::Time;
use redirector_base::signals::ProcessSignals;
use rustix::process::{Signal, getpid, set_child_subreaper};

use super::group::GroupOptions;
use super::sign_of_life::SignOfLife;
use super::{
    HealthEndpoint, KeepaliveListener, NodeDrain, Policy, SupervisedProcess, SupervisorAction, SupervisorStateMachine,
};
use crate::agent::logging;
use crate::cli::run::runtime;
use crate::cli::target::Node;
use crate::config::{self, LogFormat, ProbeConfig};

/// How often the supervisor checks the application.
const TICK: Duration = Duration::from_millis(50);

#[derive(Debug, clap::Args)]
pub(crate) struct Supervise {
    /// Name of the application in log messages. Its sockets are `supervisor-NAME.sock` for datagrams and `supervisor-NAME.lines`
    /// for lines of a stream. They are in the node's run directory, or in /run/redirector on a backend [default: the
    /// program's file name].
    #[arg(long, value_parser = name)]
    name: Option<String>,
    /// Expect keepalives, at most this far apart. With --probe: the longest time without a successful probe, also after
    /// a start. Without both flags, the application is healthy while it runs.
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    timeout: Option<Duration>,
    /// The application is healthy while this probe of 127.0.0.1 succeeds. It has the fields of [pool.probe], as in
    /// '{ kind = "http", port = 80 }'.
    #[arg(long, value_name = "TABLE", value_parser = probe)]
    probe: Option<Box<ProbeConfig>>,
    /// Format of the log.
    #[arg(long, value_enum, value_name = "FORMAT", default_value_t)]
    log_format: LogFormat,
    /// Failures in a row (silence or exit) after which the node drains or the backend is out of service.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1000))]
    failures: u32,
    /// The application is a backend on a host without an agent. Accept connections at this address while it is healthy,
    /// and reject them otherwise, so that a [pool.probe] of kind `tcp` or `http` can check this port.
    #[arg(long, value_name = "ADDRESS:PORT", conflicts_with = "config")]
    health_listen: Option<SocketAddr>,
    #[command(flatten)]
    node: Node,
    /// The application and its arguments. It must stay in the foreground. A keepalive is `WATCHDOG=1` or any
    /// datagram to the Unix socket in NOTIFY_SOCKET, as for systemd, or any line to the Unix stream socket in
    /// KEEPALIVE_SOCKET.
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
    #[command(flatten)]
    standby: GroupOptions,
}

fn name(text: &str) -> Result<String, String> {
    let fits = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    match (1..=32).contains(&text.len()) && text.chars().all(fits) {
        true => Ok(text.to_owned()),
        false => Err("use 1 to 32 of the characters A-Z a-z 0-9 - _ .".to_owned()),
    }
}

fn probe(text: &str) -> Result<Box<ProbeConfig>, String> {
    let probe = config::parse_local_probe("--probe", text).map_err(|mistakes| mistakes.to_string())?;
    probe.map(Box::new).ok_or_else(|| "write a table, as in '{ kind = \"http\", port = 80 }'".to_owned())
}

/// Directory of the sockets on hosts without an agent.
const RUN_DIR: &str = "/run/redirector";

/// What is out of service while the application is unhealthy.
enum SupervisedTarget {
    /// This node. Its agent drains it.
    Node(NodeDrain),
    /// A backend. Its health endpoint rejects probes.
    Backend(HealthEndpoint),
}

impl SupervisedTarget {
    /// Answers the next probe. Never returns for a node, because it has no health endpoint.
    async fn answer(&self) -> io::Result<()> {
        match self {
            Self::Node(_) => std::future::pending().await,
            Self::Backend(endpoint) => endpoint.answer().await,
        }
    }

    /// Returns whether it is out of service when the supervisor starts.
    fn is_out(&self) -> bool {
        match self {
            Self::Node(drain) => drain.is_out(),
            Self::Backend(_) => true,
        }
    }

    /// Takes it out of service, or puts it back. Logs errors. [`Self::look`] tries again.
    async fn handle(&mut self, name: &str, action: &SupervisorAction) {
        let why = if let SupervisorAction::TakeOut(why) = action { Some(why) } else { None };
        match (self, why) {
            (Self::Node(drain), why) => drain.want(why.cloned()),
            (Self::Backend(endpoint), Some(why)) => {
                tracing::warn!(name, "this backend is out: {why}");
                endpoint.shut();
            }
            (Self::Backend(endpoint), None) => match endpoint.open().await {
                Ok(()) => tracing::warn!(name, "application is healthy: this backend is in service"),
                Err(error) => tracing::error!(name, %error, "application is healthy, but cannot listen for probes"),
            },
        }
    }

    /// Continues what could not be done at once.
    async fn look(&mut self, name: &str, is_out: bool) {
        match self {
            Self::Node(drain) => drain.look(name).await,
            // Another process may have used the address before.
            Self::Backend(endpoint) => {
                if !is_out && !endpoint.is_open() && endpoint.open().await.is_ok() {
                    tracing::warn!(name, "this backend is in service");
                }
            }
        }
    }
}

impl Supervise {
    pub(crate) fn run(self) -> Result<()> {
        let _log = logging::start(self.log_format);
        if let Some(timeout) = self.timeout.filter(|timeout| *timeout < Duration::from_millis(100)) {
            bail!("--timeout {timeout:?} is less than 100ms: a busy host is slower than that");
        }
        if let Some(group) = &self.standby.group {
            let sign = SignOfLife::of(self.timeout, self.probe.as_deref())?;
            return self.standby.run(group, &self.node.config()?, &self.command, sign);
        }
        let name = &self.name()?;
        runtime()?.block_on(async {
            let signals = ProcessSignals::listen()?;
            match self.health_listen {
                Some(at) => {
                    let endpoint = HealthEndpoint::shut_at(at).await;
                    let endpoint = endpoint.with_context(|| format!("cannot listen for probes at {at}"))?;
                    self.watch(name, Path::new(RUN_DIR), SupervisedTarget::Backend(endpoint), signals).await
                }
                None => {
                    let config = self.node.config()?;
                    let drain = NodeDrain::of(name, &config);
                    self.watch(name, &config.node.run_dir, SupervisedTarget::Node(drain), signals).await
                }
            }
        })
    }

    fn name(&self) -> Result<String> {
        if let Some(name) = &self.name {
            return Ok(name.clone());
        }
        let program = Path::new(&self.command[0]).file_name().unwrap_or_default().to_string_lossy();
        name(&program).map_err(|fix| anyhow!("{program:?} cannot be the application's name: add --name, and {fix}"))
    }

    async fn watch(
        &self,
        name: &str,
        run: &Path,
        mut target: SupervisedTarget,
        mut signals: ProcessSignals,
    ) -> Result<()> {
        std::fs::create_dir_all(run).with_context(|| format!("cannot create {}", run.display()))?;
        let socket_path = |kind: &str| run.join(format!("supervisor-{name}.{kind}"));
        let (socket, lines) = (socket_path("sock"), socket_path("lines"));
        let mut keepalives = KeepaliveListener::listen(&socket, &lines).context("cannot listen for keepalives")?;
        // Orphaned descendants become children of this process, which can then wait for them.
        set_child_subreaper(Some(getpid())).context("cannot adopt the application's orphans")?;
        let mut sign = SignOfLife::of(self.timeout, self.probe.as_deref())?;
        let policy = Policy {
            timeout: sign.timeout(),
            first_pause: Duration::from_secs(1),
            longest_pause: Duration::from_secs(30),
            failures: self.failures,
            steady: sign.timeout() * 3,
        };
        let begin = if target.is_out() { SupervisorStateMachine::with_all_out } else { SupervisorStateMachine::new };
        let mut machine = begin(policy, Time::now());
        let mut application = SupervisedProcess::default();
        let mut tick = tokio::time::interval(TICK);
        loop {
            let mut actions = Vec::new();
            tokio::select! {
                answered = target.answer() => {
                    if let Err(error) = answered {
                        tracing::warn!(name, %error, "cannot answer a probe");
                        tokio::time::sleep(TICK).await;
                    }
                }
                _ = tick.tick() => {
                    // Keepalives first: some may have arrived during the last actions.
                    let now = Time::now();
                    if sign.is_seen(keepalives.heard()) {
                        actions.extend(machine.handle_heartbeat(now));
                    }
                    if let Some(why) = application.exited() {
                        tracing::warn!(name, "{why}");
                        actions.extend(machine.handle_exit(&why, Time::now()));
                    }
                    actions.extend(machine.handle_time(now));
                    target.look(name, machine.is_out()).await;
                }
                () = signals.stop() => break,
            }
            for action in actions {
                match action {
                    SupervisorAction::Start => {
                        if let Err(error) = application.start(&self.command, &socket, &lines, sign.watchdog()) {
                            let why = format!("cannot start {}: {error}", self.command[0].to_string_lossy());
                            tracing::error!(name, "{why}");
                            for action in machine.handle_exit(&why, Time::now()) {
                                target.handle(name, &action).await;
                            }
                        }
                    }
                    SupervisorAction::Kill(why) => {
                        tracing::error!(
                            name,
                            last_failed_probe = sign.failure(),
                            "{why}: killing and restarting the application"
                        );
                        application.kill(Signal::KILL);
                    }
                    SupervisorAction::TakeOut(_) | SupervisorAction::PutBack => target.handle(name, &action).await,
                }
            }
        }
        application.end().await;
        tracing::info!(name, "stopped with its application");
        Ok(())
    }
}
