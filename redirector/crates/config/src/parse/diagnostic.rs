//! Errors in a configuration: where they are, and how they are printed.
//!
//! `annotate-snippets` prints them, as it does for rustc and cargo, so readers know the format. It takes spans as byte
//! ranges, as `toml` gives them. It escapes control characters of the file, and works without colour too.

use std::cell::RefCell;
use std::collections::HashMap;
use std::fmt;
use std::ops::Range;

use annotate_snippets::{AnnotationKind, Level, Renderer, Snippet};
use serde::Serialize;
use toml::de::DeTable;

use super::syntax;

/// Most errors to print: about a screenful.
const PRINTED_MAX: usize = 10;

/// Most errors to collect. A wrong file may have millions.
const ERRORS_MAX: usize = 100;

/// Longest message or fix. They quote the text, in which a value may have any length.
const MESSAGE_BYTES_MAX: usize = 1000;

/// One error in a configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Diagnostic {
    /// Bytes of the text that are wrong. If something is missing from a table, the table's header.
    pub span: Range<usize>,
    /// Line at which the span starts, from 1. 0 if the error has no place in the text.
    pub line: usize,
    /// Column at which the span starts, in characters from 1. 0 if the error has no place in the text.
    pub column: usize,
    /// Path of the field, such as `pool[0].backend[2].weight`. Elements count from 0. Empty for syntax errors.
    pub field: String,
    pub message: String,
    /// How to fix it.
    pub fix: String,
}

/// All errors in a configuration, in the order of the text.
#[derive(Debug)]
pub struct Diagnostics {
    file: String,
    text: String,
    list: Vec<Diagnostic>,
}

impl std::error::Error for Diagnostics {}

impl fmt::Display for Diagnostics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.render(false))
    }
}

impl Diagnostics {
    pub(crate) fn new(file: &str, text: &str, mut list: Vec<Diagnostic>) -> Self {
        list.sort_by(|a, b| (a.span.start, &a.field).cmp(&(b.span.start, &b.field)));
        Self { file: file.to_owned(), text: text.to_owned(), list }
    }

    /// Returns the error for a file as a whole, such as one that could not be read.
    pub(crate) fn of_whole_file(file: &str, message: String, fix: &str) -> Self {
        let diagnostic =
            Diagnostic { span: 0..0, line: 0, column: 0, field: String::new(), message, fix: fix.to_owned() };
        Self { file: file.to_owned(), text: String::new(), list: vec![diagnostic] }
    }

    /// The name of the file.
    pub fn file(&self) -> &str {
        &self.file
    }

    /// The errors. There is at least one.
    pub fn list(&self) -> &[Diagnostic] {
        &self.list
    }

    /// Says where the first error is, without quoting the text, which may contain secret keys.
    pub fn place(&self) -> String {
        match self.list.first() {
            Some(first) if first.line > 0 => format!("{} has an error in line {}", self.file, first.line),
            _ => format!("{} is empty or unreadable", self.file),
        }
    }

    /// Formats the first errors for a terminal, with the lines that they are in.
    pub fn render(&self, colour: bool) -> String {
        let renderer = if colour { Renderer::styled() } else { Renderer::plain() };
        let mut rendered: Vec<String> =
            self.list.iter().take(PRINTED_MAX).map(|diagnostic| self.render_one(diagnostic, &renderer)).collect();
        rendered.push(match self.list.len() {
            1 => format!("1 error in {}", self.file),
            all @ ..=PRINTED_MAX => format!("{all} errors in {}", self.file),
            ERRORS_MAX.. => format!("{ERRORS_MAX} or more errors in {}, the first {PRINTED_MAX} shown", self.file),
            all => format!("{all} errors in {}, the first {PRINTED_MAX} shown", self.file),
        });
        rendered.join("\n\n")
    }

    fn render_one(&self, diagnostic: &Diagnostic, renderer: &Renderer) -> String {
        let title = Level::ERROR.primary_title(&diagnostic.message);
        let fix = Level::HELP.message(&diagnostic.fix);
        if diagnostic.line == 0 {
            return renderer.render(&[title.element(fix)]);
        }
        let place = AnnotationKind::Primary.span(diagnostic.span.clone()).label(&diagnostic.field);
        let source = Snippet::source(&self.text).path(&self.file).annotation(place);
        renderer.render(&[title.element(source).element(fix)])
    }
}

/// Collects errors while a text is read.
pub(crate) struct DiagnosticCollector<'a> {
    /// The parsed text. The span of a field is looked up only for an error, since a large file has many fields.
    root: &'a DeTable<'a>,
    /// Byte offsets at which lines start.
    lines: Vec<usize>,
    text: &'a str,
    by_field: RefCell<HashMap<String, Diagnostic>>,
    syntax: Vec<Diagnostic>,
}

