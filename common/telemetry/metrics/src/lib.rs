//! Metrics of servers, agents and daemons, as values that are collected at scrape time.
//!
//! ```text
//!                   ┌─ encode ──────────► Prometheus text format
//! Vec<Family> ──────┼─ Family::samples ─► Nomad's JSON format
//!                   └─ reference ───────► docs/reference, and the tests of names and labels
//! ```
//!
//! The counters themselves live where they are counted: in BPF maps, cgroups, the catalog or another process.

mod naming;
pub mod reference;
mod text;

pub use naming::{InvalidNames, Names};
pub use text::encode;

/// Label names and values, in the order in which they are written.
pub type Labels = Vec<(&'static str, String)>;

/// A metric with all of its series.
#[derive(Clone, Debug, PartialEq)]
pub struct Family {
    /// Includes suffixes such as `_total`. It may have dots, as Nomad's names do; Prometheus gets underscores instead.
    name: String,
    kind: Kind,
    help: &'static str,
    series: Vec<(Labels, Value)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Counter,
    Gauge,
    Histogram,
    Untyped,
}

#[derive(Clone, Debug, PartialEq)]
enum Value {
    Number(f64),
    Histogram(Histogram),
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Histogram {
    /// The sum of all observations.
    pub sum: f64,
    /// Upper bounds in ascending order, each with the count of its own bucket only. The last bound is infinity.
    pub buckets: Vec<(f64, u64)>,
}

/// One value of a family, for formats that have no histograms.
#[derive(Clone, Debug, PartialEq)]
pub struct Sample {
    pub name: String,
    pub labels: Labels,
    pub value: f64,
}

impl Family {
    pub fn counter(name: impl Into<String>, help: &'static str) -> Self {
        Self::new(name.into(), Kind::Counter, help)
    }

    pub fn gauge(name: impl Into<String>, help: &'static str) -> Self {
        Self::new(name.into(), Kind::Gauge, help)
    }

    pub fn histogram(name: impl Into<String>, help: &'static str) -> Self {
        Self::new(name.into(), Kind::Histogram, help)
    }

    pub fn untyped(name: impl Into<String>, help: &'static str) -> Self {
        Self::new(name.into(), Kind::Untyped, help)
    }

    fn new(name: String, kind: Kind, help: &'static str) -> Self {
        Self { name, kind, help, series: Vec::new() }
    }

    /// Adds a series without labels.
    #[must_use]
    pub fn value(self, value: f64) -> Self {
        self.series([(Labels::new(), value)])
    }

    #[must_use]
    pub fn series(mut self, series: impl IntoIterator<Item = (Labels, f64)>) -> Self {
        self.series.extend(series.into_iter().map(|(labels, value)| (labels, Value::Number(value))));
        self
    }

    /// Adds the series of a histogram.
    #[must_use]
    pub fn distributions(mut self, series: impl IntoIterator<Item = (Labels, Histogram)>) -> Self {
        self.series.extend(series.into_iter().map(|(labels, histogram)| (labels, Value::Histogram(histogram))));
        self
    }

    /// Removes the series about a namespace: those with it as their label `namespace`, or with a name that ends in `@` and it.
    pub fn hide_namespaces(&mut self, is_hidden: impl Fn(&str) -> bool) {
        let names_one = |(name, value): &(&str, String)| match value.rsplit_once('@') {
            Some((_, namespace)) => is_hidden(namespace),
            None => *name == "namespace" && is_hidden(value),
        };
        self.series.retain(|(labels, _)| !labels.iter().any(names_one));
    }

    /// Adds a label to every series, if the metric's name begins with `prefix`.
    pub fn add_label(&mut self, prefix: &str, name: &'static str, value: &str) {
        let series = self.series.iter_mut().filter(|_| self.name.starts_with(prefix));
        series.for_each(|(labels, _)| labels.push((name, value.to_owned())));
    }

    /// All values. A histogram becomes `_bucket`, `_sum` and `_count`, as in the text format.
    pub fn samples(self) -> impl Iterator<Item = Sample> {
        let name = self.name;
        self.series.into_iter().flat_map(move |(labels, value)| match value {
            Value::Number(value) => vec![Sample { name: name.clone(), labels, value }],
            Value::Histogram(histogram) => histogram.samples(&name, &labels),
        })
    }

    fn prometheus_name(&self) -> String {
        self.name.replace('.', "_")
    }
}

impl Histogram {
    fn count(&self) -> u64 {
        self.buckets.iter().map(|(_, count)| count).sum()
    }

    fn samples(&self, name: &str, labels: &Labels) -> Vec<Sample> {
        let sample = |suffix: &str, labels: Labels, value| Sample { name: format!("{name}_{suffix}"), labels, value };
        let mut samples = Vec::new();
        let mut cumulative = 0;
        for (bound, count) in &self.buckets {
            cumulative += count;
            let bound = if bound.is_finite() { bound.to_string() } else { "+Inf".to_owned() };
            samples.push(sample("bucket", [labels.clone(), vec![("le", bound)]].concat(), cumulative as f64));
        }
        samples.push(sample("sum", labels.clone(), self.sum));
        samples.push(sample("count", labels.clone(), self.count() as f64));
        samples
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_histogram_flattens_to_cumulative_buckets_with_sum_and_count() {
        let histogram = Histogram { sum: 2.5, buckets: vec![(1.0, 2), (f64::INFINITY, 1)] };
        let family = Family::histogram("latency", "Seconds.").distributions([(Labels::new(), histogram)]);
        let sample = |name: &str, bound: Option<&str>, value| Sample {
            name: name.to_owned(),
            labels: bound.map(|bound| ("le", bound.to_owned())).into_iter().collect(),
            value,
        };
        let expected = [
            sample("latency_bucket", Some("1"), 2.0),
            sample("latency_bucket", Some("+Inf"), 3.0),
            sample("latency_sum", None, 2.5),
            sample("latency_count", None, 3.0),
        ];
        assert_eq!(family.samples().collect::<Vec<_>>(), expected);
    }
}
