//! The statements of a file, and what became of each.
//!
//! The code that reads a statement marks it. `notes` reports a statement without a mark as lost, so none is dropped
//! silently.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::rc::Rc;
use std::str::FromStr;
use std::time::Duration;

use crate::values::is_unicast;

/// A line of a file.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Location {
    pub(super) file: Rc<str>,
    /// Counts from 1.
    pub(super) line: usize,
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.file, self.line)
    }
}

/// What became of a statement, the worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Outcome {
    /// It has an effect that the new files lack.
    Lost,
    /// It is carried over, but Redirector behaves differently.
    Changed,
    /// It has no effect, or concerns only how keepalived or HAProxy works.
    Unneeded,
    /// It is carried over.
    Used,
}

/// A keyword with its arguments and its block.
#[derive(Debug, Default)]
pub(super) struct Statement {
    pub(super) location: Location,
    /// The line at which its block ends.
    pub(super) last_line: usize,
    pub(super) words: Vec<String>,
    /// Whether its line has a backslash, which the words no longer show.
    pub(super) has_backslash: bool,
    pub(super) block: Vec<Self>,
    outcome: RefCell<Option<(Outcome, String)>>,
    /// The positions in the block, by keyword. It is built at the first search, when the parser has finished.
    keywords: OnceCell<BTreeMap<String, Vec<usize>>>,
    /// As `keywords`, for the first statement with a keyword and a name.
    names: OnceCell<BTreeMap<[String; 2], usize>>,
}

impl Statement {
    pub(super) fn new(location: Location, words: Vec<String>) -> Self {
        Self { last_line: location.line, location, words, ..Self::default() }
    }

    /// Returns a word, or an empty text. The keyword is word 0.
    pub(super) fn word(&self, index: usize) -> &str {
        self.words.get(index).map_or("", String::as_str)
    }

    /// Returns the word that follows an option, such as `dev`.
    pub(super) fn option(&self, name: &str) -> Option<&str> {
        self.words.iter().skip(1).position(|word| word == name).map(|index| self.word(index + 2))
    }

    /// Returns whether a switch is on. A switch without an argument is on.
    pub(super) fn is_on(&self) -> bool {
        !["off", "false", "no"].contains(&self.word(1))
    }

    /// Returns the outcome and its reason. `None` if no code has read the statement.
    pub(super) fn outcome(&self) -> Option<(Outcome, String)> {
        self.outcome.borrow().clone()
    }

    /// Returns the reason if the statement is lost.
    pub(super) fn loss(&self) -> Option<String> {
        self.outcome().filter(|(outcome, _)| *outcome == Outcome::Lost).map(|(_, reason)| reason)
    }

    /// Records an outcome, unless the statement has a worse one. Several differences are all kept.
    pub(super) fn mark(&self, outcome: Outcome, reason: impl Into<String>) {
        let reason = reason.into();
        match &mut *self.outcome.borrow_mut() {
            Some((Outcome::Changed, known)) if outcome == Outcome::Changed && !known.contains(&reason) => {
                *known += &format!("; {reason}");
            }
            Some((old, _)) if *old <= outcome => {}
            stored => *stored = Some((outcome, reason)),
        }
    }

    pub(super) fn mark_used(&self) {
        self.mark(Outcome::Used, "");
    }

    pub(super) fn mark_changed(&self, reason: impl Into<String>) {
        self.mark(Outcome::Changed, reason);
    }

    pub(super) fn mark_lost(&self, reason: impl Into<String>) {
        self.mark(Outcome::Lost, reason);
    }

    pub(super) fn mark_unneeded(&self, reason: impl Into<String>) {
        self.mark(Outcome::Unneeded, reason);
    }

    /// Marks the statement and all of its block as not needed.
    pub(super) fn mark_all_unneeded(&self, reason: &str) {
        self.mark_unneeded(reason);
        self.block.iter().for_each(|inner| inner.mark_all_unneeded(reason));
    }

    /// Marks the statement as lost. Always returns `None`, so that the caller can return it.
    pub(super) fn lose<T>(&self, reason: impl Into<String>) -> Option<T> {
        self.mark_lost(reason);
        None
    }

    /// Returns the statements of the block that have one of these keywords, which `|` separates.
    pub(super) fn all(&self, keywords: &str) -> Vec<&Self> {
        let index = self.keywords.get_or_init(|| {
            let mut index = BTreeMap::<String, Vec<usize>>::new();
            for (position, inner) in self.block.iter().enumerate() {
                index.entry(inner.word(0).to_owned()).or_default().push(position);
            }
            index
        });
        let mut positions: Vec<usize> =
            keywords.split('|').filter_map(|keyword| index.get(keyword)).flatten().copied().collect();
        positions.sort_unstable();
        positions.into_iter().map(|position| &self.block[position]).collect()
    }

    /// Returns the first statement of the block that has this keyword and this name.
    pub(super) fn named(&self, keyword: &str, name: &str) -> Option<&Self> {
        let index = self.names.get_or_init(|| {
            let key = |inner: &Self| [inner.word(0), inner.word(1)].map(str::to_owned);
            let mut index = BTreeMap::new();
            for (position, inner) in self.block.iter().enumerate() {
                index.entry(key(inner)).or_insert(position);
            }
            index
        });
        index.get(&[keyword, name].map(str::to_owned)).map(|position| &self.block[*position])
    }

    /// Returns the last statement with such a keyword, and marks it as used. It replaces earlier ones.
    pub(super) fn take(&self, keywords: &str) -> Option<&Self> {
        let mut all = self.all(keywords);
        let last = all.pop()?;
        all.iter().for_each(|earlier| earlier.mark_lost(format!("{} sets this again", last.location)));
        last.mark_used();
        Some(last)
    }

    /// Returns the entries of all lists with such a keyword, and marks the lists as used.
    pub(super) fn entries(&self, keywords: &str) -> Vec<&Self> {
        let lists = self.all(keywords);
        for list in &lists {
            match list.words.len() {
                1 => list.mark_used(),
                _ => list.mark_lost("the entries of a list belong between braces"),
            }
        }
        lists.into_iter().filter(|list| list.words.len() == 1).flat_map(|list| &list.block).collect()
    }

    /// Parses the only argument.
    pub(super) fn argument<T: FromStr>(&self) -> Option<T> {
        match self.word(1).parse() {
            Ok(value) if self.words.len() == 2 => Some(value),
            _ => self.lose("the value is not valid"),
        }
    }

    /// Returns the value of a keyword in the block.
    pub(super) fn value<T: FromStr>(&self, keywords: &str) -> Option<T> {
        self.take(keywords)?.argument()
    }

    /// Parses the only argument as seconds, which may have a fraction.
    pub(super) fn seconds(&self) -> Option<Duration> {
        Duration::try_from_secs_f64(self.argument()?).ok().or_else(|| self.lose("the value is not a time"))
    }

    /// Parses a word as the address of a host.
    pub(super) fn address(&self, text: &str) -> Option<IpAddr> {
        match text.parse::<IpAddr>().map(|address| address.to_canonical()) {
            Ok(address) if is_unicast(address) => Some(address),
            Ok(address) => self.lose(format!("other hosts cannot reach {address}")),
            Err(_) => self.lose(format!("{text:?} is not an IP address")),
        }
    }
}
