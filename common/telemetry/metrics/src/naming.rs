//! Reconciles Nomad's metric names, which dashboards depend on, with Prometheus's conventions, which `promtool check
//! metrics` enforces.

use crate::{Family, Kind};

/// Which names a scraper gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Names {
    /// Exactly Nomad's, for compatibility mode.
    Nomad,
    /// All metrics, in snake case. Older versions of `promtool` object to those with the word `summary`.
    Default,
    /// Without these. Metrics with other names have the same metrics.
    Strict,
}

/// An invalid value of the query parameter `names`.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid names `{0}`: expected strict, or none for all metrics")]
pub struct InvalidNames(String);

impl Names {
    pub fn from_query(names: Option<&str>, compatibility_mode: bool) -> Result<Self, InvalidNames> {
        match names {
            Some("strict") => Ok(Self::Strict),
            Some(other) => Err(InvalidNames(other.to_owned())),
            None if compatibility_mode => Ok(Self::Nomad),
            None => Ok(Self::Default),
        }
    }

    pub fn apply(self, mut families: Vec<Family>) -> Vec<Family> {
        if self != Self::Nomad {
            families.retain(|family| self != Self::Strict || !family.prometheus_name().contains("_summary_"));
            families.iter_mut().for_each(follow_conventions);
        }
        families
    }
}

/// A name that contradicts its type loses the type, which queries do not depend on.
fn follow_conventions(family: &mut Family) {
    let words = family.name.chars().flat_map(|c| c.is_ascii_uppercase().then_some('_').into_iter().chain([c]));
    family.name = words.map(|c| c.to_ascii_lowercase()).collect();
    if (family.kind == Kind::Counter) != family.prometheus_name().ends_with("_total") {
        family.kind = Kind::Untyped;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn types(names: Option<&str>, compatibility_mode: bool) -> String {
        let families = vec![
            Family::counter("a_total", ""),
            Family::counter("b.restart", ""),
            Family::gauge("c.total", ""),
            Family::untyped("d.job_summary.lost", ""),
            Family::gauge("e.appliedIndex", ""),
        ];
        let text = crate::encode(Names::from_query(names, compatibility_mode).unwrap().apply(families));
        text.lines().filter_map(|line| line.strip_prefix("# TYPE ")).collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn only_strict_names_leave_metrics_out() {
        let nomad =
            "a_total counter, b_restart counter, c_total gauge, d_job_summary_lost untyped, e_appliedIndex gauge";
        assert_eq!(types(None, true), nomad);
        let all =
            "a_total counter, b_restart untyped, c_total untyped, d_job_summary_lost untyped, e_applied_index gauge";
        assert_eq!(types(None, false), all);
        let strict = "a_total counter, b_restart untyped, c_total untyped, e_applied_index gauge";
        assert_eq!([types(Some("strict"), false), types(Some("strict"), true)], [strict; 2]);
        assert_eq!(Names::from_query(Some("lax"), false), Err(InvalidNames("lax".to_owned())));
    }
}
