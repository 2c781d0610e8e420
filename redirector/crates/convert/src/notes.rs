//! Builds the conversion report: the lines that are lost, changed or not needed, each with the reason.

use std::collections::BTreeSet;

use super::statement::Outcome::{Changed, Lost, Unneeded, Used};
use super::statement::{Location, Outcome, Statement};

/// Keywords that the converter does not read, with their outcome and its reason. A trailing `*` makes a keyword a
/// prefix.
pub(super) type Keywords = &'static [(Outcome, &'static str, &'static str)];

/// How the report treats the lines of one program.
pub(super) struct Dialect {
    /// Returns the outcome and the reason for a statement that no code has read. `None` if its keyword is unknown.
    pub(super) explain: fn(&Statement) -> Option<(Outcome, &'static str)>,
    /// Returns the words that the report shows. Passwords must not reach the cluster's history.
    pub(super) quote: fn(&Statement) -> String,
}

/// The reason for all other keywords.
const UNKNOWN: &str = "the converter does not know this keyword in this block";

/// Stands for a line that the report must not quote.
const HIDDEN: &str = "...";

/// The headings of the report.
const HEADINGS: [(Outcome, &str); 3] =
    [(Unneeded, "Not needed"), (Changed, "Carried over with a difference"), (Lost, "NOT carried over")];

/// Lines that are not carried over as they are, and why.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Note {
    pub(super) location: Location,
    pub(super) last_line: usize,
    pub(super) outcome: Outcome,
    text: String,
    reason: String,
}

/// Returns a note for each statement that is not marked as used, in the order of the lines.
pub(super) fn collect<'a>(statements: impl Iterator<Item = &'a Statement>, dialect: &Dialect) -> Vec<Note> {
    let mut notes = BTreeSet::new();
    for statement in statements {
        visit(statement, None, dialect, &mut notes);
    }
    notes.into_iter().collect()
}

/// Adds the notes of a statement and its block. `parent` is the note that covers the block around it.
fn visit(statement: &Statement, parent: Option<&Note>, dialect: &Dialect, notes: &mut BTreeSet<Note>) {
    let (outcome, reason) = match parent {
        Some(parent) if parent.outcome == Lost => (Lost, parent.reason.clone()),
        _ => statement.outcome().unwrap_or_else(|| {
            let (outcome, reason) = (dialect.explain)(statement).unwrap_or((Lost, UNKNOWN));
            (outcome, reason.to_owned())
        }),
    };
    let covers_block = matches!(outcome, Lost | Unneeded);
    let last_line = if covers_block { statement.last_line } else { statement.location.line };
    // Any word in this block may be the password.
    let is_secret = parent.is_some_and(|parent| parent.text.starts_with("auth") || parent.text == HIDDEN);
    let text = if is_secret { HIDDEN.to_owned() } else { (dialect.quote)(statement) };
    let note = Note { location: statement.location.clone(), last_line, outcome, text, reason };
    statement.block.iter().for_each(|inner| visit(inner, covers_block.then_some(&note), dialect, notes));
    // An included file is outside of the lines that the other note names.
    let is_covered =
        parent.is_some_and(|parent| parent.outcome == outcome && parent.location.file == note.location.file);
    if outcome != Used && !is_covered {
        notes.insert(note);
    }
}

/// Returns the outcome and the reason of the first entry that has a keyword.
pub(super) fn look_up(keywords: Keywords, keyword: &str) -> Option<(Outcome, &'static str)> {
    let matches = |known: &str| known.strip_suffix('*').map_or(known == keyword, |prefix| keyword.starts_with(prefix));
    let (outcome, _, reason) = keywords.iter().find(|(_, known, _)| known.split(' ').any(matches))?;
    Some((*outcome, reason))
}

/// Returns the report, one note in a line. The losses are last, where a terminal still shows them.
pub(super) fn report(notes: &[Note]) -> Vec<String> {
    let mut lines = Vec::new();
    for (outcome, heading) in HEADINGS {
        if notes.iter().any(|note| note.outcome == outcome) {
            lines.push(format!("{heading}:"));
        }
        for Note { location, last_line, text, reason, .. } in notes.iter().filter(|note| note.outcome == outcome) {
            let range = if *last_line > location.line { format!("-{last_line}") } else { String::new() };
            lines.push(format!("  {location}{range}: `{text}`: {reason}"));
        }
    }
    lines
}
