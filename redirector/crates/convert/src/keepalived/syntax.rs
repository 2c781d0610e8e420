//! Reads the syntax of keepalived.conf(5): comments, quotes, blocks, `include`, `$NAME=` definitions and `@host` lines.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::ops::Range;
use std::path::Path;
use std::rc::Rc;

use crate::site::NODES_MAX;
use crate::source::{Include, Source};
use crate::statement::{Location, Statement};

/// Deepest nesting of blocks. keepalived needs four levels.
const DEPTH_MAX: usize = 32;
/// Most files that one node includes. The limit stops files that include each other by wildcards.
const INCLUDES_MAX: usize = 10_000;
/// Most replacements in one line. The limit stops recursive definitions.
const REPLACEMENTS_MAX: usize = 100;
/// Longest placeholder of a template, in characters. The limit ends the search for its closing braces.
const TEMPLATE_MAX: usize = 256;

const ENDLESS: &str = "the files include each other without an end";

/// The files of all nodes.
#[derive(Default)]
pub(crate) struct Parsed {
    /// One statement for each node. Its block is the node's file, and its word says where that came from.
    pub(crate) nodes: Vec<Statement>,
    /// Lines that only the parser reads, such as `include`. They are already marked.
    pub(crate) directives: Vec<Statement>,
}

/// Parses the file of each node. A file with `@host` lines stands for one node for each host that it names.
pub(crate) fn parse(sources: &[Source], include: Include<'_>) -> Parsed {
    let mut parsed = Parsed::default();
    let mut conditionals: BTreeMap<Location, bool> = BTreeMap::new();
    for source in sources {
        let mut hosts = Parser::run(source, "", include).hosts;
        // `@^host` needs a node that has another name.
        if hosts.len() < 2 {
            hosts.push(String::new());
        }
        for host in hosts {
            let mut parser = Parser::run(source, &host, include);
            for (location, applies) in parser.conditionals {
                *conditionals.entry(location).or_default() |= applies;
            }
            let origin = format!("{}{}{host}", source.path.display(), if host.is_empty() { "" } else { " @" });
            parser.current.words = vec![origin];
            parsed.nodes.push(parser.current);
            parsed.directives.append(&mut parser.directives);
        }
    }
    for (location, _) in conditionals.into_iter().filter(|(_, applies)| !applies) {
        let line = Statement::new(location, vec!["@".into()]);
        line.mark_lost("the condition holds for none of the nodes");
        parsed.directives.push(line);
    }
    parsed
}

/// Reads a file as one node does.
struct Parser<'a> {
    host: &'a str,
    include: Include<'a>,
    /// The files that are being read, the outermost first.
    open_files: Vec<Rc<Source>>,
    includes: usize,
    definitions: BTreeMap<String, String>,
    /// The names in conditions, in their order.
    hosts: Vec<String>,
    /// The lines with a condition, and whether it holds.
    conditionals: BTreeSet<(Location, bool)>,
    /// The statement whose block is being read, and those around it.
    current: Statement,
    outer: Vec<Statement>,
    directives: Vec<Statement>,
}

impl<'a> Parser<'a> {
    fn run(source: &Source, host: &'a str, include: Include<'a>) -> Self {
        let predefined = [("_HASH", "\\#"), ("_BANG", "\\!"), ("_INSTANCE", host)];
        let mut parser = Self {
            host,
            include,
            open_files: Vec::new(),
            includes: 0,
            definitions: predefined.into_iter().map(|(name, value)| (name.into(), value.into())).collect(),
            hosts: Vec::new(),
            conditionals: BTreeSet::new(),
            current: Statement::default(),
            outer: Vec::new(),
            directives: Vec::new(),
        };
        parser.read_file(source.clone());
        // keepalived accepts blocks that end with the file.
        while !parser.outer.is_empty() {
            parser.close_block();
        }
        parser
    }

