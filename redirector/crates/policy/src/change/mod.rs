//! The rules for changes of the configuration.

mod error;
pub mod file;
pub mod rollback;
pub mod rules;
mod saved;
pub mod warnings;

pub use error::{HistoryError, UnsafeChange};
pub use saved::SavedConfig;
