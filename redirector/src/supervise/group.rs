//! What the supervisor of a standby group needs from its node: the agents, the certificate, and a lock.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context as _, Result, bail};
use redirector_base::worker;
use redirector_config::{ClusterConfig, Config, IdentityFiles, named_file};
use redirector_transport::quic::{Identity, SupervisorCredentials, member_keys_file};
use redirector_types::node::NodeId;

/// Interval for polling the certificate files, which the agent writes. Each step of a CA rotation lasts longer.
const RENEW_INTERVAL: Duration = Duration::from_millis(250);

/// Locks the directory of a group's sockets, so that a second supervisor does not replace the sockets of the first.
pub(crate) fn lock(directory: &Path) -> Result<fs::File> {
    let file = fs::File::open(directory)?;
    match file.try_lock() {
        Err(fs::TryLockError::WouldBlock) => bail!("another supervisor of this group runs on this host"),
        result => Ok(result.map(|()| file)?),
    }
}

/// Returns the addresses of all configured agents. The local agent is reached over loopback, which never changes.
pub(crate) fn agents(config: &Config) -> BTreeMap<NodeId, SocketAddr> {
    let all = config.voters().chain([(config.node.id, Ipv4Addr::LOCALHOST.into())]);
    all.map(|(node, address)| (node, SocketAddr::new(address, config.cluster.agent_port))).collect()
}

/// Loads the node's certificate, and starts a thread that follows changes of it, of the CAs and of the members' keys.
pub(crate) fn credentials(cluster: &ClusterConfig) -> Result<Arc<SupervisorCredentials>> {
    let missing = "this node has no certificate: a group needs a cluster, which `redirector init` and `join` create";
    let identity = Identity::load(cluster)?.context(missing)?;
    // `init` and `join` pin the members' keys. Without that file, any certificate of the CA could read group data.
    if let Some(files) = cluster.identity.as_ref().filter(|_| cluster.certificate_lifetime.is_some()) {
        let path = member_keys_file(&files.certificate);
        if !path.exists() {
            bail!("{} is missing: start the agent, which writes it again", path.display());
        }
    }
    let credentials = Arc::new(SupervisorCredentials::new(&identity)?);
    let shared = credentials.clone();
    let cluster = cluster.clone();
    worker::spawn("certificate", move || reload_on_change(&cluster, &shared)).context("cannot start a thread")?;
    Ok(credentials)
}

/// Reloads the credentials whenever their files change. Never returns.
fn reload_on_change(cluster: &ClusterConfig, credentials: &SupervisorCredentials) {
    let mut in_use = None;
    loop {
        thread::sleep(RENEW_INTERVAL);
        let on_disk = cluster.identity.as_ref().map(read_public_files);
        // Invalid files are ignored here, since the agent reports them.
        if on_disk != in_use
            && let Ok(Some(identity)) = Identity::load(cluster)
            && credentials.renew(&identity).is_ok()
        {
            in_use = on_disk;
        }
    }
}

fn read_public_files(files: &IdentityFiles) -> [Option<Vec<u8>>; 3] {
    [&files.ca, &files.certificate, &member_keys_file(&files.certificate)].map(|path| named_file::read(path).ok())
}
