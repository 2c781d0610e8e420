//! Makes the reference in `docs/configuration.md`.
//!
//! Keys, types and ranges are recorded while the parser reads [`REQUIRED`]. Defaults are what it makes of that text.
//! `keys.toml` adds the meanings. So the guide can neither miss a key nor have one that is gone.

use std::fmt::Write as _;
use std::path::Path;
use std::{env, fs};

use serde_json::Value;
use toml_edit::{DocumentMut, Item, Table};

use super::EXAMPLE;
use crate::parse::recorder;
use crate::parse::recorder::{RecordedKey, Tables, ValueKind};
use crate::{Config, Diagnostics, checked, sections, text};

/// Everything behind this line of the guide is generated.
const MARK: &str = "<!-- The rest is made from the parser and from config/src/keys.toml. Do not edit it here. -->\n";

/// Each table and each kind of probe, with only the keys that it requires.
const REQUIRED: &str = r#"
[node]
[cluster]
[map_sizes]
[liveness]
[limits]
[flow_timeouts]
[replication]
[shedding]
[health]
[[interface]]
name = "eth0"
[[hook]]
name = "pager"
url = "https://example.org/"
[[member]]
name = "lb1"
address = "192.0.2.1"
interface = "eth0"
[[member.link]]
address = "198.51.100.1"
interface = "eth1"
[[witness]]
name = "witness"
address = "192.0.2.9"
[[vip]]
address = "192.0.2.10"
[[service]]
name = "web"
vip = "192.0.2.10"
protocol = "tcp"
ports = 80
pool = "web"
[service.canary]
pool = "new"
[decap]
interface = "eth0"
sources = ["192.0.2.1"]
vips = ["192.0.2.10"]
[[pool]]
name = "web"
[pool.health]
[[pool.backend]]
name = "b1"
address = "192.0.2.21"
[[pool.backend.path]]
[[pool]]
name = "calls"
[pool.group]
"#;

/// What each kind of probe requires, if anything.
const PROBES: [(&str, &str); 14] = [
    ("tcp", "port = 80\n[[pool.probe.steps]]\nsend = \"PING\""),
    ("http", ""),
    ("https", ""),
    ("grpc", "port = 80"),
    ("mysql", ""),
    ("postgres", ""),
    ("redis", ""),
    ("ldap", ""),
    ("icmp", ""),
    ("udp", "port = 80\nsend = \"00\""),
    ("dns", "name = \"example.org\""),
    ("sip", ""),
    ("neighbour", ""),
    ("command", "command = [\"/bin/true\"]"),
];

/// These tables have the keys of `[pool.probe]`, so the guide does not repeat them.
const OTHER_PROBES: [&str; 2] = ["vip.probe", "pool.backend.probe"];

fn sample() -> String {
    let pool = |(kind, keys)| format!("[[pool]]\nname = \"{kind}\"\n[pool.probe]\nkind = \"{kind}\"\n{keys}\n");
    REQUIRED.to_owned() + &PROBES.map(pool).concat()
}

/// Reads the tables, without the rules that concern several of them.
fn read(text: &str) -> Result<Config, Diagnostics> {
    checked("sample", text, |mut root, _, _| {
        let config = sections::config(&mut root, None, None);
        root.finish();
        config
    })
}

fn is_table(key: &RecordedKey) -> bool {
    matches!(key.kind, Some(ValueKind::Table | ValueKind::Tables))
}

/// Returns the header of each table that the parser knows.
fn headers(tables: &Tables) -> Vec<String> {
    let inner = tables.iter().flat_map(|(outer, keys)| {
        keys.iter().filter(|(_, key)| is_table(key)).map(move |(name, _)| format!("{outer}.{name}"))
    });
    inner.map(|header| header.trim_start_matches('.').to_owned()).collect()
}

