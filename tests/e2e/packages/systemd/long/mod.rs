//! The other package formats, a cluster from clean roots, and the guide to recovery as it is typed.

mod cluster;
mod formats;
mod recovery;