    fn read_file(&mut self, source: Source) {
        let source = Rc::new(source);
        self.open_files.push(Rc::clone(&source));
        let mut location = Location { file: source.path.display().to_string().into(), line: 0 };
        let mut lines = source.text.trim_start_matches('\u{feff}').lines().map(str::trim).zip(1..);
        while let Some((line, number)) = lines.next() {
            location.line = number;
            let mut text = line.to_owned();
            let is_definition = line.split_whitespace().take(2).any(|word| definition(word).is_some());
            while is_definition && !text.starts_with(['#', '!']) && text.ends_with('\\') {
                text.pop();
                text.push('\n');
                text.push_str(lines.next().map_or("", |(line, _)| line));
            }
            // No argument of a program can have a NUL byte.
            self.read_line(&text.replace('\0', "\u{fffd}"), &location);
        }
        self.open_files.pop();
    }

    /// Reads a line. A definition may turn it into several.
    fn read_line(&mut self, text: &str, location: &Location) {
        let Some(text) = self.check_condition(text, location) else { return };
        if self.define(text) {
            return;
        }
        let directory = self.open_files.last().and_then(|file| file.path.parent()).unwrap_or(Path::new("")).to_owned();
        self.definitions.insert("_PWD".into(), directory.display().to_string());
        for line in self.substitute(text).lines() {
            let Some(line) = self.check_condition(line.trim(), location) else { continue };
            match line.split_once(char::is_whitespace) {
                Some(("include" | "includer" | "includem" | "includew" | "includeb" | "includea", pattern)) => {
                    self.read_included(&directory, without_comment(pattern).trim_matches(['"', '\'']), location);
                }
                _ if self.define(line) => {}
                _ => self.read_statements(line, location),
            }
        }
    }

    /// Returns the line without its condition, if it applies to this node.
    fn check_condition<'t>(&mut self, line: &'t str, location: &Location) -> Option<&'t str> {
        let Some(conditional) = line.strip_prefix('@') else { return Some(line) };
        let (condition, rest) = conditional.split_once(char::is_whitespace).unwrap_or((conditional, ""));
        let host = condition.trim_start_matches('^');
        if !host.is_empty() && self.hosts.len() < NODES_MAX && !self.hosts.iter().any(|known| known == host) {
            self.hosts.push(host.to_owned());
        }
        let applies = !host.is_empty() && (host == self.host) != condition.starts_with('^');
        self.conditionals.insert((location.clone(), applies));
        applies.then_some(rest.trim_start())
    }

    /// Stores a definition. Returns whether the line is one.
    fn define(&mut self, line: &str) -> bool {
        let Some((name, value)) = definition(line) else { return false };
        let lines: Vec<&str> = value.lines().map(without_comment).collect();
        self.definitions.insert(name.to_owned(), lines.join("\n"));
        true
    }

    /// Replaces `${NAME}`, and `$NAME` at the end of a word. Unknown names stay, as in keepalived.
    fn substitute(&self, line: &str) -> String {
        let mut line = line.to_owned();
        for _ in 0..REPLACEMENTS_MAX {
            let found = line.match_indices('$').find_map(|(at, _)| self.variable_at(&line, at));
            let Some((range, value)) = found else { break };
            line.replace_range(range, value);
        }
        line
    }

    /// Returns the span and the value of the variable whose `$` is at an offset, if it is defined.
    fn variable_at(&self, line: &str, at: usize) -> Option<(Range<usize>, &String)> {
        let rest = &line[at + 1..];
        let braced = rest.strip_prefix('{');
        let text = braced.unwrap_or(rest);
        let (name, after) = text.split_at(text.find(|c| !is_in_name(c)).unwrap_or(text.len()));
        let length = match braced {
            Some(_) => after.starts_with('}').then_some(name.len() + 2)?,
            None => after.chars().next().is_none_or(char::is_whitespace).then_some(name.len())?,
        };
        Some((at..at + 1 + length, self.definitions.get(name)?))
    }

    fn read_included(&mut self, directory: &Path, pattern: &str, location: &Location) {
        let line = Statement::new(location.clone(), vec!["include".into(), pattern.into()]);
        line.mark_used();
        let found = if self.includes < INCLUDES_MAX {
            (self.include)(&directory.join(pattern))
        } else {
            Err(ENDLESS.to_owned())
        };
        let sources = found.unwrap_or_else(|error| {
            line.mark_lost(error);
            Vec::new()
        });
        for source in sources {
            self.includes += 1;
            // A file has many paths, by `..` and by links, so it is known by its text.
            let is_open = self.open_files.iter().any(|open| open.text == source.text);
            if is_open || self.open_files.len() > DEPTH_MAX || self.includes > INCLUDES_MAX {
                line.mark_lost(ENDLESS);
            } else {
                self.read_file(source);
            }
        }
        self.directives.push(line);
    }

    fn read_statements(&mut self, line: &str, location: &Location) {
        let has_backslash = without_comment(line).contains('\\');
        let mut words = Vec::new();
        for token in tokens(line) {
            self.extend_blocks_to(location);
            match token {
                Token::Word(word) => words.push(word),
                Token::Open => {
                    self.add_statement(mem::take(&mut words), has_backslash, location);
                    self.open_block(location);
                }
                Token::Close => {
                    self.add_statement(mem::take(&mut words), has_backslash, location);
                    if self.outer.is_empty() {
                        self.reject("}", location, "this brace closes no block");
                    }
                    self.close_block();
                }
            }
        }
        self.add_statement(words, has_backslash, location);
    }

    fn extend_blocks_to(&mut self, location: &Location) {
        for open in self.outer.iter_mut().chain([&mut self.current]).filter(|open| open.location.file == location.file)
        {
            open.last_line = open.last_line.max(location.line);
        }
    }

    fn add_statement(&mut self, words: Vec<String>, has_backslash: bool, location: &Location) {
        if !words.is_empty() {
            let mut statement = Statement::new(location.clone(), words);
            statement.has_backslash = has_backslash;
            self.current.block.push(statement);
        }
    }

    /// Opens the block of the last statement, which may be in an earlier line.
    fn open_block(&mut self, location: &Location) {
        if self.outer.len() >= DEPTH_MAX {
            return self.reject("{", location, "the blocks are nested too deeply");
        }
        let owner = self.current.block.pop_if(|last| last.block.is_empty());
        let owner = owner.unwrap_or_else(|| Statement::new(location.clone(), vec!["{".into()]));
        self.outer.push(mem::replace(&mut self.current, owner));
    }

    fn close_block(&mut self) {
        if let Some(outer) = self.outer.pop() {
            let closed = mem::replace(&mut self.current, outer);
            self.current.block.push(closed);
        }
    }

    fn reject(&mut self, text: &str, location: &Location, reason: &str) {
        let line = Statement::new(location.clone(), vec![text.into()]);
        line.mark_lost(reason);
        self.directives.push(line);
    }
}

