//! Saves the source addresses of tunnels on disk, because backends accept only the sources that they know. A boot
//! empties the maps, and the host may get its addresses in another order.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use redirector_base::clock::TimeExt as _;
use redirector_base::file;
use redirector_tables::desired::DesiredTables;
use redirector_tables::desired::routes::{TunnelSources, tunnel_sources};
use redirector_types::time::Time;
use tokio::task::JoinSet;

const FILE: &str = "tunnel-sources.json";

/// How long a missing source is awaited after a boot. DHCP or a router may bring it after the agent has started.
const BOOT_TIME: Duration = Duration::from_secs(120);

/// Pause after a failed write.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// The file, and the sources that it should hold.
#[derive(Default)]
pub(super) struct SavedSources {
    path: PathBuf,
    /// The sources from before the boot, until [`BOOT_TIME`] has passed.
    pub(super) before_boot: TunnelSources,
    started_at: Time,
    in_use: TunnelSources,
    on_disk: TunnelSources,
    /// `None`: nothing has changed since the last write.
    write_at: Option<Time>,
    /// The write in progress. It returns the sources that it has written, or `None` if it fails.
    writing: JoinSet<Option<TunnelSources>>,
}

impl SavedSources {
    /// Reads the file. Paths that are `present` in the maps are newer than the file. A damaged file counts as empty.
    pub(super) fn read(data_dir: &Path, present: &DesiredTables) -> Self {
        let path = data_dir.join(FILE);
        let on_disk: TunnelSources = serde_json::from_slice(&fs::read(&path).unwrap_or_default()).unwrap_or_default();
        let before_boot = if present.registry.paths.is_empty() { on_disk.clone() } else { TunnelSources::new() };
        Self { path, before_boot, started_at: Time::now(), on_disk, ..Self::default() }
    }

    /// Notes the sources of tables that were installed.
    pub(super) fn note(&mut self, desired: &DesiredTables) {
        self.in_use = tunnel_sources(desired);
        self.write_at = Some(Time::now());
    }

    /// Starts to write the file if it is outdated. Does not wait for the disk.
    pub(super) fn save(&mut self) {
        let now = Time::now();
        match self.writing.try_join_next() {
            Some(Ok(Some(written))) => self.on_disk = written,
            Some(_) => self.write_at = Some(now + RETRY_INTERVAL),
            None => {}
        }
        if !self.before_boot.is_empty() && now - self.started_at > BOOT_TIME {
            self.before_boot.clear();
            self.write_at = Some(now);
        }
        if !self.writing.is_empty() || self.write_at.take_if(|at| *at <= now).is_none() {
            return;
        }

        let mut sources = self.in_use.clone();
        for (interface, awaited) in &self.before_boot {
            sources.entry(interface.clone()).or_default().extend(awaited);
        }
        if sources != self.on_disk {
            let path = self.path.clone();
            self.writing.spawn_blocking(move || write(&path, sources));
        }
    }
}

fn write(path: &Path, sources: TunnelSources) -> Option<TunnelSources> {
    if let Err(error) = file::replace(path, &serde_json::to_vec(&sources).ok()?, file::SECRET) {
        tracing::warn!(file = %path.display(), %error, "cannot save the sources of tunnels, will retry");
        return None;
    }
    Some(sources)
}
