//! The request for a drill, and its response.

use serde::{Deserialize, Serialize};

use super::{Changed, Rejection};

/// What an operator asks of a drill.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DrillOptions {
    /// How long the node is unreachable.
    pub duration_ms: u64,
    /// Allow it to break the connections that end on the node: those of floating VIPs, and of backends on it.
    #[serde(default)]
    pub force: bool,
    /// Change nothing, and report whether it is possible.
    #[serde(default)]
    pub only_check: bool,
}

/// The request to the node that should become unreachable.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DrillRequest {
    /// For how long, and what is allowed.
    pub options: DrillOptions,
    /// Who asks for it.
    pub by: String,
}

/// The response to a [`DrillRequest`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "response", rename_all = "lowercase")]
pub enum DrillResponse {
    /// The drill is committed, or its check has passed.
    Done(Changed),
    /// There is no drill.
    Rejected(Rejection),
}
