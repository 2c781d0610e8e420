//! Checks of pools: their backends, the paths to these, and their backup pools.

use std::collections::HashMap;

use super::check_unique;
use crate::parse::diagnostic::DiagnosticCollector;
use crate::{BackendConfig, BackendState, Config, Mode, PoolConfig};

pub(super) fn check(config: &Config, errors: &DiagnosticCollector) {
    let has_backup: HashMap<&str, bool> =
        config.pools.iter().map(|pool| (pool.name.as_str(), pool.backup.is_some())).collect();
    for (index, pool) in config.pools.iter().enumerate() {
        check_backends(pool, &format!("pool[{index}]"), errors);
        if pool.health.probe_selects_role && pool.probes().next().is_none() {
            let field = format!("pool[{index}].health.probe_selects_role");
            errors.report(&field, "the pool has no probe", "add a [pool.probe] that only this role passes");
        }
        let Some(backup) = &pool.backup else { continue };
        let (message, fix) = match has_backup.get(backup.as_str()) {
            _ if pool.one_active => (
                "a backup could serve beside the active backend".to_owned(),
                "remove `backup`, and list its backends last in this pool",
            ),
            None => (format!("there is no [[pool]] {backup:?}"), "write the name of a [[pool]]"),
            Some(true) => (format!("{backup:?} has a backup itself"), "write a pool without `backup`"),
            Some(false) => continue,
        };
        errors.report(&format!("pool[{index}].backup"), message, fix);
    }
    let names = config.pools.iter().map(|pool| &pool.name);
    check_unique(errors, names, |i| format!("pool[{i}].name"), "give it a name of its own");
}

fn check_backends(pool: &PoolConfig, field: &str, errors: &DiagnosticCollector) {
    let names = pool.backends.iter().map(|backend| &backend.name);
    check_unique(errors, names, |i| format!("{field}.backend[{i}].name"), "give it a name of its own");
    // A pool may be empty, since `add pool` comes before `add backend`.
    let is_drained = pool.backends.iter().all(|backend| backend.state != BackendState::Active);
    let has_other_source = pool.dns.is_some() || pool.backup.is_some();
    if is_drained && !pool.backends.is_empty() && !has_other_source && !errors.has_error_at(&format!("{field}.dns")) {
        let fix = "add another backend first, or remove the backends";
        errors.report(&format!("{field}.backend"), "the pool has no active backend", fix);
    }
    for (index, backend) in pool.backends.iter().enumerate() {
        check_paths(pool.mode, backend, |path| format!("{field}.backend[{index}].path[{path}]"), errors);
    }
}

fn check_paths(mode: Mode, backend: &BackendConfig, field: impl Fn(usize) -> String, errors: &DiagnosticCollector) {
    if backend.paths.len() > 3 {
        let message = format!("the backend has {} paths, but at most 3 are possible", backend.paths.len());
        errors.report(&field(3), message, "keep the best three");
    }
    for (index, path) in backend.paths.iter().enumerate() {
        if backend.paths[..index].contains(path) {
            errors.report(&field(index), "the path is listed twice", "remove one of the two");
        }
        let Some(source) = path.source.filter(|_| mode.is_tunnel()) else { continue };
        let source_field = format!("{}.source", field(index));
        if !path.remote.is_unspecified() && source.address().is_ipv4() != path.remote.is_ipv4() {
            let message = format!("source {source} and far end {} are of different families", path.remote);
            let fix = "write both in one family; packets inside the tunnel may have the other";
            errors.report(&source_field, message, fix);
        }
        if mode == Mode::Gue && !source.is_single() {
            let fix = "write one address: GUE varies the UDP source port instead";
            errors.report(&source_field, "a prefix as source is for mode \"ipip\" only", fix);
        }
    }
}
