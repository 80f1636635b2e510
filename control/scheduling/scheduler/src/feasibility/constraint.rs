//! Evaluates constraints for a node, with the comparison rules of Nomad's job specification.
//!
//! Besides attributes of a node, a constraint can refer to what runs there: `${node.jobs.db}` is
//! the number of allocations of the job `db` that are to run on the node, and is unset if there are
//! none. So `is_not_set` keeps two jobs apart, `is_set` places them together, and an affinity
//! expresses either as a preference.

use crate::feasibility::constraints;
use model::job::version::{self, Rules};
use model::{Constraint, Job, JobId, Node, Operator, validation};
use regex::Regex;
use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::BTreeSet;

/// Returns how many allocations of a job are to run on a node: the value of `${node.jobs.<job>}`.
pub(crate) type JobCounts<'n> = &'n dyn Fn(&str) -> u32;

pub(crate) const NO_JOBS: JobCounts<'static> = &|_| 0;

/// Whether the node meets the constraint, assuming that no jobs run there. `distinct_hosts` and
/// `distinct_property` do not concern a single node and always hold here.
pub fn satisfies(node: &Node, constraint: &Constraint) -> bool {
    Checker::of(constraint).holds(node, NO_JOBS)
}

/// A comparison whose regular expression is compiled once for all nodes.
pub(crate) struct Checker<'a> {
    attribute: &'a str,
    operator: Operator,
    value: &'a str,
    regex: Option<Regex>,
}

impl<'a> Checker<'a> {
    pub(crate) fn of(constraint: &'a Constraint) -> Self {
        Self::new(&constraint.attribute, constraint.operator, &constraint.value)
    }

    pub(crate) fn new(attribute: &'a str, operator: Operator, value: &'a str) -> Self {
        let literal = operator == Operator::Regexp && reference(value).is_none();
        Self { attribute, operator, value, regex: if literal { validation::regex(value).ok() } else { None } }
    }

    /// Whether the result may differ between nodes of one class.
    pub(crate) fn is_node_specific(&self) -> bool {
        is_unique(self.attribute) || is_unique(self.value) || self.refers_to_jobs()
    }

    /// Whether the constraint refers to jobs that run on the node.
    pub(crate) fn refers_to_jobs(&self) -> bool {
        [self.attribute, self.value].into_iter().any(|text| referenced_job(text).is_some())
    }

    /// Whether the constraint refers to a task driver. A driver reports no attributes while its
    /// engine does not answer.
    pub(crate) fn refers_to_driver(&self) -> bool {
        let names_driver = |text| reference(text).is_some_and(|name| name.starts_with("attr.driver."));
        names_driver(self.attribute) || names_driver(self.value)
    }

    pub(crate) fn holds(&self, node: &Node, jobs: JobCounts<'_>) -> bool {
        self.holds_in(|name| lookup(node, jobs, name))
    }

    /// Evaluates the comparison. `lookup` resolves the names in `${…}`.
    pub(crate) fn holds_in<'v>(&'v self, lookup: impl Fn(&str) -> Option<Cow<'v, str>>) -> bool {
        let read = |text: &'v str| match reference(text) {
            Some(name) => lookup(name),
            None => Some(Cow::Borrowed(text)),
        };
        let left = read(self.attribute);
        let right = read(self.value);
        match self.operator {
            Operator::DistinctHosts | Operator::DistinctProperty => true,
            Operator::NotEqual => left != right,
            Operator::IsSet => left.is_some(),
            Operator::IsNotSet => left.is_none(),
            _ => left.zip(right).is_some_and(|(left, right)| self.compares(&left, &right)),
        }
    }

    fn compares(&self, left: &str, right: &str) -> bool {
        match self.operator {
            Operator::Equal => left == right || quantity(left).zip(quantity(right)).is_some_and(|(a, b)| a == b),
            Operator::Less => order(left, right).is_lt(),
            Operator::LessOrEqual => order(left, right).is_le(),
            Operator::Greater => order(left, right).is_gt(),
            Operator::GreaterOrEqual => order(left, right).is_ge(),
            Operator::Regexp => self.regex_matches(left, right),
            Operator::Version => version::matches(left, right, Rules::Lenient),
            Operator::Semver => version::matches(left, right, Rules::Semver),
            Operator::SetContains => members(left).is_superset(&members(right)),
            Operator::SetContainsAny => !members(left).is_disjoint(&members(right)),
            Operator::NotEqual
            | Operator::IsSet
            | Operator::IsNotSet
            | Operator::DistinctHosts
            | Operator::DistinctProperty => false,
        }
    }

    fn regex_matches(&self, text: &str, pattern: &str) -> bool {
        match &self.regex {
            Some(regex) => regex.is_match(text),
            None => validation::regex(pattern).is_ok_and(|regex| regex.is_match(text)),
        }
    }

    /// The constraint as it is named in placement failures.
    pub(crate) fn text(&self) -> String {
        let Self { attribute, operator, value, .. } = self;
        match operator {
            Operator::IsSet | Operator::IsNotSet => format!("{attribute} {}", operator.as_str()),
            Operator::DistinctHosts => operator.as_str().to_owned(),
            _ => format!("{attribute} {} {value}", operator.as_str()),
        }
    }
}

