//! Incremental parsing of a text that differs little from the running configuration.
//!
//! Large sites change a few of their thousands of pools at a time. So a pool whose text is unchanged is reused instead
//! of parsed. The other tables are reused only if all of them are unchanged.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use foldhash::fast::RandomState;

use super::parse::sections;
use super::text::{NODE_TABLES, Part, parts};
use super::{Config, PoolConfig, read_tables, validate};

/// Parses the shared tables in `text`, and takes the per-node tables from `running`, whose text is `running_text`.
///
/// Returns `None` if the text has an error, a per-node table or an unusual layout. The caller then parses all of it.
pub fn read_changes(text: &str, running: &Config, running_text: &str) -> Option<Config> {
    let (running_pools, running_others) = split_pools(running_text)?;
    // Texts and parsed pools are paired by position. That fails for pools that have no `[[pool]]` header.
    if running_pools.len() != running.pools.len() {
        return None;
    }
    let known: HashMap<&str, &Arc<PoolConfig>, RandomState> =
        running_pools.iter().map(|part| part.text).zip(&running.pools).collect();

    let (pools, others) = split_pools(text)?;
    // Source NAT makes services stateful, so a changed pool can change a service whose text is the same.
    let can_reuse_others = others == running_others && running.snat_services().next().is_none();
    let changed_others = if can_reuse_others { Vec::new() } else { others };
    let changed_pools = pools.iter().filter(|part| !known.contains_key(part.text));
    let changed_text: String = changed_others.iter().chain(changed_pools).map(|part| part.text).collect();

    let parsed = read_tables("", &changed_text, |root| {
        let is_shared = !NODE_TABLES.iter().any(|table| root.has(table));
        is_shared.then(|| sections::shared(root, running))
    });
    let mut config = parsed.ok()??;
    let mut parsed_pools = std::mem::take(&mut config.pools).into_iter();
    if can_reuse_others {
        config = Config { confirm_within: Duration::ZERO, ..running.clone() };
    }
    let reused_pools = pools.iter().map(|part| known.get(part.text).map(|pool| Arc::clone(pool)));
    config.pools = reused_pools.map(|pool| pool.or_else(|| parsed_pools.next())).collect::<Option<_>>()?;

    config.add_implied();
    let config = config.with_local_names();
    validate::check_without_text(&config).ok()?;
    // A leftover pool had no header, so its position is unknown.
    parsed_pools.next().is_none().then_some(config)
}

/// Splits a text into its pools and its other top-level tables.
fn split_pools(text: &str) -> Option<(Vec<Part<'_>>, Vec<Part<'_>>)> {
    Some(parts(text)?.into_iter().partition(|part| part.table == "pool"))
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
                 [[service]]\nname = 'web'\nvip = '192.0.2.1'\nprotocol = 'udp'\nports = {port}\npool = 'web'\n\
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
