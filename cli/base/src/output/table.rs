//! Text output in Nomad's format: blocks of `Key = value`, and tables whose columns are two spaces apart.
//! Control characters in cells are escaped.

use std::collections::BTreeMap;
use usertext::escape::single_line;

/// A table with a heading.
pub fn table<const N: usize>(heading: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let mut all = vec![row(heading)];
    for cells in rows {
        all.push(Vec::from(cells));
    }
    columns(&all)
}

/// A map as `key = value` lines.
pub fn map_table(map: &BTreeMap<String, String>) -> String {
    key_values(&map.iter().map(|(key, value)| (key.as_str(), value.clone())).collect::<Vec<_>>())
}

/// Columns as wide as their widest cell, two spaces apart; the first row is the heading.
pub fn columns(rows: &[Vec<String>]) -> String {
    let escaped =
        |row: &Vec<String>| row.iter().map(|cell| single_line(cell.trim_end_matches('\n')).into_owned()).collect();
    let rows: Vec<Vec<String>> = rows.iter().map(escaped).collect();
    let count = rows.iter().map(Vec::len).max().unwrap_or(0);
    let width = |column: usize| rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count()).max();
    let widths: Vec<usize> = (0..count).map(|column| width(column).unwrap_or(0)).collect();
    let line = |row: &Vec<String>| {
        let cells = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:<width$}"));
        cells.collect::<Vec<_>>().join("  ").trim_end().to_owned()
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}

/// `Key = value` lines with the equals signs below each other.
pub fn key_values(pairs: &[(&str, String)]) -> String {
    let pairs: Vec<_> = pairs.iter().map(|(key, value)| (single_line(key), single_line(value.trim_end()))).collect();
    let width = pairs.iter().map(|(key, _)| key.len()).max().unwrap_or(0);
    let lines = pairs.iter().map(|(key, value)| format!("{key:<width$} = {value}").trim_end().to_owned());
    lines.collect::<Vec<_>>().join("\n")
}

/// A heading row.
pub fn row<const N: usize>(cells: [&str; N]) -> Vec<String> {
    cells.iter().map(|cell| (*cell).to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_line_up_without_trailing_spaces() {
        let rows = [row(["ID", "Status"]), row(["web-front", "up"])];
        assert_eq!(columns(&rows), "ID         Status\nweb-front  up");
    }

    #[test]
    fn equals_signs_are_aligned() {
        assert_eq!(key_values(&[("ID", "a".into()), ("Node Name", "n1".into())]), "ID        = a\nNode Name = n1");
    }

    #[test]
    fn cells_cannot_forge_rows_or_move_the_cursor() {
        let rows = [row(["Tags", "Port"]), row(["a\x1b[2K\nb", "1"])];
        assert_eq!(columns(&rows), "Tags           Port\na\\u001b[2K\\nb  1");
        assert_eq!(key_values(&[("a\nb", "c\rd".into())]), r"a\nb = c\rd");
    }
}