/// Whether the text refers to an attribute that is unique to one node.
fn is_unique(text: &str) -> bool {
    reference(text).is_some_and(|name| name.contains("unique."))
}

/// The job to which a `${node.jobs.<job>}` reference refers.
fn referenced_job(text: &str) -> Option<&str> {
    reference(text)?.strip_prefix(JOBS)
}

/// The other jobs that the constraints refer to. When one of them is placed somewhere, this job may
/// find a place, too.
pub fn referenced_jobs(job: &Job) -> BTreeSet<JobId> {
    let constraints = job.groups.iter().flat_map(|group| constraints(job, group));
    let texts = constraints.flat_map(|constraint| [constraint.attribute.as_str(), constraint.value.as_str()]);
    texts.filter_map(referenced_job).map(|name| job.id.sibling(name)).collect()
}

/// Compares two values: as integers if both are, else as numbers, else as quantities of the same
/// unit, else as text.
fn order(left: &str, right: &str) -> Ordering {
    if let Some((left, right)) = left.parse::<i64>().ok().zip(right.parse::<i64>().ok()) {
        return left.cmp(&right);
    }
    let floats = left.parse::<f64>().ok().zip(right.parse::<f64>().ok());
    let numbers = floats.or_else(|| amounts_of_same_unit(left, right));
    numbers.and_then(|(left, right)| left.partial_cmp(&right)).unwrap_or_else(|| left.cmp(right))
}

fn amounts_of_same_unit(left: &str, right: &str) -> Option<(f64, f64)> {
    let (left_amount, left_unit) = quantity(left)?;
    let (right_amount, right_unit) = quantity(right)?;
    (left_unit == right_unit).then_some((left_amount, right_amount))
}

/// Parses a quantity as devices report it, such as `11 GiB` or `1480 MHz`, into bytes, hertz or watts.
fn quantity(text: &str) -> Option<(f64, &str)> {
    const UNITS: [&str; 3] = ["B", "Hz", "W"];
    const PREFIXES: [(&str, f64); 10] = [
        ("Ki", 1024.0),
        ("Mi", 1_048_576.0),
        ("Gi", 1_073_741_824.0),
        ("Ti", 1_099_511_627_776.0),
        ("k", 1e3),
        ("K", 1e3),
        ("M", 1e6),
        ("G", 1e9),
        ("T", 1e12),
        ("m", 1e-3),
    ];

    let (number, named) = text.split_at(text.find(|c: char| c.is_ascii_alphabetic())?);
    let named = named.strip_suffix("/s").unwrap_or(named);
    let unit = UNITS.into_iter().find(|unit| named.ends_with(unit))?;
    let prefix = &named[..named.len() - unit.len()];
    let factor = match prefix {
        "" => 1.0,
        _ => PREFIXES.iter().find(|(known, _)| *known == prefix)?.1,
    };
    Some((number.trim().parse::<f64>().ok()? * factor, unit))
}

fn members(text: &str) -> BTreeSet<&str> {
    text.split(',').map(str::trim).collect()
}

/// Resolves a reference `${…}`; `None` if the node lacks the attribute. Any other text is returned as it is.
pub(crate) fn resolve<'n>(node: &'n Node, jobs: JobCounts<'_>, text: &'n str) -> Option<Cow<'n, str>> {
    match reference(text) {
        Some(name) => lookup(node, jobs, name),
        None => Some(Cow::Borrowed(text)),
    }
}

const JOBS: &str = "node.jobs.";

pub(crate) fn reference(text: &str) -> Option<&str> {
    text.strip_prefix("${")?.strip_suffix('}').map(str::trim)
}

fn lookup<'n>(node: &'n Node, jobs: JobCounts<'_>, name: &str) -> Option<Cow<'n, str>> {
    if let Some(key) = name.strip_prefix("attr.") {
        return node.attributes.get(key).map(|value| Cow::Borrowed(value.as_str()));
    }
    if let Some(key) = name.strip_prefix("meta.").or_else(|| name.strip_prefix("node.meta.")) {
        return node.meta.get(key).map(|value| Cow::Borrowed(value.as_str()));
    }
    if let Some(job) = name.strip_prefix(JOBS) {
        let count = jobs(job);
        return (count > 0).then(|| Cow::Owned(count.to_string()));
    }
    match name {
        "node.unique.id" => Some(Cow::Owned(node.id.to_string())),
        "node.unique.name" => Some(Cow::Borrowed(&node.name)),
        "node.datacenter" => Some(Cow::Borrowed(&node.datacenter)),
        "node.pool" => Some(Cow::Borrowed(&node.pool)),
        "node.class" => Some(Cow::Borrowed(&node.class)),
        _ => None,
    }
}
