//! Tables without borders, within 100 columns.
//!
//! A long text in the last column moves to a line of its own if it does not fit. `-o wide` has all columns, and one line
//! for each row.

/// Greatest length of a line, in characters.
pub(in crate::cli) const LINE_MAX: usize = 100;

/// Spaces between two columns.
const GAP: usize = 2;

/// Digits of the largest `u64`. A longer cell is text, not a number.
const NUMBER_MAX: usize = 20;

/// Indentation of a text below its row.
const INDENT: &str = "    ";

/// Creates the cells of a row from values of different types.
macro_rules! cells {
    ($($value:expr),* $(,)?) => { vec![$($value.to_string()),*] };
}
pub(in crate::cli) use cells;

/// A table. Columns of numbers are aligned to the right.
pub(in crate::cli) struct Table {
    columns: Vec<Column>,
    /// The lines that were not rendered yet.
    lines: Vec<Line>,
    is_wide: bool,
}

enum Line {
    Row(Vec<String>),
    Text(String),
}

#[derive(Default)]
struct Column {
    heading: String,
    width: usize,
    has_numbers: bool,
    has_words: bool,
    is_hidden: bool,
}

impl Table {
    /// Creates a table from headings such as `NAME STATE [BYTES]`. Only a wide table has the columns in brackets.
    pub(in crate::cli) fn new(header: &str, is_wide: bool) -> Self {
        let mut columns = Vec::new();
        for word in header.split(' ') {
            let heading = word.trim_matches(['[', ']']).to_owned();
            columns.push(Column {
                width: heading.len(),
                is_hidden: heading != word && !is_wide,
                heading,
                ..Column::default()
            });
        }
        let headings = Line::Row(columns.iter().map(|column| column.heading.clone()).collect());
        Self { columns, lines: vec![headings], is_wide }
    }

    pub(in crate::cli) fn row(&mut self, cells: Vec<String>) {
        debug_assert_eq!(cells.len(), self.columns.len(), "a row has one cell for each heading: {cells:?}");
        for (column, cell) in self.columns.iter_mut().zip(&cells) {
            column.width = column.width.max(cell.chars().count());
            match cell.as_str() {
                "" | "-" => {}
                _ if is_number(cell) => column.has_numbers = true,
                _ => column.has_words = true,
            }
        }
        self.lines.push(Line::Row(cells));
    }

    /// Adds a line that has no columns.
    pub(in crate::cli) fn text(&mut self, text: impl Into<String>) {
        self.lines.push(Line::Text(text.into()));
    }

    /// Hides the empty columns, and then the `optional` ones until the table fits. Returns a line that names them.
    pub(in crate::cli) fn fit<'a>(&mut self, optional: impl IntoIterator<Item = &'a str>) -> Option<String> {
        self.columns.iter_mut().for_each(|column| column.is_hidden |= !column.has_numbers && !column.has_words);
        let hidden: Vec<&str> = optional.into_iter().filter(|heading| self.hide_if_too_wide(heading)).collect();
        (!hidden.is_empty()).then(|| format!("-o wide also shows {}\n", hidden.join(", ")))
    }

    /// Hides the rightmost columns until the table fits. The first one stays, and so does a last one with text.
    pub(super) fn fit_from_right(&mut self) {
        let mut optional: Vec<String> = self.shown().skip(1).map(|column| column.heading.clone()).collect();
        optional.pop_if(|_| self.text_column().is_some());
        for heading in optional.iter().rev() {
            self.hide_if_too_wide(heading);
        }
    }

    fn hide_if_too_wide(&mut self, heading: &str) -> bool {
        let width = self.shown().map(|column| column.width + GAP).sum::<usize>().saturating_sub(GAP);
        let movable = self.text_column().map_or(0, |text| text.width - text.heading.len());
        if self.is_wide || width - movable <= LINE_MAX {
            return false;
        }
        let column = self.columns.iter_mut().find(|column| column.heading == heading && !column.is_hidden);
        column.map(|column| column.is_hidden = true).is_some()
    }

    fn shown(&self) -> impl DoubleEndedIterator<Item = &Column> {
        self.columns.iter().filter(|column| !column.is_hidden)
    }

    /// Returns the last column, if its cells may move below their rows.
    fn text_column(&self) -> Option<&Column> {
        self.shown().next_back().filter(|last| last.width > NUMBER_MAX && !self.is_wide)
    }

    /// Formats the lines that were added since the last call. Columns never shrink, so a long list can come in pages.
    pub(in crate::cli) fn render(&mut self) -> String {
        let lines = std::mem::take(&mut self.lines).into_iter().map(|line| match line {
            Line::Row(cells) => self.render_row(&cells),
            Line::Text(text) => text + "\n",
        });
        lines.collect()
    }

    fn render_row(&self, cells: &[String]) -> String {
        let mut line = String::new();
        let mut last_start = 0;
        for (column, cell) in self.columns.iter().zip(cells).filter(|(column, _)| !column.is_hidden) {
            last_start = line.len();
            line += &column.pad(cell);
        }
        let line = line.replace('\n', " ");
        if self.text_column().is_some() && line.trim_end().chars().count() > LINE_MAX {
            let (others, text) = line.split_at(last_start);
            return format!("{}\n{}", others.trim_end(), wrap(INDENT, INDENT, text.trim()));
        }
        format!("{}\n", line.trim_end())
    }
}

impl Column {
    fn pad(&self, cell: &str) -> String {
        let space = self.width - cell.chars().count();
        let before = if self.has_numbers && !self.has_words { space } else { 0 };
        " ".repeat(before) + cell + &" ".repeat(space - before + GAP)
    }
}

/// Returns whether a cell is a number, perhaps with a sign and a unit. An address is not a number.
fn is_number(cell: &str) -> bool {
    cell.trim_start_matches(['+', '-', '>']).starts_with(|first: char| first.is_ascii_digit())
        && cell.len() <= NUMBER_MAX
        && !cell.contains([':', ','])
        && cell.matches('.').count() <= 1
}

/// Formats a text beside a label of this width.
pub(in crate::cli) fn labelled(label: &str, width: usize, text: &str) -> String {
    wrap(&format!("{label:width$}"), &" ".repeat(width), text)
}

/// Breaks a text into lines within [`LINE_MAX`], after spaces and commas. The first line starts with `first`, and the
/// others with `indent`.
pub(in crate::cli) fn wrap(first: &str, indent: &str, text: &str) -> String {
    let mut lines = String::new();
    let mut line = first.to_owned();
    let mut has_word = false;
    let words = text
        .split_inclusive(' ')
        .flat_map(|word| if word.len() > LINE_MAX / 2 { word.split_inclusive(',').collect() } else { vec![word] });
    for word in words {
        if has_word && line.chars().count() + word.trim_end().chars().count() > LINE_MAX {
            lines += &format!("{}\n", line.trim_end());
            indent.clone_into(&mut line);
        }
        line += word;
        has_word = true;
    }
    format!("{lines}{}\n", line.trim_end())
}
