//! Constraints and preferences for where allocations run.

use std::collections::BTreeMap;

/// `attribute` and `value` may hold `${attr.…}`, `${node.…}`, `${meta.…}`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Constraint {
    pub attribute: String,
    pub operator: Operator,
    pub value: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Operator {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
    Regexp,
    Version,
    Semver,
    SetContains,
    SetContainsAny,
    IsSet,
    IsNotSet,
    DistinctHosts,
    /// At most `value` (1 by default) allocations per value of `attribute`.
    DistinctProperty,
}

impl Operator {
    /// Every operator, with its spelling in JSON and status output.
    pub const ALL: [(Operator, &'static str); 15] = [
        (Operator::Equal, "="),
        (Operator::NotEqual, "!="),
        (Operator::Less, "<"),
        (Operator::LessOrEqual, "<="),
        (Operator::Greater, ">"),
        (Operator::GreaterOrEqual, ">="),
        (Operator::Regexp, "regexp"),
        (Operator::Version, "version"),
        (Operator::Semver, "semver"),
        (Operator::SetContains, "set_contains"),
        (Operator::SetContainsAny, "set_contains_any"),
        (Operator::IsSet, "is_set"),
        (Operator::IsNotSet, "is_not_set"),
        (Operator::DistinctHosts, "distinct_hosts"),
        (Operator::DistinctProperty, "distinct_property"),
    ];

    pub fn as_str(self) -> &'static str {
        Self::ALL.iter().find(|(op, _)| *op == self).map_or("", |(_, text)| text)
    }

    /// Parses every spelling that job files may use: `==` and `is` for `=`, `not` for `!=`, `set_contains_all`
    /// for `set_contains`.
    pub fn parse(text: &str) -> Option<Self> {
        let text = match text {
            "" | "==" | "is" => "=",
            "not" => "!=",
            "set_contains_all" => "set_contains",
            other => other,
        };
        Self::ALL.iter().find(|(_, spelling)| *spelling == text).map(|(op, _)| *op)
    }
}

/// A preference: matching nodes get a higher score, or a lower one if the weight is negative.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Affinity {
    pub attribute: String,
    pub operator: Operator,
    pub value: String,
    /// -100 to 100, not 0.
    pub weight: i8,
}

/// A preference to spread allocations over the values of an attribute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Spread {
    pub attribute: String,
    /// 1 to 100.
    pub weight: u8,
    /// Target percentage of allocations by value, together at most 100. Empty: spread evenly.
    pub targets: BTreeMap<String, u8>,
}

/// A request for devices: `nvidia/gpu/1080ti`, `nvidia/gpu` or `gpu`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeviceRequest {
    pub name: String,
    /// At least 1.
    pub count: u32,
    pub constraints: Vec<Constraint>,
    pub affinities: Vec<Affinity>,
}

/// Another job, or one of its groups, that must be healthy first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dependency {
    pub job: String,
    /// `None`: every group.
    pub group: Option<String>,
}

/// How many allocations of a job may be taken away at once by drains, preemption and rebalancing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DisruptionBudget {
    pub max_unavailable: u32,
}
