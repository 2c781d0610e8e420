//! The program `redirector`: its command line, and the API with views, metrics and the console.
//!
//! All else is in the crates beside this one; `docs/developers/design.md` has the tree.
#![deny(unsafe_code)]

#[macro_use]
mod print;

mod advice;
pub mod api;
#[allow(rustdoc::broken_intra_doc_links, reason = "help texts name sections, such as [node]")]
pub mod cli;
mod supervise;
