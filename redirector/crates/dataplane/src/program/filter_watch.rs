//! Keeps the nftables rules for VIPs ([`HostFilter`]) installed. A firewall reload may delete all tables.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use redirector_base::clock::TimeExt as _;
use redirector_tables::desired::host_filter::HostFilter;
use redirector_types::time::Time;

use crate::program::host_setup;

/// How often the kernel's rules are compared with the written ones.
const INTERVAL: Duration = Duration::from_secs(2);

/// The state of the host filter in the kernel.
#[derive(Default)]
pub struct FilterWatch {
    wanted: Arc<HostFilter>,
    /// The fingerprint of the wanted rules, if they were written.
    fingerprint: Option<u64>,
    checked_at: Option<Time>,
    /// Why the kernel does not have the wanted rules.
    pub failure: Option<String>,
}

impl FilterWatch {
    /// Writes the filter if it is new, or if the kernel has lost it. A node serves without it too, and `status` says so.
    pub async fn keep(&mut self, directory: &Path, filter: &Arc<HostFilter>) {
        if self.wanted != *filter {
            self.fingerprint = None;
            self.checked_at = None;
        }
        self.wanted = filter.clone();
        let is_settled = filter.rules.is_empty() && self.failure.is_none();
        if self.checked_at.is_some_and(|at| is_settled || at.elapsed() < INTERVAL) {
            return;
        }

        let failure = self.write(directory).await.err().map(|error| format!("{error:#}"));
        if let Some(error) = &failure
            && failure != self.failure
        {
            tracing::error!("cannot write the host filter, will retry: {error}");
        }
        self.failure = failure;
        self.checked_at = Some(Time::now());
    }

    async fn write(&mut self, directory: &Path) -> anyhow::Result<()> {
        let directory = directory.to_owned();
        let filter = self.wanted.clone();
        let written = self.fingerprint.take();
        let keep = move || {
            let fingerprint = host_setup::sync_filter(&directory, &filter.rules, written);
            // `accept_local` is safe only while the rules drop spoofed packets.
            let guarded: &[String] = if fingerprint.is_ok() { &filter.accept_local_interfaces } else { &[] };
            // Without the setting, health checks of local backends go through `lo`, and log that.
            if let Err(error) = host_setup::keep_accept_local(&directory, guarded) {
                tracing::debug!(%error, "cannot change accept_local");
            }
            fingerprint
        };
        self.fingerprint = tokio::task::spawn_blocking(keep).await??;
        Ok(())
    }
}
