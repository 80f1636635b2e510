//! Converts constraints, affinities, spreads and device requests.

use crate::job::*;
use crate::reader::{Reader, suggestion};
use model::{Constraint as ModelConstraint, DisruptionBudget, Operator};
use ordered::CollectMap;

/// Compiling a regular expression may take milliseconds.
const PATTERNS_MAX: usize = 100;

impl Reader {
    /// Validates the value of a constraint or affinity. A regular expression is compiled only the first time.
    fn operand(&mut self, path: &str, operator: Operator, value: &str) {
        if operator == Operator::Regexp {
            if self.patterns.len() > PATTERNS_MAX || !self.patterns.insert(value.to_owned()) {
                return;
            }
            if self.patterns.len() > PATTERNS_MAX {
                let reason = format!("the job exceeds the limit of {PATTERNS_MAX} different regular expressions");
                return self.invalid(path, format!("{reason}; combine them, or use set_contains_any"));
            }
        }
        self.rule(path, job_validation::constraint(operator, value));
    }

    pub(crate) fn constraints(&mut self, constraints: Option<Vec<Constraint>>, path: &str) -> Vec<ModelConstraint> {
        let convert = |(at, constraint)| self.constraint(constraint, &format!("{path}[{at}]"));
        constraints.unwrap_or_default().into_iter().enumerate().filter_map(convert).collect()
    }

    fn constraint(&mut self, constraint: Constraint, path: &str) -> Option<ModelConstraint> {
        let operator = self.operator(constraint.operand.as_deref().unwrap_or_default(), path)?;
        let attribute = constraint.l_target.unwrap_or_default();
        let value = constraint.r_target.unwrap_or_default();
        if operator == Operator::DistinctHosts && !value.is_empty() {
            match usertext::scalar::go_bool(&value) {
                Ok(true) => {}
                Ok(false) => return None,
                Err(_) => self.invalid(&format!("{path}.RTarget"), "must be true or false"),
            }
        }
        if attribute.is_empty() && operator != Operator::DistinctHosts {
            self.missing(format!("{path}.LTarget"));
        }
        self.operand(&format!("{path}.RTarget"), operator, &value);
        Some(ModelConstraint { attribute, operator, value })
    }

    fn operator(&mut self, text: &str, path: &str) -> Option<Operator> {
        let operator = Operator::parse(text);
        if operator.is_none() {
            let known = Operator::ALL.map(|(_, spelling)| spelling);
            let similar = suggestion(text, known.into_iter());
            let reason = format!("unknown operator {text:?}: expected one of {}{similar}", known.join(", "));
            self.invalid(&format!("{path}.Operand"), reason);
        }
        operator
    }

    pub(super) fn affinities(&mut self, affinities: Option<Vec<Affinity>>, path: &str) -> Vec<model::Affinity> {
        let convert = |(at, affinity)| self.affinity(affinity, &format!("{path}[{at}]"));
        affinities.unwrap_or_default().into_iter().enumerate().filter_map(convert).collect()
    }

    fn affinity(&mut self, affinity: Affinity, path: &str) -> Option<model::Affinity> {
        let operator = self.operator(affinity.operand.as_deref().unwrap_or_default(), path)?;
        if matches!(operator, Operator::DistinctHosts | Operator::DistinctProperty) {
            self.invalid(&format!("{path}.Operand"), format!("`{}` is valid only in constraints", operator.as_str()));
            return None;
        }
        let weight =
            job_validation::affinity_weight(affinity.weight.unwrap_or(i64::from(job_validation::DEFAULT_WEIGHT)));
        let attribute = affinity.l_target.unwrap_or_default();
        let value = affinity.r_target.unwrap_or_default();
        if attribute.is_empty() {
            self.missing(format!("{path}.LTarget"));
        }
        self.operand(&format!("{path}.RTarget"), operator, &value);
        self.rule(&format!("{path}.Weight"), weight.clone().map(drop));
        Some(model::Affinity { attribute, operator, value, weight: weight.ok()? })
    }

    pub(super) fn spreads(&mut self, spreads: Option<Vec<Spread>>, path: &str) -> Vec<model::Spread> {
        let convert = |(at, spread)| self.spread(spread, &format!("{path}[{at}]"));
        spreads.unwrap_or_default().into_iter().enumerate().map(convert).collect()
    }

    fn spread(&mut self, spread: Spread, path: &str) -> model::Spread {
        let targets = spread.spread_target.unwrap_or_default();
        let values = targets.iter().map(|target| target.value.as_deref().unwrap_or_default());
        self.unique(values, |at| format!("{path}.SpreadTarget[{at}]"));
        let mut percent = |(at, target): (usize, SpreadTarget)| {
            let percent = self.number(target.percent, 0, 0, 100, &format!("{path}.SpreadTarget[{at}].Percent"));
            (target.value.unwrap_or_default(), percent)
        };
        let targets = targets.into_iter().enumerate().map(&mut percent).collect_map();
        let weight = spread.weight.filter(|weight| *weight != 0);
        let converted = model::Spread {
            attribute: spread.attribute.unwrap_or_default(),
            weight: self.number(weight, job_validation::DEFAULT_WEIGHT, 1, 100, &format!("{path}.Weight")),
            targets,
        };
        self.rule(path, job_validation::spread(&converted));
        converted
    }

    pub(super) fn devices(&mut self, devices: Option<Vec<RequestedDevice>>, path: &str) -> Vec<model::DeviceRequest> {
        let convert = |(at, device)| self.device(device, &format!("{path}[{at}]"));
        devices.unwrap_or_default().into_iter().enumerate().map(convert).collect()
    }

    fn device(&mut self, device: RequestedDevice, path: &str) -> model::DeviceRequest {
        model::DeviceRequest {
            name: self.text(device.name, &format!("{path}.Name")),
            count: self.number(device.count, 1, 1, i64::from(u16::MAX), &format!("{path}.Count")),
            constraints: self.constraints(device.constraints, &format!("{path}.Constraints")),
            affinities: self.affinities(device.affinities, &format!("{path}.Affinities")),
        }
    }

    pub(super) fn dependencies(&mut self, dependencies: Option<Vec<Dependency>>) -> Vec<model::Dependency> {
        let convert = |(at, dependency): (usize, Dependency)| model::Dependency {
            job: self.text(dependency.job, &format!("Job.DependsOn[{at}].Job")),
            group: dependency.group.filter(|group| !group.is_empty()),
        };
        dependencies.unwrap_or_default().into_iter().enumerate().map(convert).collect()
    }

    pub(super) fn disruption(&mut self, disruption: Option<Disruption>) -> Option<DisruptionBudget> {
        let max = i64::from(job_validation::ALLOCS_PER_JOB_MAX);
        let max_unavailable = disruption?.max_unavailable;
        let max_unavailable = self.number(max_unavailable, 1, 0, max, "Job.Disruption.MaxUnavailable");
        Some(DisruptionBudget { max_unavailable })
    }
}
