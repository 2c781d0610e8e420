//! Advice for an unknown field or value: a typo, the wrong table, or a word of keepalived, IPVS or HAProxy.

use std::collections::BTreeSet;

/// Tables that other load balancers have in one block, so that their fields are easily mixed up.
const SIBLINGS: [&[&str]; 2] = [&["health", "pool.health", "pool.probe"], &["vip", "service", "pool"]];

/// The tables in which users look for the settings of a virtual server. The first one is the whole file.
const SITE: &[&str] = &["", "vip", "service", "pool", "pool.backend"];

/// The tables in which users look for the settings of a health check.
const CHECKS: &[&str] = &["health", "pool", "pool.backend", "pool.health", "pool.probe", "vip.probe"];

/// Fields of other load balancers: the tables in which they are written, their names, and what to do instead.
const FOREIGN_FIELDS: &[(&[&str], &str, &str)] = &[
    (SITE, "balance algorithm algo lb_algo lvs_sched least_conn ops", "write `scheduler` in [[service]]"),
    (SITE, "maxconn max_conns uthreshold", "write `max_connections` in [[pool.backend]]"),
    (
        SITE,
        "persistence persistence_timeout persistent sticky stick affinity",
        "write hash = \"client\" in [[service]]",
    ),
    (SITE, "lb_kind lvs_method method forwarding", "write `mode` in [[pool]]"),
    (SITE, "real_server real_servers server servers upstream", "write a [[pool.backend]] for each server"),
    (SITE, "virtual_server frontend listen bind", "write a [[service]] with `vip`, `protocol` and `ports`"),
    (SITE, "vrrp_instance virtual_ipaddress virtual_ip", "write a [[vip]] with `address`"),
    (SITE, "virtual_router_id auth_pass", "remove it: the nodes speak no VRRP, and know each other as [[member]]"),
    (SITE, "advert_int", "write `heartbeat` in [liveness]"),
    (SITE, "sorry_server fallback", "write `backup` in [[pool]], with the name of another pool"),
    (&["pool.backend"], "backup", "put such backends in a pool of their own, and name it in `backup` of this [[pool]]"),
    (SITE, "default_backend use_backend", "write `pool` in [[service]]"),
    (&["vip", "member"], "priority state", "write `nodes` in [[vip]], with the preferred node first"),
    (&["vip"], "nopreempt", "remove it: a node takes a VIP back only with preempt = true"),
    (&["service"], "address ip", "write `vip`"),
    (&["vip", "member", "witness", "pool.backend"], "ip host addr", "write `address`"),
    (&["liveness"], "interval advert_int", "write `heartbeat`, as in heartbeat = \"100ms x 3\""),
    (
        CHECKS,
        "check healthcheck health_check httpchk http_get ssl_get tcp_check misc_check",
        "write a [pool.probe] with a `kind`; backends get L4 checks without one",
    ),
    (&["pool.health", "pool.probe", "vip.probe"], "type", "write `kind` in [pool.probe]"),
    (CHECKS, "url uri", "write `path` in [pool.probe]"),
    (CHECKS, "inter delay_loop", "write `interval` in [pool.probe]"),
    (CHECKS, "connect_timeout", "write `timeout` in [pool.probe]"),
    (CHECKS, "connect_port", "write `port` in [pool.probe]"),
    (CHECKS, "retry retries nb_get_retry", "write `fall` in [pool.probe]"),
    (CHECKS, "status_code", "write `status` in [pool.probe]"),
    (CHECKS, "password", "write `password_file` in [pool.probe], so that the configuration has no secret"),
    (CHECKS, "ssl check_ssl sslmode starttls", "write tls = true in [pool.probe]"),
    (&["pool.probe", "vip.probe"], "expect", "write `receive` for a query, `body` for HTTP, or `steps` for TCP"),
    (CHECKS, "slowstart", "write `slow_start` in [pool.health]"),
];

/// Values, each with the words that other software has for it.
const FOREIGN_VALUES: &[(&str, &str)] = &[
    ("l2", "dr dsr direct gatewaying"),
    ("ipip", "tun tunnel"),
    ("round-robin", "roundrobin static-rr rr wrr"),
    ("least-connections", "leastconn least_conn lc wlc"),
    ("per-datagram", "ops"),
    ("postgres", "pgsql postgresql"),
    ("nat", "masq masquerading dnat"),
    ("snat", "fullnat full-nat proxy tcp"),
    ("native", "drv driver xdpdrv"),
    ("generic", "skb xdpgeneric"),
    ("client", "source src sh source-ip"),
    ("route", "bgp ospf ecmp"),
    ("arp", "l2 garp nd ndp"),
    ("floating", "vrrp"),
    ("draining", "drain"),
    ("out", "maint disabled down"),
    ("active", "ready enabled up"),
    ("tcp", "tcp_check http https"),
    ("http", "http_get httpchk"),
    ("https", "ssl_get"),
    ("icmp", "ping ping_check"),
    ("command", "misc_check script exec"),
];

