//! What `bench host-death` needs from each system that it compares.

use anyhow::Result;

use crate::testbed::Lab;

/// Nodes with one VIP, in front of two backends.
pub(super) trait Site {
    fn lab(&self) -> &Lab;
    /// Returns the node that holds the VIP.
    fn holder(&self) -> Result<String>;
    /// Starts a killed node, and waits until it can take over.
    fn revive(&self, node: &str) -> Result<()>;
    /// Adds a third backend on all nodes.
    fn add_backend(&self) -> Result<()>;
}
