//! The [promise](History::promise) of the guides, and every case in which a checker accepts less.
//!
//! The simulations, chaos, the fault sweep and the cluster tests all judge by this crate. It depends on nothing of the
//! product, so that a bug cannot excuse itself.

mod exemption;
pub mod outage;
mod promise;
mod tally;

pub use exemption::Exemption;
pub use promise::{
    AGE_FOR_ONE_FAULT, AGE_FOR_SEVERAL_FAULTS, Event, EventKind, History, OUTAGE_OF_SEVERAL, Outage, Packets, Promise,
    QUIET_TIME, RECOVERY_TIME,
};
pub use tally::Tally;
