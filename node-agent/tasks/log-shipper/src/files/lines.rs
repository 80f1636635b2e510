//! Splits output into lines of bounded length.

use crate::record::LineKind;

/// Longer lines become several records.
pub(super) const LINE_BYTES_MAX: usize = 16 << 10;

/// The first line of `bytes`, and how many bytes it takes up. `rest` is what bytes without a line feed count as; with
/// `None` they wait for one.
pub(super) fn first_line(bytes: &[u8], rest: Option<LineKind>) -> Option<(String, LineKind, usize)> {
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    if let Some(end) = memchr::memchr(b'\n', &bytes[..bytes.len().min(LINE_BYTES_MAX + 1)]) {
        let line = &bytes[..end];
        return Some((text(line.strip_suffix(b"\r").unwrap_or(line)), LineKind::Complete, end + 1));
    }
    let (piece, kind) =
        if bytes.len() > LINE_BYTES_MAX { (&bytes[..LINE_BYTES_MAX], LineKind::Partial) } else { (bytes, rest?) };
    let piece = if kind == LineKind::Partial { whole_characters(piece) } else { piece };
    (!piece.is_empty()).then(|| (text(piece), kind, piece.len()))
}

/// Leaves out the beginning of a UTF-8 sequence at the end.
fn whole_characters(bytes: &[u8]) -> &[u8] {
    let is_cut_at = |at: &usize| {
        str::from_utf8(&bytes[*at..]).is_err_and(|error| error.valid_up_to() == 0 && error.error_len().is_none())
    };
    &bytes[..(bytes.len().saturating_sub(3)..bytes.len()).find(is_cut_at).unwrap_or(bytes.len())]
}

#[cfg(test)]
mod tests {
    use super::*;
    use LineKind::{Complete, Partial};

    #[test]
    fn lines_end_at_line_feeds_or_when_the_caller_says() {
        let line = |text: &str, kind, bytes| Some((text.to_owned(), kind, bytes));
        assert_eq!(first_line(b"one\r\ntwo\n", None), line("one", Complete, 5));
        assert_eq!(first_line(b"\n", None), line("", Complete, 1));
        assert_eq!(first_line(b"a\xff\0b\n", None), line("a\u{fffd}\0b", Complete, 5));
        assert_eq!(first_line(b"open", None), None);
        assert_eq!(first_line(b"open\xe2\x82", Some(Partial)), line("open", Partial, 4));
        assert_eq!(first_line(b"\xe2\x82", Some(Partial)), None);
        assert_eq!(first_line(b"\xe2\x82", Some(Complete)), line("\u{fffd}", Complete, 2));
        assert_eq!(first_line(b"", Some(Complete)), None);
    }

    #[test]
    fn a_long_line_is_cut_between_characters() {
        let long = "€".repeat(LINE_BYTES_MAX);
        let (text, kind, bytes) = first_line(long.as_bytes(), None).unwrap();
        assert_eq!((&*text, kind, bytes), (&long[..LINE_BYTES_MAX / 3 * 3], Partial, text.len()));
        let longest = format!("{}\n", "x".repeat(LINE_BYTES_MAX));
        assert_eq!(first_line(longest.as_bytes(), None).unwrap().1, Complete);
    }
}
