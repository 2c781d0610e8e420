//! Divides a line into words, with the quotes, escapes and variables of HAProxy's manual, sections 2.2 and 2.3.

use std::collections::BTreeMap;

use redirector_config::named_file;

use crate::source::Environment;
use crate::statement::{Location, Statement};

/// HAProxy's own limit for a line.
const WORDS_MAX: usize = 64;
/// Longest word. A word of `defaults` is read again for each server.
const WORD_BYTES_MAX: usize = 4096;

/// The environment variables, and those that the files set.
pub(super) struct Variables<'a> {
    environment: Environment<'a>,
    own: BTreeMap<String, String>,
    /// All values together have the limit of one file, since a short line can repeat a long value many times.
    expanded_bytes: u64,
}

impl<'a> Variables<'a> {
    pub(super) fn new(environment: Environment<'a>) -> Self {
        Self { environment, own: BTreeMap::new(), expanded_bytes: 0 }
    }

    pub(super) fn is_set(&self, name: &str) -> bool {
        self.own.contains_key(name) || (self.environment)(name).is_some()
    }

    pub(super) fn set(&mut self, name: &str, value: &str) {
        self.own.insert(name.to_owned(), value.to_owned());
    }

    /// Returns the value of `NAME` or `NAME-default`. Marks the line if HAProxy may have had another.
    fn value(&mut self, reference: &str, line: &Statement) -> Option<String> {
        if self.expanded_bytes > named_file::BYTES_MAX {
            return line.lose("the variables expand to too much text");
        }
        let (name, default) = reference.split_once('-').map_or((reference, None), |(name, text)| (name, Some(text)));
        let value = match (self.own.get(name).cloned().or_else(|| (self.environment)(name)), default) {
            (Some(value), _) => value,
            (None, Some(default)) => {
                line.mark_changed("a variable is not set here, so its default applies");
                default.to_owned()
            }
            (None, None) => return line.lose(format!("${name} is not set: run `convert` with HAProxy's environment")),
        };
        self.expanded_bytes += value.len() as u64;
        Some(value)
    }
}

/// The words of a line so far.
#[derive(Default)]
struct Words {
    complete: Vec<String>,
    current: Option<Vec<u8>>,
}

impl Words {
    fn append(&mut self, bytes: &[u8]) {
        self.current.get_or_insert_default().extend(bytes);
    }

    fn end_word(&mut self) {
        let word = self.current.take().filter(|_| self.complete.len() <= WORDS_MAX);
        self.complete.extend(word.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()));
    }

    /// Appends the value of `${NAME[*]}`, whose spaces divide words.
    fn append_list(&mut self, list: &str) {
        for (position, word) in list.split_ascii_whitespace().enumerate() {
            if position > 0 {
                self.end_word();
            }
            self.append(word.as_bytes());
        }
    }
}

/// Returns the statement of a line, which has no words if the line is empty. It is marked as lost if a word is unknown.
pub(super) fn read(mut rest: &str, location: Location, variables: &mut Variables<'_>) -> Statement {
    let mut line = Statement::new(location, Vec::new());
    let mut words = Words::default();
    let mut quote = None;
    while let Some(c) = rest.chars().next() {
        let (text, after) = rest.split_at(c.len_utf8());
        rest = after;
        match (c, quote) {
            ('#', None) => break,
            (' ' | '\t', None) => words.end_word(),
            ('"' | '\'', None) => {
                quote = Some(c);
                words.append(b"");
            }
            _ if quote == Some(c) => quote = None,
            ('\\', None | Some('"')) => {
                let (byte, length) = unescape(rest, quote).unwrap_or((b'\\', 0));
                words.append(&[byte]);
                rest = &rest[length..];
            }
            ('$', Some('"')) => {
                let Some((reference, after)) = split_reference(rest) else { break };
                rest = after;
                match reference.strip_suffix("[*]") {
                    Some(reference) => words.append_list(&variables.value(reference, &line).unwrap_or_default()),
                    None => words.append(variables.value(reference, &line).unwrap_or_default().as_bytes()),
                }
            }
            _ => words.append(text.as_bytes()),
        }
    }
    words.end_word();

    if quote.is_some() {
        line.mark_lost("a quote or a variable is incomplete");
    }
    if words.complete.len() > WORDS_MAX {
        line.mark_lost(format!("HAProxy accepts at most {WORDS_MAX} words in a line"));
    }
    if words.complete.iter().any(|word| word.len() > WORD_BYTES_MAX) {
        line.mark_lost(format!("a word has more than {WORD_BYTES_MAX} bytes"));
    }
    line.words = words.complete;
    line
}

/// Returns the byte that the text behind a backslash stands for, and the length of that text. `None` if the backslash
/// stands for itself.
fn unescape(text: &str, quote: Option<char>) -> Option<(u8, usize)> {
    match *text.as_bytes().first()? {
        byte @ (b' ' | b'\\' | b'#' | b'\'' | b'"') => Some((byte, 1)),
        b'$' if quote.is_some() => Some((b'$', 1)),
        b't' => Some((b'\t', 1)),
        b'n' => Some((b'\n', 1)),
        b'r' => Some((b'\r', 1)),
        b'x' => Some((u8::from_str_radix(text.get(1..3)?, 16).ok()?, 3)),
        _ => None,
    }
}

/// Divides the text behind a `$` into the reference to a variable, without its braces, and the rest.
fn split_reference(text: &str) -> Option<(&str, &str)> {
    let is_in_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let parts = match text.strip_prefix('{') {
        Some(braced) => braced.split_once('}')?,
        None => text.split_at(text.find(|c| !is_in_name(c)).unwrap_or(text.len())),
    };
    (!parts.0.is_empty()).then_some(parts)
}
