//! Parses the `KEY=value` lines of templates with `env = true`, in the format of go-envparse, which Nomad uses.
//!
//! A value is a sequence of unquoted, single-quoted and double-quoted parts. Only double quotes have escape
//! sequences, which are those of JSON, so `KEY={{ … | toJSON }}` carries any text.

use std::collections::BTreeMap;
use std::str::Chars;

/// An invalid line. The message never quotes the line, which may hold a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {kind}")]
pub struct EnvFileError {
    pub line: usize,
    pub kind: ErrorKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ErrorKind {
    #[error("invalid UTF-8; encode binary values with base64Encode")]
    InvalidUtf8,
    #[error("missing `=`; write KEY=value, and pass values with line breaks through toJSON")]
    MissingSeparator,
    #[error("invalid variable name: it is empty or contains white space; write KEY=value")]
    InvalidName,
    #[error("unclosed quote; pass values with quotes or line breaks through toJSON")]
    UnclosedQuote,
    #[error("invalid escape sequence in double quotes; write \\\\ for a backslash, or use single quotes")]
    InvalidEscape,
    #[error("unpaired surrogate in a \\u escape sequence; write both halves of the pair")]
    UnpairedSurrogate,
    #[error("an environment variable cannot contain a NUL byte; encode the value with base64Encode")]
    NulByte,
}

/// Parses a whole file. If a name occurs twice, the last value counts.
pub fn parse(text: &[u8]) -> Result<BTreeMap<String, String>, EnvFileError> {
    let text = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text);
    let mut env = BTreeMap::new();
    for (line, bytes) in (1..).zip(text.split(|byte| *byte == b'\n')) {
        env.extend(parse_line(bytes).map_err(|kind| EnvFileError { line, kind })?);
    }
    Ok(env)
}

/// `None` for blank lines and comments.
fn parse_line(line: &[u8]) -> Result<Option<(String, String)>, ErrorKind> {
    let line = std::str::from_utf8(line).map_err(|_| ErrorKind::InvalidUtf8)?.trim();
    if line.is_empty() || line.starts_with('#') {
        return Ok(None);
    }
    let (name, value) = line.split_once('=').ok_or(ErrorKind::MissingSeparator)?;
    let name = name.trim_end();
    let name = name.strip_prefix("export ").map_or(name, str::trim_start);
    if name.is_empty() || name.contains(|c: char| c.is_whitespace() || c.is_control()) {
        return Err(ErrorKind::InvalidName);
    }
    Ok(Some((name.to_owned(), parse_value(value.trim_start())?)))
}

fn parse_value(text: &str) -> Result<String, ErrorKind> {
    let mut value = String::new();
    // The length without unquoted white space at the end, which is dropped before a comment.
    let mut significant = 0;
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        match c {
            '#' => break,
            '"' | '\'' => read_quoted(&mut chars, c, &mut value)?,
            c => value.push(c),
        }
        if !c.is_whitespace() {
            significant = value.len();
        }
    }
    value.truncate(significant);
    if value.contains('\0') { Err(ErrorKind::NulByte) } else { Ok(value) }
}

/// Appends everything up to the closing quote.
fn read_quoted(chars: &mut Chars<'_>, quote: char, value: &mut String) -> Result<(), ErrorKind> {
    loop {
        match chars.next().ok_or(ErrorKind::UnclosedQuote)? {
            c if c == quote => return Ok(()),
            '\\' if quote == '"' => value.push(read_escape(chars)?),
            c => value.push(c),
        }
    }
}

/// Decodes what follows a backslash (RFC 8259, section 7).
fn read_escape(chars: &mut Chars<'_>) -> Result<char, ErrorKind> {
    match chars.next().ok_or(ErrorKind::UnclosedQuote)? {
        c @ ('"' | '\\' | '/') => Ok(c),
        'b' => Ok('\u{8}'),
        'f' => Ok('\u{c}'),
        'n' => Ok('\n'),
        'r' => Ok('\r'),
        't' => Ok('\t'),
        'u' => read_code_point(chars),
        _ => Err(ErrorKind::InvalidEscape),
    }
}

