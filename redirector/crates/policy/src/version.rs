//! The cluster version, which lets different builds work in one cluster.
//!
//! Each build supports a range of versions, and its node reports that range. The cluster commits one version. Nodes
//! send and store only what that version has. The version rises only when all members support the next one.

use std::fmt;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

/// A version of all formats that nodes send and store.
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
