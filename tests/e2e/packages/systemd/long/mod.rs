//! The other package formats, and the guide to recovery as it is typed.

mod formats;
mod recovery;
