//! One result with its baselines and its target, and how it is judged.

use crate::{Series, quantile};

/// Two rates tie if they differ by this share or less.
///
/// A saturated load generator gives every fast server the same rate, so a tie is decided by CPU time per request:
/// the most frugal baseline's time divided by ours must reach the row's target. This can also fail a rate that is
/// slightly ahead. A lead that exceeds this share but falls short of the target counts as a tie as well, so that a
/// higher rate never turns a met target into a missed one.
pub const TIE: f64 = 0.05;

#[derive(Clone, Debug)]
pub struct Row {
    pub(crate) name: String,
    pub(crate) unit: String,
    pub(crate) better: Better,
    pub(crate) subject: Series,
    pub(crate) baselines: Vec<Series>,
    pub(crate) references: Vec<Series>,
    pub(crate) target: Option<Target>,
    pub(crate) needs_less_cpu: bool,
    pub(crate) note: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Better {
    Higher,
    Lower,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Target {
    Value(f64),
    Ratio(f64),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct TargetVerdict {
    pub is_met: bool,
    /// CPU time decided.
    pub is_tie: bool,
}

impl Row {
    /// A figure of which more is better. Its target is a minimum.
    pub fn rate(name: impl Into<String>, unit: impl Into<String>, subject: Series) -> Self {
        Self {
            name: name.into(),
            unit: unit.into(),
            better: Better::Higher,
            subject,
            baselines: Vec::new(),
            references: Vec::new(),
            target: None,
            needs_less_cpu: false,
            note: None,
        }
    }

    /// A figure of which less is better, such as time or memory. Its target is a maximum.
    pub fn cost(name: impl Into<String>, unit: impl Into<String>, subject: Series) -> Self {
        Self { better: Better::Lower, ..Self::rate(name, unit, subject) }
    }

    /// Adds a baseline from the same run. The row's ratio is to the best one.
    pub fn baseline(mut self, baseline: Series) -> Self {
        self.baselines.push(baseline);
        self
    }

    /// Adds a series that is shown for comparison but does not affect the verdict.
    pub fn reference(mut self, reference: Series) -> Self {
        self.references.push(reference);
        self
    }

    /// Sets a target in the row's unit.
    pub fn target(self, value: f64) -> Self {
        Self { target: Some(Target::Value(value)), ..self }
    }

    /// Sets a target for our figure divided by the best baseline's. See [`TIE`].
    pub fn target_ratio(self, ratio: f64) -> Self {
        Self { target: Some(Target::Ratio(ratio)), ..self }
    }

    /// The target also requires less CPU time per request than every baseline.
    pub fn less_cpu(self) -> Self {
        Self { needs_less_cpu: true, ..self }
    }

    pub fn note(self, note: impl Into<String>) -> Self {
        Self { note: Some(note.into()), ..self }
    }

    pub(crate) fn best_baseline(&self) -> Option<&Series> {
        let order = |a: &&Series, b: &&Series| a.value().total_cmp(&b.value());
        match self.better {
            Better::Higher => self.baselines.iter().max_by(order),
            Better::Lower => self.baselines.iter().min_by(order),
        }
    }

    pub(crate) fn ratio(&self) -> Option<f64> {
        Some(self.subject.value() / self.best_baseline()?.value())
    }

    /// The least and the greatest ratio within a round, if there were several.
    pub(crate) fn ratio_range(&self) -> Option<[f64; 2]> {
        let ours = &self.subject.samples;
        let theirs = &self.best_baseline()?.samples;
        let ratios = || ours.iter().zip(theirs).map(|(ours, theirs)| ours.value / theirs.value);
        let has_rounds = ours.len() > 1 && ours.len() == theirs.len() && ratios().all(f64::is_finite);
        has_rounds.then(|| [quantile(ratios(), 0.0), quantile(ratios(), 1.0)])
    }

    /// The most frugal baseline's CPU time per request divided by ours: above 1, we use less.
    pub(crate) fn cpu_ratio(&self) -> Option<f64> {
        let times: Vec<f64> = self.baselines.iter().map(Series::cpu_us).collect::<Option<_>>()?;
        Some(times.into_iter().min_by(f64::total_cmp)? / self.subject.cpu_us()?)
    }

    pub(crate) fn verdict(&self) -> Option<TargetVerdict> {
        let (figure, bound, is_tie) = match self.target? {
            Target::Value(bound) => (self.subject.value(), bound, false),
            Target::Ratio(bound) => {
                let ratio = self.ratio().unwrap_or(f64::NAN);
                let ties = self.better == Better::Higher && (1.0 - TIE..=bound.max(1.0 + TIE)).contains(&ratio);
                self.cpu_ratio().filter(|_| ties).map_or((ratio, bound, false), |cpu_ratio| (cpu_ratio, bound, true))
            }
        };
        let is_within = match self.better {
            Better::Higher => figure >= bound,
            Better::Lower => figure <= bound,
        };
        let is_frugal = !self.needs_less_cpu || self.cpu_ratio().is_some_and(|ratio| ratio > 1.0);
        Some(TargetVerdict { is_met: is_within && is_frugal, is_tie })
    }
}
