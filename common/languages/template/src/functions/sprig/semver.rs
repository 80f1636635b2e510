//! Semantic versions and constraints on them, in the dialect of Masterminds/semver. The `semver` crate has Cargo's
//! dialect: there, a bare version is a range, and `||`, `!=` and a leading `v` are errors.

use crate::eval::context::{Context, EvalError};
use crate::eval::value::Value;
use crate::functions::args::string;
use crate::functions::{CallResult, Cost, Table};
use std::cmp::Ordering;

pub const TABLES: &[Table] = &[(Cost::Scan, &[("semver", 1, 1, semver), ("semverCompare", 2, 2, compare)])];

/// If one is a prefix of another, the longer one comes first.
const OPERATORS: [&str; 12] = ["!=", ">=", "=>", "<=", "=<", "~>", ">", "<", "=", "~", "^", ""];

#[derive(Clone, Copy)]
struct Version<'a> {
    numbers: [i64; 3],
    /// How many of the numbers were given. The others are 0, or wildcards in a constraint.
    given: usize,
    prerelease: &'a str,
    metadata: &'a str,
}

impl<'a> Version<'a> {
    fn parse(text: &'a str, wildcards: &[&str]) -> Option<Self> {
        let (rest, metadata) = split_suffix(text.strip_prefix('v').unwrap_or(text), '+')?;
        let (rest, prerelease) = split_suffix(rest, '-')?;
        let mut version = Self { numbers: [0; 3], given: 0, prerelease, metadata };
        for (index, part) in rest.split('.').enumerate() {
            let slot = version.numbers.get_mut(index)?;
            if !wildcards.contains(&part) {
                let number = part.parse().ok()?;
                if version.given == index {
                    (*slot, version.given) = (number, index + 1);
                }
            }
        }
        Some(version)
    }

    /// Precedence by Semantic Versioning 2.0.0, section 11.
    fn compare(&self, other: &Self) -> Ordering {
        let by_numbers = self.numbers.cmp(&other.numbers);
        let releases_last = self.prerelease.is_empty().cmp(&other.prerelease.is_empty());
        let own_identifiers = self.prerelease.split('.').map(identifier_rank);
        let other_identifiers = other.prerelease.split('.').map(identifier_rank);
        by_numbers.then(releases_last).then_with(|| own_identifiers.cmp(other_identifiers))
    }

    /// A prerelease satisfies only constraints that have one.
    fn satisfies(&self, operator: &str, bound: &Self) -> bool {
        let order = self.compare(bound);
        let shares = |count: usize| self.numbers[..count] == bound.numbers[..count];
        let is_exact = bound.given == 3;
        if !self.prerelease.is_empty() && bound.prerelease.is_empty() {
            return false;
        }
        let is_equal = if is_exact { order.is_eq() } else { shares(bound.given) };
        match operator {
            "!=" => !is_equal,
            ">" => order.is_gt() && (!is_equal || bound.given == 0),
            "<" => order.is_lt(),
            ">=" | "=>" => order.is_ge(),
            "<=" | "=<" => order.is_le() || is_equal,
            "~" | "~>" => order.is_ge() && (shares(bound.given.min(2)) || (is_exact && bound.numbers == [0; 3])),
            "^" => {
                let significant = bound.numbers.iter().position(|number| *number > 0).map_or(3, |index| index + 1);
                order.is_ge() && shares(significant.min(bound.given))
            }
            _ => order.is_ge() && is_equal,
        }
    }
}

fn is_identifier(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
}

fn version_of(text: &str) -> Result<Version<'_>, EvalError> {
    Version::parse(text, &[]).ok_or_else(|| EvalError(format!("invalid version {text:?}: expected one like 1.2.3")))
}

fn semver(_: &mut Context<'_>, args: &[Value]) -> CallResult {
    let original = string(&args[0])?;
    let Version { numbers: [major, minor, patch], prerelease, metadata, .. } = version_of(original)?;
    let suffix = |marker: char, part: &str| if part.is_empty() { String::new() } else { format!("{marker}{part}") };
    let shown = format!("{major}.{minor}.{patch}{}{}", suffix('-', prerelease), suffix('+', metadata));
    let fields = vec![
        ("Major", Value::Int(major)),
        ("Minor", Value::Int(minor)),
        ("Patch", Value::Int(patch)),
        ("Prerelease", Value::text(prerelease)),
        ("Metadata", Value::text(metadata)),
        ("Original", Value::text(original)),
        ("String", Value::text(&shown)),
    ];
    Ok(Value::shown_record("semver.Version", fields, &shown))
}

/// `semverCompare ">= 1.2, < 2 || 3.x" version`.
fn compare(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    let constraint = string(&args[0])?;
    let version = version_of(string(&args[1])?)?;
    context.budget.step(constraint.len() * 4)?;
    let mut is_satisfied = false;
    for alternative in constraint.split("||") {
        let terms = terms(alternative)
            .ok_or_else(|| EvalError(format!("invalid constraint {constraint:?}: expected one like >= 1.2")))?;
        is_satisfied |= terms.iter().all(|(operator, bound)| version.satisfies(operator, bound));
    }
    Ok(Value::Bool(is_satisfied))
}

/// The comparisons that must all hold. `1.2 - 1.4` is short for `>= 1.2, <= 1.4`.
fn terms(text: &str) -> Option<Vec<(&'static str, Version<'_>)>> {
    let mut words = text.split([' ', '\t', '\n', ',']).filter(|word| !word.is_empty()).peekable();
    let bound = |text| Version::parse(text, &["x", "X", "*"]);
    let mut terms = Vec::new();
    while let Some(word) = words.next() {
        let (operator, rest) = OPERATORS.into_iter().find_map(|known| Some((known, word.strip_prefix(known)?)))?;
        let first = bound(if rest.is_empty() { words.next()? } else { rest })?;
        if operator.is_empty() && words.next_if_eq(&"-").is_some() {
            terms.extend([(">=", first), ("<=", bound(words.next()?)?)]);
        } else {
            terms.push((operator, first));
        }
    }
    (!terms.is_empty()).then_some(terms)
}

/// Splits off the identifiers after `marker`, if there are any. `None` if one of them is invalid.
fn split_suffix(text: &str, marker: char) -> Option<(&str, &str)> {
    match text.split_once(marker) {
        Some((before, after)) => after.split('.').all(is_identifier).then_some((before, after)),
        None => Some((text, "")),
    }
}

/// Numeric identifiers come before the others, because `Ok` is less than `Err`.
fn identifier_rank(identifier: &str) -> Result<u64, &str> {
    identifier.parse().map_err(|_| identifier)
}
