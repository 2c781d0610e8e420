//! Parses TOML at a bounded cost, and explains errors of syntax.

use toml::Spanned;
use toml::de::{DeTable, Error};
use toml_edit::Value;

/// Length of the first part of a long text that is parsed alone.
const FIRST_PART_BYTES: usize = 64 << 10;

/// Each further part is this many times longer. All parts together add less than a third to the time for a valid text.
const GROWTH: usize = 8;

/// An error that is further than this from the end of a part is not caused by the cut.
const MARGIN_BYTES: usize = 16 << 10;

/// The zero-width space and the byte order mark.
const ZERO_WIDTH: [char; 2] = ['\u{200b}', '\u{feff}'];

/// A parsed text.
pub(crate) struct Parsed<'a> {
    /// The text, or only its start if that has errors.
    pub(crate) text: &'a str,
    pub(crate) root: Spanned<DeTable<'a>>,
    pub(crate) errors: Vec<Error>,
}

/// Parses a text, and recovers from its errors. It gives up on a long text whose start has errors.
pub(crate) fn parse(text: &str) -> Parsed<'_> {
    broken_start(text).unwrap_or_else(|| {
        let (root, errors) = DeTable::parse_recoverable(text);
        Parsed { text, root, errors }
    })
}

/// Returns the start of a long text, if that has errors. The parser needs many times the memory of its input and never
/// stops early, so it must not get the whole of a log.
pub(crate) fn broken_start(text: &str) -> Option<Parsed<'_>> {
    let mut length = FIRST_PART_BYTES;
    while length * 4 < text.len() {
        let part = without_last_comments(&text[..text.floor_char_boundary(length)]);
        let (_, mut errors) = DeTable::parse_recoverable(part);
        errors.retain(|error| error.span().is_some_and(|span| span.start + MARGIN_BYTES < part.len()));
        if !errors.is_empty() {
            return Some(Parsed { text: part, root: Spanned::new(0..0, DeTable::new()), errors });
        }
        length *= GROWTH;
    }
    None
}

/// Removes the comments and empty lines at the end. The error for a list that was cut is before them.
fn without_last_comments(mut text: &str) -> &str {
    while let Some((before, last)) = text.trim_end().rsplit_once('\n')
        && last.trim_start().starts_with('#')
    {
        text = before;
    }
    text.trim_end()
}

/// Returns the message and the fix for an error at byte `at` of a line.
pub(super) fn explain(error: &Error, line: &str, at: usize) -> (String, String) {
    let message = error.message().lines().collect::<Vec<_>>().join(", ");
    if message.contains("duplicate key") {
        return (message, "keep one of the two; a list of tables is written [[name]]".to_owned());
    }
    // Text that was copied from a web page may have such characters.
    let is_invisible = |letter: &char| !letter.is_ascii() && (letter.is_whitespace() || ZERO_WIDTH.contains(letter));
    if let Some(invisible) = line.chars().find(is_invisible) {
        let message = format!("the line has the invisible character U+{:04X}", u32::from(invisible));
        return (message, "type the line again, with plain spaces".to_owned());
    }
    if let Some((key, written)) = assignment(line, at)
        && let Some(value) = meant_value(written)
    {
        return (format!("the setting of `{key}` is not valid TOML"), format!("write {key} = {value}"));
    }
    let fix = match line.trim_start() {
        _ if message.contains("carriage return") => "save the file with the line ends of Linux or Windows",
        line if line.starts_with("```") => "remove this line: it belongs to Markdown",
        line if line.starts_with([';', '!']) || line.starts_with("//") => "start a comment with #",
        line if line.trim_end().ends_with('{') && !line.contains('=') => {
            "write a [table] instead of a block; for a keepalived.conf, run `redirector convert`"
        }
        _ if message.contains("string") => "put text between double quotes, on one line",
        _ => "correct the TOML syntax here: key = value, [table] or [[list of tables]]",
    };
    (message, fix.to_owned())
}

