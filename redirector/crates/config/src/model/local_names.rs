//! Maps the interface names in the shared tables to this node's interfaces, since hosts name their NICs differently.
//! The first matching rule applies:
//!
//! 1. The name maps to the `[[interface]]` with this `alias`, or with this `name` and no alias.
//! 2. The `interface` of any member maps to this node's interface to its peers, or to its only interface.

use std::sync::Arc;

use crate::{Config, InterfaceConfig, InterfaceName, PathConfig, VipConfig};

impl InterfaceName {
    pub(crate) fn of(interface: &InterfaceConfig) -> Self {
        Self {
            shared: interface.shared_name().to_owned(),
            local: interface.alias.as_ref().map(|_| interface.name.clone()),
        }
    }
}

impl InterfaceConfig {
    /// Returns its name in the shared tables.
    pub fn shared_name(&self) -> &str {
        self.alias.as_ref().unwrap_or(&self.name)
    }
}

/// The shared names that a node knows, each with the name of its own interface.
pub(crate) struct LocalNames(Vec<(String, String)>);

impl LocalNames {
    pub(crate) fn of(config: &Config) -> Self {
        let pairs =
            config.interfaces.iter().map(|interface| (interface.shared_name().to_owned(), interface.name.clone()));
        let mut names = Self(pairs.collect());

        let own = config.members.iter().filter(|member| member.id == config.node.id);
        let to_peers = match config.interfaces.as_slice() {
            [only] => Some(only.name.clone()),
            _ => own.chain(&config.members).find_map(|member| names.get(&member.interface)).cloned(),
        };
        if let Some(to_peers) = to_peers {
            names.0.extend(config.members.iter().map(|member| (member.interface.shared.clone(), to_peers.clone())));
        }
        names
    }

    /// Returns this node's name for an interface. `None` if the node has no such interface.
    pub(crate) fn get(&self, name: &InterfaceName) -> Option<&String> {
        self.0.iter().find(|(shared, _)| *shared == name.shared).map(|(_, local)| local)
    }

    fn resolve(&self, name: &mut InterfaceName) {
        name.local = self.differing_name(name);
    }

    /// Returns this node's name for an interface, if it differs from the shared name.
    fn differing_name(&self, name: &InterfaceName) -> Option<String> {
        self.get(name).filter(|local| **local != name.shared).cloned()
    }
}

impl Config {
    /// Finds this node's interface for each name in the shared tables.
    pub(crate) fn with_local_names(mut self) -> Self {
        let names = LocalNames::of(&self);
        for member in &mut self.members {
            names.resolve(&mut member.interface);
            member.links.iter_mut().map(|link| &mut link.interface).for_each(|name| names.resolve(name));
        }
        self.vips.iter_mut().filter_map(|vip| vip.interface.as_mut()).for_each(|name| names.resolve(name));

        for pool in &mut self.pools {
            // Configuration versions share their unchanged pools. Copy a pool only if a name changes, or every change
            // of a large site would be slow.
            let paths = pool.backends.iter().flat_map(|backend| &backend.paths);
            if paths.filter_map(|path| path.interface.as_ref()).any(|name| name.local != names.differing_name(name)) {
                let paths = Arc::make_mut(pool).backends.iter_mut().flat_map(|backend| &mut backend.paths);
                paths.filter_map(|path| path.interface.as_mut()).for_each(|name| names.resolve(name));
            }
        }
        self
    }
}

impl VipConfig {
    /// Returns the interface on which its holder answers.
    pub fn interface_on<'a>(&'a self, config: &'a Config) -> &'a str {
        self.interface.as_deref().unwrap_or(config.first_interface())
    }
}

impl PathConfig {
    /// Returns the name of its interface on the node with this configuration, unless a route gives it another one.
    pub fn interface_on<'a>(&'a self, config: &'a Config) -> &'a str {
        self.interface.as_deref().unwrap_or_else(|| config.first_interface())
    }
}

#[cfg(test)]
mod tests {
    use crate::{Objects, merge, parse};

    const NODE_TABLES: &str = "node = { id = 2 }
        cluster = { key = '000102030405060708090a0b0c0d0e0f', ca = 'a', certificate = 'b', private_key = 'c' }";

    #[test]
    fn each_node_finds_its_own_interface_and_stores_the_shared_name() {
        let node = |interfaces: &str| parse("node", &format!("{NODE_TABLES}\ninterface = [{interfaces}]")).unwrap();
        // The interfaces of node 2, the name in its member, and that in VIP and path. Then its interfaces for these.
        for (interfaces, member, named, expected) in [
            ("{ name = 'ens5' }", "eth0", "eth0", Some(["ens5", "ens5"])),
            ("{ name = 'ens6' }, { name = 'ens5' }", "ens5", "eth0", Some(["ens5", "ens5"])),
            ("{ name = 'ens5' }, { name = 'ens6', alias = 'eth1' }", "ens5", "eth1", Some(["ens5", "ens6"])),
            (
                "{ name = 'eth0', alias = 'eth1' }, { name = 'eth1', alias = 'eth0' }",
                "eth0",
                "eth1",
                Some(["eth1", "eth0"]),
            ),
            ("{ name = 'ens5' }, { name = 'ens6' }", "eth0", "eth0", None),
            ("{ name = 'ens5' }", "eth0", "eth1", None),
            ("{ name = 'eth1', alias = 'eth0' }", "eth0", "eth1", None),
        ] {
            let text = format!(
                "member = [{{ name = 'n1', address = '192.0.2.1', interface = 'eth0' }},
                           {{ name = 'n2', address = '192.0.2.2', interface = '{member}' }}]
                 vip = [{{ address = '192.0.2.10', advertise = 'arp', interface = '{named}' }}]
                 [[pool]]
                 name = 'p'
                 backend = [{{ name = 'b', address = '192.0.2.21', path = [{{ interface = '{named}' }}] }}]"
            );
            let committed = Objects::of(&merge("text", &text, &node("{ name = 'eth0' }, { name = 'eth1' }")).unwrap());
            let own = node(interfaces);
            for config in [merge("text", &text, &own), committed.for_node(&own, "text", &text)] {
                let Some([to_peer, other]) = expected else {
                    assert!(config.unwrap_err().to_string().contains("alias"), "{interfaces}");
                    continue;
                };
                let config = config.unwrap();
                assert_eq!(config.members[0].interface.as_str(), to_peer);
                assert_eq!(config.vips[0].interface_on(&config), other);
                assert_eq!(config.pools[0].backends[0].paths[0].interface_on(&config), other);
                assert_eq!(serde_json::json!(Objects::of(&config)), serde_json::json!(committed));
            }
        }
    }
}
