//! `supervise --group`: gives `redirector_standby` the node's certificate, the application's sign of life, and the flags.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, Permissions};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use redirector_base::node::NodeId;
use redirector_base::process::{has_capabilities, user_ids};
use redirector_standby::{Program, Settings, StandbyMode};
use rustix::thread::CapabilitySet;

use super::keepalive::KeepaliveListener;
use super::sign_of_life::SignOfLife;
use crate::cli::run::runtime;
use crate::cluster::transport::{Identity, SupervisorCredentials};
use crate::config::parse::values;
use crate::config::{ClusterConfig, Config};

/// Time between two reads of the certificate files, which the agent renews.
const RENEW_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Hot standby")]
#[group(skip)]
pub(super) struct GroupOptions {
    /// Run one instance of this group, which is a pool with [pool.group]. The application is started when this instance
    /// becomes active, with its fencing token in REDIRECTOR_TOKEN.
    #[arg(long, value_name = "NAME", value_parser = name, conflicts_with_all = ["name", "failures", "health_listen"])]
    pub(super) group: Option<String>,
    /// The application also runs on a standby, and follows the events at the socket in REDIRECTOR_SOCKET.
    #[arg(long, requires = "group", conflicts_with = "promote")]
    hot: bool,
    /// The application also runs on a standby, and this shell command makes it active.
    #[arg(long, value_name = "COMMAND", requires_all = ["group", "demote"])]
    promote: Option<String>,
    /// The shell command that makes it stand by again. If that fails or is too slow, the application is killed.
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
    /// Keep the plain files of that directory in DIR/files. A failure of this disk leads to a failover [default:
    /// groups/NAME in the node's data directory].
    #[arg(long, value_name = "DIR", requires = "group")]
    storage: Option<PathBuf>,
    /// Run the application and its hooks --promote and --demote as this user.
    #[arg(long, requires = "group")]
    user: Option<String>,
}

/// The name becomes that of a directory.
fn name(text: &str) -> Result<String, String> {
    match values::name(text) {
        Ok(name) if !name.starts_with('.') => Ok(name),
        _ => Err("write the name of a pool; it must not begin with a dot".to_owned()),
    }
}

struct Signs {
    sign: SignOfLife,
    keepalives: KeepaliveListener,
}

impl redirector_standby::SignOfLife for Signs {
    fn is_seen(&mut self) -> bool {
        self.sign.is_seen(self.keepalives.heard())
    }

    fn timeout(&self) -> Duration {
        self.sign.timeout()
    }
}

impl GroupOptions {
    pub(super) fn run(&self, group: &str, config: &Config, command: &[OsString], sign: SignOfLife) -> Result<()> {
        ensure!(
            has_capabilities(CapabilitySet::SYS_ADMIN),
            "--group needs root, to confine the application: use --user for it"
        );
        let user = self.user.as_deref().map(user_ids).transpose().context("cannot use --user")?;
        let sockets = socket_directory(&config.node.run_dir, group);
        let _lock = lock(&sockets).with_context(|| format!("cannot use {}", sockets.display()))?;
        let [notify, lines] = ["notify", "keepalive"].map(|name| sockets.join(name));
        let keepalives = KeepaliveListener::listen(&notify, &lines).context("cannot listen for keepalives")?;
        for socket in [&notify, &lines] {
            chown(socket, user.map(|(user, _)| user), None)
                .with_context(|| format!("cannot use {}", socket.display()))?;
        }
        let mut environment = vec![("NOTIFY_SOCKET", notify.into()), ("KEEPALIVE_SOCKET", lines.into())];
        environment.extend(sign.watchdog().map(|timeout| ("WATCHDOG_USEC", timeout.as_micros().to_string().into())));
        let mode = match (self.promote.clone(), self.demote.clone()) {
            (Some(promote), Some(demote)) => StandbyMode::Hooks { promote, demote },
            _ if self.hot => StandbyMode::Events,
            _ => StandbyMode::Cold,
        };
        let settings = Settings {
            group: group.to_owned(),
            node: config.node.id,
            agents: agents(config),
            program: Program { command: command.to_vec(), environment, user, mode },
            fence: self.fence.clone(),
            has_checkpoints: self.checkpoints,
            directory: self.directory.clone(),
            storage: self.storage.clone().unwrap_or_else(|| config.node.data_dir.join("groups").join(group)),
            socket: sockets.join("api"),
        };
        let supervisor =
            redirector_standby::run(settings, credentials(&config.cluster)?, Box::new(Signs { sign, keepalives }));
        runtime()?.block_on(async { Ok(supervisor.await?) })
    }
}

/// Returns the directory of a group's sockets. The application's user may not enter the node's run directory.
fn socket_directory(run_dir: &Path, group: &str) -> PathBuf {
    let mut name = run_dir.components().as_path().as_os_str().to_owned();
    name.push("-groups");
    Path::new(&name).join(group)
}

/// Creates that directory and locks it, so that a second supervisor does not replace the sockets of the first.
fn lock(directory: &Path) -> Result<fs::File> {
    fs::create_dir_all(directory)?;
    directory.ancestors().take(2).try_for_each(|path| fs::set_permissions(path, Permissions::from_mode(0o711)))?;
    let file = fs::File::open(directory)?;
    match file.try_lock() {
        Err(fs::TryLockError::WouldBlock) => bail!("another supervisor of this group runs on this host"),
        result => Ok(result.map(|()| file)?),
    }
}

/// Returns the agents in the node's files. Its own is at the loopback address, which never changes.
fn agents(config: &Config) -> BTreeMap<NodeId, SocketAddr> {
    let all = config.voters().chain([(config.node.id, Ipv4Addr::LOCALHOST.into())]);
    all.map(|(node, address)| (node, SocketAddr::new(address, config.cluster.agent_port))).collect()
}

/// Loads the node's certificate, and starts a thread that reads it again from time to time.
fn credentials(cluster: &ClusterConfig) -> Result<Arc<SupervisorCredentials>> {
    let missing = "this node has no certificate: a group needs a cluster, which `redirector init` and `join` create";
    let identity = Identity::load(cluster)?.context(missing)?;
    let credentials = Arc::new(SupervisorCredentials::new(&identity)?);
    let (shared, cluster, mut validity) = (credentials.clone(), cluster.clone(), identity.validity());
    let renew = move || {
        loop {
            thread::sleep(RENEW_INTERVAL);
            // The agent reports files that are wrong.
            if let Ok(Some(identity)) = Identity::load(&cluster)
                && identity.validity() != validity
                && shared.renew(&identity).is_ok()
            {
                validity = identity.validity();
            }
        }
    };
    thread::Builder::new().name("certificate".to_owned()).spawn(renew).context("cannot start a thread")?;
    Ok(credentials)
}
