//! Settings for comparing the traffic of canaries with that of the stable version: `update { analysis { … } }`.

use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AnalysisPolicy {
    /// How long healthy canaries are observed before they can pass.
    pub window: Duration,
    /// Requests that the canaries and the stable version must each have served before they are compared.
    pub min_requests: u32,
    /// In percentage points: with 1 %, canaries may fail 3 % of their requests if the stable version fails 2 %.
    pub max_error_rate_increase: Percent,
    /// Relative to the stable version's latency.
    pub max_latency_increase: Percent,
    pub latency_percentile: u32,
    /// An increase of latency up to this is accepted, whatever its percentage.
    pub latency_margin: Duration,
}

/// A percentage with two decimals.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Percent {
    pub hundredths: u32,
}

impl AnalysisPolicy {
    /// A window covers at least two intervals of the traffic metrics, and stays well within the hour for which the
    /// servers keep them at full resolution.
    pub const WINDOWS: RangeInclusive<Duration> = Duration::from_secs(20)..=Duration::from_secs(30 * 60);
    pub const MIN_REQUESTS: RangeInclusive<u32> = 10..=1_000_000_000;
    pub const PERCENTILES: RangeInclusive<u32> = 50..=99;
}

impl Default for AnalysisPolicy {
    fn default() -> Self {
        Self {
            window: Duration::from_secs(120),
            min_requests: 100,
            max_error_rate_increase: Percent::whole(1),
            max_latency_increase: Percent::whole(50),
            latency_percentile: 95,
            latency_margin: Duration::from_millis(10),
        }
    }
}

impl Percent {
    pub const fn whole(percent: u16) -> Self {
        Self { hundredths: percent as u32 * 100 }
    }

    /// Reads a text such as `5%` or `0.25%`.
    pub fn parse(text: &str) -> Option<Self> {
        let number = text.strip_suffix('%')?;
        let (whole, decimals) = number.split_once('.').unwrap_or((number, "0"));
        let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
        if !is_digits(whole) || !is_digits(decimals) || decimals.len() > 2 {
            return None;
        }
        Some(Self { hundredths: format!("{whole}{decimals:0<2}").parse().ok()? })
    }

    /// 1 for 100 %.
    pub fn fraction(self) -> f64 {
        f64::from(self.hundredths) / 10_000.0
    }
}

impl fmt::Display for Percent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}%", f64::from(self.hundredths) / 100.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentages_are_written_as_they_are_read() {
        for (text, hundredths) in [("0%", 0), ("0.07%", 7), ("0.5%", 50), ("12.25%", 1225), ("300%", 30_000)] {
            assert_eq!(Percent::parse(text), Some(Percent { hundredths }));
            assert_eq!(Percent { hundredths }.to_string(), text);
        }
    }

    #[test]
    fn a_percentage_needs_its_sign_and_at_most_two_decimals() {
        for text in ["", "%", "1", "-1%", "+1%", "1.%", ".5%", "0.001%", "1e2%", "1 %", "NaN%", "99999999999%"] {
            assert_eq!(Percent::parse(text), None, "{text}");
        }
    }
}
