//! Reads haproxy.cfg. Each backend becomes a pool with source NAT, and each address of a frontend a service.
//!
//! ```text
//! text ─ words + conditions + syntax ─ sections ─ proxies ┬ frontends + clients ───────────┬ services ─ site
//!                                                         └ pools + servers + probes + checks ┘
//! ```
//!
//! A section is left out if a service without one of its lines would send clients to the wrong server, or speak another
//! protocol to it. Any other line without a counterpart is only reported; `keywords` has the reasons.

mod checks;
mod clients;
mod conditions;
mod frontends;
mod http_check;
mod keywords;
mod names;
mod pools;
mod probes;
mod proxies;
mod servers;
mod services;
mod syntax;
mod values;
mod words;

pub(crate) use self::services::add_services;
pub use self::syntax::is_of_haproxy;
pub(crate) use self::syntax::parse;
use crate::notes::{self, Note};

/// Returns the notes of the report, once the services are added.
pub(crate) fn notes(parsed: &syntax::Parsed) -> Vec<Note> {
    notes::collect(parsed.sections.iter().chain(&parsed.directives), &keywords::DIALECT)
}