/// Returns the first value at a path of a serialised configuration. Each element of a list is tried.
fn value_at<'a>(value: &'a Value, path: &[&str]) -> Option<&'a Value> {
    match (value, path) {
        (_, []) => Some(value),
        (Value::Array(elements), _) => elements.iter().find_map(|element| value_at(element, path)),
        (_, [first, rest @ ..]) => value_at(value.get(first)?, rest),
    }
}

/// What is known of the configuration, and what people have written about it.
struct Reference {
    tables: Tables,
    defaults: Value,
    texts: DocumentMut,
}

impl Reference {
    fn new() -> Self {
        let (config, tables) = recorder::record(|| read(&sample()).unwrap_or_else(|errors| panic!("{errors}")));
        let defaults = serde_json::to_value(config).unwrap();
        Self { tables, defaults, texts: include_str!("../keys.toml").parse().unwrap() }
    }

    /// Returns the tables and keys that lack a text, or that have only a text.
    fn gaps(&self) -> Vec<String> {
        let known = headers(&self.tables);
        let mut gaps = Vec::new();
        for header in &known {
            if !self.texts.contains_key(header) {
                gaps.push(format!("add [{header:?}] to keys.toml"));
            }
            if !self.tables.contains_key(header) && !OTHER_PROBES.contains(&header.as_str()) {
                gaps.push(format!("add the table `{header}` to `REQUIRED`"));
            }
            for (name, key) in self.tables.get(header).into_iter().flatten() {
                if !is_table(key) && self.texts.get(header).and_then(|texts| texts.get(name)).is_none() {
                    gaps.push(format!("add `{name}` to [{header:?}] of keys.toml"));
                }
            }
        }
        for (header, texts) in self.texts.iter() {
            if !known.iter().any(|known| known == header) {
                gaps.push(format!("remove [{header:?}] from keys.toml"));
            }
            let is_read = |name| self.tables.get(header).is_some_and(|keys| keys.contains_key(name));
            for (name, _) in keys_of(texts.as_table().unwrap()).filter(|(name, _)| !is_read(*name)) {
                gaps.push(format!("remove `{name}` from [{header:?}] of keys.toml"));
            }
        }
        gaps
    }

    /// Returns a table's header with its brackets.
    fn title(&self, header: &str) -> String {
        let (outer, name) = header.rsplit_once('.').unwrap_or(("", header));
        match self.tables[outer][name].kind {
            Some(ValueKind::Tables) => format!("`[[{header}]]`"),
            _ => format!("`[{header}]`"),
        }
    }

    fn default_of(&self, header: &str, name: &str) -> String {
        let path: Vec<&str> = header.split('.').chain([name]).collect();
        match value_at(&self.defaults, &path) {
            _ if self.tables[header][name].is_set => "**required**".to_owned(),
            Some(Value::Null) => "none".to_owned(),
            Some(Value::Array(list)) if list.is_empty() => "none".to_owned(),
            Some(value) => format!("`{}`", value.to_string().replace(',', ", ")),
            None => {
                panic!("the default of `{name}` is not serialised: give it a `default` in [{header:?}] of keys.toml")
            }
        }
    }

    fn type_of(&self, header: &str, name: &str) -> String {
        match &self.tables[header][name].kind {
            Some(ValueKind::Plain(words)) => words.clone(),
            Some(ValueKind::Choice(values)) => format!("`{}`", values.join("`, `")),
            _ => panic!("`{name}` is read by hand: give it a `type` in [{header:?}] of keys.toml"),
        }
    }

