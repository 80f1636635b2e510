//! Shortens long messages.

use std::borrow::Cow;

/// Leaves out the middle of a text with more than `chars_max` characters. An error names what failed at its start and
/// the reason at its end, with addresses and paths in between.
pub fn shorten(text: &str, chars_max: usize) -> Cow<'_, str> {
    if text.chars().nth(chars_max).is_none() {
        return Cow::Borrowed(text);
    }
    let head: usize = text.chars().take(chars_max / 3).map(char::len_utf8).sum();
    let tail: usize = text.chars().rev().take(chars_max - chars_max / 3).map(char::len_utf8).sum();
    Cow::Owned(format!("{}…{}", &text[..head], &text[text.len() - tail..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_start_and_the_end_are_kept() {
        assert_eq!([shorten("äbcdef", 6), shorten("äbcdefü", 6), shorten("a", 0)], ["äbcdef", "äb…defü", "…"]);
    }
}
