//! Checks shared tables where there is no node, as in CI. A stand-in for the node has whatever the tables need of it.

use std::cell::RefCell;
use std::collections::BTreeSet;

use crate::parse::sections;
use crate::{Config, Diagnostics, InterfaceConfig, MapSizesConfig, XdpMode, checked, parse, validate};

/// A node of a cluster that hosts can join. It opens none of these files.
const NODE: &str = "[[interface]]\nname = 'any'\n[cluster]\nca = 'ca'\nca_key = 'ca'\ncertificate = 'node'\n\
                    private_key = 'node'\nkey = '00000000000000000000000000000000'";

/// Checks a text with only shared tables by all rules that do not depend on a node. Only the shared tables of the result
/// have a meaning.
pub fn parse_shared(name: &str, text: &str) -> Result<Config, Diagnostics> {
    let node = Config { map_sizes: MapSizesConfig::LARGEST, ..parse("the stand-in for a node", NODE)? };
    checked(name, text, |mut root, errors, has_valid_syntax| {
        let mut config = sections::shared(&mut root, &node);
        root.finish();
        match config.members.first() {
            Some(member) => config.node.id = member.id,
            // The text keeps the running members, so its witnesses may have nodes to vote for.
            None => config.witnesses.clear(),
        }
        config.interfaces.extend(named_interfaces(&config));
        let config = config.with_local_names();
        if has_valid_syntax {
            validate::check(&config, errors);
        }
        config
    })
}

/// Returns an interface for each name in the shared tables that the stand-in lacks.
fn named_interfaces(config: &Config) -> Vec<InterfaceConfig> {
    let names = RefCell::new(BTreeSet::new());
    validate::for_each_interface_name(config, |_, name| _ = names.borrow_mut().insert(name.shared().to_owned()));
    let missing = names.into_inner().into_iter().filter(|name| name != config.first_interface());
    missing.map(|name| InterfaceConfig { name, alias: None, mode: XdpMode::Auto }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::text;

    #[test]
    fn shared_tables_are_checked_without_a_node() {
        let full = text::shared(include_str!("../../../example.toml")).unwrap();
        let small = text::shared(include_str!("../../../example-small.toml")).unwrap();
        let of_members = "[[vip]]\naddress = '192.0.2.1'\nadvertise = 'arp'\ninterface = 'bond0'\nnodes = ['lb2']";
        let snat = small.replace("[[pool]]", "[[pool]]\nmode = 'snat'").replace("mode = \"l2\"", "");
        for valid in [&full, &small, of_members, &snat] {
            parse_shared("site.toml", valid).unwrap_or_else(|errors| panic!("{errors}"));
        }

        let errors = parse_shared("site.toml", &small.replace("pool = \"", "pool = \"other-")).unwrap_err();
        let fields: Vec<&str> = errors.list().iter().map(|error| error.field.as_str()).collect();
        assert_eq!(fields, ["service[0].pool"]);
    }
}
