//! keepalived on a node, as a reference.

use std::fs;

use anyhow::Result;

use super::Lab;

impl Lab {
    /// Starts the VRRP half of keepalived, with the lab's file `NODE-keepalived.conf`.
    pub fn start_keepalived(&self, node: &str) -> Result<()> {
        let file = |end: &str| self.directory().join(format!("{node}-keepalived.{end}"));
        for stale in ["pid", "vrrp.pid"] {
            let _ = fs::remove_file(file(stale));
        }
        let mut command = self.host(node)?.command("keepalived");
        command.args(["--dont-fork", "--vrrp", "--log-console"]);
        for (option, end) in [("--use-file", "conf"), ("--pid", "pid"), ("--vrrp_pid", "vrrp.pid")] {
            command.arg(option).arg(file(end));
        }
        self.spawn(node, "keepalived", command).map(drop)
    }
}
