//! Timestamps and durations as Go formats them.

/// A time in UTC as Go formats it; `None` for never.
pub fn rfc3339(at: model::Timestamp) -> Option<String> {
    if at == model::Timestamp::NEVER {
        return None;
    }
    let (secs, nanos) = (at.0 / 1_000_000_000, at.0 % 1_000_000_000);
    let (year, month, day) = civil_date(secs / 86_400);
    let (hour, minute, second) = (secs / 3600 % 24, secs / 60 % 60, secs % 60);
    let fraction = if nanos == 0 { String::new() } else { format!(".{nanos:09}").trim_end_matches('0').to_owned() };
    Some(format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}{fraction}Z"))
}

/// Converts days since 1970-01-01 into a date of the Gregorian calendar. Years are counted from the first of
/// March, so that the leap day comes last.
fn civil_date(days: u64) -> (u64, u64, u64) {
    const DAYS_TO_1970_FROM_MARCH_0000: u64 = 719_468;
    let days = days + DAYS_TO_1970_FROM_MARCH_0000;
    let (era, day_of_era) = (days / 146_097, days % 146_097);
    let year_of_era = (day_of_era - day_of_era / 1_460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let march_month = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * march_month + 2) / 5 + 1;
    let month = if march_month < 10 { march_month + 3 } else { march_month - 9 };
    (era * 400 + year_of_era + u64::from(month <= 2), month, day)
}

/// A duration as JSON has it.
pub(crate) fn nanos(duration: std::time::Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// A duration as Go formats it, to the millisecond: `250ms`, `1m40s`, `1h0m0s`.
pub fn go_duration(duration: std::time::Duration) -> String {
    let (secs, millis) = (duration.as_secs(), duration.subsec_millis());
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
    fn durations_are_formatted_as_in_go() {
        let texts = [0, 250, 10_000, 16_300, 100_000, 3_600_000].map(std::time::Duration::from_millis).map(go_duration);
        assert_eq!(texts, ["0s", "250ms", "10s", "16.3s", "1m40s", "1h0m0s"]);
    }
}
