//! Constraints, affinities, spreads, devices and dependencies.

use super::Reader;
use crate::section::{BlockSchema, Section, nearest};
use hcl_edit::expr::Expression;
use hcl_edit::structure::Block;
use model::{Affinity, Constraint, Dependency, DeviceRequest, DisruptionBudget, Operator, Spread};
use std::collections::BTreeMap;

pub(crate) const CONSTRAINT: BlockSchema = BlockSchema {
    name: "constraint",
    keys: &[
        "attribute",
        "operator",
        "value",
        "distinct_property",
        "distinct_hosts",
        "regexp",
        "version",
        "semver",
        "set_contains",
        "set_contains_any",
    ],
    blocks: &[],
    unsupported: &[],
    default_only: &[],
};

pub(crate) const AFFINITY: BlockSchema = BlockSchema {
    name: "affinity",
    keys: &[
        "attribute",
        "operator",
        "value",
        "weight",
        "regexp",
        "version",
        "semver",
        "set_contains",
        "set_contains_any",
        "set_contains_all",
    ],
    blocks: &[],
    unsupported: &[],
    default_only: &[],
};
pub(crate) const SPREAD: BlockSchema = BlockSchema {
    name: "spread",
    keys: &["attribute", "weight"],
    blocks: &["target"],
    unsupported: &[],
    default_only: &[],
};
pub(crate) const TARGET: BlockSchema =
    BlockSchema { name: "target", keys: &["percent"], blocks: &[], unsupported: &["value"], default_only: &[] };
pub(crate) const DEVICE: BlockSchema = BlockSchema {
    name: "device",
    keys: &["count"],
    blocks: &["constraint", "affinity"],
    unsupported: &[],
    default_only: &[],
};
pub(crate) const DEPENDS_ON: BlockSchema =
    BlockSchema { name: "depends_on", keys: &["job", "group"], blocks: &[], unsupported: &[], default_only: &[] };
pub(crate) const DISRUPTION: BlockSchema =
    BlockSchema { name: "disruption", keys: &["max_unavailable"], blocks: &[], unsupported: &[], default_only: &[] };