fn read_code_point(chars: &mut Chars<'_>) -> Result<char, ErrorKind> {
    let first = read_code_unit(chars)?;
    if let Some(c) = char::from_u32(first.into()) {
        return Ok(c);
    }
    *chars = chars.as_str().strip_prefix("\\u").ok_or(ErrorKind::UnpairedSurrogate)?.chars();
    let pair = char::decode_utf16([first, read_code_unit(chars)?]).next();
    pair.and_then(Result::ok).ok_or(ErrorKind::UnpairedSurrogate)
}

fn read_code_unit(chars: &mut Chars<'_>) -> Result<u16, ErrorKind> {
    let unit = (0..4).try_fold(0, |unit, _| Some(unit << 4 | chars.next()?.to_digit(16)?));
    unit.and_then(|unit| u16::try_from(unit).ok()).ok_or(ErrorKind::InvalidEscape)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_parsed_like_go_envparse() {
        for (text, expected) in [
            ("8080 # http", "8080"),
            ("a#b", "a"),
            ("'v' # note", "v"),
            ("-Dx=\"a b\" -Dy='c#d'", "-Dx=a b -Dy=c#d"),
            ("\"two\\nlines \" # note", "two\nlines "),
            ("'\\n'", "\\n"),
            ("\\n # note", "\\n"),
            ("a b\té # note", "a b\té"),
            ("a \"\"", "a "),
            ("  ", ""),
            (r#""p\u0026ss\u003cw\u003Erd""#, "p&ss<w>rd"),
            (r#""\"\\\/\b\f\n\r\t""#, "\"\\/\u{8}\u{c}\n\r\t"),
            (r#""\ud83e\udd80!""#, "🦀!"),
        ] {
            assert_eq!(parse(format!("A={text}").as_bytes()).expect(text)["A"], expected, "{text}");
        }
    }

    #[test]
    fn byte_order_marks_line_endings_and_export_are_not_part_of_the_variables() {
        let env = parse("\u{feff}A=1\r\n\r\n # note\r\nexport  b.c = '2'\r\nA=3\nexport =4".as_bytes()).unwrap();
        let expected = [("A", "3"), ("b.c", "2"), ("export", "4")];
        assert_eq!(env, expected.map(|(name, value)| (name.to_owned(), value.to_owned())).into());
    }

    #[test]
    fn invalid_lines_are_refused_by_number() {
        let cases: &[(&[u8], ErrorKind)] = &[
            (b"B", ErrorKind::MissingSeparator),
            (b"=1", ErrorKind::InvalidName),
            (b"A B=1", ErrorKind::InvalidName),
            (b"A=\xff", ErrorKind::InvalidUtf8),
            (b"A=\"x", ErrorKind::UnclosedQuote),
            (b"A='x", ErrorKind::UnclosedQuote),
            (br#"A="x\""#, ErrorKind::UnclosedQuote),
            (br#"A="C:\dir""#, ErrorKind::InvalidEscape),
            (br#"A="\u12""#, ErrorKind::InvalidEscape),
            (br#"A="\u+123""#, ErrorKind::InvalidEscape),
            (br#"A="\ud83e""#, ErrorKind::UnpairedSurrogate),
            (br#"A="\ud83e\u0041""#, ErrorKind::UnpairedSurrogate),
            (br#"A="\udd80\ud83e""#, ErrorKind::UnpairedSurrogate),
            (b"A=\0", ErrorKind::NulByte),
            (br#"A="\u0000""#, ErrorKind::NulByte),
        ];
        for &(line, kind) in cases {
            let found = parse(&[b"OK=1\n", line].concat());
            assert_eq!(found, Err(EnvFileError { line: 2, kind }), "{}", line.escape_ascii());
        }
    }
}
