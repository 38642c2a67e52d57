//! Tables on standard output.

use std::io;

use host::stdout::print;
use host::text::Untrusted;

/// Prints rows under a header, in columns.
///
/// # Errors
/// When standard output can't be written.
pub fn print_table<const N: usize>(header: [String; N], rows: impl Iterator<Item = [String; N]>) -> io::Result<()> {
    print(&table(header, rows))
}

fn table<const N: usize>(header: [String; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let rows = rows.map(|row| row.map(|cell| Untrusted(cell).to_string()));
    let rows: Vec<[String; N]> = std::iter::once(header).chain(rows).collect();
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let widths: [usize; N] = std::array::from_fn(width);
    let mut text = String::new();
    for row in &rows {
        let mut line = String::new();
        for (cell, width) in row.iter().zip(widths) {
            line.push_str(cell);
            line.extend(std::iter::repeat_n(' ', width.saturating_sub(cell.chars().count()) + 2));
        }
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_as_wide_as_their_widest_cell() {
        let rows = [["a", "1"], ["l\x1b\ng", "22"]].map(|row| row.map(str::to_owned));
        let text = table(["NAME", "N"].map(str::to_owned), rows.into_iter());
        assert_eq!(text, "NAME  N\na     1\nl??g  22\n");
    }
}
