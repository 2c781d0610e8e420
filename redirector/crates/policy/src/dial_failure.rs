//! The failures of a connection between agents. The transport reports them, and `status` names their cause.

use serde::{Deserialize, Serialize};

/// Why an attempt to connect has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DialFailure {
    /// Nothing came back.
    NoResponse,
    /// The peer's certificate is not valid at this time.
    PeerExpired,
    /// The peer says that of this node's certificate.
    OwnExpired,
    /// One of the two does not trust the other's certificate.
    Untrusted,
    /// Any other reason.
    Other,
}
