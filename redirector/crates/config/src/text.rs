//! Divides the text of a configuration into the tables of one node and those that all nodes share. Keeps comments.
//!
//! Only shared tables are committed. So neither keys nor passwords are in the Raft log.

use memchr::{memchr, memchr_iter, memmem};
use toml_edit::{DocumentMut, TomlError};

use crate::ConfigVersion;
use crate::parse::syntax;

/// The tables that belong to one node. Nodes and backends read them from their own files only.
pub(super) const NODE_TABLES: [&str; 6] = ["node", "cluster", "map_sizes", "interface", "hook", "decap"];

/// The tables that all nodes share.
const SHARED: [&str; 11] = [
    "member",
    "witness",
    "vip",
    "service",
    "pool",
    "liveness",
    "limits",
    "flow_timeouts",
    "replication",
    "shedding",
    "health",
];

/// The shared tables that list the hosts.
pub(super) const MEMBERS: [&str; 2] = ["member", "witness"];

/// Start of the comment line that gives the version of a text.
const VERSION: &str = "# Version ";

/// Returns the tables that all nodes share, without the line of [`with_version`].
pub fn shared(text: &str) -> Result<String, TomlError> {
    if tables(text).is_some_and(|tables| !tables.iter().any(|table| NODE_TABLES.contains(table))) {
        return Ok(without_version(text.trim_start()).to_owned());
    }
    let mut document: DocumentMut = text.parse()?;
    NODE_TABLES.iter().for_each(|name| drop(document.remove(name)));
    Ok(without_version(document.to_string().trim_start()).to_owned())
}

/// Puts a line before a text that says which version it is.
pub fn with_version(text: &str, version: ConfigVersion) -> String {
    format!("{VERSION}{version}.\n{text}")
}

/// Removes the line of [`with_version`].
pub fn without_version(text: &str) -> &str {
    match version_of(text) {
        Some(_) => text.split_once('\n').map_or("", |(_, rest)| rest),
        None => text,
    }
}

/// Returns the version that the first line of a text names.
pub fn version_of(text: &str) -> Option<ConfigVersion> {
    text.lines().next()?.strip_prefix(VERSION)?.strip_suffix('.')?.parse().ok()
}

/// A top-level table of a text, with its subtables and the comments behind it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Part<'a> {
    /// Its name, such as `pool`. Empty for what precedes the first table.
    pub table: &'a str,
    /// Its text, from the header on.
    pub text: &'a str,
}

/// Splits a text into its top-level tables without parsing it. Returns `None` if that is not safe: a header has quotes
/// or spaces, a subtable does not follow its table, or a string or list may look like a header.
pub fn parts(text: &str) -> Option<Vec<Part<'_>>> {
    if ["\"\"\"", "'''"].iter().any(|quotes| memmem::find(text.as_bytes(), quotes.as_bytes()).is_some()) {
        return None;
    }
    let mut parts = Vec::new();
    let mut table = "";
    let mut start = 0;
    // A search for brackets is much faster than a look at each line.
    for at in memchr_iter(b'[', text.as_bytes()) {
        match text.as_bytes()[..at].last() {
            None | Some(b'\n') => {}
            Some(b' ' | b'\t') if is_indented(&text[..at]) => {}
            // The bracket is the second one of `[[`, or inside a value or comment.
            Some(_) => continue,
        }
        let end = memchr(b'\n', &text.as_bytes()[at..]).map_or(text.len(), |length| at + length);
        let line = &text[at..end];
        let header = line.split_once('#').map_or(line, |(header, _)| header).trim_end();
        let of_list = header.strip_prefix("[[").and_then(|name| name.strip_suffix("]]"));
        let name = of_list.or_else(|| header.strip_prefix('[')?.strip_suffix(']'))?;
        if !name.bytes().all(|byte| byte.is_ascii_lowercase() || b"_.".contains(&byte)) {
            return None;
        }
        match name.split_once('.') {
            Some((parent, _)) if parent == table => {}
            // The subtable belongs to an earlier table.
            Some(_) => return None,
            None => {
                parts.push(Part { table, text: &text[start..at] });
                table = name;
                start = at;
            }
        }
    }
    parts.push(Part { table, text: &text[start..] });
    Some(parts)
}

/// Returns the text of a table without subtables, also if the rest of the text has syntax errors.
pub(super) fn table_alone<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let header = format!("[{name}]");
    let start = if text.starts_with(&header) { 0 } else { text.find(&format!("\n{header}"))? + 1 };
    let end = text[start..].find("\n[").map_or(text.len(), |length| start + length + 1);
    Some(&text[start..end])
}

/// Returns each line with the name of its top-level table, also if the text has syntax errors.
fn lines_by_table(text: &str) -> impl Iterator<Item = (&str, &str)> {
    let mut table = "";
    text.split_inclusive('\n').map(move |line| {
        if let Some(header) = line.trim_start().strip_prefix('[') {
            let header = header.trim_start_matches(['[', ' ']);
            let name = header.split(|letter: char| !letter.is_ascii_alphabetic() && letter != '_').next();
            // A line of a nested list has no name.
            table = name.filter(|name| !name.is_empty()).unwrap_or(table);
        }
        (table, line)
    })
}

/// Returns a text with empty lines in place of the shared tables. The other lines keep their numbers. An unknown table
/// stays, since it may be a misspelt one of the node.
pub(super) fn without_shared(text: &str) -> String {
    lines_by_table(text).map(|(table, line)| if SHARED.contains(&table) { "\n" } else { line }).collect()
}

/// Returns the lines of `[[member]]` and `[[witness]]`, without empty lines and comments.
pub fn members(text: &str) -> Vec<&str> {
    lines_by_table(text).filter(is_of_member).map(|(_, line)| line.trim()).collect()
}

