//! What agents ask each other about configurations.

use std::collections::BTreeSet;
use std::net::IpAddr;

use redirector_base::net::arp_nd::packet::Mac;
use redirector_config::ConfigVersion;
use redirector_policy::state::ContentChange;
use redirector_status::rates::RateSample;
use redirector_status::redundancy::MemberReport;
use serde::{Deserialize, Serialize};

use crate::history::HistoryProgress;

/// A request to another node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum ConfigRequest {
    /// Whether the node could apply a change of the committed version `base`.
    Check { base: ConfigVersion, change: ContentChange },
    /// Which version is running.
    Version,
}

/// The response of a node.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ConfigResponse {
    /// Its version, and what its peers need to evaluate redundancy.
    #[serde(flatten)]
    pub(crate) report: MemberReport,
    /// The MAC addresses with which it answers for VIPs.
    pub(crate) macs: BTreeSet<Mac>,
    /// The first IP addresses of each of its interfaces. A controller must not assign them.
    pub(crate) addresses: BTreeSet<IpAddr>,
    /// Its latest clients, while it reaches no peer on their interface.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) clients: BTreeSet<IpAddr>,
    /// Its latest rates, which its peers keep in case it dies.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) rates: Vec<RateSample>,
    /// Shows whether it has new events, or a newer incident log.
    pub(crate) history: HistoryProgress,
}
