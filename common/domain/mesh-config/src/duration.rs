//! Durations as Go writes them, which is how entries store them.

use serde::de::Error;
use serde::{Deserialize, Deserializer};
use std::time::Duration;

pub(crate) fn format(duration: Duration) -> String {
    let decimal = |whole: u64, fraction: u32, digits: usize| {
        format!("{whole}.{fraction:0digits$}").trim_end_matches('0').trim_end_matches('.').to_owned()
    };
    let secs = duration.as_secs();
    let nanos = duration.subsec_nanos();
    let seconds = decimal(secs % 60, nanos, 9);
    match secs {
        0 if nanos > 0 => format!("{}ms", decimal((nanos / 1_000_000).into(), nanos % 1_000_000, 6)),
        0..60 => format!("{seconds}s"),
        60..3600 => format!("{}m{seconds}s", secs / 60),
        _ => format!("{}h{}m{seconds}s", secs / 3600, secs / 60 % 60),
    }
}

pub(crate) fn optional<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Duration>, D::Error> {
    scalar::go_duration(&String::deserialize(deserializer)?).map(Some).map_err(D::Error::custom)
}

/// For fields whose names end in `Ms`.
pub(crate) fn optional_millis<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Duration>, D::Error> {
    Ok(Some(Duration::from_millis(u64::deserialize(deserializer)?)).filter(|duration| !duration.is_zero()))
}
