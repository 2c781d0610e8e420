//! Pools without a `[pool.probe]`: which of them get a probe by default, and which should have one.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use crate::validate::warnings::listed;
use crate::{Config, PoolConfig, PortRange, ProbeConfig, ProbeKind, ProbeTarget, Protocol, QueryType, ServiceConfig};

const DNS_PORT: u16 = 53;

/// The usual ports of servers that accept connections while they cannot serve, each with its kind of probe.
const DATABASES: [(u16, &str); 4] = [(389, "ldap"), (3306, "mysql"), (5432, "postgres"), (6379, "redis")];

impl ServiceConfig {
    /// Returns whether it is a UDP service with the port of DNS. A range that contains that port does not count.
    pub fn is_dns(&self) -> bool {
        self.protocol == Protocol::Udp && self.has_single_port(DNS_PORT)
    }

    fn has_single_port(&self, port: u16) -> bool {
        self.ports.contains(&PortRange { first: port, last: port })
    }
}

impl PoolConfig {
    /// Returns whether a DNS service gives it [`ProbeConfig::default_dns`].
    pub fn allows_default_probe(&self) -> bool {
        self.probe.is_none() && self.health.l4_check.is_some()
    }
}

impl ProbeConfig {
    /// Returns the probe of a DNS server that has no configured one. It goes where the clients' queries go, asks for a
    /// name that needs no recursion (RFC 6761, section 6.3), and accepts any response.
    pub fn default_dns(pool: &PoolConfig, backend_port: Option<u16>) -> Self {
        let port = backend_port.unwrap_or(DNS_PORT);
        let request =
            ProbeKind::Dns { port, name: "localhost".to_owned(), query_type: QueryType::A, response_codes: Vec::new() };
        let target = if pool.mode.is_translated() { ProbeTarget::Backend } else { ProbeTarget::Vip };
        Self { target, ..Self::new(request) }
    }

    /// Returns whether it is [`Self::default_dns`]. A configured probe has at least one response code.
    pub fn is_default_dns(&self) -> bool {
        matches!(&self.request, ProbeKind::Dns { response_codes, .. } if response_codes.is_empty())
    }
}

/// Recommends a probe for each pool with faults that no other check notices. Pools with the same advice share a line.
pub fn probe_advice(config: &Config) -> Vec<String> {
    let pools: HashMap<&str, &PoolConfig> = config.pools.iter().map(|pool| (pool.name.as_str(), &**pool)).collect();
    let mut lines: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
    for service in &config.services {
        let backup = pools.get(service.pool.as_str()).and_then(|pool| pool.backup.as_ref());
        let canary = service.canary.as_ref().map(|canary| &canary.pool);
        for pool in [Some(&service.pool), backup, canary].into_iter().filter_map(|name| pools.get(name?.as_str())) {
            if let Some(advice) = advice_for(service, pool) {
                lines.entry(advice).or_default().insert(&pool.name);
            }
        }
    }
    let lines = lines.into_iter().filter_map(|(advice, pools)| {
        Some(format!("add a [pool.probe] to {}: {advice}", listed(pools.into_iter().collect())?))
    });
    lines.collect()
}

fn advice_for(service: &ServiceConfig, pool: &PoolConfig) -> Option<String> {
    let has_default_probe = service.is_dns() && pool.allows_default_probe();
    if pool.probes().next().is_some() || pool.group.is_some() || has_default_probe {
        return None;
    }
    let database = DATABASES.iter().find(|(port, _)| {
        service.has_single_port(*port) || pool.backends.iter().any(|backend| backend.port == Some(*port))
    });
    match (service.protocol, database) {
        _ if pool.one_active => Some("only a probe notices that the active backend is frozen, or is a replica".into()),
        (Protocol::Tcp, Some((_, kind))) => {
            Some(format!("only a probe with kind = \"{kind}\" notices a server that is starting or full"))
        }
        (Protocol::Udp, _) if !pool.mode.is_translated() => {
            Some("replies bypass the nodes, so only a probe notices a frozen UDP server".into())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_is_recommended_where_no_other_check_can_tell() {
        for (service, pool, expected) in [
            ("'tcp', ports = 80", "", None),
            ("'tcp', ports = 80", "one_active = true", Some("replica")),
            ("'tcp', ports = 5432", "", Some("postgres")),
            ("'tcp', ports = 5432", "probe.kind = 'postgres'", None),
            ("'udp', ports = 1812", "", Some("frozen UDP server")),
            ("'udp', ports = 53", "", None),
            ("'udp', ports = 53", "health.l4_check = 'off'", Some("frozen UDP server")),
        ] {
            let text = format!(
                "interface = [{{ name = 'eth0' }}]
                 vip = [{{ address = '192.0.2.10' }}]
                 service = [{{ name = 'app', vip = '192.0.2.10', pool = 'app', protocol = {service} }}]
                 pool = [{{ name = 'app', backend = [{{ name = 'b1', address = '192.0.2.21' }}], {pool} }}]"
            );
            let advice = probe_advice(&crate::parse("test", &text).unwrap()).concat();
            assert!(expected.map_or(advice.is_empty(), |words| advice.contains(words)), "{service}, {pool}: {advice}");
        }
    }
}