/// Returns name and value if the line is `$NAME=VALUE`.
fn definition(line: &str) -> Option<(&str, &str)> {
    let (name, value) = line.strip_prefix('$')?.split_once('=')?;
    (!name.is_empty() && name.chars().all(is_in_name)).then_some((name, value))
}

fn is_in_name(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

/// Returns the text before a `#` or `!` that is outside of quotes.
fn without_comment(line: &str) -> &str {
    let mut quote = None;
    let mut is_escaped = false;
    for (at, c) in line.char_indices() {
        match c {
            _ if is_escaped => is_escaped = false,
            '\\' => is_escaped = true,
            '#' | '!' if quote.is_none() => return line[..at].trim(),
            '"' | '\'' if quote.is_none() => quote = Some(c),
            _ if quote == Some(c) => quote = None,
            _ => {}
        }
    }
    line.trim()
}

enum Token {
    Word(String),
    Open,
    Close,
}

/// Divides a line into words and braces.
fn tokens(line: &str) -> Vec<Token> {
    let mut tokens = Vec::new();
    let mut rest = without_comment(line);
    while !rest.is_empty() {
        let (token, after) = match rest.split_at_checked(1) {
            Some(("{", after)) if template_length(rest).is_none() => (Token::Open, after),
            Some(("}", after)) => (Token::Close, after),
            _ => {
                let Word { text, rest, .. } = word(rest, Level::Line);
                (Token::Word(text), rest)
            }
        };
        tokens.push(token);
        rest = after.trim_start();
    }
    tokens
}

/// Divides a script into its program and arguments. keepalived reads the quotes and backslashes of a script a second
/// time, and knows no other syntax of a shell. Returns `None` if a quote or an escape is incomplete.
pub(crate) fn script_words(script: &str) -> Option<Vec<String>> {
    let mut words = Vec::new();
    let mut rest = script.trim_ascii_start();
    while !rest.is_empty() {
        let word = word(rest, Level::Script);
        if !word.is_complete {
            return None;
        }
        words.push(word.text);
        rest = word.rest.trim_ascii_start();
    }
    Some(words)
}

/// What is divided into words.
#[derive(Clone, Copy, PartialEq)]
enum Level {
    Line,
    Script,
}

impl Level {
    fn ends_word(self, c: char) -> bool {
        match self {
            Self::Line => c.is_whitespace() || c == '{' || c == '}',
            Self::Script => c.is_ascii_whitespace(),
        }
    }
}

struct Word<'a> {
    /// The word without its quotes.
    text: String,
    rest: &'a str,
    /// Whether each quote is closed, and something follows each backslash.
    is_complete: bool,
}

