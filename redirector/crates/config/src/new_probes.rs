//! Rules that only new probes must follow. They are no part of validation, since a committed configuration must keep
//! running, and stay open to other changes, even if it breaks them.
//!
//! Checks of this host itself are exempt: they have no service, and their passwords do not leave the host.

use std::collections::{HashMap, HashSet};
use std::path::Path;

use toml_edit::{DocumentMut, Item};

use crate::parse::diagnostic::DiagnosticCollector;
use crate::{Config, Diagnostics, NamedObjects, ProbeConfig, ServiceConfig, checked};

/// Why a probe may not do what the operator expects.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Risk<'a> {
    /// It sends the password in this file over TLS, and does not verify the server.
    ExposedPassword(&'a Path),
    /// It goes to this port, which no service of its pool has. That is fine if the text says so.
    ForeignPort(u16),
}

/// A probe with a risk.
struct RiskyProbe<'a> {
    risk: Risk<'a>,
    pool: &'a str,
    pool_index: usize,
    /// `None` for the probe of the pool.
    backend_index: Option<usize>,
}

/// Checks the probes of `next`, whose shared tables are in `text`. A pool may keep what it has in the `running` objects.
///
/// # Errors
/// Fails if a probe would send its password over TLS to an unverified server, or would go to a default port that no
/// service of its pool has.
pub fn check_new_probes(
    name: &str,
    text: &str,
    next: &Config,
    running: Option<NamedObjects<'_>>,
) -> Result<(), Diagnostics> {
    let mut known: HashSet<_> = running.into_iter().flat_map(risky_probes).map(|probe| probe.key()).collect();
    let mut risky = risky_probes(next.named());
    risky.retain(|probe| !known.contains(&probe.key()));
    // Parsing a large text is slow.
    if risky.is_empty() {
        return Ok(());
    }

    let Ok(document) = text.parse::<DocumentMut>() else { return Ok(()) };
    risky.retain(|probe| !probe.is_intended(&document) && known.insert(probe.key()));
    if risky.is_empty() {
        return Ok(());
    }
    checked(name, text, |_, errors, _| risky.iter().for_each(|probe| probe.report(&document, errors)))
}

fn risky_probes(objects: NamedObjects<'_>) -> Vec<RiskyProbe<'_>> {
    let services = services_by_pool(objects);
    let mut risky = Vec::new();
    for (pool_index, pool) in objects.pools.iter().enumerate() {
        let services = services.get(pool.name.as_str()).map_or(&[][..], Vec::as_slice);
        let mut examine = |probe, backend_index, may_have_default_port: bool| {
            let of_port = foreign_port(probe, services).filter(|_| may_have_default_port);
            let risks = exposed_password(probe).into_iter().chain(of_port);
            risky.extend(risks.map(|risk| RiskyProbe { risk, pool: &pool.name, pool_index, backend_index }));
        };
        if let Some(probe) = &pool.probe {
            examine(probe, None, pool.dns.is_some());
        }
        for (index, backend) in pool.backends.iter().enumerate() {
            if let Some(probe) = backend.probe.as_deref().or(pool.probe.as_ref()) {
                examine(probe, Some(index), backend.port.is_none());
            }
        }
    }
    risky
}

/// Returns the services that use each pool, also as their backup or canary.
fn services_by_pool(objects: NamedObjects<'_>) -> HashMap<&str, Vec<&ServiceConfig>> {
    let backups: HashMap<&String, &String> =
        objects.pools.iter().filter_map(|pool| Some((&pool.name, pool.backup.as_ref()?))).collect();
    let mut services: HashMap<&str, Vec<&ServiceConfig>> = HashMap::new();
    for service in objects.services {
        let backup = backups.get(&service.pool).copied();
        let canary = service.canary.as_ref().map(|canary| &canary.pool);
        for pool in [Some(&service.pool), backup, canary].into_iter().flatten() {
            services.entry(pool).or_default().push(service);
        }
    }
    services
}

fn exposed_password(probe: &ProbeConfig) -> Option<Risk<'_>> {
    let file = probe.login.password_file.as_deref()?;
    probe.login.exposes_password().then_some(Risk::ExposedPassword(file))
}

fn foreign_port(probe: &ProbeConfig, services: &[&ServiceConfig]) -> Option<Risk<'static>> {
    let port = probe.request.port()?;
    let mut ranges = services.iter().flat_map(|service| &service.ports);
    let is_foreign = !services.is_empty() && !ranges.any(|range| (range.first..=range.last).contains(&port));
    is_foreign.then_some(Risk::ForeignPort(port))
}

impl<'a> RiskyProbe<'a> {
    fn key(&self) -> (&'a str, Risk<'a>) {
        (self.pool, self.risk)
    }

    fn is_intended(&self, document: &DocumentMut) -> bool {
        matches!(self.risk, Risk::ForeignPort(_)) && self.written_port(document).is_some()
    }

