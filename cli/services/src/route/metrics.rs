//! Formats rates, shares and latencies for table cells.

use traffic::Transport;
use traffic::api::TrafficMetrics;

pub const HEADING: [&str; 5] = ["Requests/s", "Connections/s", "Errors", "p50", "p99"];
pub const NOTHING: &str = "-";

/// The cells below [`HEADING`].
pub fn cells(metrics: Option<&TrafficMetrics>) -> [String; 5] {
    let Some(metrics) = metrics else { return [NOTHING; 5].map(str::to_owned) };
    let errors = if metrics.rate > 0.0 { percent(metrics.error_ratio) } else { NOTHING.to_owned() };
    [
        rate(metrics.request_rate),
        rate(metrics.connection_rate),
        errors,
        latency(metrics.p50_ms),
        latency(metrics.p99_ms),
    ]
}

/// The mark of an edge or a route.
pub fn encryption(metrics: Option<&TrafficMetrics>) -> String {
    let Some(TrafficMetrics { encryption: Some(mark), transports, .. }) = metrics else { return NOTHING.to_owned() };
    let is_udp = transports.contains(&Transport::PlainUdp) && !transports.contains(&Transport::Plain);
    format!("{}{}", mark.label(), if is_udp { " (UDP)" } else { "" })
}

/// Anything above zero shows as such.
pub fn rate(per_second: f64) -> String {
    match per_second {
        ..=0.0 => "0".to_owned(),
        ..0.1 => "<0.1".to_owned(),
        ..100.0 => format!("{per_second:.1}"),
        _ => format!("{per_second:.0}"),
    }
}

/// Only none and all show as 0% and 100%.
pub fn percent(share: f64) -> String {
    match share {
        ..=0.0 => "0%".to_owned(),
        ..0.001 => "<0.1%".to_owned(),
        ..1.0 => format!("{:.1}%", (share * 100.0).min(99.9)),
        _ => "100%".to_owned(),
    }
}

pub fn latency(millis: Option<f64>) -> String {
    match millis {
        None => NOTHING.to_owned(),
        Some(millis @ ..1.0) => format!("{millis:.2}ms"),
        Some(millis @ ..100.0) => format!("{millis:.1}ms"),
        Some(millis @ ..1000.0) => format!("{millis:.0}ms"),
        Some(millis) => format!("{:.1}s", millis / 1000.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounding_hides_neither_rare_events_nor_rare_successes() {
        assert_eq!([0.0, 0.01, 19.96, 1234.5].map(rate), ["0", "<0.1", "20.0", "1234"]);
        assert_eq!([0.0, 0.0001, 0.25, 0.99999, 1.0].map(percent), ["0%", "<0.1%", "25.0%", "99.9%", "100%"]);
        assert_eq!([0.256, 12.34, 250.0, 1500.0].map(Some).map(latency), ["0.26ms", "12.3ms", "250ms", "1.5s"]);
    }
}
