//! Prometheus's text format 0.0.4, written by `prometheus-client`.
//!
//! The library writes OpenMetrics, in which counters get a suffix, `le="1"` is `le="1.0"` and `untyped` is `unknown`.
//! Dashboards and alerts select series by name and label, so this module undoes these differences.

use crate::{Family, Kind, Value};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::encode_registry;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;
use std::borrow::Cow;
use std::fmt;

/// Up to this magnitude, an `f64` holds every integer.
const EXACT_INTEGER_MAX: f64 = (1_u64 << 53) as f64;

/// Encodes the families for a scraper. The text has no end marker, so several may be concatenated.
pub fn encode(families: Vec<Family>) -> String {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(Scrape(families)));
    let mut open_metrics = String::new();
    encode_registry(&mut open_metrics, &registry).expect("writing to a string cannot fail");
    open_metrics.split_inclusive('\n').map(from_open_metrics).collect()
}

#[derive(Debug)]
struct Scrape(Vec<Family>);

impl Collector for Scrape {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for family in &self.0 {
            let name = family.prometheus_name();
            let mut metric = encoder.encode_descriptor(&name, family.help, None, metric_type(family.kind))?;
            for (labels, value) in &family.series {
                if labels.is_empty() {
                    encode_value(&mut metric, value)?;
                } else {
                    encode_value(&mut metric.encode_family(labels)?, value)?;
                }
            }
        }
        Ok(())
    }
}

fn metric_type(kind: Kind) -> MetricType {
    match kind {
        Kind::Counter => MetricType::Counter,
        Kind::Gauge => MetricType::Gauge,
        Kind::Histogram => MetricType::Histogram,
        Kind::Untyped => MetricType::Unknown,
    }
}

/// The samples of counters are written like those of gauges, because `encode_counter` appends `_total` to the name.
fn encode_value(metric: &mut MetricEncoder<'_>, value: &Value) -> fmt::Result {
    match value {
        Value::Number(number) if number.fract() == 0.0 && number.abs() <= EXACT_INTEGER_MAX => {
            metric.encode_gauge(&(*number as i64))
        }
        Value::Number(number) => metric.encode_gauge(number),
        Value::Histogram(histogram) => {
            metric.encode_histogram::<NoLabelSet>(histogram.sum, histogram.count(), &histogram.buckets, None)
        }
    }
}

fn from_open_metrics(line: &str) -> Cow<'_, str> {
    if let Some(name) = line.strip_prefix("# TYPE ").and_then(|rest| rest.strip_suffix(" unknown\n")) {
        return format!("# TYPE {name} untyped\n").into();
    }
    with_integer_bound(line).map_or(Cow::Borrowed(line), Cow::Owned)
}

/// Rewrites `le="1.0"`, which is the first label of a bucket, to `le="1"`.
fn with_integer_bound(line: &str) -> Option<String> {
    let (name, labels) = line.split_once('{')?;
    let (bound, rest) = labels.strip_prefix("le=\"")?.split_once('"')?;
    Some(format!("{name}{{le=\"{}\"{rest}", bound.strip_suffix(".0")?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Histogram;

    #[test]
    fn names_types_and_labels_reach_scrapers_unchanged() {
        let route = || vec![("route", "a\\\"b\n".to_owned())];
        let latency = Histogram { sum: 2.5, buckets: vec![(0.5, 1), (1.0, 2), (f64::INFINITY, 1)] };
        let text = encode(vec![
            Family::counter("requests_total", "Requests.").series([(route(), 7.0)]),
            Family::counter("nomad.client.restart", "Restarts.").value(2.0),
            Family::gauge("share", "A fraction.").value(0.25),
            Family::untyped("term", "Raft term.").value(-1.0),
            Family::histogram("seconds", "Latency.").distributions([(vec![("route", "r".to_owned())], latency)]),
        ]);
        let expected = r#"# HELP requests_total Requests.
# TYPE requests_total counter
requests_total{route="a\\\"b\n"} 7
# HELP nomad_client_restart Restarts.
# TYPE nomad_client_restart counter
nomad_client_restart 2
# HELP share A fraction.
# TYPE share gauge
share 0.25
# HELP term Raft term.
# TYPE term untyped
term -1
# HELP seconds Latency.
# TYPE seconds histogram
seconds_sum{route="r"} 2.5
seconds_count{route="r"} 4
seconds_bucket{le="0.5",route="r"} 1
seconds_bucket{le="1",route="r"} 3
seconds_bucket{le="+Inf",route="r"} 4
"#;
        assert_eq!(text, expected);
    }
}
