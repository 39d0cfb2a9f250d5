//! Results on stdout.

use comfy_table::{CellAlignment, Table};
use std::fmt::Display;
use std::io::{ErrorKind, Write};
use std::ops::Range;

/// Prints a line. A reader that has seen enough, as `head` does, ends the command without a word.
pub fn print(line: impl Display) {
    match writeln!(std::io::stdout(), "{line}") {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => std::process::exit(0),
        _ => {}
    }
}

/// Rows under their heads, in columns. Those numbered in `right` are aligned right.
pub fn table(
    heads: &[&str],
    rows: impl Iterator<Item = Vec<String>>,
    right: Range<usize>,
) -> String {
    let mut table = Table::new();
    table.load_preset(comfy_table::presets::NOTHING).set_header(heads).add_rows(rows);
    for (at, column) in table.column_iter_mut().enumerate() {
        column.set_padding((0, 2));
        if right.contains(&at) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table.trim_fmt()
}
