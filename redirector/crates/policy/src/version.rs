//! The numbers that say which builds can work together, and which can read each other's data.
//!
//! | a change of | raises | an upgrade then |
//! |---|---|---|
//! | what nodes send each other, also together with the maps | [`ProtocolVersion::OWN`] | stops the whole cluster |
//! | the maps alone | [`ABI_VERSION`] | drains and unloads one node at a time |
//! | the commands or the state in the Raft log | [`SupportedVersions::OWN`] | ends with `upgrade finish` |
//!
//! A build speaks one protocol, but reads all that an earlier release has stored.
//!
//! Each build supports a range of cluster versions, and its node reports that range. The cluster commits one version.
//! Nodes store only what that version has. The version rises only when all members support the next one.

use std::fmt;
use std::ops::RangeInclusive;

use redirector_ebpf::abi::ABI_VERSION;
use redirector_ebpf::heartbeat;
use serde::{Deserialize, Serialize};

/// The version of all that nodes send each other. Nothing stored depends on it.
///
/// Builds with different ones do not connect, do not adopt each other's maps, and cannot replace each other in a
/// rolling upgrade.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProtocolVersion(pub u8);

impl ProtocolVersion {
    /// The protocol of this build. When you raise it, say so in the changelog.
    pub const OWN: Self = Self(2);

    /// Returns the protocol of a build that names none.
    pub const fn first() -> Self {
        Self(1)
    }

    /// Checks that a rolling upgrade can lead from the `running` protocol to this one.
    pub fn check_upgrade_from(self, running: Self) -> Result<(), OtherProtocol> {
        if self == running { Ok(()) } else { Err(OtherProtocol { running: running.0, new: self.0 }) }
    }
}

impl Default for ProtocolVersion {
    fn default() -> Self {
        Self::OWN
    }
}

const _: () = assert!(
    heartbeat::VERSION == ProtocolVersion::OWN.0,
    "XDP must not take a node of another protocol for alive: give `heartbeat::VERSION` the same number"
);

/// Names the layout of the pinned maps. Its two parts only rise, so it changes with either.
pub const MAP_LAYOUT: u32 = ABI_VERSION + (ProtocolVersion::OWN.0 - ProtocolVersion::first().0) as u32;

/// Why a rolling upgrade is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster speaks protocol {running} and the new binary protocol {new}, so they cannot work together: stop and \
     unload all members before you start it, as CHANGELOG.md describes"
)]
pub struct OtherProtocol {
    running: u8,
    new: u8,
}

/// The version of the commands and the state in the Raft log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClusterVersion(pub u8);

impl ClusterVersion {
    pub(crate) const FIRST: Self = Self(1);
}

impl Default for ClusterVersion {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The cluster versions that a build supports. Join requests hold it without field names, so its layout is frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SupportedVersions {
    pub oldest: ClusterVersion,
    pub newest: ClusterVersion,
}

impl SupportedVersions {
    /// The versions of this build.
    pub const OWN: Self = Self::new(1, 1);

    /// Creates a range that includes both ends.
    pub const fn new(oldest: u8, newest: u8) -> Self {
        Self { oldest: ClusterVersion(oldest), newest: ClusterVersion(newest) }
    }

    /// Returns the version numbers as a range.
    pub fn numbers(self) -> RangeInclusive<u8> {
        self.oldest.0..=self.newest.0
    }

    /// Returns whether a version is among them.
    pub fn contains(self, version: ClusterVersion) -> bool {
        (self.oldest..=self.newest).contains(&version)
    }

    /// Checks that a node with these versions can be a member of a cluster.
    pub fn check(self, cluster: ClusterVersion) -> Result<(), UnsupportedVersion> {
        if self.contains(cluster) { Ok(()) } else { Err(UnsupportedVersion { cluster, supported: self }) }
    }
}

impl Default for SupportedVersions {
    fn default() -> Self {
        Self::OWN
    }
}

impl fmt::Display for SupportedVersions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { oldest, newest } = self;
        if oldest == newest { write!(f, "version {oldest}") } else { write!(f, "versions {oldest} to {newest}") }
    }
}

/// Why this node cannot be a member of its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster version is {cluster}, but this node supports only {supported}: install the same release of \
     redirector as on the other nodes"
)]
pub struct UnsupportedVersion {
    cluster: ClusterVersion,
    supported: SupportedVersions,
}
