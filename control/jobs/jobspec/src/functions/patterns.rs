//! Regular expressions in Go's syntax, as in templates. Each pattern is compiled once per file, and compiling and
//! searching are charged to the file's budget.

use crate::budget::{Budget, STEP};
use crate::eval::Value;
use std::collections::BTreeMap;
use template::pattern::Pattern;

pub(super) const NAMES: [&str; 3] = ["regex", "regex_replace", "regexall"];

/// A template's step in units of work. The two budgets are then equally large.
const WORK_PER_STEP: usize = 50;

#[derive(Default)]
pub(crate) struct Patterns {
    /// `None` for invalid ones.
    compiled: BTreeMap<String, Option<Pattern>>,
    cost: template::Budget,
}

impl Patterns {
    /// Calls one of [`NAMES`]; `None` if the arguments do not fit or the budget is exceeded.
    pub(super) fn apply(&mut self, name: &str, args: &[Value], budget: &mut Budget) -> Option<Value> {
        let steps_before = self.cost.steps();
        let result = self.call(name, args, budget);
        budget.charge((self.cost.steps() - steps_before).saturating_mul(WORK_PER_STEP)).ok()?;
        result
    }

    fn call(&mut self, name: &str, args: &[Value], budget: &mut Budget) -> Option<Value> {
        let texts: Vec<String> = args.iter().map(Value::text).collect::<Option<_>>()?;
        let (source, text, replacement) = match (name, texts.as_slice()) {
            ("regex" | "regexall", [source, text]) => (source, text, None),
            ("regex_replace", [text, source, replacement]) => (source, text, Some(replacement)),
            _ => return None,
        };
        let cost = &mut self.cost;
        let pattern = self.compiled.entry(source.clone()).or_insert_with(|| Pattern::compile(source, cost).ok());
        let pattern = pattern.as_ref()?;
        if let Some(replacement) = replacement {
            return super::bounded(pattern.replace_all(text, replacement, cost).ok()?);
        }

        let count_max = if name == "regex" { 1 } else { usize::MAX };
        let matches = pattern.find_groups(text, count_max, cost).ok()?;
        let mut values = matches.iter().map(|groups| match_value(pattern, groups, budget));
        if name == "regex" { values.next()? } else { values.collect::<Option<_>>().map(Value::List) }
    }
}

/// The text of a match or, if the pattern has groups, a list of these, or a map if they are named.
fn match_value(pattern: &Pattern, groups: &[&str], budget: &mut Budget) -> Option<Value> {
    budget.charge(groups.iter().map(|group| STEP + group.len()).sum()).ok()?;
    let mut values = groups.iter().map(|group| Value::Text((*group).to_owned()));
    let whole = values.next()?;
    let names: Option<Vec<&str>> = pattern.group_names().collect();
    Some(match names {
        Some(names) if names.is_empty() => whole,
        Some(names) => Value::Map(names.into_iter().map(str::to_owned).zip(values).collect()),
        None => Value::List(values.collect()),
    })
}
