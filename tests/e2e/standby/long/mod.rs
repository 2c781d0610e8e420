//! Further applications, and the recovery of a group from rare faults.

mod databases;
mod recovery;
