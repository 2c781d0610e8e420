//! What the guides promise for each fault, and every case in which a checker accepts less.
//!
//! The simulations, chaos, the fault sweep and the cluster tests all judge by this crate. It depends on nothing of the
//! product, so that a bug cannot excuse itself.

mod exemption;
pub mod outage;
mod tally;

pub use exemption::Exemption;
pub use tally::Tally;