    fn written_port<'d>(&self, document: &'d DocumentMut) -> Option<&'d Item> {
        match self.backend_table(document) {
            // Without a `kind`, the table only overrides single keys of the pool's probe.
            Some((_, own)) if own.get("kind").is_some() || own.get("port").is_some() => own.get("port"),
            _ => document.get("pool")?.get(self.pool_index)?.get("probe")?.get("port"),
        }
    }

    /// Returns the index and the table `probe` of its backend, if that has one.
    fn backend_table<'d>(&self, document: &'d DocumentMut) -> Option<(usize, &'d Item)> {
        let index = self.backend_index?;
        Some((index, document.get("pool")?.get(self.pool_index)?.get("backend")?.get(index)?.get("probe")?))
    }

    fn report(&self, document: &DocumentMut, errors: &DiagnosticCollector) {
        let backend = self.backend_table(document).map(|(index, _)| format!(".backend[{index}]")).unwrap_or_default();
        let probe = format!("pool[{}]{backend}.probe", self.pool_index);
        match self.risk {
            Risk::ExposedPassword(_) => errors.report(
                &format!("{probe}.ca"),
                "\"ca\" is missing, so the probe would send its password to any server that offers TLS",
                "add the CA of the servers, as in ca = \"/etc/redirector/db-ca.crt\", or ca = \"none\" to accept the risk",
            ),
            Risk::ForeignPort(port) => errors.report(
                &format!("{probe}.port"),
                format!("\"port\" is missing, and no service of pool {:?} has the default port {port}", self.pool),
                format!("add the port to probe: that of the service, or port = {port} if the backends answer there"),
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWORD: &str = "password_file = '/etc/redirector/passwords/db'";

    /// Returns a site with one service on these ports, and one backend.
    fn site(ports: &str, probe: &str, backend: &str) -> String {
        format!(
            "[[interface]]\nname = 'eth0'\n[[vip]]\naddress = '192.0.2.1'\n\
             [[service]]\nname = 's'\nvip = '192.0.2.1'\nprotocol = 'tcp'\nports = {ports}\npool = 'p'\n\
             [[pool]]\nname = 'p'\nmode = 'nat'\nprobe = {{ {probe} }}\n\
             backend = [{{ name = 'b', address = '10.0.0.1', {backend} }}]\n"
        )
    }

    /// Returns the fields that are asked for.
    fn refused(text: &str, running: Option<&str>) -> String {
        let parse = |text| crate::parse("test", text).unwrap();
        let running = running.map(parse);
        let Err(errors) = check_new_probes("test", text, &parse(text), running.as_ref().map(Config::named)) else {
            return String::new();
        };
        assert!(errors.list().iter().all(|error| error.line > 0), "{errors}");
        errors.list().iter().map(|error| error.field.trim_start_matches("pool[0].")).collect()
    }

    #[test]
    fn each_kind_needs_a_port_unless_a_service_has_its_usual_one() {
        for (kind, usual) in [
            ("'http'", 80),
            ("'https'", 443),
            ("'mysql'", 3306),
            ("'postgres'", 5432),
            ("'redis'", 6379),
            ("'ldap'", 389),
            ("'ldap', tls = true", 636),
            ("'dns', name = 'example.org'", 53),
            ("'sip'", 5060),
        ] {
            let probe = format!("kind = {kind}");
            assert_eq!(refused(&site("9000", &probe, ""), None), "probe.port", "{kind}");
            assert_eq!(refused(&site(&format!("[{usual}, 9000]"), &probe, ""), None), "", "{kind}");
            assert_eq!(refused(&site("9000", &format!("{probe}, port = {usual}"), ""), None), "", "{kind}");
        }
    }

    #[test]
    fn port_may_come_from_the_backend_or_the_pool() {
        for (probe, backend, expected) in [
            ("kind = 'http'", "port = 8080", ""),
            ("kind = 'http'", "probe.port = 80", ""),
            ("kind = 'http'", "probe.port = 81", ""),
            ("kind = 'http', port = 80", "probe.path = '/up'", ""),
            ("kind = 'http'", "probe.path = '/up'", "backend[0].probe.port"),
            ("kind = 'http', port = 80", "probe.kind = 'redis'", "backend[0].probe.port"),
            ("kind = 'icmp'", "", ""),
        ] {
            assert_eq!(refused(&site("9000", probe, backend), None), expected, "{probe}; {backend}");
        }
    }

    #[test]
    fn backup_and_dns_pools_need_a_port_too() {
        let backup =
            "backup = 'q'\n[[pool]]\nname = 'q'\nmode = 'nat'\ndns = 'q.example.org'\n[pool.probe]\nkind = 'http'\n";
        let text = site("9000", "kind = 'icmp'", "") + backup;
        assert_eq!(refused(&text, None), "pool[1].probe.port");
        assert_eq!(refused(&(text + "port = 80"), None), "");
    }

    #[test]
    fn password_over_tls_needs_a_ca_or_none() {
        for (probe, backend, expected) in [
            ("kind = 'https'", "", "probe.ca"),
            ("kind = 'redis', tls = true", "port = 7000", "probe.ca"),
            ("kind = 'redis'", "probe.tls = true", "backend[0].probe.ca"),
            ("kind = 'https', ca = '/ca.crt'", "", ""),
            ("kind = 'https', ca = 'none'", "", ""),
            ("kind = 'redis'", "", ""),
        ] {
            let text = site("443", &format!("{probe}, port = 443, {PASSWORD}"), backend);
            assert_eq!(refused(&text, None), expected, "{probe}; {backend}");
        }
    }

    #[test]
    fn running_pool_keeps_its_probe_through_other_changes() {
        let probe = format!("kind = 'https', {PASSWORD}");
        let running = site("9000", &probe, "");
        assert_eq!(refused(&site("9000", &probe, "weight = 2"), Some(&running)), "");
        assert_eq!(refused(&running.replace("passwords/db", "passwords/root"), Some(&running)), "probe.ca");
        assert_eq!(refused(&running, Some(&site("443", &probe, ""))), "probe.port");
    }
}
