//! Text output in Nomad's format: blocks of `Key = value`, and tables whose columns are two spaces apart.
//! Control characters in cells are escaped.

use std::sync::OnceLock;
use std::time::{Duration, UNIX_EPOCH};
use usertext::escape::single_line;

/// Set if full ids were requested.
static FULL_IDS: OnceLock<()> = OnceLock::new();

pub fn show_full_ids() {
    FULL_IDS.get_or_init(|| ());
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

/// The first eight characters of an id, unless ids are to be shown whole.
pub fn short_id(id: &str) -> String {
    let length = if FULL_IDS.get().is_some() { usize::MAX } else { 8 };
    id.chars().take(length).collect()
}

/// `3m12s ago`, from nanoseconds since the epoch to `now` in the same unit; `<none>` for zero.
pub fn ago(nanos: u64, now: u64) -> String {
    if nanos == 0 {
        return "<none>".to_owned();
    }
    let secs = now.saturating_sub(nanos) / 1_000_000_000;
    match secs {
        0..60 => format!("{secs}s ago"),
        60..3600 => format!("{}m{}s ago", secs / 60, secs % 60),
        3600..86_400 => format!("{}h{}m ago", secs / 3600, secs / 60 % 60),
        _ => format!("{}d{}h ago", secs / 86_400, secs / 3600 % 24),
    }
}

/// UTC as `2026-01-31T23:59:59Z`; `N/A` for zero.
pub fn time(nanos: u64) -> String {
    match nanos {
        0 => "N/A".to_owned(),
        nanos => humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_nanos(nanos)).to_string(),
    }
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
    fn times_are_utc_dates() {
        assert_eq!(time(1_767_225_599_000_000_000), "2025-12-31T23:59:59Z");
        assert_eq!(ago(1_000_000_000, 193_000_000_000), "3m12s ago");
    }

    #[test]
    fn cells_cannot_forge_rows_or_move_the_cursor() {
        let rows = [row(["Tags", "Port"]), row(["a\x1b[2K\nb", "1"])];
        assert_eq!(columns(&rows), "Tags           Port\na\\u001b[2K\\nb  1");
        assert_eq!(key_values(&[("a\nb", "c\rd".into())]), r"a\nb = c\rd");
    }
}
