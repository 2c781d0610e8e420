//! What a node reports about its floating VIPs.

use redirector_node::addresses::floating::FloatingGroup;
use serde::{Deserialize, Serialize};

/// What a node says about a VIP group.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FloatingStatus {
    pub group: FloatingGroup,
    /// Whether the node holds it.
    pub is_held: bool,
    /// Whether its local checks pass, and its interfaces have a carrier. `None`: there is no result yet.
    pub passes_checks: Option<bool>,
    /// Why the node does not take it now.
    pub ineligible_reason: Option<String>,
}
