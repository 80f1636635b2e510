//! Parses Java properties, the format of fabio's configuration.

use super::SyntaxError;
use super::tree::Position;

const BLANKS: [char; 3] = [' ', '\t', '\x0c'];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Property {
    pub key: String,
    pub value: String,
    pub at: Position,
}

/// Parses a whole file. Repeated keys are all returned.
pub fn parse(file: usize, text: &str) -> Result<Vec<Property>, SyntaxError> {
    let mut properties = Vec::new();
    let mut lines = text.split_inclusive('\n').scan(0, |offset, line| {
        *offset += line.len();
        let content = line.trim_start_matches(BLANKS);
        Some((*offset - content.len(), content.trim_end_matches(['\n', '\r'])))
    });
    while let Some((offset, mut line)) = lines.next() {
        if line.is_empty() || line.starts_with(['#', '!']) {
            continue;
        }
        let mut joined = String::new();
        while let Some(start) = continued(line) {
            joined.push_str(start);
            line = lines.next().map_or("", |(_, next)| next);
        }
        joined.push_str(line);
        let at = Position { file, offset };
        let (key, value) = split(&joined);
        let (key, value) = unescape(key).zip(unescape(value)).ok_or_else(|| SyntaxError {
            at,
            message: "invalid escape sequence: expected four hexadecimal digits after `\\u`".to_owned(),
        })?;
        properties.push(Property { key, value, at });
    }
    Ok(properties)
}

/// The line without the backslash that continues it, if it has one.
fn continued(line: &str) -> Option<&str> {
    let backslashes = line.len() - line.trim_end_matches('\\').len();
    line.strip_suffix('\\').filter(|_| backslashes % 2 == 1)
}

/// Splits at the first `=`, `:` or blank that is not escaped.
fn split(line: &str) -> (&str, &str) {
    let mut is_escaped = false;
    let end = line.find(|letter: char| {
        let is_end = !is_escaped && (matches!(letter, '=' | ':') || BLANKS.contains(&letter));
        is_escaped = !is_escaped && letter == '\\';
        is_end
    });
    let (key, rest) = line.split_at(end.unwrap_or(line.len()));
    let rest = rest.trim_start_matches(BLANKS);
    (key, rest.strip_prefix(['=', ':']).unwrap_or(rest).trim_start_matches(BLANKS))
}

fn unescape(text: &str) -> Option<String> {
    let mut units = Vec::<u16>::new();
    let mut letters = text.chars();
    while let Some(letter) = letters.next() {
        let letter = match (letter == '\\').then(|| letters.next()).flatten() {
            Some('u') => {
                let digits = letters.as_str().get(..4).filter(|digits| !digits.starts_with('+'))?;
                units.push(u16::from_str_radix(digits, 16).ok()?);
                letters.nth(3);
                continue;
            }
            Some('n') => '\n',
            Some('r') => '\r',
            Some('t') => '\t',
            Some('f') => '\x0c',
            Some(escaped) => escaped,
            None => letter,
        };
        units.extend_from_slice(letter.encode_utf16(&mut [0; 2]));
    }
    Some(String::from_utf16_lossy(&units))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn separators_continuations_and_escapes_follow_javas_rules() {
        let text = "# a\\\n! b\n  a = 1\nb:2\nc 3\nd\ne\\ f = x,\\\n    y\\\\\ng = \\u00fc\\ud83d\\ude00\\t\\;\nh==1\\";
        let found: Vec<_> = parse(0, text).unwrap().into_iter().map(|found| (found.key, found.value)).collect();
        let expected = [("a", "1"), ("b", "2"), ("c", "3"), ("d", ""), ("e f", "x,y\\"), ("g", "ü😀\t;"), ("h", "=1")];
        assert_eq!(found, expected.map(|(key, value)| (key.to_owned(), value.to_owned())));
    }

    #[test]
    fn an_invalid_escape_is_reported_at_its_key() {
        assert_eq!(parse(0, "a = 1\n b = \\u12").unwrap_err().at.offset, 7);
    }
}
