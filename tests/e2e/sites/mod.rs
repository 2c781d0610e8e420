//! The kinds of sites in `redirector/examples/`, with real servers.

mod database;
mod floating;