/// Returns the first word. Unlike in a shell, a backslash also escapes between single quotes.
fn word(mut rest: &str, level: Level) -> Word<'_> {
    let mut bytes = Vec::new();
    let mut quote = None;
    while let Some(c) = rest.chars().next() {
        let mut length = c.len_utf8();
        match (c, template_length(rest).filter(|_| quote.is_none() && level == Level::Line)) {
            (_, Some(template)) => {
                length = template;
                bytes.extend(rest[..length].bytes());
            }
            _ if quote.is_none() && level.ends_word(c) => break,
            _ if quote == Some(c) => quote = None,
            ('"' | '\'', _) if quote.is_none() => quote = Some(c),
            // A last backslash stays open, like a quote.
            ('\\', _) if rest.len() == 1 => quote = Some(c),
            ('\\', _) => length += unescape(&rest[1..], &mut bytes),
            _ => bytes.extend(rest[..length].bytes()),
        }
        rest = &rest[length..];
    }
    // keepalived's words are C strings.
    bytes.truncate(bytes.iter().position(|byte| *byte == 0).unwrap_or(bytes.len()));
    Word { text: String::from_utf8_lossy(&bytes).into_owned(), rest, is_complete: quote.is_none() }
}

/// Appends what the text behind a backslash stands for. Returns the length of that text.
fn unescape(text: &str, bytes: &mut Vec<u8>) -> usize {
    let number = |digits: &str, radix: u8, most: usize| {
        let digits = digits.chars().take(most).map_while(|c| c.to_digit(radix.into()));
        digits.fold((0u8, 0), |(value, count), digit| (value.wrapping_mul(radix) | digit as u8, count + 1))
    };
    let (byte, length) = match text.as_bytes() {
        [b'x', digit, ..] if digit.is_ascii_hexdigit() => {
            let (value, count) = number(&text[1..], 16, usize::MAX);
            (value, count + 1)
        }
        [b'0'..=b'7', ..] => number(text, 8, 3),
        [b'c', letter, ..] if letter.is_ascii() => (letter & 0x1f, 2),
        [b'a', ..] => (0x07, 1),
        [b'b', ..] => (0x08, 1),
        [b't', ..] => (b'\t', 1),
        [b'n', ..] => (b'\n', 1),
        [b'v', ..] => (0x0b, 1),
        [b'f', ..] => (0x0c, 1),
        [b'r', ..] => (b'\r', 1),
        [b'E', ..] => (0x1b, 1),
        [other, ..] if other.is_ascii() => (*other, 1),
        _ => return 0,
    };
    bytes.push(byte);
    length
}

/// Returns the length of a leading placeholder, `${NAME}` or `{{ name }}`. Its braces open no block.
fn template_length(text: &str) -> Option<usize> {
    let (_, end) = [("${", "}"), ("{{", "}}")].into_iter().find(|(start, _)| text.starts_with(start))?;
    let head = text.char_indices().nth(TEMPLATE_MAX).map_or(text, |(at, _)| &text[..at]);
    Some(head.find(end)? + end.len())
}
