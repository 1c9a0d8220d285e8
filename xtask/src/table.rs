//! Prints tables of results: a header line and aligned columns, without borders.

use comfy_table::{CellAlignment, Table, presets};

/// Formats rows under a header. Columns that have only numbers, percentages or dashes are aligned right.
pub(crate) fn format(header: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let rows: Vec<Vec<String>> = rows.into_iter().collect();
    let is_number = |cell: &String| cell == "-" || cell.trim_end_matches('%').parse::<f64>().is_ok();
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(header).add_rows(&rows);
    for (position, column) in table.column_iter_mut().enumerate() {
        column.set_padding((0, 1));
        if rows.iter().all(|row| row.get(position).is_none_or(is_number)) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table.trim_fmt()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_aligned_left_and_numbers_right() {
        let rows = [["put", "7"], ["transfer", "-"]].map(|row| row.map(str::to_owned).to_vec());
        let table = format(&["name", "ops/s"], rows);
        let words: Vec<_> = table.lines().map(|line| (line.starts_with(' '), line.len())).collect();
        assert!(words.len() == 3 && words.iter().all(|line| *line == (false, words[0].1)), "{table}");
    }
}
