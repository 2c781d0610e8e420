//! Consensus: members, disks, certificates and recovery.

mod access;
mod clocks;
mod consensus;
mod interface_names;
mod join;
mod long;
mod membership;
mod recovery;
mod reinstall;
mod renewal;
mod theft;
mod witness;
