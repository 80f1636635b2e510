//! Durations and sizes that must lie within limits.

use document::{Reader, Section};
use std::time::Duration;
use usertext::scalar::duration;

/// Reads a duration from `min` to `max`, which are written as the error shows them.
pub(crate) fn duration_within(
    reader: &mut Reader<'_>,
    section: &mut Section,
    key: &'static str,
    min: &str,
    max: &str,
) -> Option<Duration> {
    reader.checked(section, key, |text| {
        let allowed = duration(min).ok()..=duration(max).ok();
        match duration(text) {
            Ok(time) if allowed.contains(&Some(time)) => Ok(time),
            _ => Err(format!("expected a duration from {min} to {max}")),
        }
    })
}

pub(crate) fn duration_at_least(
    reader: &mut Reader<'_>,
    section: &mut Section,
    key: &'static str,
    seconds: u64,
) -> Option<Duration> {
    let expected = format!("a duration of at least {seconds}s");
    reader.parsed(section, key, &expected, None, |text| duration(text).ok().filter(|time| time.as_secs() >= seconds))
}

/// Reads a size such as `100MB` or `2GiB`. As in Nomad, 0 is no limit.
pub(crate) fn size_limit(reader: &mut Reader<'_>, section: &mut Section, key: &'static str) -> Option<u64> {
    let bytes = reader.parsed(section, key, "a size such as \"500MB\" or \"2GiB\"", None, bytes)?;
    Some(if bytes == 0 { u64::MAX } else { bytes })
}

fn bytes(text: &str) -> Option<u64> {
    let (number, unit) = text.split_at(text.find(|c: char| c.is_ascii_alphabetic()).unwrap_or(text.len()));
    let unit = unit.to_ascii_lowercase();
    let unit = unit.strip_suffix('b').unwrap_or(&unit);
    let (prefix, base) = unit.strip_suffix('i').map_or((unit, 1000.0_f64), |prefix| (prefix, 1024.0));
    let power = (0..).zip(["", "k", "m", "g", "t", "p"]).find(|(_, known)| *known == prefix)?.0;
    let bytes = number.trim().parse::<f64>().ok()? * base.powi(power);
    (0.0..1e19).contains(&bytes).then_some(bytes as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_decimal_and_binary_units() {
        let sizes = ["512", "1.5 kB", "100GB", "2GiB", "1mi"].map(bytes);
        assert_eq!(sizes, [512, 1500, 100_000_000_000, 2 << 30, 1 << 20].map(Some));
        assert_eq!(["", "GB", "-1", "1 lot", "99999PB"].map(bytes), [None; 5]);
    }
}
