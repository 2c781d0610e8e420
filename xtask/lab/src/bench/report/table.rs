//! A table, as text for the terminal or as Markdown.

/// A table whose first columns name the row. The others have figures, and are aligned to the right.
pub(super) struct Table {
    /// Number of columns that name the row.
    keys: usize,
    head: Vec<String>,
    rows: Vec<Vec<String>>,
}

impl Table {
    pub(super) fn new<'a>(keys: usize, head: impl IntoIterator<Item = &'a str>, rows: Vec<Vec<String>>) -> Self {
        Self { keys, head: head.into_iter().map(str::to_owned).collect(), rows }
    }

    pub(super) fn text(&self) -> String {
        let lines = || [&self.head].into_iter().chain(&self.rows);
        let width = |column: usize| lines().map(|line| line[column].chars().count()).max().unwrap_or(0);
        let mut text = String::new();
        for line in lines() {
            for (column, cell) in line.iter().enumerate() {
                let width = width(column);
                text += if column == 0 { "" } else { "  " };
                text += &if column < self.keys { format!("{cell:<width$}") } else { format!("{cell:>width$}") };
            }
            text.push('\n');
        }
        text
    }

    pub(super) fn markdown(&self) -> String {
        let line = |cells: &Vec<String>| format!("| {} |\n", cells.join(" | "));
        let rule = "|---".repeat(self.keys) + &"|--:".repeat(self.head.len() - self.keys);
        format!("{}{rule}|\n{}", line(&self.head), self.rows.iter().map(line).collect::<String>())
    }
}
