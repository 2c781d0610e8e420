//! A process that outlives the agent, and removes the floating VIPs of this host once a peer has taken them over.
//!
//! XDP gives up an [evicted](redirector_ebpf::tables::held_vip) VIP by itself, but cannot change the host's addresses. The
//! host's own programs would keep connecting to the local server, which may have failed.
//!
//! Under systemd, `redirector-evictions.service` takes this process's place when the agent stops.

use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::Duration;

use anyhow::Result;
use redirector_base::clock::TimeExt as _;
use redirector_base::error::with_causes;
use redirector_base::process::own_binary;
use redirector_dataplane::maps::held_vips::Evictions;
use redirector_dataplane::program::{host_setup, load};
use redirector_types::time::Time;

/// Interval at which the maps are polled.
const INTERVAL: Duration = Duration::from_secs(1);

/// The agent's end of the watcher.
pub(crate) struct EvictionWatcher {
    pin_dir: PathBuf,
    /// Its standard input is a pipe, which the kernel closes when the agent ends in any way.
    process: Option<Child>,
}

impl EvictionWatcher {
    pub(crate) fn new(pin_dir: &Path) -> Self {
        Self { pin_dir: pin_dir.to_owned(), process: None }
    }

    /// Starts the watcher, unless it is running.
    pub(crate) fn keep_running(&mut self) {
        if self.process.as_mut().is_some_and(|process| matches!(process.try_wait(), Ok(None))) {
            return;
        }
        let mut command = Command::new(own_binary());
        command.args(["watch-evictions", "--pins"]).arg(&self.pin_dir);
        // It must survive Ctrl-C, and must not keep a reader of the agent's log waiting.
        command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        match command.spawn() {
            Ok(process) => self.process = Some(process),
            Err(error) => tracing::warn!(%error, "cannot start the watcher of floating VIPs, will retry"),
        }
    }
}

/// Runs the watcher. The end of standard input means that the agent has ended. After that, it returns when the host has no
/// floating VIP left, or when the next agent runs.
pub fn watch_evictions(pin_dir: &Path) -> Result<()> {
    let directory = load::directory(pin_dir);
    let agent = thread::spawn(|| io::copy(&mut io::stdin(), &mut io::sink()));
    let mut agent_ended_at = None;
    loop {
        thread::sleep(INTERVAL);
        // Open maps would outlive `unload`, so they are opened each time.
        let Evictions { vips, agent_active_at } = Evictions::read(&directory)?;
        if agent.is_finished() {
            if agent_active_at > *agent_ended_at.get_or_insert_with(Time::now) {
                return Ok(());
            }
        } else if vips.is_empty() {
            continue;
        }

        match host_setup::remove_floating_vips(&directory, &vips) {
            Ok(0) if agent_ended_at.is_some() => return Ok(()),
            Ok(_) => {}
            Err(error) => eprintln!("cannot remove the evicted VIPs, will retry: {}", with_causes(&error)),
        }
    }
}