/// A field that its table does not have.
pub(super) struct UnknownField<'a> {
    pub(super) name: &'a str,
    /// The header of its table, without brackets. That of the whole file is empty.
    pub(super) table: &'a str,
    /// Whether its value can be a table, or a list of them.
    pub(super) has_tables: bool,
}

impl UnknownField<'_> {
    /// Returns what to write instead. `known` are the fields of its table.
    pub(super) fn advice(&self, known: &[&str]) -> String {
        let foreign =
            FOREIGN_FIELDS.iter().find(|(tables, names, _)| tables.contains(&self.table) && has_word(names, self.name));
        if let Some((.., advice)) = foreign {
            return (*advice).to_owned();
        }

        let candidates = self.tables_with_name();
        let alternatives = if self.table.ends_with(".probe") && candidates.contains("[pool.probe]") {
            "choose a `kind` that has this field, or ".to_owned()
        } else if let Some(name) = nearest(&self.name.to_ascii_lowercase(), known) {
            return format!("did you mean {name:?}?");
        } else {
            self.tables_meant(candidates).iter().map(|table| format!("move it to {table}, or ")).collect()
        };
        // Two getters may read the same field.
        let mut listed = BTreeSet::new();
        let known: Vec<&str> = known.iter().copied().filter(|name| listed.insert(*name)).collect();
        format!("{alternatives}remove it; valid fields: {}", known.join(", "))
    }

    /// Narrows `headers`, the tables that have a field of this name, to those that the user probably meant.
    ///
    /// A single word such as `port` means something different in each table, so only a parent, child or sibling table
    /// is suggested. A name of several words that only one table has is suggested from anywhere.
    fn tables_meant(&self, mut headers: BTreeSet<&'static str>) -> BTreeSet<&'static str> {
        let Self { name, table: here, .. } = *self;
        let is_unique = headers.len() == 1 && name.contains('_');
        headers.retain(|header| {
            let table = header.trim_matches(['[', ']']);
            let is_table_itself = table.ends_with(&format!(".{name}"));
            // Each object has a `name` of its own, so that field is never meant for a sibling.
            let is_sibling =
                name != "name" && SIBLINGS.iter().any(|tables| tables.contains(&table) && tables.contains(&here));
            let is_related = is_inside(table, here) || is_inside(here, table) || is_sibling;
            table != here && (is_unique || is_table_itself || is_related)
        });
        headers
    }

    /// Returns the headers of the tables that have a field of this name, or are such a table. The full example shows
    /// every field of each table, some of them as comments.
    fn tables_with_name(&self) -> BTreeSet<&'static str> {
        let mut header = "";
        let mut headers = BTreeSet::new();
        for line in include_str!("../../../../example.toml").lines().map(|line| line.trim_start_matches("# ")) {
            if line.starts_with('[') {
                header = line.split(' ').next().unwrap_or(line);
                if self.has_tables && header.trim_matches(['[', ']']).ends_with(&format!(".{}", self.name)) {
                    headers.insert(header);
                }
            } else if line.strip_prefix(self.name).is_some_and(|rest| rest.starts_with(" = ")) {
                headers.insert(header);
            }
        }
        headers
    }
}

/// Returns what to write in place of a text that is none of the valid values.
pub(super) fn for_value(text: &str, valid: &[String]) -> String {
    let is_foreign = |value: &&String| FOREIGN_VALUES.iter().any(|(own, words)| own == value && has_word(words, text));
    let meant = valid.iter().find(|value| has_word(value, text)).or_else(|| valid.iter().find(is_foreign));
    let all = valid.iter().map(|value| format!("{value:?}")).collect::<Vec<_>>().join(", ");
    match meant {
        Some(value) => format!("did you mean {value:?}? Valid values: {all}"),
        None => format!("write one of {all}"),
    }
}

