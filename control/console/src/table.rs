//! Human-readable tables.

use comfy_table::{LineStyle, TableStyle};
use firefly_types::text::visible;
use std::fmt;

const STYLE: TableStyle = TableStyle::new().header_separator(LineStyle::none().fill('─').junction('─'));

/// A table that escapes control characters, so that user-supplied text cannot break a row.
#[derive(Debug)]
pub struct Table(comfy_table::Table);

/// A table with a rule below the header and no other borders.
pub fn table(header: &[&str]) -> Table {
    let mut table = comfy_table::Table::new();
    table.load_style(STYLE).set_header(header.to_vec());
    Table(table)
}

impl Table {
    pub fn add_row(&mut self, cells: impl IntoIterator<Item: ToString>) {
        self.0.add_row(
            cells.into_iter().map(|cell| visible(&cell.to_string()).into_owned()).collect::<Vec<_>>(),
        );
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_in_cells_are_escaped() {
        let mut shown = table(&["reason"]);
        shown.add_row(["a\nb\x1b[2J é"]);
        assert_eq!(shown.to_string().lines().last().map(str::trim), Some(r"a\nb\u{1b}[2J é"));
    }
}
