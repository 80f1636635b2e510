//! The time of a line.

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use std::fmt;
use std::time::{Duration, UNIX_EPOCH};

/// The end of the year 9999, beyond which RFC 3339 has no form.
const MICROS_MAX: u64 = 253_402_300_799_999_999;

/// Microseconds since the Unix epoch. Its text is RFC 3339 in UTC, with a fixed width.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Time(pub u64);

impl Time {
    /// Also accepts a date alone, and leaves out fractions and the final `Z`.
    pub fn parse(text: &str) -> Option<Self> {
        let parse = |text: &str| humantime::parse_rfc3339_weak(text).ok();
        let time = parse(text).or_else(|| parse(&format!("{text}T00:00:00")))?;
        time.duration_since(UNIX_EPOCH).ok()?.as_micros().try_into().ok().map(Self)
    }

    pub fn minus(self, span: Duration) -> Self {
        Self(self.0.saturating_sub(span.as_micros().try_into().unwrap_or(u64::MAX)))
    }

    /// Zero if `earlier` is later.
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_micros(self.0.saturating_sub(earlier.0))
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        humantime::format_rfc3339_micros(UNIX_EPOCH + Duration::from_micros(self.0.min(MICROS_MAX))).fmt(f)
    }
}

impl Serialize for Time {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Time {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::parse(&String::deserialize(deserializer)?).ok_or_else(|| de::Error::custom("invalid time"))
    }
}