impl<'a> DiagnosticCollector<'a> {
    pub(crate) fn new(text: &'a str, root: &'a DeTable<'a>, errors: &[toml::de::Error]) -> Self {
        let lines = std::iter::once(0).chain(text.match_indices('\n').map(|(at, _)| at + 1)).collect();
        let mut collector = Self { root, lines, text, by_field: RefCell::default(), syntax: Vec::new() };

        // Further errors in a line mostly follow from its first one.
        let start = |error: &toml::de::Error| error.span().unwrap_or(0..0).start;
        let mut errors: Vec<_> = errors.iter().collect();
        errors.sort_by_key(|error| start(error));
        errors.dedup_by_key(|error| collector.line_at(start(error)));
        collector.syntax = errors.iter().take(ERRORS_MAX).map(|error| collector.syntax_error(error)).collect();
        collector
    }

    fn syntax_error(&self, error: &toml::de::Error) -> Diagnostic {
        let span = error.span().unwrap_or(0..0);
        let start = self.lines[self.line_at(span.start) - 1];
        let line = self.text[start..].lines().next().unwrap_or_default();
        let (message, fix) = syntax::explain(error, line, span.start - start);
        self.diagnostic(span, "", message, fix)
    }

    fn diagnostic(
        &self,
        span: Range<usize>,
        field: &str,
        message: impl Into<String>,
        fix: impl Into<String>,
    ) -> Diagnostic {
        let (line, column) = self.line_and_column(span.start);
        Diagnostic { span, line, column, field: shortened(field), message: shortened(message), fix: shortened(fix) }
    }

    fn line_at(&self, at: usize) -> usize {
        self.lines.partition_point(|&start| start <= at)
    }

    fn line_and_column(&self, at: usize) -> (usize, usize) {
        let line = self.line_at(at);
        let start = self.lines[line - 1];
        let column = self.text.get(start..at).map_or(1, |before| before.chars().count() + 1);
        (line, column)
    }

    /// Returns the span of a field, or of the nearest table around it that is in the text.
    fn place(&self, field: &str) -> Range<usize> {
        let mut table = Some(self.root);
        let mut span = 0..0;
        for part in field.split('.') {
            let (name, index) = part.split_once('[').unwrap_or((part, ""));
            let Some(mut value) = table.and_then(|table| table.get(name)) else { break };
            if let Ok(index) = index.trim_end_matches(']').parse::<usize>() {
                let Some(element) = value.get_ref().as_array().and_then(|array| array.get(index)) else { break };
                value = element;
            }
            table = value.get_ref().as_table();
            span = value.span();
        }
        span
    }

    /// Returns the line of a field, for messages that refer to a second place.
    pub(crate) fn line(&self, field: &str) -> usize {
        self.line_at(self.place(field).start)
    }

    /// Returns whether any field has an error.
    pub(crate) fn has_any(&self) -> bool {
        !self.by_field.borrow().is_empty()
    }

    /// Returns whether further errors are ignored.
    pub(super) fn is_full(&self) -> bool {
        self.syntax.len() + self.by_field.borrow().len() >= ERRORS_MAX
    }

    /// Returns whether a field, or a table around it, has an error.
    pub(crate) fn has_error_at(&self, field: &str) -> bool {
        let by_field = self.by_field.borrow();
        let around = field.match_indices('.').map(|(dot, _)| &field[..dot]);
        around.chain([field]).any(|name| by_field.contains_key(name))
    }

    /// Reports an error at a field, unless the field has one already.
    pub(crate) fn report(&self, field: &str, message: impl Into<String>, fix: impl Into<String>) {
        self.report_at(self.place(field), field, message, fix);
    }

    /// As [`DiagnosticCollector::report`], at another place than the field's value.
    pub(super) fn report_at(
        &self,
        span: Range<usize>,
        field: &str,
        message: impl Into<String>,
        fix: impl Into<String>,
    ) {
        if !self.is_full() && !self.has_error_at(field) {
            let diagnostic = self.diagnostic(span, field, message, fix);
            self.by_field.borrow_mut().insert(field.to_owned(), diagnostic);
        }
    }

    /// Reports a missing field. Does nothing after a syntax error, because the parser may have dropped the field.
    pub(super) fn report_missing(&self, field: &str, message: String, fix: &str) {
        if self.syntax.is_empty() {
            self.report(field, message, fix);
        }
    }

    /// Returns all errors. If there are syntax errors, leaves out their consequences: errors on the same line, and
    /// errors at places that the parser made up.
    pub(crate) fn into_list(self) -> Vec<Diagnostic> {
        let mut list = self.syntax;
        let broken_lines: Vec<usize> = list.iter().map(|diagnostic| diagnostic.line).collect();
        let of_fields = self.by_field.into_inner().into_values();
        list.extend(of_fields.filter(|diagnostic| {
            broken_lines.is_empty() || (!diagnostic.span.is_empty() && !broken_lines.contains(&diagnostic.line))
        }));
        list
    }
}

fn shortened(text: impl Into<String>) -> String {
    let text = text.into();
    if text.len() <= MESSAGE_BYTES_MAX {
        return text;
    }
    format!("{}…", &text[..text.floor_char_boundary(MESSAGE_BYTES_MAX)])
}
