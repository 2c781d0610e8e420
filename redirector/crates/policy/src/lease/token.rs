//! The number that orders the holders of a lease.

use serde::{Deserialize, Serialize};

/// A fencing token: the log index of a claim. 0: there has been none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Token(pub u64);
