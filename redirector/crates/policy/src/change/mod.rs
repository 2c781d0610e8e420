//! The checks that a new configuration must pass before a running cluster applies it, and the rules for rollbacks.

pub mod confirmation;
mod error;
pub mod file;
mod losses;
pub mod members;
pub mod rollback;
mod saved;
mod served;
#[cfg(test)]
mod tests;
pub mod warnings;

pub use error::{HistoryError, UnsafeChange};
pub use losses::{Consent, Loss, losses};
pub use saved::SavedConfig;