/// Returns a text without `[[member]]` and `[[witness]]`. Their lines become empty, so that errors name the right lines.
pub fn without_members(text: &str) -> String {
    lines_by_table(text).map(|line| if is_of_member(&line) { "\n" } else { line.1 }).collect()
}

fn is_of_member((table, line): &(&str, &str)) -> bool {
    MEMBERS.contains(table) && !line.trim().is_empty() && !line.trim_start().starts_with('#')
}

/// Returns whether there are only spaces and tabs in the last line.
fn is_indented(before: &str) -> bool {
    before.trim_end_matches([' ', '\t']).as_bytes().last().is_none_or(|byte| *byte == b'\n')
}

/// Returns the names of the top-level tables without parsing the text, which takes long for a large one. `None` if only
/// a parser can find them.
pub(super) fn tables(text: &str) -> Option<Vec<&str>> {
    let parts = parts(text)?;
    let (first, tables) = parts.split_first()?;
    // Before the first header, tables can also be written as values.
    (!first.text.contains('=')).then(|| tables.iter().map(|part| part.table).collect())
}

/// Returns whether a text has a top-level table, or a list of them.
pub fn has_table(text: &str, name: &str) -> bool {
    match tables(text) {
        Some(tables) => tables.contains(&name),
        None => syntax::parse(text).root.get_ref().get(name).is_some(),
    }
}

/// Returns whether a text has no per-node table.
pub fn is_shared(text: &str) -> bool {
    let syntax::Parsed { root, errors, .. } = syntax::parse(text);
    errors.is_empty() && NODE_TABLES.iter().all(|name| root.get_ref().get(*name).is_none())
}

/// Returns whether a text has only per-node tables.
pub fn is_of_node(text: &str) -> bool {
    if tables(text).is_some_and(|tables| tables.iter().any(|table| !NODE_TABLES.contains(table))) {
        return false;
    }
    let syntax::Parsed { root, errors, .. } = syntax::parse(text);
    errors.is_empty() && root.get_ref().iter().all(|(name, _)| NODE_TABLES.contains(&name.get_ref().as_ref()))
}

/// Replaces the shared tables in the text of a node's file.
pub fn with_shared(file: &str, shared: &str) -> Result<String, TomlError> {
    let mut document: DocumentMut = file.parse()?;
    document.retain(|name, _| NODE_TABLES.contains(&name));
    document.set_trailing("");
    let text = format!("{}\n\n{}", document.to_string().trim_end(), shared.trim_start());
    Ok(text.trim_start().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "# This node.\n[node]\nid = 1\n\n# The services.\n[[vip]]\naddress = \"192.0.2.1\" # web\n\n\
                        [[interface]]\nname = \"eth0\"\n";

    #[test]
    fn shared_tables_keep_their_comments() {
        let shared = shared(FILE).unwrap();
        assert_eq!(shared, "# The services.\n[[vip]]\naddress = \"192.0.2.1\" # web\n");
        assert!(is_shared(&shared) && !is_shared(FILE) && !is_shared("[broken"));
    }

    #[test]
    fn version_is_no_part_of_the_shared_tables() {
        let text = shared(FILE).unwrap();
        let printed = with_version(&text, ConfigVersion(17));
        assert_eq!((version_of(&printed), version_of(&text)), (Some(ConfigVersion(17)), None));
        assert_eq!((shared(&printed).unwrap(), without_version(&printed)), (text.clone(), &*text));
    }

    #[test]
    fn parts_are_the_top_level_tables() {
        let text = "a = 1\n[vip]\nb = [1]\n# c\n[[pool]]\n[pool.health]\n[[pool.backend]]\nd = 2\n[[pool]]";
        let tables: Vec<(&str, &str)> = parts(text).unwrap().iter().map(|part| (part.table, part.text)).collect();
        let pool = "[[pool]]\n[pool.health]\n[[pool.backend]]\nd = 2\n";
        assert_eq!(tables, [("", "a = 1\n"), ("vip", "[vip]\nb = [1]\n# c\n"), ("pool", pool), ("pool", "[[pool]]")]);
        let indented: Vec<&str> = parts("  [vip] # [a]\n\t[[pool]]\n").unwrap().iter().map(|part| part.text).collect();
        assert_eq!(indented, ["  ", "[vip] # [a]\n\t", "[[pool]]\n"]);
        for unusual in [
            "[[pool]]\n[vip]\n[pool.health]\n",
            "[[ pool ]]\n",
            "a = [\n  [1]]\n",
            "a = [\n[1]]\n",
            "[\"pool\"]\n",
            "a = '''\n[pool]\n'''\n",
        ] {
            assert_eq!(parts(unusual), None, "{unusual}");
        }
    }

    #[test]
    fn own_tables_are_found_among_broken_shared_ones() {
        let own = "[node]\ncheck_commands = [\n  [\"/bin/true\"],\n]\n";
        let text = format!("[[pool\nname = \"\n[pool.health]\n{own}[clutser]\n");
        assert_eq!(without_shared(&text), format!("\n\n\n{own}[clutser]\n"));
        let example = without_shared(include_str!("../../../example.toml"));
        assert!(is_of_node(&example), "a shared table is not listed: {example}");
    }

    #[test]
    fn new_shared_tables_replace_the_old_ones() {
        let next = with_shared(FILE, "[[vip]]\naddress = \"192.0.2.2\"\n").unwrap();
        assert_eq!(
            next,
            "# This node.\n[node]\nid = 1\n\n[[interface]]\nname = \"eth0\"\n\n[[vip]]\naddress = \"192.0.2.2\"\n"
        );
    }
}
