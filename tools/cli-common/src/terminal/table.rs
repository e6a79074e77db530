//! Text tables with aligned columns and right-aligned numbers. On a terminal, the header and some rows are colored.
//!
//! Color is disabled if stdout is not a terminal, or if `NO_COLOR` is set (<https://no-color.org>).

use std::{
    env,
    io::{self, IsTerminal as _},
    ops::{Range, RangeBounds},
};

use comfy_table::{CellAlignment, ColumnConstraint, presets};

/// The style of a table row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowStyle {
    /// An ordinary row.
    Plain,
    /// A healthy or highlighted row (green).
    Good,
    /// A row that needs attention (red).
    Bad,
    /// An inactive or finished row (dim).
    Faint,
}

impl RowStyle {
    /// Returns the ANSI SGR parameters for the style, or `None` for the default.
    fn ansi_sgr_params(self) -> Option<&'static str> {
        match self {
            Self::Plain => None,
            Self::Good => Some("32"),
            Self::Bad => Some("31"),
            Self::Faint => Some("2"),
        }
    }
}

/// The ANSI SGR parameters for the header row.
const HEADER_SGR: &str = "1";

/// Returns whether stdout is a terminal and `NO_COLOR` is not set.
pub fn wants_colour() -> bool {
    io::stdout().is_terminal() && env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

/// A text table with aligned columns and a style for each row. Every row is one line.
#[derive(Debug)]
pub struct Table {
    /// All columns of the table except the last one.
    leading_columns: comfy_table::Table,
    /// The last column, including its header. It is not padded, because it can hold long values and nothing follows it.
    last_column: Vec<String>,
    row_styles: Vec<RowStyle>,
    /// Whether one space separates the columns, instead of two.
    is_compact: bool,
}

impl Table {
    /// Creates a table with this header and no rows. The header must have at least two columns.
    pub fn new(header: impl IntoIterator<Item: Into<String>>) -> Self {
        let mut header: Vec<String> = header.into_iter().map(Into::into).collect();
        assert!(header.len() > 1, "a single column is a list");
        let last_column = header.split_off(header.len() - 1);
        let mut leading_columns = comfy_table::Table::new();
        leading_columns.load_style(presets::NOTHING);
        leading_columns.set_header(header);
        Self { leading_columns, last_column, row_styles: Vec::new(), is_compact: false }
    }

    /// Adds a row. Untrusted text must already be escaped (`sanitize.rs`).
    pub fn add_row(&mut self, style: RowStyle, cells: impl Into<Vec<String>>) {
        let mut cells = cells.into();
        self.last_column.extend(cells.pop());
        self.leading_columns.add_row(cells);
        self.row_styles.push(style);
    }

    /// Renders the table, right-aligning the columns `numeric_columns`. Uses color if stdout is a terminal.
    pub fn render_text(mut self, numeric_columns: impl RangeBounds<usize>) -> String {
        self.render(numeric_columns, wants_colour())
    }

    /// Renders the table without color. If the header has more than `width` characters, narrows the gaps between the
    /// columns, and then omits `optional_columns` in their order until it fits. Text in the last column may be longer.
    pub fn render_plain_to_width(
        mut self,
        numeric_columns: Range<usize>,
        width: usize,
        optional_columns: &[usize],
    ) -> String {
        let mut optional_columns = optional_columns.iter();
        loop {
            let text = self.render(numeric_columns.clone(), false);
            if text.lines().next().is_some_and(|header| header.chars().count() <= width) {
                return text;
            }

            if std::mem::replace(&mut self.is_compact, true) {
                let Some(column) =
                    optional_columns.next().and_then(|at| self.leading_columns.column_mut(*at))
                else {
                    return text;
                };
                column.set_constraint(ColumnConstraint::Hidden);
            }
        }
    }

    fn render(&mut self, numeric_columns: impl RangeBounds<usize>, in_colour: bool) -> String {
        for (at, column) in self.leading_columns.column_iter_mut().enumerate() {
            if at == 0 || self.is_compact {
                column.set_padding((0, 1));
            }
            if numeric_columns.contains(&at) {
                column.set_cell_alignment(CellAlignment::Right);
            }
        }

        if numeric_columns.contains(&self.leading_columns.column_count()) {
            let width = self.last_column.iter().map(String::len).max().unwrap_or(0);
            self.last_column.iter_mut().for_each(|number| *number = format!("{number:>width$}"));
        }

        let sgr_codes = std::iter::once(Some(HEADER_SGR))
            .chain(self.row_styles.iter().map(|style| style.ansi_sgr_params()));
        let line = |(line, command): (String, Option<&str>)| match command.filter(|_| in_colour) {
            Some(command) => format!("\u{1b}[{command}m{}\u{1b}[0m\n", line.trim_end()),
            None => format!("{}\n", line.trim_end()),
        };
        let gap = if self.is_compact { "" } else { " " };
        let whole = self
            .leading_columns
            .lines()
            .zip(&self.last_column)
            .map(|(line, last)| format!("{line}{gap}{last}"));
        whole.zip(sgr_codes).map(line).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_table() -> Table {
        let mut table = Table::new(["name", "next", "state"]);
        let row = |name: &str, next: &str, state: &str| [name.to_owned(), next.to_owned(), state.to_owned()];
        table.add_row(RowStyle::Plain, row("a", "7", ""));
        table.add_row(RowStyle::Faint, row("longer", "1000", "retired"));
        table
    }

    #[test]
    fn columns_are_aligned_without_trailing_spaces() {
        let expected = "\
name    next  state
a          7
longer  1000  retired
";
        assert_eq!(sample_table().render(1..2, false), expected);
    }

    #[test]
    fn numbers_in_the_last_column_are_right_aligned() {
        let mut table = Table::new(["name", "lag"]);
        table.add_row(RowStyle::Plain, ["a".to_owned(), "7".to_owned()]);
        table.add_row(RowStyle::Plain, ["b".to_owned(), "1000".to_owned()]);
        assert_eq!(table.render(1..2, false), "name   lag\na        7\nb     1000\n");
    }

    #[test]
    fn narrow_table_loses_its_gaps_before_its_optional_columns() {
        let header = |width| {
            sample_table().render_plain_to_width(1..2, width, &[1]).lines().next().unwrap().to_owned()
        };
        assert_eq!([19, 17, 16].map(header), ["name    next  state", "name   next state", "name   state"]);
    }

    #[test]
    fn colors_do_not_change_the_layout() {
        let coloured = sample_table().render(1..2, true);
        let lines: Vec<_> = coloured.lines().collect();
        assert_eq!(
            lines,
            [
                "\u{1b}[1mname    next  state\u{1b}[0m",
                "a          7",
                "\u{1b}[2mlonger  1000  retired\u{1b}[0m"
            ]
        );
    }
}
