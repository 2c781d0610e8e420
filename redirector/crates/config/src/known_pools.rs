//! Reads a text that differs little from the running configuration. Large sites change a few of thousands of pools at a
//! time, so pools whose text is the same as before are not parsed again. Neither are the other tables, if all of them
//! are the same.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use foldhash::fast::RandomState;

use super::parse::sections;
use super::text::{OWN, Part, parts};
use super::{Config, PoolConfig, checked, validate};

/// Reads the tables that all nodes share, and takes the others from `own`, which has `own_text`. Returns `None` if the
/// text has an error, a table of a single node, or an unusual layout: then it has to be read as a whole.
pub fn read_changes(text: &str, own: &Config, own_text: &str) -> Option<Config> {
    let is_pool = |part: &Part<'_>| part.table == "pool";
    let (known, others): (Vec<_>, Vec<_>) = parts(own_text)?.into_iter().partition(is_pool);
    if known.len() != own.pools.len() {
        return None;
    }
    let known: HashMap<&str, &Arc<PoolConfig>, RandomState> =
        known.iter().map(|part| part.text).zip(&own.pools).collect();
    let (pools, next_others): (Vec<_>, Vec<_>) = parts(text)?.into_iter().partition(is_pool);
    // With source NAT, the services also depend on the pools.
    let has_same_others = others == next_others && own.snat_services().next().is_none();
    let others = if has_same_others { Vec::new() } else { next_others };
    let new_pools = pools.iter().filter(|part| !known.contains_key(part.text));
    let unknown: String = others.iter().chain(new_pools).map(|part| part.text).collect();
    let pools = pools.iter().map(|part| known.get(part.text).map(|pool| Arc::clone(pool)));
    let config = checked("", &unknown, |mut root, notes, is_complete| {
        if !is_complete || OWN.iter().any(|table| root.has(table)) {
            return None;
        }
        let mut config = sections::shared(&mut root, own);
        root.done();
        let mut new = std::mem::take(&mut config.pools).into_iter();
        if has_same_others {
            config = Config { confirm_within: Duration::ZERO, ..own.clone() };
        }
        config.pools = pools.map(|pool| pool.or_else(|| new.next())).collect::<Option<_>>()?;
        config.add_implied();
        let config = config.with_local_names();
        validate::check(&config, notes);
        new.next().is_none().then_some(config)
    });
    config.ok().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{merge, parse};

    const NODE: &str = "[[interface]]\nname = \"eth0\"\n";

    /// Returns a text with these pools, as name and weight, and a service for each.
    fn site(pools: &[(&str, u32)]) -> String {
        let mut text = "[[vip]]\naddress = \"192.0.2.1\"\n".to_owned();
        for ((name, weight), port) in pools.iter().zip(80..) {
            text += &format!(
                "[[service]]\nname = \"{name}\"\nvip = \"192.0.2.1\"\nprotocol = \"tcp\"\nports = {port}\npool = \"{name}\"\n\
                 [[pool]]\nname = \"{name}\"\n[pool.health]\npanic_threshold = 40\n[[pool.backend]]\nname = \"b\"\n\
                 address = \"10.0.0.1\"\nweight = {weight}\n"
            );
        }
        text
    }

    #[test]
    fn changes_are_read_as_the_whole_text_would_be() {
        let before = site(&[("one", 1), ("two", 2), ("three", 3)]);
        let own = parse("own", &[NODE, &before].concat()).unwrap();
        for pools in [
            &[("one", 1), ("two", 2), ("three", 3)][..],
            &[("one", 1), ("two", 7), ("three", 3)],
            &[("three", 3), ("four", 1), ("one", 1)],
            &[("five", 1)],
            &[],
        ] {
            let text = site(pools);
            let config = read_changes(&text, &own, &before).unwrap();
            assert_eq!(config, merge("whole", &text, &own).unwrap(), "{pools:?}");
            let known = config.pools.iter().filter(|pool| own.pools.iter().any(|own| Arc::ptr_eq(own, pool))).count();
            let same = pools.iter().filter(|pool| [("one", 1), ("two", 2), ("three", 3)].contains(pool)).count();
            assert_eq!(known, same, "{pools:?}");
        }
    }

    #[test]
    fn services_are_stateful_exactly_while_their_pool_has_source_nat() {
        let site = |port: u16, mode: &str| {
            format!(
                "[[member]]\nname = 'n1'\naddress = '192.0.2.2'\ninterface = 'eth0'\nsource = '192.0.2.102'\n\
                 [[vip]]\naddress = '192.0.2.1'\n\
                 [[service]]\nname = 'web'\nvip = '192.0.2.1'\nprotocol = 'tcp'\nports = {port}\npool = 'web'\n\
                 [[pool]]\nname = 'web'\nmode = '{mode}'\n[[pool.backend]]\nname = 'b'\naddress = '192.0.2.3'\n"
            )
        };
        for (old_mode, port, mode) in [("snat", 81, "snat"), ("l2", 80, "snat"), ("snat", 80, "l2")] {
            let before = site(80, old_mode);
            let own = parse("own", &["[node]\nname = 'n1'\n", NODE, &before].concat()).unwrap();
            let config = read_changes(&site(port, mode), &own, &before).unwrap();
            assert_eq!(config.services[0].stateful, mode == "snat", "from {old_mode} to {mode}");
            assert_eq!(config, merge("whole", &site(port, mode), &own).unwrap());
        }
    }

    #[test]
    fn indented_and_commented_headers_are_usual() {
        let layout =
            |text: String| text.replace("[[pool.backend]]", "  [[pool.backend]]").replace("[[pool]]", " [[pool]] # A.");
        let before = layout(site(&[("one", 1), ("two", 2)]));
        let text = layout(site(&[("one", 1), ("two", 7)]));
        let own = parse("own", &[NODE, &before].concat()).unwrap();
        let config = read_changes(&text, &own, &before).unwrap();
        assert_eq!(config, merge("whole", &text, &own).unwrap());
        assert!(Arc::ptr_eq(&config.pools[0], &own.pools[0]));
    }

    #[test]
    fn unusual_texts_are_read_as_a_whole() {
        let before = site(&[("one", 1), ("two", 2)]);
        let own = parse("own", &[NODE, &before].concat()).unwrap();
        for text in [
            before.replace("weight = 2", "weight = -2"),
            before.replace("name = \"two\"", "name = \"one\""),
            before.replace("[[pool]]", "[[ pool ]]"),
            before.replace("\"tcp\"", "\"\"\"tcp\"\"\""),
            [NODE, &before].concat(),
            format!("{before}[[pool"),
        ] {
            assert!(read_changes(&text, &own, &before).is_none(), "{text}");
        }
        assert!(read_changes(&before, &own, &site(&[("one", 1)])).is_none());
    }
}
