//! Decodes text files: UTF-8, or UTF-16 with a byte order mark (BOM), and any style of line endings.

use encoding_rs::UTF_8;
use std::borrow::Cow;
use thiserror::Error;

const BOM: char = '\u{feff}';

/// Why the bytes of a file are not text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum DecodeError {
    #[error("line {line} is not valid {encoding}, perhaps Latin-1 or Windows-1252; save the file as UTF-8")]
    Invalid { line: usize, encoding: &'static str },
    #[error("the file has zero bytes, as UTF-16 without a byte order mark and UTF-32 do; save it as UTF-8")]
    ZeroBytes,
}

/// The text of a file, without its BOM. Line endings are kept.
pub fn decode(bytes: &[u8]) -> Result<String, DecodeError> {
    let (text, encoding, has_errors) = UTF_8.decode(bytes);
    check_no_zero(&text)?;
    if has_errors {
        let valid = text.split(char::REPLACEMENT_CHARACTER).next().unwrap_or_default();
        return Err(DecodeError::Invalid { line: valid.split('\n').count(), encoding: encoding.name() });
    }
    Ok(text.into_owned())
}

/// Reads a whole file and [`decode`]s it.
pub fn read(mut file: impl std::io::Read) -> std::io::Result<String> {
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    decode(&bytes).map_err(|error| std::io::Error::new(std::io::ErrorKind::InvalidData, error))
}

/// Like [`decode`], but replaces invalid bytes with U+FFFD: for formats whose lines are independent of each other.
pub fn decode_lossy(bytes: &[u8]) -> Result<String, DecodeError> {
    let (text, ..) = UTF_8.decode(bytes);
    check_no_zero(&text)?;
    Ok(text.into_owned())
}

/// The text as parsers expect it: no BOM, and `\n` at the end of lines. Parsers call this themselves, because text also
/// reaches them through the API.
pub fn normalize(text: &str) -> Cow<'_, str> {
    let text = text.trim_start_matches(BOM);
    if !text.contains('\r') {
        Cow::Borrowed(text)
    } else if text.contains('\n') {
        Cow::Owned(text.replace("\r\n", "\n"))
    } else {
        Cow::Owned(text.replace('\r', "\n"))
    }
}

/// A hint for a syntax error in a line that has a character which web pages and word processors put in place of ASCII.
pub fn lookalike_hint(line: &str) -> Option<String> {
    line.chars().find_map(|character| {
        let (name, remedy) = match character {
            '\u{2018}'..='\u{201f}' => ("a typographic quote", "replace it with `\"`"),
            '\u{200b}'..='\u{200f}' | '\u{2060}' | BOM => ("an invisible character", "delete it"),
            _ if character.is_whitespace() && !character.is_ascii() => {
                ("a special space", "replace it with a plain one")
            }
            _ => return None,
        };
        Some(format!("the line contains {name} (U+{:04X}): {remedy}", u32::from(character)))
    })
}

/// Whether a file name ends in one of the extensions, in upper or lower case.
pub fn has_extension(name: &str, extensions: &[&str]) -> bool {
    name.rsplit_once('.').is_some_and(|(_, found)| extensions.iter().any(|known| found.eq_ignore_ascii_case(known)))
}

fn check_no_zero(text: &str) -> Result<(), DecodeError> {
    if text.contains('\0') { Err(DecodeError::ZeroBytes) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "name = \"für 😀\"\r\n";

    #[test]
    fn every_encoding_gives_the_same_text() {
        let marked = format!("{BOM}{TEXT}");
        let little: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for bytes in [TEXT.into(), marked.into_bytes(), little, big] {
            assert_eq!(decode(&bytes).as_deref(), Ok(TEXT), "{bytes:?}");
        }
        assert_eq!(decode(b"").as_deref(), Ok(""));
    }

    #[test]
    fn errors_name_the_encoding_and_the_line() {
        assert_eq!(decode(b"a\n# f\xfcr\n"), Err(DecodeError::Invalid { line: 2, encoding: "UTF-8" }));
        for truncated in [&b"\xff\xfea\0b"[..], b"\xff\xfe\x3d\xd8"] {
            assert_eq!(decode(truncated), Err(DecodeError::Invalid { line: 1, encoding: "UTF-16LE" }));
        }
        for wide in [&b"a\0\xfc\0"[..], b"\0a\0b", b"\xff\xfe\0\0a\0\0\0", b"\0\0\xfe\xff\0\0\0a"] {
            assert_eq!(decode(wide), Err(DecodeError::ZeroBytes));
            assert_eq!(decode_lossy(wide), Err(DecodeError::ZeroBytes));
        }
        assert_eq!(decode_lossy(b"\xef\xbb\xbfa\n# f\xfcr").as_deref(), Ok("a\n# f\u{fffd}r"));
    }

    #[test]
    fn line_endings_become_line_feeds() {
        for text in ["a\nb\n", "\u{feff}a\r\nb\r\n", "a\r\nb\n", "a\rb\r"] {
            assert_eq!(normalize(text), "a\nb\n", "{text:?}");
        }
        assert_eq!(normalize("a\rb\n"), "a\rb\n", "a carriage return within a line is content");
    }

    #[test]
    fn extensions_match_in_any_case() {
        let names = ["a.hcl", "A.HCL", "a.b.Json", "hcl", "a.hcl.bak"];
        assert_eq!(names.map(|name| has_extension(name, &["hcl", "json"])), [true, true, true, false, false]);
    }

    #[test]
    fn lookalikes_of_ascii_are_named() {
        let hint = lookalike_hint("name = “a”");
        assert_eq!(hint.as_deref(), Some("the line contains a typographic quote (U+201C): replace it with `\"`"));
        assert_eq!(lookalike_hint("name = \"für\""), None);
    }
}
