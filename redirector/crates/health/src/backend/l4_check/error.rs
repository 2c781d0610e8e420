//! Why the checks cannot start.

use std::io;

use redirector_tables::error::MapsError;

/// The checks cannot start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StartError {
    /// The map of next hops cannot be opened.
    #[error(transparent)]
    Maps(#[from] MapsError),
    /// A socket or the thread cannot be created.
    #[error("cannot check services through their paths")]
    Io(#[from] io::Error),
}
