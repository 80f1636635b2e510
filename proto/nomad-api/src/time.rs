//! Timestamps and durations as Go formats them.

/// A time in UTC as Go formats it; `None` for never.
pub fn rfc3339(at: model::Timestamp) -> Option<String> {
    if at == model::Timestamp::NEVER {
        return None;
    }
    let time = jiff::Timestamp::from_nanosecond(at.0.into()).expect("64 bits of nanoseconds end in the year 2554");
    // Like Go's `RFC3339Nano`, jiff omits the trailing zeros of the fraction.
    Some(time.to_string())
}

/// A duration as JSON has it.
pub(crate) fn nanos(duration: std::time::Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// A duration as Go formats it, to the millisecond: `250ms`, `1m40s`, `1h0m0s`.
pub fn go_duration(duration: std::time::Duration) -> String {
    let secs = duration.as_secs();
    let millis = duration.subsec_millis();
    let seconds = format!("{}.{millis:03}", secs % 60);
    let seconds = seconds.trim_end_matches('0').trim_end_matches('.');
    match secs {
        0 if millis > 0 => format!("{millis}ms"),
        0..60 => format!("{seconds}s"),
        60..3600 => format!("{}m{seconds}s", secs / 60),
        _ => format!("{}h{}m{seconds}s", secs / 3600, secs / 60 % 60),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fractions_of_a_second_have_no_trailing_zeros() {
        let text = |nanos| rfc3339(model::Timestamp(nanos)).unwrap();
        assert_eq!(text(1), "1970-01-01T00:00:00.000000001Z");
        assert_eq!(text(1_250_000_000), "1970-01-01T00:00:01.25Z");
        assert_eq!(text(u64::MAX), "2554-07-21T23:34:33.709551615Z");
    }

    #[test]
    fn durations_are_formatted_as_in_go() {
        let texts = [0, 250, 10_000, 16_300, 100_000, 3_600_000, 3_661_001]
            .map(std::time::Duration::from_millis)
            .map(go_duration);
        assert_eq!(texts, ["0s", "250ms", "10s", "16.3s", "1m40s", "1h0m0s", "1h1m1.001s"]);
    }
}
