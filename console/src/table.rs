//! Tables for people.

use comfy_table::{LineStyle, TableStyle};
use firefly_types::text::visible;
use std::fmt;

const HOUSE_STYLE: TableStyle = TableStyle::new().header_separator(LineStyle::none().fill('─').junction('─'));

/// Each row is one line, whatever users have put into names and reasons.
#[derive(Debug)]
pub struct Table(comfy_table::Table);

/// A table in the house style: a line below the header and no others.
pub fn table(header: &[&str]) -> Table {
    let mut table = comfy_table::Table::new();
    table.load_style(HOUSE_STYLE).set_header(header.to_vec());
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
    fn a_cell_neither_ends_its_line_nor_steers_the_terminal() {
        let mut shown = table(&["reason"]);
        shown.add_row(["a\nb\x1b[2J é"]);
        assert_eq!(shown.to_string().lines().last().map(str::trim), Some(r"a\nb\u{1b}[2J é"));
    }
}
