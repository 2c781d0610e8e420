//! Checks of pools with `[pool.group]`.

use std::collections::{HashMap, HashSet};

use crate::parse::diagnostic::DiagnosticCollector;
use crate::{Config, GroupConfig, Mode, PoolConfig};

pub(super) fn check(config: &Config, errors: &DiagnosticCollector) {
    let mut ports = HashMap::from([(config.cluster.agent_port, "the agents".to_owned())]);
    for (index, pool) in config.pools.iter().enumerate() {
        let Some(group) = pool.group else { continue };
        let path = format!("pool[{index}]");
        if config.voters().count() < 3 {
            let message = "a group needs three voters: of two, neither could tell a dead host from a broken network";
            let fix = "add a [[witness]] on a third host, or a third [[member]]";
            errors.report(&format!("{path}.group"), message, fix);
        }
        if let Some(user) = ports.insert(group.port, format!("the group {:?}", pool.name)) {
            let message = format!("UDP port {} is used by {user}", group.port);
            errors.report(&format!("{path}.group"), message, "give this group its own `port`");
        }
        if pool.mode != Mode::L2 {
            let message = "the instances of a group run on nodes, which get their packets directly";
            errors.report(&format!("{path}.mode"), message, "remove `mode`");
        }
        if pool.dns.is_some() {
            let message = "the instances of a group are not found by DNS";
            errors.report(&format!("{path}.dns"), message, "list them as [[pool.backend]]");
        }
        if pool.probes().next().is_some() {
            let message = "the supervisor checks the application of a group";
            errors.report(&format!("{path}.probe"), message, "move the probe to `supervise --probe`");
        }
        check_instances(config, pool, &path, errors);
    }
}

fn check_instances(config: &Config, pool: &PoolConfig, path: &str, errors: &DiagnosticCollector) {
    if pool.backends.len() > GroupConfig::INSTANCES_MAX {
        let message = format!("a group has at most {} instances", GroupConfig::INSTANCES_MAX);
        errors.report(&format!("{path}.backend"), message, "remove some");
    }
    let mut used = HashSet::new();
    for (index, backend) in pool.backends.iter().enumerate() {
        let field = format!("{path}.backend[{index}].address");
        if config.members.iter().all(|member| member.address != backend.address) {
            errors.report(&field, "the instances of a group run on nodes", "write the address of a [[member]]");
        } else if !used.insert(backend.address) {
            errors.report(&field, "a node runs one instance of a group", "remove this backend");
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::parse;

    #[test]
    fn errors_of_groups_name_their_field() {
        let [node, cluster] = [
            include_str!("../../../../examples/standby/node.toml"),
            include_str!("../../../../examples/standby/cluster.toml"),
        ];
        let node = node.replace("key_file = \"cluster.key\"", "key = \"000102030405060708090a0b0c0d0e0f\"");
        let second =
            "[[pool]]\nname = \"p\"\ngroup = {}\nbackend = [{ name = \"a\", address = \"192.0.2.1\" }]\n[[pool]]";
        for (old, new, expected) in [
            ("", "", None),
            ("[[witness]]\nname = \"witness\"\naddress = \"192.0.2.9\"", "", Some(("pool[0].group", "witness"))),
            ("[pool.group]", "[pool.group]\nport = 4201", Some(("pool[0].group", "the agents"))),
            ("[pool.group]", "[pool.group]\nlease = \"31s\"", Some(("pool[0].group.lease", "30s"))),
            ("[pool.group]", "[pool.group]\nlease = \"30s\"", None),
            ("[pool.group]", "probe = { kind = \"sip\" }\n[pool.group]", Some(("pool[0].probe", "supervise --probe"))),
            ("[[pool]]", second, Some(("pool[1].group", "4203"))),
            (
                "\"lb2\"\naddress = \"192.0.2.2\"",
                "\"lb2\"\naddress = \"192.0.2.7\"",
                Some(("pool[0].backend[1].address", "member")),
            ),
        ] {
            let diagnostics = parse("test", &format!("{node}{}", cluster.replacen(old, new, 1))).err();
            let fields: Vec<&str> =
                diagnostics.iter().flat_map(|all| all.list()).map(|one| one.field.as_str()).collect();
            assert_eq!(fields, Vec::from_iter(expected.map(|(field, _)| field)), "{new}: {diagnostics:?}");
            assert!(diagnostics.zip(expected).is_none_or(|(all, (_, word))| all.to_string().contains(word)), "{new}");
        }
    }
}
