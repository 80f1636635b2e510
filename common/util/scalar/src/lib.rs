//! Booleans, durations and glob patterns, with one parser for each dialect.
//!
//! A crate of its own, because `model` parses durations and must not depend on a serde format.

mod glob;

pub use glob::matches_glob;

use std::time::Duration;
use thiserror::Error;

const NANOS_PER_SECOND: u128 = 1_000_000_000;
const UNITS: [(&str, u128); 8] = [
    ("ns", 1),
    ("us", 1_000),
    ("\u{b5}s", 1_000),
    ("\u{3bc}s", 1_000),
    ("ms", 1_000_000),
    ("s", NANOS_PER_SECOND),
    ("m", 60 * NANOS_PER_SECOND),
    ("h", 3600 * NANOS_PER_SECOND),
];
/// Further decimal places of an hour are less than a nanosecond.
const DECIMALS_MAX: usize = 18;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum ScalarError {
    #[error("expected true or false")]
    Bool,
    #[error("expected a duration with a unit, such as 30s or 1h30m")]
    Duration,
}

/// A boolean as Go's `strconv.ParseBool` reads it: for flags, environment variables and configuration files.
pub fn go_bool(text: &str) -> Result<bool, ScalarError> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err(ScalarError::Bool),
    }
}

/// A non-negative duration as Go's `time.ParseDuration` reads it: for job files, which must also work in Nomad.
pub fn go_duration(text: &str) -> Result<Duration, ScalarError> {
    let nanos = go_nanos(text.strip_prefix('+').unwrap_or(text)).and_then(|nanos| i64::try_from(nanos).ok());
    nanos.map(|nanos| Duration::from_nanos(nanos.unsigned_abs())).ok_or(ScalarError::Duration)
}

/// Like [`go_duration`], in nanoseconds that may be negative.
pub fn go_signed_nanos(text: &str) -> Result<i64, ScalarError> {
    let magnitude = go_nanos(text.strip_prefix(['+', '-']).unwrap_or(text)).ok_or(ScalarError::Duration)?;
    let magnitude = i128::try_from(magnitude).map_err(|_| ScalarError::Duration)?;
    let nanos = if text.starts_with('-') { -magnitude } else { magnitude };
    i64::try_from(nanos).map_err(|_| ScalarError::Duration)
}

/// A duration in a flag or a configuration file: Go's notation, or with longer units and spaces, such as `7d` or `1h
/// 30min`.
pub fn duration(text: &str) -> Result<Duration, ScalarError> {
    go_duration(text).or_else(|error| humantime::parse_duration(text).map_err(|_| error))
}

fn go_nanos(text: &str) -> Option<u128> {
    if text == "0" {
        return Some(0);
    }
    let is_numeric = |character: char| character.is_ascii_digit() || character == '.';
    let mut rest = text;
    let mut total = 0_u128;
    loop {
        let (number, after) = rest.split_at(rest.find(|character| !is_numeric(character))?);
        let (unit, next) = after.split_at(after.find(is_numeric).unwrap_or(after.len()));
        let (_, factor) = UNITS.iter().find(|(name, _)| *name == unit)?;
        total = total.checked_add(scaled(number, *factor)?)?;
        if next.is_empty() {
            return Some(total);
        }
        rest = next;
    }
}

/// A decimal number times `factor`, in integers: as a float, 4.35 s would lose a nanosecond.
fn scaled(number: &str, factor: u128) -> Option<u128> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if fraction.contains('.') {
        return None;
    }
    let fraction = &fraction[..fraction.len().min(DECIMALS_MAX)];
    let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
    Some(digits.checked_mul(factor)? / 10_u128.pow(u32::try_from(fraction.len()).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn booleans_are_those_of_go() {
        assert_eq!(["1", "T", "True", "0", "f", "False"].map(go_bool), [true, true, true, false, false, false].map(Ok));
        assert_eq!(["", "yes", "tRUE", " true"].map(go_bool), [Err(ScalarError::Bool); 4]);
    }

    #[test]
    fn go_durations_are_exact() {
        for (text, millis) in
            [("0", 0), ("+4.35s", 4350), (".5s", 500), ("1.s", 1000), ("1h30m", 5_400_000), ("2000µs", 2)]
        {
            assert_eq!(go_duration(text), Ok(Duration::from_millis(millis)), "{text}");
        }
        for text in ["", "1", "s", ".s", "1.2.3s", "-1s", "1d", "1h 30m", "1s1", "2562048h"] {
            assert_eq!(go_duration(text), Err(ScalarError::Duration), "{text}");
        }
    }

    #[test]
    fn a_signed_duration_has_one_sign() {
        assert_eq!(
            ["-1.5us", "+2ns", "-0", "-9223372036854775808ns"].map(go_signed_nanos),
            [-1500, 2, 0, i64::MIN].map(Ok)
        );
        assert_eq!(
            ["-", "-+1s", "--1s", "9223372036854775808ns"].map(go_signed_nanos),
            [Err(ScalarError::Duration); 4]
        );
    }

    #[test]
    fn flags_and_settings_also_take_longer_units() {
        assert_eq!([".5h", "7d", "1h 30min"].map(duration), [1800, 604_800, 5400].map(Duration::from_secs).map(Ok));
        assert_eq!(duration("30"), Err(ScalarError::Duration));
    }
}
