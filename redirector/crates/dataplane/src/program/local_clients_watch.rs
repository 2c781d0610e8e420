//! Repairs the host's setup for [`LocalClients`]. Firewalls and network managers delete foreign rules and routes.

use std::path::Path;

use redirector_tables::desired::local_clients::LocalClients;

use crate::program::local_clients::{self, WrittenRules};

/// The state of the setup for local clients.
#[derive(Default)]
pub struct LocalClientsWatch {
    written: WrittenRules,
    /// Why the setup is incomplete.
    pub failure: Option<String>,
}

impl LocalClientsWatch {
    /// Completes the setup. A node serves other clients without it too, and `status` names the failure.
    pub async fn keep(&mut self, directory: &Path, wanted: Option<&LocalClients>) {
        let Some(wanted) = wanted else { return };
        let failure = self.write(directory, wanted.clone()).await.err().map(|error| format!("{error:#}"));
        if let Some(error) = &failure
            && failure != self.failure
        {
            tracing::warn!("cannot set up `local_clients`, will retry: {error}");
        }
        self.failure = failure;
    }

    async fn write(&mut self, directory: &Path, wanted: LocalClients) -> anyhow::Result<()> {
        let directory = directory.to_owned();
        let mut written = std::mem::take(&mut self.written);
        let keep = move || local_clients::keep(&directory, &wanted, &mut written).map(|()| written);
        self.written = tokio::task::spawn_blocking(keep).await??;
        Ok(())
    }
}
