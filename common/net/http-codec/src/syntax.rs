//! Character classes and numbers (RFC 9110 section 5).

const TOKEN: [bool; 256] = alphanumeric_and(b"!#$%&'*+-.^_`|~");
const HOST: [bool; 256] = alphanumeric_and(b"!$%&'()*+,-.:;=[]_~");

const fn alphanumeric_and(mut others: &[u8]) -> [bool; 256] {
    let mut class = [false; 256];
    let mut at = 0;
    while at < class.len() {
        class[at] = (at as u8).is_ascii_alphanumeric();
        at += 1;
    }
    while let [other, rest @ ..] = others {
        class[*other as usize] = true;
        others = rest;
    }
    class
}

/// Whether this is a valid method or header name.
pub fn is_token(text: &[u8]) -> bool {
    !text.is_empty() && token_length(text) == text.len()
}

/// Length of the token at the beginning.
pub(crate) fn token_length(text: &[u8]) -> usize {
    text.iter().position(|byte| !TOKEN[usize::from(*byte)]).unwrap_or(text.len())
}

/// Whether this is a valid header value: it has no control characters except tabs.
pub fn is_field_value(text: &[u8]) -> bool {
    // Without an early exit, the loop is vectorised.
    !text.iter().fold(false, |found, byte| found | is_control(*byte))
}

pub(crate) fn is_control(byte: u8) -> bool {
    ((byte < b' ') & (byte != b'\t')) | (byte == 0x7f)
}

pub(crate) fn is_host(text: &[u8]) -> bool {
    text.iter().all(|byte| HOST[usize::from(*byte)])
}

pub(crate) fn is_blank(byte: &u8) -> bool {
    matches!(byte, b' ' | b'\t')
}

/// A number without sign or whitespace that fits into 63 bits, as some programs store lengths with a sign.
pub(crate) fn number(digits: &[u8], radix: u32) -> Option<u64> {
    let push =
        |sum: i64, digit: &u8| sum.checked_mul(radix.into())?.checked_add(char::from(*digit).to_digit(radix)?.into());
    digits.iter().try_fold(0, push).filter(|_| !digits.is_empty()).map(i64::unsigned_abs)
}
