//! Decodes text files: UTF-8 and UTF-16, with or without a byte order mark (BOM), and any style of line endings.

use std::borrow::Cow;
use thiserror::Error;

const BOM: char = '\u{feff}';

/// Why the bytes of a file are not text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum DecodeError {
    #[error(
        "line {line} is not valid UTF-8 (byte {byte:#04x}, perhaps Latin-1 or Windows-1252); save the file as UTF-8"
    )]
    Utf8 { line: usize, byte: u8 },
    #[error("the file starts as UTF-16, but is truncated or invalid; save it as UTF-8")]
    Utf16,
    #[error("UTF-32 is not supported; save the file as UTF-8")]
    Utf32,
}

/// The text of a file, without its BOM. Line endings are kept.
pub fn decode(bytes: &[u8]) -> Result<String, DecodeError> {
    let text = match bytes {
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => return Err(DecodeError::Utf32),
        // Without a BOM, UTF-16 shows in the zero byte of the first character, which is ASCII in all of our formats.
        [0xff, 0xfe, ..] | [1..=0x7f, 0, ..] => utf16(bytes, u16::from_le_bytes)?,
        [0xfe, 0xff, ..] | [0, 1..=0x7f, ..] => utf16(bytes, u16::from_be_bytes)?,
        _ => utf8(bytes)?.to_owned(),
    };
    Ok(text.trim_start_matches(BOM).to_owned())
}

/// Reads a whole file and [`decode`]s it.
pub fn read(mut file: impl std::io::Read) -> std::io::Result<String> {
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    decode(&bytes).map_err(|error| std::io::Error::new(std::io::ErrorKind::InvalidData, error))
}

/// Like [`decode`], but replaces invalid UTF-8 with U+FFFD: for formats whose lines are independent of each other.
pub fn decode_lossy(bytes: &[u8]) -> Result<String, DecodeError> {
    match decode(bytes) {
        Err(DecodeError::Utf8 { .. }) => Ok(String::from_utf8_lossy(bytes).trim_start_matches(BOM).to_owned()),
        decoded => decoded,
    }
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

fn utf8(bytes: &[u8]) -> Result<&str, DecodeError> {
    std::str::from_utf8(bytes).map_err(|error| {
        let (valid, rest) = bytes.split_at(error.valid_up_to());
        let line = valid.iter().filter(|byte| **byte == b'\n').count() + 1;
        DecodeError::Utf8 { line, byte: rest.first().copied().unwrap_or_default() }
    })
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, DecodeError> {
    let (pairs, []) = bytes.as_chunks::<2>() else { return Err(DecodeError::Utf16) };
    char::decode_utf16(pairs.iter().copied().map(unit)).collect::<Result<_, _>>().map_err(|_| DecodeError::Utf16)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "name = \"für 😀\"\r\n";

    #[test]
    fn every_encoding_gives_the_same_text() {
        for text in [TEXT.to_owned(), format!("{BOM}{TEXT}")] {
            let little: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
            for bytes in [text.into_bytes(), little, big] {
                assert_eq!(decode(&bytes).as_deref(), Ok(TEXT), "{bytes:?}");
            }
        }
        assert_eq!(decode(b"").as_deref(), Ok(""));
    }

    #[test]
    fn errors_name_the_encoding_and_the_line() {
        assert_eq!(decode(b"a\n# f\xfcr\n"), Err(DecodeError::Utf8 { line: 2, byte: 0xfc }));
        assert_eq!(decode(b"\xff\xfea\0b"), Err(DecodeError::Utf16));
        assert_eq!(decode(b"\xff\xfe\x3d\xd8"), Err(DecodeError::Utf16));
        assert_eq!(decode(b"\xff\xfe\0\0a\0\0\0"), Err(DecodeError::Utf32));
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
