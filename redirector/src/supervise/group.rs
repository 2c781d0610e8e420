//! What the supervisor of a group needs from its node: the agents, the certificate, and a lock.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context as _, Result, bail};
use redirector_base::node::NodeId;
use redirector_config::{ClusterConfig, Config};
use redirector_transport::quic::{Identity, SupervisorCredentials};

/// Time between two reads of the certificate files, which the agent renews.
const RENEW_INTERVAL: Duration = Duration::from_secs(5);

/// Locks the directory of a group's sockets, so that a second supervisor does not replace the sockets of the first.
pub(crate) fn lock(directory: &Path) -> Result<fs::File> {
    let file = fs::File::open(directory)?;
    match file.try_lock() {
        Err(fs::TryLockError::WouldBlock) => bail!("another supervisor of this group runs on this host"),
        result => Ok(result.map(|()| file)?),
    }
}

/// Returns the agents in the node's files. Its own is at the loopback address, which never changes.
pub(crate) fn agents(config: &Config) -> BTreeMap<NodeId, SocketAddr> {
    let all = config.voters().chain([(config.node.id, Ipv4Addr::LOCALHOST.into())]);
    all.map(|(node, address)| (node, SocketAddr::new(address, config.cluster.agent_port))).collect()
}

/// Loads the node's certificate, and starts a thread that reads it again from time to time.
pub(crate) fn credentials(cluster: &ClusterConfig) -> Result<Arc<SupervisorCredentials>> {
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