/// Returns whether a space-separated list has a word. Ignores case, and the difference between `-` and `_`, since
/// keepalived and HAProxy spell their words differently.
fn has_word(words: &str, word: &str) -> bool {
    let word = word.replace('-', "_");
    words.split(' ').any(|one| one.replace('-', "_").eq_ignore_ascii_case(&word))
}

/// Returns the known name that was probably meant: at most one letter in three differs.
fn nearest<'k>(name: &str, known: &[&'k str]) -> Option<&'k str> {
    let best = known.iter().copied().min_by_key(|known| strsim::damerau_levenshtein(name, known))?;
    (strsim::damerau_levenshtein(name, best) <= best.len().div_ceil(3)).then_some(best)
}

fn is_inside(inner: &str, outer: &str) -> bool {
    outer.is_empty() || inner.starts_with(&format!("{outer}."))
}

#[cfg(test)]
mod tests {
    /// Returns the advice for the last line of a text.
    fn advice(text: &str) -> String {
        let diagnostics = crate::parse("test", text).unwrap_err();
        let last = diagnostics.list().iter().find(|diagnostic| diagnostic.line == text.lines().count());
        last.unwrap_or_else(|| panic!("{diagnostics}")).fix.clone()
    }

    #[test]
    fn advice_names_only_tables_in_which_the_field_means_the_same() {
        for (text, expected) in [
            ("[[pool]]\n[pool.probe]\ncolour = 1", "remove it"),
            ("[[pool]]\n[[pool.backend]]\ntimeout = 1", "remove it"),
            ("[[service]]\nweight = 1", "remove it"),
            ("[[vip]]\nname = 'web'", "remove it"),
            ("[[member]]\npath = '/'", "remove it"),
            ("[[member]]\npath = []", "move it to [[pool.backend.path]], or remove it"),
            ("[[pool]]\n[[pool.backend]]\n[[pool.backend.path]]\nweight = 1", "move it to [[pool.backend]], or remove"),
            ("[[pool]]\n[[pool.backend]]\nvlan = 1", "move it to [[pool.backend.path]], or remove it"),
            ("[[pool]]\n[pool.health]\nmode = 1", "move it to [[pool]], or remove it"),
            ("[[pool]]\n[pool.health]\npath = '/'", "move it to [pool.probe], or remove it"),
            ("[[pool]]\n[pool.health]\nport = 80", "move it to [pool.probe], or remove it"),
            ("[[pool]]\n[pool.health]\ninterval = '1s'", "move it to [pool.probe], or remove it"),
            ("[health]\npath = '/'", "move it to [pool.probe], or remove it"),
            ("[[pool]]\npath = '/'", "move it to [pool.probe], or remove it"),
            ("[[pool]]\n[pool.probe]\npanic_threshold = 1", "move it to [pool.health], or remove it"),
            ("[[pool]]\n[pool.probe]\nkind = 'tcp'\npath = '/'", "choose a `kind` that has this field"),
            ("[[service]]\nmode = 'nat'", "move it to [[pool]], or remove it"),
            ("[[pool]]\nhash = 'client'", "move it to [[service]], or remove it"),
        ] {
            assert!(advice(text).starts_with(expected), "{text}: {}", advice(text));
        }
    }

    #[test]
    fn words_of_other_load_balancers_are_translated() {
        for (text, expected) in [
            ("[[pool]]\nmode = 'dr'", "did you mean \"l2\""),
            ("[[pool]]\nmode = 'TUN'", "did you mean \"ipip\""),
            ("[[service]]\nscheduler = 'round_robin'", "did you mean \"round-robin\""),
            ("\n[[VIP]]", "did you mean \"vip\""),
            ("[[interface]]\nmode = 'skb'", "did you mean \"generic\""),
            ("[[interface]]\nmode = 'dr'", "write one of"),
            ("[[vip]]\nadvertise = 'bgp'", "did you mean \"route\""),
            ("[[pool]]\nbalance = 'roundrobin'", "`scheduler` in [[service]]"),
            ("[[service]]\npersistence_timeout = 50", "hash = \"client\""),
            ("[[pool]]\n[[pool.server]]", "[[pool.backend]]"),
            ("[[pool]]\n[pool.TCP_CHECK]", "[pool.probe]"),
            ("[[vip]]\npriority = 100", "`nodes`"),
        ] {
            assert!(advice(text).contains(expected), "{text}: {}", advice(text));
        }
    }

    #[test]
    fn advice_lists_each_field_once() {
        assert_eq!(advice("[[pool]]\n[[pool.backend]]\ncolour = 1").matches("weight").count(), 1);
    }
}