impl Reader<'_, '_, '_> {
    pub(super) fn constraints(&mut self, section: &Section<'_>) -> Vec<Constraint> {
        section.all("constraint").filter_map(|block| self.constraint(block)).collect()
    }

    fn constraint(&mut self, block: &Block) -> Option<Constraint> {
        let section = self.section(&block.body, &CONSTRAINT);
        let attribute = self.text(section.get("attribute"));
        if let Some(property) = section.get("distinct_property") {
            return self.distinct_property(&section, property);
        }
        let shorthand = CONSTRAINT.keys[4..].iter().find_map(|key| section.attribute_named(key));
        let (operator, value) = match shorthand {
            Some(shorthand) => (Operator::parse(shorthand.key.as_str())?, self.text(Some(&shorthand.value))?),
            None => (self.operator(&section)?, self.text(section.get("value")).unwrap_or_default()),
        };
        if operator == Operator::DistinctHosts {
            return self.distinct_hosts(block, &value);
        }
        let at = shorthand.map(|shorthand| &shorthand.value).or_else(|| section.get("value"));
        if let Some(at) = at {
            self.check_operand(at, operator, &value);
        }
        if attribute.as_deref().unwrap_or_default().is_empty() {
            let message = "a constraint needs `attribute`, for example \"${attr.kernel.name}\"";
            self.source.problem(&block.ident, message);
        }
        let needs_value = !matches!(operator, Operator::IsSet | Operator::IsNotSet | Operator::DistinctProperty);
        if needs_value && shorthand.is_none() && section.get("value").is_none() {
            self.source
                .problem(&block.ident, format!("a constraint with operator `{}` needs `value`", operator.as_str()));
        }
        Some(Constraint { attribute: attribute.unwrap_or_default(), operator, value })
    }

    /// At most `value` allocations (one if it is missing) for each value of the property.
    fn distinct_property(&mut self, section: &Section<'_>, property: &Expression) -> Option<Constraint> {
        let attribute = self.text(Some(property))?;
        let value = self.text(section.get("value")).unwrap_or_default();
        if let (Some(at), Err(reason)) =
            (section.get("value"), job_validation::constraint(Operator::DistinctProperty, &value))
        {
            self.source.problem(at, reason);
        }
        Some(Constraint { attribute, operator: Operator::DistinctProperty, value })
    }

    /// Reads `distinct_hosts`; `false` adds no constraint.
    fn distinct_hosts(&mut self, block: &Block, value: &str) -> Option<Constraint> {
        match usertext::scalar::go_bool(value) {
            Ok(false) => return None,
            Ok(true) => {}
            Err(_) if value.is_empty() => {}
            Err(_) => self.source.problem(&block.ident, "`distinct_hosts` must be true or false"),
        }
        let attribute = String::new();
        let value = "true".to_owned();
        Some(Constraint { attribute, operator: Operator::DistinctHosts, value })
    }

    fn operator(&mut self, section: &Section<'_>) -> Option<Operator> {
        let Some(expression) = section.get("operator") else { return Some(Operator::Equal) };
        let text = self.text(Some(expression))?;
        let operator = Operator::parse(&text);
        if operator.is_none() {
            let known = || Operator::ALL.iter().map(|(_, spelling)| *spelling);
            let hint = match nearest(&text, known()) {
                Some(similar) => format!("did you mean `{similar}`?"),
                None => format!("use one of {}", known().collect::<Vec<_>>().join(", ")),
            };
            self.source.problem_with_hint(expression, format!("invalid operator `{text}`"), hint);
        }
        operator
    }

    pub(super) fn affinities(&mut self, section: &Section<'_>) -> Vec<Affinity> {
        section.all("affinity").filter_map(|block| self.affinity(block)).collect()
    }

    fn affinity(&mut self, block: &Block) -> Option<Affinity> {
        let section = self.section(&block.body, &AFFINITY);
        let attribute = self.text(section.get("attribute")).unwrap_or_default();
        let shorthand = AFFINITY.keys[4..].iter().find_map(|key| section.attribute_named(key));
        let (operator, at) = match shorthand {
            Some(shorthand) => (Operator::parse(shorthand.key.as_str())?, Some(&shorthand.value)),
            None => (self.operator(&section)?, section.get("value")),
        };
        let value = self.text(at).unwrap_or_default();
        if matches!(operator, Operator::DistinctHosts | Operator::DistinctProperty) {
            let message = format!("`{}` is valid only in constraints, not in affinities", operator.as_str());
            self.source.problem(&block.ident, message);
        }
        if attribute.is_empty() {
            let message = "an affinity needs `attribute`, for example \"${node.datacenter}\"";
            self.source.problem(&block.ident, message);
        }
        if let Some(at) = at {
            self.check_operand(at, operator, &value);
        }
        Some(Affinity { attribute, operator, value, weight: self.affinity_weight(section.get("weight")) })
    }

    /// Validates the value of a constraint or an affinity. Regular expressions are compiled within the file's budget.
    fn check_operand(&mut self, at: &Expression, operator: Operator, value: &str) {
        let is_pattern = operator == Operator::Regexp && !value.contains("${");
        if is_pattern && self.scope.patterns.is_valid(value, &mut self.scope.budget) {
            return;
        }
        if self.scope.try_charge(value.len(), at, self.source)
            && !self.source.is_full()
            && let Err(reason) = job_validation::constraint(operator, value)
        {
            self.source.problem(at, reason);
        }
    }

    fn affinity_weight(&mut self, at: Option<&Expression>) -> i8 {
        const DEFAULT: i8 = job_validation::DEFAULT_WEIGHT as i8;
        let Some(weight) = at.and_then(|at| self.integer(at)) else { return DEFAULT };
        let weight = job_validation::affinity_weight(weight);
        if let (Some(at), Err(reason)) = (at, &weight) {
            self.source.problem(at, reason);
        }
        weight.unwrap_or(DEFAULT)
    }

    pub(super) fn spreads(&mut self, section: &Section<'_>) -> Vec<Spread> {
        section.all("spread").map(|block| self.spread(block)).collect()
    }

    fn spread(&mut self, block: &Block) -> Spread {
        let section = self.section(&block.body, &SPREAD);
        self.check_unique_labels(section.all("target"), "target");
        let mut targets = BTreeMap::new();
        for target in section.all("target") {
            let label = self.label(target);
            let inner = self.section(&target.body, &TARGET);
            targets.insert(label, self.number(inner.get("percent"), 0, 100, 0));
        }
        let spread = Spread {
            attribute: self.text(section.get("attribute")).unwrap_or_default(),
            weight: self.number(section.get("weight"), 1, 100, job_validation::DEFAULT_WEIGHT),
            targets,
        };
        self.check_rule(&block.ident, "spread:", job_validation::spread(&spread));
        spread
    }

    pub(super) fn devices(&mut self, section: &Section<'_>) -> Vec<DeviceRequest> {
        section.all("device").map(|block| self.device(block)).collect()
    }

    fn device(&mut self, block: &Block) -> DeviceRequest {
        let section = self.section(&block.body, &DEVICE);
        DeviceRequest {
            name: self.label(block),
            count: self.number(section.get("count"), 1, u64::from(u16::MAX), 1),
            constraints: self.constraints(&section),
            affinities: self.affinities(&section),
        }
    }

    pub(super) fn dependencies(&mut self, section: &Section<'_>) -> Vec<Dependency> {
        section.all("depends_on").map(|block| self.dependency(block)).collect()
    }

    fn dependency(&mut self, block: &Block) -> Dependency {
        let section = self.section(&block.body, &DEPENDS_ON);
        let job = self.text(section.get("job")).unwrap_or_default();
        if job.is_empty() {
            self.source.problem(&block.ident, "`depends_on` needs `job`, the id of the job to wait for");
        }
        Dependency { job, group: self.text(section.get("group")) }
    }

    pub(super) fn disruption(&mut self, section: &Section<'_>) -> Option<DisruptionBudget> {
        let block = section.one("disruption", self.source)?;
        let section = self.section(&block.body, &DISRUPTION);
        let max = u64::from(job_validation::ALLOCS_PER_JOB_MAX);
        Some(DisruptionBudget { max_unavailable: self.number(section.get("max_unavailable"), 0, max, 1) })
    }
}
