//! Reads the syntax of keepalived.conf(5): comments, quotes, blocks, `include`, `$NAME=` definitions and `@host` lines.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::ops::Range;
use std::path::{Path, PathBuf};

use super::statement::{Location, Statement};

/// Deepest nesting of blocks. keepalived needs four levels.
const DEPTH_MAX: usize = 32;
/// Most files that one node includes. The limit stops files that include each other by wildcards.
const INCLUDES_MAX: usize = 10_000;
/// Most replacements in one line. The limit stops recursive definitions.
const REPLACEMENTS_MAX: usize = 100;

/// A file and its text.
#[derive(Clone, Debug)]
pub struct Source {
    /// Its path, for the report and for relative includes.
    pub path: PathBuf,
    /// The whole text, with its `include` lines not yet expanded.
    pub text: String,
}

/// Returns the files that match a pattern, or why they cannot be read.
pub type Include<'a> = &'a dyn Fn(&Path) -> Result<Vec<Source>, String>;

/// The files of all nodes.
#[derive(Default)]
pub(super) struct Parsed {
    /// One statement for each node. Its block is the node's file, and its word says where that came from.
    pub(super) nodes: Vec<Statement>,
    /// Lines that only the parser reads, such as `include`. They are already marked.
    pub(super) directives: Vec<Statement>,
}

/// Parses the file of each node. A file with `@host` lines stands for one node for each host that it names.
pub(super) fn parse(sources: &[Source], include: Include<'_>) -> Parsed {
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
    open_files: Vec<PathBuf>,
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
        parser.read_file(source);
        // keepalived accepts blocks that end with the file.
        while !parser.outer.is_empty() {
            parser.close_block();
        }
        parser
    }

    fn read_file(&mut self, source: &Source) {
        self.open_files.push(source.path.clone());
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
        let directory = self.open_files.last().and_then(|file| file.parent()).unwrap_or(Path::new("")).to_owned();
        self.definitions.insert("_PWD".into(), directory.display().to_string());
        for line in self.substitute(text).lines() {
            let Some(line) = self.check_condition(line.trim(), location) else { continue };
            match line.split_once(char::is_whitespace) {
                Some(("include" | "includer" | "includem" | "includew" | "includeb" | "includea", pattern)) => {
                    self.read_included(&directory, without_comment(pattern).trim_matches(['"', '\'']), location);
                }
                _ if self.define(line) => {}
                _ => self.read_tokens(tokens(line), location),
            }
        }
    }

    /// Returns the line without its condition, if it applies to this node.
    fn check_condition<'t>(&mut self, line: &'t str, location: &Location) -> Option<&'t str> {
        let Some(conditional) = line.strip_prefix('@') else { return Some(line) };
        let (condition, rest) = conditional.split_once(char::is_whitespace).unwrap_or((conditional, ""));
        let host = condition.trim_start_matches('^');
        if !host.is_empty() && !self.hosts.iter().any(|known| known == host) {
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
        let (name, length) = match rest.strip_prefix('{') {
            Some(braced) => braced.split_once('}').map(|(name, _)| (name, name.len() + 2))?,
            None => rest.split(char::is_whitespace).next().map(|name| (name, name.len()))?,
        };
        Some((at..at + 1 + length, self.definitions.get(name)?))
    }

    fn read_included(&mut self, directory: &Path, pattern: &str, location: &Location) {
        let line = Statement::new(location.clone(), vec!["include".into(), pattern.into()]);
        line.mark_used();
        let sources = (self.include)(&directory.join(pattern)).unwrap_or_else(|error| {
            line.mark_lost(error);
            Vec::new()
        });
        for source in sources {
            self.includes += 1;
            if self.open_files.contains(&source.path)
                || self.open_files.len() > DEPTH_MAX
                || self.includes > INCLUDES_MAX
            {
                line.mark_lost("the files include each other without an end");
            } else {
                self.read_file(&source);
            }
        }
        self.directives.push(line);
    }

    fn read_tokens(&mut self, tokens: Vec<Token>, location: &Location) {
        let mut words = Vec::new();
        for token in tokens {
            self.extend_blocks_to(location);
            match token {
                Token::Word(word) => words.push(word),
                Token::Open => {
                    self.add_statement(mem::take(&mut words), location);
                    self.open_block(location);
                }
                Token::Close => {
                    self.add_statement(mem::take(&mut words), location);
                    if self.outer.is_empty() {
                        self.reject("}", location, "this brace closes no block");
                    }
                    self.close_block();
                }
            }
        }
        self.add_statement(words, location);
    }

    fn extend_blocks_to(&mut self, location: &Location) {
        for open in self.outer.iter_mut().chain([&mut self.current]).filter(|open| open.location.file == location.file)
        {
            open.last_line = open.last_line.max(location.line);
        }
    }

    fn add_statement(&mut self, words: Vec<String>, location: &Location) {
        if !words.is_empty() {
            self.current.block.push(Statement::new(location.clone(), words));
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
    (!name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')).then_some((name, value))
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
            _ => word(rest),
        };
        tokens.push(token);
        rest = after.trim_start();
    }
    tokens
}

/// Returns the first word without its quotes, and the text behind it.
fn word(mut rest: &str) -> (Token, &str) {
    let mut word = String::new();
    let mut quote = None;
    loop {
        if let Some(length) = template_length(rest).filter(|_| quote.is_none()) {
            word.push_str(&rest[..length]);
            rest = &rest[length..];
            continue;
        }
        let mut chars = rest.chars();
        match chars.next() {
            None => break,
            Some(c) if quote.is_none() && (c.is_whitespace() || c == '{' || c == '}') => break,
            Some(c) if quote == Some(c) => quote = None,
            Some(c @ ('"' | '\'')) if quote.is_none() => quote = Some(c),
            Some('\\') => word.extend(chars.next().map(unescape)),
            Some(c) => word.push(c),
        }
        rest = chars.as_str();
    }
    (Token::Word(word), rest)
}

fn unescape(c: char) -> char {
    match c {
        'n' => '\n',
        'r' => '\r',
        't' => '\t',
        other => other,
    }
}

/// Returns the length of a leading placeholder, `${NAME}` or `{{ name }}`. Its braces open no block.
fn template_length(text: &str) -> Option<usize> {
    let (_, end) = [("${", "}"), ("{{", "}}")].into_iter().find(|(start, _)| text.starts_with(start))?;
    Some(text.find(end)? + end.len())
}
