//! Prints rows in aligned columns.

use gabion::sampling::text::is_unprintable;

/// Cells are never shortened, so that they can be pasted.
pub(super) fn table<const N: usize>(header: [&str; N], rows: &[[String; N]]) -> String {
    let header = header.map(str::to_owned);
    let all = std::iter::once(&header).chain(rows);
    let width = |at: usize| all.clone().map(|row| row[at].chars().count()).max();
    let widths: [usize; N] = std::array::from_fn(|at| width(at).unwrap_or(0));
    let line = |row: &[String; N]| {
        let cells = row.iter().map(|cell| cell.replace(is_unprintable, "?"));
        let cells = cells
            .zip(widths)
            .map(|(cell, width)| format!("{cell:<width$}  "));
        cells.collect::<String>().trim_end().to_owned() + "\n"
    };
    all.clone().map(line).collect()
}
