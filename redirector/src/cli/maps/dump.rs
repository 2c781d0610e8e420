//! `maps dump` and `maps lookup`: the entries of one map.

use anyhow::{Result, anyhow};

use super::catalog::{self, Map};
use super::decode::{Decoder, Scope};
use super::entry::Entry;
use super::key::Key;
use crate::cli::output::{Output, Reader, Table, print, text_pairs};
use crate::cli::target::Target;

/// Rows of a table unless the user asks for another number. A flow table may have millions.
const ROWS_DEFAULT: usize = 200;

/// Most keys that are searched for a similar one, after a failed lookup.
const KEYS_COMPARED: usize = 10_000;

/// Maps of single keys, each with the map that has whole ranges of such keys.
const RANGE_MAPS: [(&str, &str); 3] =
    [("SERVICES", "PORT_RANGES"), ("VIPS4", "VIP_PREFIXES4"), ("VIPS6", "VIP_PREFIXES6")];

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Dump {
    /// Name of the map, as shown by `maps list`.
    name: String,
    /// Show at most this many entries [default: 200 in a table, otherwise all].
    #[arg(long, value_name = "N")]
    limit: Option<usize>,
    /// Print each entry on one line as field=value, with its id. Runs of equal entries are not collapsed.
    #[arg(long, conflicts_with = "format")]
    raw: bool,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    output: Output,
}

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Lookup {
    #[command(flatten)]
    dump: Dump,
    /// Names, addresses or numbers that the entry has: `web/b1`, `192.0.2.10:80`, `tcp 198.51.100.7:40000`.
    #[arg(required = true)]
    key: Vec<String>,
}

impl Dump {
    pub(super) fn run(self) -> Result<()> {
        let map = catalog::find(&self.name)?;
        let decoder = Decoder::open(&self.target, Scope { collapses_runs: self.is_table(), prefixes: Vec::new() })?;
        let contents = (map.decode)(&decoder)?;
        // Flows may have expired since they were counted, so peek instead of testing `count`.
        let mut entries = contents.entries.peekable();
        if self.is_table() && entries.peek().is_none() {
            return print(format_args!("{} is empty ({})\n", map.name, map.meaning));
        }

        let entries = entries.take(self.limit());
        if self.is_table() {
            self.print_table(&entries.collect::<Vec<_>>())?;
        } else {
            self.print_lines(entries)?;
        }
        self.note_truncation(contents.count);
        Ok(())
    }

    fn is_table(&self) -> bool {
        !self.raw && self.output.is_table()
    }

    fn limit(&self) -> usize {
        self.limit.unwrap_or(if self.is_table() { ROWS_DEFAULT } else { usize::MAX })
    }

    /// Prints entries for programs while they are read.
    fn print_lines(&self, entries: impl Iterator<Item = Entry>) -> Result<()> {
        if !self.raw {
            return self.output.sequence(entries);
        }
        for entry in entries {
            if self.output.line(&entry, || entry.raw())? == Reader::Gone {
                break;
            }
        }
        Ok(())
    }

    fn print_table(&self, entries: &[Entry]) -> Result<()> {
        let Some(first) = entries.first() else { return Ok(()) };
        if first.key.is_empty() {
            return print(pairs(first));
        }
        let headings: Vec<String> = first.fields().map(|field| field.label().to_uppercase()).collect();
        let mut table = Table::new(&headings.join(" "), self.output.is_wide());
        for entry in entries {
            table.row(entry.fields().map(|field| field.text()).collect());
        }

        // The key and the first field of the value always stay.
        let optional = headings.iter().skip(first.key.len() + 1).rev().map(String::as_str);
        let note = table.fit(optional);
        print(table.render())?;
        if let Some(note) = note {
            eprintln!("{}", note.trim_end());
        }
        Ok(())
    }

    /// Says how many entries were left out. It goes to standard error, so that `grep` does not hide it.
    fn note_truncation(&self, count: usize) {
        if count > self.limit() {
            eprintln!("{} of {count} entries are shown; --limit {count} shows all", self.limit());
        }
    }
}

impl Lookup {
    pub(super) fn run(self) -> Result<()> {
        let dump = &self.dump;
        let map = catalog::find(&dump.name)?;
        let text = self.key.join(" ");
        let key = Key::parse(&text);
        let scope = Scope { collapses_runs: dump.is_table() && !key.has_number(), prefixes: key.prefixes() };
        let decoder = Decoder::open(&dump.target, scope)?;

        // Search the values only if no key matches: `n1` means that node's entry, not all entries that mention it.
        for is_match in [Key::is_key_of, Key::is_part_of] {
            let mut found = (map.decode)(&decoder)?.entries.filter(|entry| is_match(&key, entry)).peekable();
            if found.peek().is_none() {
                continue;
            }
            let shown: Vec<Entry> = found.by_ref().take(dump.limit()).collect();
            let count = shown.len() + found.count();
            match &shown[..] {
                _ if !dump.is_table() => dump.print_lines(shown.into_iter())?,
                [only] => print(pairs(only))?,
                several => dump.print_table(several)?,
            }
            dump.note_truncation(count);
            return Ok(());
        }
        Err(anyhow!("{} has no entry for `{text}`: {}", map.name, self.advice(map, &key)?))
    }

    /// Returns what to try after a key was not found.
    fn advice(&self, map: &Map, key: &Key) -> Result<String> {
        let is_v6 = key.prefixes().first().map(|prefix| prefix.address().is_ipv6());
        match (map.name.split_at(map.name.len() - 1), is_v6) {
            ((stem, "4"), Some(true)) => return Ok(format!("IPv6 is in {stem}6")),
            ((stem, "6"), Some(false)) => return Ok(format!("IPv4 is in {stem}4")),
            _ => {}
        }

        let decoder = Decoder::open(&self.dump.target, Scope::default())?;
        if let Some((_, ranges)) = RANGE_MAPS.into_iter().find(|(single, _)| *single == map.name)
            && (catalog::find(ranges)?.decode)(&decoder)?.entries.any(|entry| key.is_part_of(&entry))
        {
            return Ok(format!("it is in {ranges}"));
        }

        let text = self.key.join(" ");
        let keys = (map.decode)(&decoder)?.entries.take(KEYS_COMPARED).map(|entry| entry.key_text());
        let dump = format!("`redirector maps dump {}`", map.name);
        Ok(match keys.min_by_key(|known| strsim::damerau_levenshtein(&text, known)) {
            None => format!("it is empty ({})", map.meaning),
            Some(nearest) if nearest.is_empty() => format!("its only entry has no key, and {dump} shows it"),
            Some(nearest) => format!("the most similar key is `{nearest}`, and {dump} shows all"),
        })
    }
}

/// Formats an entry with one field in each line.
fn pairs(entry: &Entry) -> String {
    text_pairs(entry.fields().filter(|field| field.is_set()).map(|field| (field.label(), field.text())).collect())
}