/// Returns the key and the value around byte `at` of a line. Also accepts `key: value` and `key value`.
fn assignment(line: &str, at: usize) -> Option<(&str, &str)> {
    let is_of_key = |letter: char| letter.is_ascii_alphanumeric() || "_-.".contains(letter);
    let before = line.get(..at)?;
    if before.contains('{') {
        let (left, _) = before.rsplit_once('=')?;
        let key = left.trim_end().rsplit(|letter| !is_of_key(letter)).next()?;
        let rest = line[left.len() + 1..].trim_start();
        let end = if rest.starts_with('[') { rest.find(']')? + 1 } else { rest.find([',', '}'])? };
        return Some((key, &rest[..end]));
    }

    let line = line.split(" #").next()?.trim();
    let (key, rest) = line.split_at(line.find(|letter| !is_of_key(letter))?);
    let value = match rest.trim_start().strip_prefix(['=', ':']) {
        Some(value) => value,
        // Several words are more probably a title or a comment.
        None => rest.strip_prefix([' ', '\t']).filter(|value| !value.trim().contains(' '))?,
    };
    key.starts_with(|first: char| first.is_ascii_alphabetic()).then(|| (key, value.trim_end_matches([';', ','])))
}

/// Returns a value in TOML, given one that lacks quotes or brackets. `None` if it cannot be guessed.
fn meant_value(written: &str) -> Option<String> {
    let written = written.trim();
    if written.parse::<Value>().is_ok() {
        return Some(written.to_owned());
    }
    let in_brackets = written.strip_prefix('[').and_then(|list| list.strip_suffix(']'));
    if in_brackets.is_none() && !written.contains(',') {
        return meant_scalar(written);
    }
    let separators: &[char] = if written.contains(',') { &[','] } else { &[' '] };
    let elements =
        in_brackets.unwrap_or(written).split(separators).map(str::trim).filter(|element| !element.is_empty());
    Some(format!("[{}]", elements.map(meant_scalar).collect::<Option<Vec<_>>>()?.join(", ")))
}

fn meant_scalar(written: &str) -> Option<String> {
    // Word processors and web pages replace plain quotes.
    const QUOTES: [char; 8] = ['"', '\'', '`', '“', '”', '„', '‘', '’'];
    const LENGTH_MAX: usize = 200;

    let text = written.trim_matches(QUOTES);
    if text.is_empty() || text.len() > LENGTH_MAX || text.contains(QUOTES) || text.contains(['=', '[', '{', '\\']) {
        return None;
    }
    Some(match text.to_ascii_lowercase().as_str() {
        _ if text != written => Value::from(text).to_string(),
        "true" | "yes" => "true".to_owned(),
        "false" | "no" => "false".to_owned(),
        _ => literal(text),
    })
}

/// Returns a word as a TOML number if it is one, and else as a string.
pub(super) fn literal(word: &str) -> String {
    word.parse::<i64>().map_or_else(|_| Value::from(word).to_string(), |number| number.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_start_of_a_long_foreign_text_is_parsed() {
        let valid = "[[vip]]\naddress = '192.0.2.1'\n".repeat(100);
        for unit in ["[", "Jan  9 22:47:01 lb1 sshd[7]: session opened\n", "{\"level\":\"info\"},", "\0", "a b "] {
            for start in ["", &valid] {
                let text = start.to_owned() + &unit.repeat((1 << 20) / unit.len());
                let parsed = parse(&text);
                assert!(parsed.text.len() <= FIRST_PART_BYTES && !parsed.errors.is_empty(), "{unit}");
                let shown = crate::parse("test", &text).unwrap_err().to_string();
                assert!(shown.lines().count() < 100 && shown.len() < 10_000, "{unit}: {}", shown.len());
            }
        }
    }

    #[test]
    fn cut_through_a_valid_text_is_no_error() {
        let repeated = |unit: &str| unit.repeat(5 * FIRST_PART_BYTES / unit.len());
        for text in [
            format!("a = [\n{}]", repeated("  { name = \"é\", path = [{ vlan = 1 }] },\n")),
            format!("a = [\n  1,\n{}]", repeated("  # 2,\n\n")),
            format!("a = [{}]", repeated("\"one line\", ")),
            format!("a = '''\n{}'''", repeated("text\n")),
            format!("a = \"{}\"", repeated("text")),
        ] {
            assert!(broken_start(&text).is_none(), "{}", &text[..20]);
        }
    }
}
