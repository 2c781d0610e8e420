//! Keeps a member's mutual TLS credentials up to date, on disk and in the transport.
//!
//! | module | keeps |
//! |---|---|
//! | `member_keys` | the keys with which peers may connect |
//! | `renewal` | this member's certificate |
//! | `ca_rotation` | the trusted CAs, and the key that signs |

mod ca_rotation;
mod member_keys;
mod renewal;

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
pub(super) use ca_rotation::serve_ca_key;
use redirector_base::clock::TimeExt as _;
use redirector_base::file::{self, PUBLIC};
use redirector_cluster::raft::driver;
use redirector_config::{ClusterConfig, Config, IdentityFiles};
use redirector_policy::event::Event;
use redirector_policy::state::LogIndex;
use redirector_transport::quic::{Identity, Transport};
use redirector_types::time::Time;
pub(super) use renewal::serve_signing_request;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::event_log::EventLog;

/// Time between two checks for work, and between two attempts.
const INTERVAL: Duration = Duration::from_secs(1);

/// How long a peer may take to reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Starts the tasks of a node or witness.
pub(super) fn start(config: &Config, transport: &Transport, consensus: &driver::Handle, event_log: &EventLog) {
    let Some(files) = config.cluster.identity.clone() else { return };
    let credentials = Credentials {
        cluster: config.cluster.clone(),
        files,
        is_witness: config.is_witness(),
        transport: transport.clone(),
        consensus: consensus.clone(),
        event_log: event_log.clone(),
    };
    tokio::spawn(credentials.clone().follow_member_keys());
    tokio::spawn(credentials.maintain_certificate());
}

#[derive(Clone)]
struct Credentials {
    cluster: ClusterConfig,
    files: IdentityFiles,
    is_witness: bool,
    transport: Transport,
    consensus: driver::Handle,
    event_log: EventLog,
}

impl Credentials {
    /// Renewals and the steps of a new CA share one task, since both write the certificate.
    async fn maintain_certificate(self) {
        let mut renew_at = Time::now();
        let mut renewal_error = None;
        let mut rotation_error = None;
        let mut ca_step = LogIndex::NONE;
        loop {
            // A member that is locked out does not wait for its next check.
            if Time::now() >= renew_at || self.transport.is_found_expired() {
                renew_at = Time::now() + self.renewal_interval();
                let renewed = self.renew_if_due().await.context("cannot renew the certificate, will retry");
                self.log_new_error(renewed, &mut renewal_error);
            }
            let stepped =
                self.follow_ca_rotation(&mut ca_step).await.context("cannot change to the new CA, will retry");
            self.log_new_error(stepped, &mut rotation_error);
            sleep(INTERVAL).await;
        }
    }

    fn log_new_error(&self, result: Result<()>, last: &mut Option<String>) {
        let error = result.err().map(|error| format!("{error:#}"));
        if let Some(what) = error.as_ref().filter(|_| error != *last) {
            self.event_log.record(Event::RenewalFailed { error: what.clone() });
        }
        *last = error;
    }

    /// Returns whether this member has a quorum, and has applied all entries of its Raft log.
    fn is_caught_up(&self) -> bool {
        let overview = self.consensus.overview();
        let status = &overview.borrow().status;
        status.has_quorum && status.applied >= status.last
    }

    /// Uses the identity in some files for new connections.
    fn load_identity(&self, files: IdentityFiles) -> Result<()> {
        let identity = Identity::load(&ClusterConfig { identity: Some(files), ..self.cluster.clone() })?;
        Ok(self.transport.set_identity(identity.context("no certificate is configured")?)?)
    }

    /// Runs blocking file I/O on another thread, so that it does not stall the agent's event loop.
    async fn on_disk<T: Send + 'static>(&self, work: impl FnOnce(&Self) -> Result<T> + Send + 'static) -> Result<T> {
        let this = self.clone();
        spawn_blocking(move || work(&this)).await?
    }
}

/// Replaces a file by a text that passes a check. `check` gets the path of a copy, so a bad text replaces nothing.
fn replace_checked(path: &Path, text: &str, check: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
    let cannot_write = || format!("cannot write {}", path.display());
    let copy = path.with_extension("unchecked");
    fs::write(&copy, text).with_context(cannot_write)?;
    let checked = check(&copy);
    fs::remove_file(&copy).with_context(cannot_write)?;
    checked?;

    file::replace(path, text.as_bytes(), PUBLIC).with_context(cannot_write)?;
    // The agent's umask has reduced the mode.
    fs::set_permissions(path, fs::Permissions::from_mode(PUBLIC)).with_context(cannot_write)
}
