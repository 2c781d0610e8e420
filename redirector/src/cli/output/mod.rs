//! Output formats: tables for people, JSON and YAML for programs.
//!
//! Lists are printed while they are read, so a million flows need no more memory than one page. It is no error if the
//! reader closes the pipe early (`| head`).

mod table;
#[cfg(test)]
mod tests;
mod units;

use std::fmt::Display;
use std::io::{self, BufWriter, ErrorKind, IsTerminal as _, StdoutLock, Write};

use anyhow::Result;
use clap::ValueEnum;
use serde::{Serialize, Serializer};
pub(super) use table::{LINE_MAX, Table, cells, labelled, wrap};
pub(super) use units::{bytes, count, duration, duration_us, time, time_in_seconds};

use crate::api::inspect::MissingNodes;
pub(super) use crate::api::view::names::variant_name;

/// The format argument of all commands that print.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(super) struct Output {
    /// Output format. A table fits 100 columns, and `wide` has the rest.
    #[arg(short = 'o', long = "output", value_enum, value_name = "FORMAT", default_value_t)]
    format: Format,
}

/// Output formats.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
enum Format {
    #[default]
    Table,
    Wide,
    Json,
    Yaml,
}

/// Number of rows whose cells decide the column widths. A longer table has several pages, and its columns never shrink.
const PAGE: usize = 1000;

impl Output {
    /// Returns whether people read the output, and not programs.
    pub(super) fn is_table(self) -> bool {
        matches!(self.format, Format::Table | Format::Wide)
    }

    /// Returns the format for log-like lists. In a pipe, a table becomes wide, so that each row stays on one line.
    pub(super) fn for_log(self) -> Self {
        if self.is_table() && !io::stdout().is_terminal() { Self { format: Format::Wide } } else { self }
    }

    /// Returns whether nothing may be left out of a table.
    pub(super) fn is_wide(self) -> bool {
        self.format == Format::Wide
    }

    /// Prints the fields of a value that has no table.
    pub(super) fn print<T: Serialize + ?Sized>(self, value: &T) -> Result<()> {
        if self.format == Format::Json { print_line(serde_json::to_string_pretty(value)?) } else { print(yaml(value)?) }
    }

    /// Prints a list. For the form of `header`, see [`Table::new`].
    pub(super) fn list<T: Serialize>(
        self,
        header: &str,
        items: impl IntoIterator<Item = T>,
        row: impl Fn(&T) -> Vec<String>,
    ) -> Result<()> {
        if self.is_table() {
            self.table(header, items.into_iter().map(|item| row(&item)))
        } else {
            self.sequence(items)
        }
    }

    /// Prints a list for programs.
    pub(super) fn sequence(self, items: impl IntoIterator<Item = impl Serialize>) -> Result<()> {
        to_stdout(|out| self.write_sequence(out, items)).map(drop)
    }

    /// Prints a list for people.
    pub(super) fn table(self, header: &str, rows: impl IntoIterator<Item = Vec<String>>) -> Result<()> {
        to_stdout(|out| self.pages(header, rows).try_for_each(|page| write!(out, "{page}"))).map(drop)
    }

    /// Prints a further table below an empty line, unless it has no rows.
    pub(super) fn section(self, header: &str, rows: impl IntoIterator<Item = Vec<String>>) -> Result<()> {
        let mut rows = rows.into_iter().peekable();
        if rows.peek().is_none() {
            return Ok(());
        }
        print("\n")?;
        self.table(header, rows)
    }

    /// Formats a table that is part of a text.
    pub(super) fn table_text(self, header: &str, rows: impl IntoIterator<Item = Vec<String>>) -> String {
        self.pages(header, rows).collect()
    }

    /// Prints one value. `text` returns its form for people.
    pub(super) fn one<T: Serialize>(self, value: &T, text: impl FnOnce() -> String) -> Result<()> {
        if self.is_table() { print(text()) } else { self.print(value) }
    }

    /// Prints an item of an endless list as a line, or as a YAML document.
    pub(super) fn line<T: Serialize>(self, value: &T, text: impl FnOnce() -> String) -> Result<Reader> {
        to_stdout(|out| match self.format {
            Format::Table | Format::Wide => writeln!(out, "{}", text()),
            Format::Json => writeln!(out, "{}", serde_json::to_string(value)?),
            Format::Yaml => write!(out, "---\n{}", yaml(value)?),
        })
    }

