//! Parses Go's literals: numbers and escape sequences.

use crate::syntax::token::Token;

/// Parses a number in Go's notation for constants.
pub fn literal(text: &str) -> Option<Token> {
    let unsigned = text.trim_start_matches(['+', '-']);
    if text.len() - unsigned.len() > 1 || unsigned.is_empty() || unsigned.ends_with('_') || unsigned.contains("__") {
        return None;
    }
    let negative = text.starts_with('-');
    if let Some(number) = signed_integer(text) {
        return Some(Token::Int(number));
    }
    let digits: String = unsigned.chars().filter(|c| *c != '_').collect();
    let plain = digits.chars().all(|c| c.is_ascii_digit() || matches!(c, '.' | 'e' | 'E' | '+' | '-'));
    // An integer that is too large must not lose its last digits by becoming a float.
    let plain = plain && digits.contains(['.', 'e', 'E']);
    let number: f64 = digits.parse().ok().filter(|number: &f64| plain && number.is_finite())?;
    Some(Token::Float(if negative { -number } else { number }))
}

/// Parses an integer whose prefix, if any, gives its base.
pub fn signed_integer(text: &str) -> Option<i64> {
    if let Ok(number) = text.parse::<i64>()
        && !text.trim_start_matches(['+', '-']).starts_with('0')
    {
        return Some(number);
    }
    let magnitude = integer(text.strip_prefix(['+', '-']).unwrap_or(text))?;
    i64::try_from(if text.starts_with('-') { -magnitude } else { magnitude }).ok()
}

fn integer(text: &str) -> Option<i128> {
    let lower = text.to_ascii_lowercase();
    let (digits, radix) = match lower.split_at_checked(2) {
        Some(("0x", digits)) => (digits, 16),
        Some(("0o", digits)) => (digits, 8),
        Some(("0b", digits)) => (digits, 2),
        _ => match lower.strip_prefix('0') {
            Some(rest) if !rest.is_empty() && rest.chars().all(|c| c.is_ascii_digit() || c == '_') => (rest, 8),
            _ => (lower.as_str(), 10),
        },
    };
    let digits = digits.replace('_', "");
    if digits.starts_with(['+', '-']) {
        return None;
    }
    i128::from_str_radix(&digits, radix).ok().filter(|number| *number <= i128::from(i64::MAX) + 1)
}

/// Decodes the content of a quoted string; `None` if Go would refuse it.
pub fn unescape(body: &str, quote: char) -> Option<Vec<u8>> {
    let mut out = Vec::with_capacity(body.len());
    let mut chars = body.chars();
    while let Some(c) = chars.next() {
        if c == quote {
            return None;
        }
        if c != '\\' {
            push(&mut out, c);
            continue;
        }
        match chars.next()? {
            'a' => out.push(7),
            'b' => out.push(8),
            'f' => out.push(12),
            'n' => out.push(b'\n'),
            'r' => out.push(b'\r'),
            't' => out.push(b'\t'),
            'v' => out.push(11),
            '\\' => out.push(b'\\'),
            same if same == quote => push(&mut out, same),
            'x' => out.push(u8::try_from(digits(&mut chars, 2, 16, 0)?).ok()?),
            'u' => push(&mut out, char::from_u32(digits(&mut chars, 4, 16, 0)?)?),
            'U' => push(&mut out, char::from_u32(digits(&mut chars, 8, 16, 0)?)?),
            octal @ '0'..='7' => out.push(u8::try_from(digits(&mut chars, 2, 8, octal.to_digit(8)?)?).ok()?),
            _ => return None,
        }
    }
    Some(out)
}

fn digits(chars: &mut std::str::Chars<'_>, count: usize, radix: u32, first: u32) -> Option<u32> {
    (0..count).try_fold(first, |number, _| {
        let digit = chars.next()?.to_digit(radix)?;
        number.checked_mul(radix)?.checked_add(digit)
    })
}

fn push(out: &mut Vec<u8>, c: char) {
    out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
}
