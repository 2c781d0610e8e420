//! Further applications, and the recovery of a group from rare faults.

mod chaos;
mod databases;
mod recovery;
