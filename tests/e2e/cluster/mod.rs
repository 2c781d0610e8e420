//! Consensus: members, disks, certificates and recovery.

pub(crate) mod consensus;
pub(crate) mod disk;
mod membership;
mod recovery;
mod removed_member;
mod renewal;
mod witness;
