//! The error of all access to maps.

use std::error::Error;
use std::path::PathBuf;

/// A pinned map is missing or cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum MapsError {
    #[error("no data plane is loaded at {directory}: run `systemctl start redirector` or `redirector load`")]
    NotLoaded { directory: PathBuf },
    /// The map cannot be opened, or has another layout.
    #[error("cannot open map {name} in {directory}")]
    Open { directory: PathBuf, name: &'static str, source: Box<dyn Error + Send + Sync> },
    #[error("map {name} cannot be {doing}")]
    Use { name: &'static str, doing: &'static str, source: Box<dyn Error + Send + Sync> },
    #[error("{needed} {what} are needed, but the loaded maps hold {size}: stop the agent, and run `redirector unload`")]
    Full { what: &'static str, needed: usize, size: usize },
    /// No setting makes the map larger.
    #[error("{needed} {what} are needed, but at most {size} are possible: {remedy}")]
    Limit { what: &'static str, needed: usize, size: usize, remedy: &'static str },
}