    fn pages(self, header: &str, rows: impl IntoIterator<Item = Vec<String>>) -> impl Iterator<Item = String> {
        let mut table = Table::new(header, self.is_wide());
        let mut rows = rows.into_iter().fuse();
        (0..).map_while(move |page| {
            rows.by_ref().take(PAGE).for_each(|row| table.row(row));
            // Later pages must keep the columns that the header has named.
            if page == 0 {
                table.fit_from_right();
            }
            Some(table.render()).filter(|text| !text.is_empty())
        })
    }

    fn write_sequence(self, out: &mut impl Write, items: impl IntoIterator<Item = impl Serialize>) -> io::Result<()> {
        let mut items = items.into_iter().peekable();
        // YAML writes an empty list as JSON does.
        if self.format == Format::Json || items.peek().is_none() {
            serde_json::Serializer::pretty(&mut *out).collect_seq(items)?;
            return writeln!(out);
        }
        items.try_for_each(|item| out.write_all(yaml(&[item])?.as_bytes()))
    }
}

/// Whether a process still reads the output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reader {
    Present,
    /// It has closed the pipe, so the command must end.
    Gone,
}

/// Prints the result of a command. Unlike `print!`, it fails if the text is lost, as on a full disk.
pub(super) fn print(text: impl Display) -> Result<()> {
    if crate::print::is_on_standard_error() {
        eprint!("{text}");
        return Ok(());
    }
    to_stdout(|out| write!(out, "{text}")).map(drop)
}

/// As [`print()`], with a line end.
pub(super) fn print_line(line: impl Display) -> Result<()> {
    print(format_args!("{line}\n"))
}

pub(super) fn print_warnings(warnings: impl IntoIterator<Item = impl Display>) {
    warnings.into_iter().for_each(|warning| eprintln!("warning: {warning}"));
}

/// Warns that the output lacks what these nodes know.
pub(super) fn warn_missing(nodes: &MissingNodes) {
    print_warnings(nodes.iter().map(|(node, reason)| format!("this is incomplete without {node}: {reason}")));
}

/// Formats changes of the configuration, one in a line, and their number.
pub(super) fn changes(changes: &[String], from_to: impl Display) -> String {
    let lines: String = changes.iter().map(|change| format!("{change}\n")).collect();
    format!("{lines}{} {from_to}\n", counted(changes.len(), "change"))
}

fn to_stdout(write: impl FnOnce(&mut BufWriter<StdoutLock<'_>>) -> io::Result<()>) -> Result<Reader> {
    let mut out = BufWriter::with_capacity(1 << 16, io::stdout().lock());
    match write(&mut out).and_then(|()| out.flush()) {
        Err(e) if e.kind() == ErrorKind::BrokenPipe => {
            // Otherwise dropping the buffer would write the rest again.
            let _ = out.into_parts();
            Ok(Reader::Gone)
        }
        result => Ok(result.map(|()| Reader::Present)?),
    }
}

/// Uses serde-saphyr, since it is written in safe Rust. The forks of serde_yaml contain translated C.
fn yaml<T: Serialize + ?Sized>(value: &T) -> io::Result<String> {
    serde_saphyr::to_string(&value).map_err(io::Error::other)
}

/// Formats names and values, one pair in a line.
pub(super) fn text_pairs(pairs: Vec<(impl AsRef<str>, String)>) -> String {
    let width = pairs.iter().map(|(name, _)| name.as_ref().len()).max().unwrap_or(0);
    pairs.iter().map(|(name, value)| format!("{:width$}   {value}\n", name.as_ref())).collect()
}

/// Formats a cell. `None` becomes a dash.
pub(super) fn cell(value: Option<impl Display>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// Formats a cell with several values. An empty list becomes a dash.
pub(super) fn list_cell(values: &[String], separator: &str) -> String {
    cell((!values.is_empty()).then(|| values.join(separator)))
}

/// Formats a number with its noun: `1 flow`, `2 flows`.
pub(super) fn counted(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Formats a boolean as yes or no.
pub(super) fn yes(value: bool) -> String {
    if value { "yes" } else { "no" }.to_owned()
}
