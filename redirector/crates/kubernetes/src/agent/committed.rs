//! The bundles as the agent reports them.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::Deserialize;

use crate::range::AddressRange;

/// What the cluster has committed.
#[derive(Default, Deserialize)]
pub(crate) struct Committed {
    pub(crate) bundles: BTreeMap<String, CommittedBundle>,
    /// The addresses that the operator's configuration uses.
    pub(crate) reserved: Vec<AddressRange>,
}

#[derive(Deserialize)]
pub(crate) struct CommittedBundle {
    pub(crate) text: String,
    pub(crate) vips: Vec<IpAddr>,
}
