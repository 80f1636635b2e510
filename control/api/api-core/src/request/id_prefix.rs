//! Lookup by id prefix, as users copy it from tables.

use http_util::HttpError;
use std::sync::Arc;
use uuid::Uuid;

/// Positions of the hyphens in a UUID.
const HYPHENS: [usize; 4] = [8, 13, 18, 23];

/// A UUID prefix, compared as bits because a server may have to search millions of ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IdPrefix {
    bits: u128,
    mask: u128,
}

impl IdPrefix {
    /// Parses a prefix; `None` if no UUID can begin with this text.
    pub fn parse(text: &str) -> Option<Self> {
        if text.len() > 36 {
            return None;
        }

        let mut bits = 0;
        let mut digits = 0;
        for (at, character) in text.chars().enumerate() {
            if HYPHENS.contains(&at) != (character == '-') {
                return None;
            }
            if character != '-' {
                bits = bits << 4 | u128::from(character.to_digit(16)?);
                digits += 1;
            }
        }

        // Move the digits to the top of the 128 bits. For an empty prefix, the shift overflows and leaves a mask of
        // zero, which matches every id.
        let missing = 128 - 4 * digits;
        let shift = |value: u128| value.checked_shl(missing).unwrap_or_default();
        Some(Self { bits: shift(bits), mask: shift(u128::MAX) })
    }

    pub fn matches(self, id: Uuid) -> bool {
        id.as_u128() & self.mask == self.bits
    }
}

/// Finds a record by its full id, or by a unique prefix of at least eight characters.
pub fn find<'a, T>(
    text: &str,
    noun: &str,
    by_full_id: impl Fn(Uuid) -> Option<&'a Arc<T>>,
    rows: impl Iterator<Item = &'a Arc<T>>,
    id_of: impl Fn(&T) -> Uuid,
) -> Result<&'a Arc<T>, HttpError> {
    if let Some(found) = text.parse().ok().and_then(by_full_id) {
        return Ok(found);
    }

    // A prefix needs a scan, which goes on after the first match to find out whether it is unique.
    let missing = || HttpError::not_found(format!("{noun} not found"));
    let prefix = IdPrefix::parse(text).filter(|_| text.len() >= 8).ok_or_else(missing)?;
    let mut candidates = rows.filter(|row| prefix.matches(id_of(row)));
    let first = candidates.next().ok_or_else(missing)?;
    match candidates.next() {
        Some(_) => Err(HttpError::bad_request(format!("{noun} id prefix `{text}` is ambiguous; use a longer prefix"))),
        None => Ok(first),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_prefix_of_an_id_matches() {
        let id = Uuid::from_u128(0xfb2170a8_257d_3c64_b14d_bc06cc94e34c);
        let text = id.to_string();
        for length in 0..=text.len() {
            assert!(IdPrefix::parse(&text[..length]).unwrap().matches(id), "{length}");
        }
        for other in ["fb2170a9", "0", "fb2170a8-257d-3c64-b14d-bc06cc94e34d"] {
            assert!(!IdPrefix::parse(other).unwrap().matches(id), "{other}");
        }
    }

    #[test]
    fn invalid_prefixes_are_rejected() {
        for text in ["web", "fb2170a8257", "fb21-", "fb2170a8-257d-3c64-b14d-bc06cc94e34c0", "é"] {
            assert_eq!(IdPrefix::parse(text), None, "{text}");
        }
    }
}
