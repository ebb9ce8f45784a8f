//! Tables for the terminal.

use crate::units::escape;

/// Each row is one line, whatever its cells contain. Columns are as wide as their widest cell.
/// A `>` before a heading aligns its column to the right.
pub fn table<const N: usize>(head: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let titles = head.map(|title| title.trim_start_matches('>').to_owned());
    let rows: Vec<[String; N]> =
        std::iter::once(titles).chain(rows).map(|row| row.map(|cell| escape(&cell))).collect();
    let widths: [usize; N] =
        std::array::from_fn(|at| rows.iter().map(|row| row[at].chars().count()).max().unwrap_or(0));
    let line = |row: &[String; N]| {
        let cells = row.iter().zip(widths).zip(head).map(|((cell, width), title)| {
            if title.starts_with('>') { format!("{cell:>width$}  ") } else { format!("{cell:<width$}  ") }
        });
        cells.collect::<String>().trim_end().to_owned()
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_line_up() {
        let rows = [["größe", "1", ""], ["b", "12345", "x"]].map(|row| row.map(str::to_owned));
        assert_eq!(table(["A", ">N", "END"], rows), "A          N  END\ngröße      1\nb      12345  x");
    }
}
