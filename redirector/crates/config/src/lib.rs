//! The configuration: parsed from TOML, checked as a whole, and compared with another one.
//!
//! This crate owns the file's schema, its defaults and its rules. It uses no map, no socket and no network. It reports
//! the errors of a file together, each with its place and its fix.
//! *Per-node* tables, such as `[node]`, stay on their host. The cluster replicates *shared* ones, such as `[[pool]]`.
//!
//! ```text
//! text ─► toml (syntax, spans) ─► parse (types, ranges, unknown fields) ─► Config ─► validate (rules across tables)
//! ```
//!
//! `parse` reports a wrong or missing field and continues with a placeholder. `validate` skips fields that already have
//! an error, so each error is reported once.
#![deny(unsafe_code)]

mod auto_advertise;
mod default_probe;
mod diff;
mod drains;
mod duration;
mod edit;
mod fuzz;
mod incremental;
mod managed;
mod member_text;
mod model;
pub mod named_file;
mod new_probes;
mod objects;
pub mod parse;
mod renames;
mod resolved;
mod snat;
mod stand_in;
#[cfg(test)]
mod tests;
pub mod text;
mod validate;
mod version;

use std::path::Path;

pub use default_probe::probe_advice;
pub use diff::{Change, Difference, Kind, diff};
pub use drains::{Drain, DrainedText, ParsedText, without_drain_comments};
pub use duration::parse_duration;
pub use edit::{EditAction, EditError, ObjectEdit, ObjectKind};
pub use fuzz::fuzz;
pub use incremental::read_changes;
pub use managed::{Bundle, BundleChanges, ManagedError, ManagedObjects};
pub use member_text::{CompletedText, keep_unlisted, remove_members, source_field, with_members};
pub use model::canary::{CanaryConfig, CanaryShare};
pub use model::checks::{DownAction, L4CheckTiming, PassiveCheckMode, PoolHealthConfig};
use model::decap;
pub use model::decap::DecapConfig;
pub use model::group::{GroupConfig, LEASE_MAX};
pub use model::heartbeat_timing::HeartbeatTiming;
pub use model::hook::{HookAction, HookConfig, HookEvent};
pub use model::host::{DenyAction, HealthConfig, SheddingConfig};
pub use model::interface_name::InterfaceName;
pub use model::key::Key;
pub use model::node::*;
pub use model::port_range::PortRange;
pub use model::prefix::Prefix;
pub use model::probe::{
    Bytes, ProbeConfig, ProbeKind, ProbeLogin, ProbeTarget, QueryType, ResponseCode, StatusRange, Statuses, TcpStep,
};
pub use model::service::*;
pub use new_probes::check_new_probes;
pub use objects::{ObjectChanges, Objects};
use parse::diagnostic::DiagnosticCollector;
pub use parse::diagnostic::{Diagnostic, Diagnostics};
pub use parse::files::{CLUSTER_FILE, ConfigFiles, NamedText};
use parse::reader::Reader;
use parse::{sections, syntax};
pub use renames::{NamedObjects, Renames};
pub use resolved::{DnsName, DnsRecord, ResolvedBackends, backends_of_records, configured_name};
pub use stand_in::parse_shared;
pub use validate::detection_time::detection_times;
pub use validate::warnings::warnings;
pub use version::ConfigVersion;

/// Reads and checks the configuration of a node, from its own file and the cluster file beside it.
pub fn load(path: &Path) -> Result<Config, Diagnostics> {
    ConfigFiles::read(path)?.parse()
}

/// Reads the per-node tables of a file, even if its shared tables have errors. The result has no shared tables, so it
/// is not validated as a whole.
pub fn load_own(path: &Path) -> Result<Config, Diagnostics> {
    let text = text::without_shared(&text_of(path)?);
    read_tables(&path.display().to_string(), &text, |root| sections::config(root, path.parent(), None))
}

/// Reads only `[node]`, which is all that commands need to find the agent and the maps. So they still work if another
/// table has an error, and stay fast if the file has thousands of services.
pub fn load_node(path: &Path) -> Result<NodeConfig, Diagnostics> {
    let text = text_of(path)?;
    let node = text::table_alone(&text, "node");
    // The node's id depends on whether `[cluster]` has a certificate. So try both tables first, then `[node]` alone.
    let with_cluster =
        node.zip(text::table_alone(&text, "cluster")).map(|(node, cluster)| format!("{node}\n{cluster}"));
    match with_cluster.as_deref().into_iter().chain(node).find_map(|tables| parse_node(path, tables).ok()) {
        Some(node) => Ok(node),
        // Errors must name the line in the whole file.
        None => parse_node(path, &text),
    }
}

