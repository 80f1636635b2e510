//! Escapes users' text for terminals and logs, so that it cannot move the cursor, reorder a line or forge one.
//!
//! The escapes are JSON's, so JSON that passes through here keeps its value.

use std::borrow::Cow;

/// For a table cell or a log record: the result has no line break.
pub fn single_line(text: &str) -> Cow<'_, str> {
    escape(text, |_| false)
}

/// For text that has a layout: keeps line breaks and tabs.
pub fn multi_line(text: &str) -> Cow<'_, str> {
    escape(text, |rest| rest.starts_with(['\n', '\t']) || rest.starts_with("\r\n"))
}

/// `is_kept` gets the text from the character in question on.
fn escape(text: &str, is_kept: fn(&str) -> bool) -> Cow<'_, str> {
    let mut escaped = String::new();
    let mut copied = 0;
    for (at, character) in text.char_indices().filter(|(at, found)| is_unsafe(*found) && !is_kept(&text[*at..])) {
        escaped.push_str(&text[copied..at]);
        match character {
            '\n' => escaped.push_str("\\n"),
            '\r' => escaped.push_str("\\r"),
            '\t' => escaped.push_str("\\t"),
            other => escaped.push_str(&format!("\\u{:04x}", u32::from(other))),
        }
        copied = at + character.len_utf8();
    }
    if copied == 0 { Cow::Borrowed(text) } else { Cow::Owned(escaped + &text[copied..]) }
}

/// C0 and C1 controls, Unicode's line and paragraph separators, and bidirectional embeddings, overrides and isolates.
fn is_unsafe(character: char) -> bool {
    character.is_control() || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped_and_other_text_is_kept() {
        assert_eq!(single_line("a\x1b[2Kb\r\n\tc\u{9b}\u{202e}"), r"a\u001b[2Kb\r\n\tc\u009b\u202e");
        assert_eq!(multi_line("a\x1b[2K\rb\r\n\tc\n"), "a\\u001b[2K\\rb\r\n\tc\n");
        assert_eq!(single_line(r"für 😀 C:\dir"), r"für 😀 C:\dir");
    }

    #[test]
    fn escaped_json_keeps_its_value() {
        let value = serde_json::json!({ "text": ('\0'..'\u{2100}').collect::<String>() });
        let escaped = multi_line(&format!("{value:#}")).into_owned();
        assert!(!escaped.chars().any(|character| character != '\n' && is_unsafe(character)));
        assert_eq!(serde_json::from_str::<serde_json::Value>(&escaped).unwrap(), value);
    }
}