    fn section(&self, header: &str, texts: &Table) -> String {
        let mut section = format!("\n### {}\n\n{}\n", self.title(header), texts["about"].as_str().unwrap().trim());
        if keys_of(texts).next().is_some() {
            section += "\n| key | type | default | meaning |\n|---|---|---|---|\n";
        }
        for (name, entry) in keys_of(texts) {
            let written = |field: &str| entry.get(field).and_then(Item::as_str).map(str::to_owned);
            let kind = written("type").unwrap_or_else(|| self.type_of(header, name));
            let default = written("default").unwrap_or_else(|| self.default_of(header, name));
            let meaning = entry.as_str().map(str::to_owned).or_else(|| written("text")).unwrap_or_default();
            assert!(meaning.ends_with('.'), "write a sentence for `{name}` in [{header:?}] of keys.toml");
            writeln!(section, "| `{name}` | {kind} | {default} | {meaning} |").unwrap();
        }
        section
    }

    fn markdown(&self) -> String {
        let mut page = String::new();
        for (title, is_own) in [("Keys of `cluster.toml`", false), ("Keys of `node.toml`", true)] {
            let is_here = |header: &str| text::NODE_TABLES.contains(&header.split('.').next().unwrap()) == is_own;
            let tables: Vec<(&str, &Item)> = self.texts.iter().filter(|(header, _)| is_here(header)).collect();
            let link = |(header, _): &(&str, &Item)| format!("[{}](#{})", self.title(header), header.replace('.', ""));
            let links: Vec<String> = tables.iter().map(link).collect();
            writeln!(page, "\n## {title}\n\n{}", links.join(" ·\n")).unwrap();
            page.extend(tables.iter().map(|(header, texts)| self.section(header, texts.as_table().unwrap())));
        }
        page
    }
}

/// Returns the entries of a table of `keys.toml`, without the text about the table itself.
fn keys_of(texts: &Table) -> impl Iterator<Item = (&str, &Item)> {
    texts.iter().filter(|(name, _)| *name != "about")
}

#[test]
fn golden_guide_has_every_key() {
    let reference = Reference::new();
    assert_eq!(reference.gaps(), [""; 0], "each key needs its text");
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/configuration.md");
    let guide = fs::read_to_string(&path).unwrap();
    let (introduction, _) = guide.split_once(MARK).expect("the guide has the mark");
    let expected = format!("{introduction}{MARK}{}", reference.markdown());
    if env::var_os("REWRITE_GOLDEN").is_some() {
        fs::write(&path, expected).unwrap();
    } else {
        assert!(
            guide == expected,
            "configuration.md is stale: REWRITE_GOLDEN=1 cargo test -p redirector-config reference"
        );
    }
}

/// The guide calls a key required if the sample has it.
#[test]
fn sample_has_only_required_keys() {
    let sample = sample();
    let lines: Vec<&str> = sample.lines().collect();
    for (index, line) in lines.iter().enumerate().filter(|(_, line)| line.contains(" = ")) {
        let without = [&lines[..index], &lines[index + 1..]].concat().join("\n");
        assert!(read(&without).is_err(), "`{line}` is optional");
    }
}

/// The parser asks for some keys only if another one has a certain value.
#[test]
fn sample_reaches_every_key() {
    let known = Reference::new().tables;
    let kinds = PROBES.map(|(kind, _)| kind.to_owned()).to_vec();
    assert_eq!(known["pool.probe"]["kind"].kind, Some(ValueKind::Choice(kinds)));
    let (_, of_example) = recorder::record(|| read(EXAMPLE).unwrap());
    for (header, keys) in
        of_example.iter().filter(|(header, _)| !OTHER_PROBES.iter().any(|probe| header.starts_with(probe)))
    {
        for name in keys.keys() {
            assert!(known.get(header).is_some_and(|keys| keys.contains_key(name)), "`{name}` of `{header}`");
        }
    }
}

/// `check --example full` promises every key, and errors use it to say where a key belongs.
#[test]
fn example_has_every_key() {
    let known = Reference::new().tables;
    let keys = known.values().flatten();
    for (name, _) in keys.filter(|(_, key)| !is_table(key)) {
        assert!(EXAMPLE.contains(&format!("\n{name} = ")) || EXAMPLE.contains(&format!(" {name} = ")), "`{name}`");
    }
}
