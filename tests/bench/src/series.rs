//! The samples of one contender, and their statistics.

use std::time::Duration;

#[derive(Clone, Copy, Debug)]
pub struct Sample {
    pub value: f64,
    /// CPU time of the server under test per request, in microseconds.
    pub cpu_us: Option<f64>,
}

impl Sample {
    pub fn new(value: f64) -> Self {
        Self { value, cpu_us: None }
    }

    /// Adds the CPU time that the server under test used for these requests.
    pub fn with_cpu(self, time: Duration, requests: u64) -> Self {
        Self { cpu_us: Some(time.as_secs_f64() * 1e6 / requests as f64), ..self }
    }
}

/// What one contender measured in one row.
#[derive(Clone, Debug)]
pub struct Series {
    pub(crate) name: String,
    pub(crate) samples: Vec<Sample>,
    pub(crate) statistic: &'static str,
    value: f64,
}

impl Series {
    pub fn new(name: impl Into<String>, samples: &[Sample]) -> Self {
        let value = median(samples.iter().map(|sample| sample.value));
        Self { name: name.into(), samples: samples.to_vec(), statistic: "median", value }
    }

    pub fn values(name: impl Into<String>, values: impl IntoIterator<Item = f64>) -> Self {
        Self::new(name, &values.into_iter().map(Sample::new).collect::<Vec<_>>())
    }

    pub fn one(name: impl Into<String>, value: f64) -> Self {
        Self::values(name, [value])
    }

    /// Makes another statistic of the samples count instead of their median.
    pub fn with_statistic(self, statistic: &'static str, value: f64) -> Self {
        Self { statistic, value, ..self }
    }

    /// The figure that counts.
    pub fn value(&self) -> f64 {
        self.value
    }

    /// The median CPU time per request, if every sample has one.
    pub fn cpu_us(&self) -> Option<f64> {
        let times: Vec<f64> = self.samples.iter().map(|sample| sample.cpu_us).collect::<Option<_>>()?;
        (!times.is_empty()).then(|| median(times))
    }
}

pub fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    quantile(values, 0.5)
}

/// Interpolates between the two nearest values. Without values the result is NaN, which misses every target.
pub fn quantile(values: impl IntoIterator<Item = f64>, share: f64) -> f64 {
    let mut values: Vec<f64> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    let position = values.len().saturating_sub(1) as f64 * share;
    match (values.get(position.floor() as usize), values.get(position.ceil() as usize)) {
        (Some(low), Some(high)) if low == high => *low,
        (Some(low), Some(high)) => low + (high - low) * position.fract(),
        _ => f64::NAN,
    }
}