fn parse_node(path: &Path, text: &str) -> Result<NodeConfig, Diagnostics> {
    checked(&path.display().to_string(), text, |mut root, _, _| parse::node::node(&mut root))
}

/// Checks a node's configuration given as text. `name` is the file's name in error messages. Besides `text`, this reads
/// only the file that `cluster.key_file` names. A relative path starts at the directory of `name`.
pub fn parse(name: &str, text: &str) -> Result<Config, Diagnostics> {
    checked(name, text, |mut root, errors, has_valid_syntax| {
        let config = sections::config(&mut root, Path::new(name).parent(), None);
        root.finish();
        if has_valid_syntax {
            validate::check(&config, errors);
        }
        config
    })
}

/// Parses either a node's whole configuration, or only shared tables, which `own` then completes. The returned flag is
/// true in the second case.
pub fn parse_any(name: &str, text: &str, own: &Config) -> Result<(Config, bool), Diagnostics> {
    checked(name, text, |mut root, errors, has_valid_syntax| {
        let is_shared = !text::NODE_TABLES.iter().any(|table| root.has(table));
        let config = if is_shared {
            sections::shared(&mut root, own)
        } else {
            sections::config(&mut root, Path::new(name).parent(), Some(own))
        };
        let is_of_single_node = !is_shared && !root.has("cluster");
        root.finish();
        if has_valid_syntax {
            if is_of_single_node && own.cluster.identity.is_some() {
                validate::foreign::report_single_node(errors);
            } else {
                validate::check_against(&config, own, errors);
            }
        }
        (config, is_shared)
    })
}

/// Reads the settings that all nodes share from any node's configuration, and replaces those of `own`: members,
/// witnesses, VIPs, services, pools, limits, timeouts, replication, shedding and health. Ignores the tables of a single
/// node in `text`, so it reads no file. A text without `[[member]]` keeps the members and witnesses of `own`. Checks
/// the result as a whole.
pub fn merge(name: &str, text: &str, own: &Config) -> Result<Config, Diagnostics> {
    checked(name, text, |mut root, errors, has_valid_syntax| {
        let config = sections::shared(&mut root, own);
        root.finish();
        if has_valid_syntax {
            validate::check_against(&config, own, errors);
        }
        config
    })
}

/// Reads `[decap]`. A backend's file needs nothing else. It may contain the tables of a node, which are not checked.
pub fn load_decap(path: &Path) -> Result<DecapConfig, Diagnostics> {
    parse_decap(&path.display().to_string(), &text_of(path)?)
}

/// Like [`load_decap`], from text.
pub(crate) fn parse_decap(name: &str, text: &str) -> Result<DecapConfig, Diagnostics> {
    read_tables(name, text, decap::decap_alone)
}

/// Reads a check of this host itself, from an inline table with the fields of `[pool.probe]`.
pub fn parse_local_probe(name: &str, table: &str) -> Result<Option<ProbeConfig>, Diagnostics> {
    read_tables(name, &format!("probe = {table}"), parse::probe::local)
}

/// Parses TOML and passes it to `read`. Returns the result of `read` only if no error was reported.
///
/// The flag that `read` gets is false after a syntax error, when parts of the text may be missing.
fn checked<T>(
    name: &str,
    text: &str,
    read: impl FnOnce(Reader<'_>, &DiagnosticCollector, bool) -> T,
) -> Result<T, Diagnostics> {
    let syntax::Parsed { text, root, errors: syntax_errors } = syntax::parse(text);
    let errors = DiagnosticCollector::new(text, root.get_ref(), &syntax_errors);
    let value = read(Reader::root(root.get_ref(), &errors), &errors, syntax_errors.is_empty());
    let diagnostics = errors.into_list();
    if diagnostics.is_empty() { Ok(value) } else { Err(Diagnostics::new(name, text, diagnostics)) }
}

/// As [`checked`], and reports the top-level tables that `read` did not ask for.
fn read_tables<T>(name: &str, text: &str, read: impl FnOnce(&mut Reader<'_>) -> T) -> Result<T, Diagnostics> {
    checked(name, text, |mut root, _, _| {
        let value = read(&mut root);
        root.finish();
        value
    })
}

/// Reads a file of TOML.
fn text_of(path: &Path) -> Result<String, Diagnostics> {
    named_file::read_text(path).map_err(|error| {
        let name = path.display().to_string();
        Diagnostics::of_whole_file(&name, format!("cannot read the file: {error}"), "check the path and the file")
    })
}
