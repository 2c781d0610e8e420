//! CPU overload: busy loops on a node.
//!
//! All hosts of a lab share the machine's CPUs, so other nodes slow down too, but less than the programs of this node.

use anyhow::{Result, ensure};

use super::Lab;

/// Maximum number of busy loops. More do not increase the load.
const MAX_PROGRAMS: u16 = 64;

/// CPU time in seconds after which a busy loop ends, even without [`Lab::heal`].
const CPU_LIMIT_S: u64 = 600;

const LABEL: &str = "busy";

impl Lab {
    /// Starts this many busy loops on a node. They run until [`Lab::heal`], for at most ten minutes of CPU time each.
    pub fn load_cpu(&self, node: &str, programs: u16) -> Result<()> {
        self.node(node)?;
        ensure!((1..=MAX_PROGRAMS).contains(&programs), "{programs} busy loops: use a number from 1 to {MAX_PROGRAMS}");
        self.stop_cpu_load(node)?;
        for number in 1..=programs {
            let mut command = self.host(node)?.command("sh");
            command.args(["-c", &format!("ulimit -t {CPU_LIMIT_S}; while :; do :; done")]);
            self.spawn(node, &format!("{LABEL}-{number}"), command)?;
        }
        Ok(())
    }

    /// Ends the busy loops of a node.
    pub(super) fn stop_cpu_load(&self, node: &str) -> Result<()> {
        let busy = self.processes_of(&format!("{node}-{LABEL}"))?;
        busy.iter().try_for_each(|process| process.kill().and_then(|()| process.remove_record(&self.directory)))
    }
}
