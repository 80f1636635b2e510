//! Regular expressions. Each pattern is compiled once per file, and compiling and searching are charged to its budget.

use crate::budget::{BYTES_MAX, Budget, STEP};
use crate::eval::Value;
use regex::{Captures, Regex, RegexBuilder};
use std::collections::BTreeMap;
use std::rc::Rc;

pub(super) const NAMES: [&str; 3] = ["regex", "regex_replace", "regexall"];

/// The library does not tell a pattern's compiled size, so it is tried with growing limits, each charged in advance.
const SIZE_LIMITS: [usize; 5] = [1 << 12, 1 << 14, 1 << 16, 1 << 18, 1 << 20];
const WORK_PER_COMPILED_BYTE: usize = 5;
const WORK_PER_PATTERN_BYTE: usize = 500;
/// Case folding visits every code point of a class, before any size limit applies.
const WORK_PER_FOLDED_CLASS: usize = 8_000_000;
const BYTES_PER_STATE: usize = 32;

/// The patterns of a file; `None` for invalid ones.
#[derive(Default)]
pub(crate) struct Patterns(BTreeMap<String, Option<Rc<Pattern>>>);

struct Pattern {
    regex: Regex,
    /// An estimate of how many states a search follows at once.
    states: usize,
}

impl Patterns {
    /// Calls one of [`NAMES`]; `None` if the arguments do not fit or the budget is exceeded.
    pub(super) fn apply(&mut self, name: &str, args: &[Value], budget: &mut Budget) -> Option<Value> {
        match (name, args) {
            ("regex", [pattern, text]) => self.get(&pattern.text()?, budget)?.first(&text.text()?, budget),
            ("regexall", [pattern, text]) => self.get(&pattern.text()?, budget)?.all(&text.text()?, budget),
            ("regex_replace", [text, pattern, to]) => {
                self.get(&pattern.text()?, budget)?.replace(&text.text()?, &to.text()?, budget)
            }
            _ => None,
        }
    }

    fn get(&mut self, pattern: &str, budget: &mut Budget) -> Option<Rc<Pattern>> {
        self.0.entry(pattern.to_owned()).or_insert_with(|| Pattern::compile(pattern, budget).map(Rc::new)).clone()
    }
}

impl Pattern {
    fn compile(pattern: &str, budget: &mut Budget) -> Option<Self> {
        let folding = folded_classes(pattern).saturating_mul(WORK_PER_FOLDED_CLASS);
        let parsing = pattern.len().saturating_mul(WORK_PER_PATTERN_BYTE).saturating_add(folding);
        for limit in SIZE_LIMITS {
            budget.charge(parsing.saturating_add(limit * WORK_PER_COMPILED_BYTE)).ok()?;
            match RegexBuilder::new(pattern).size_limit(limit).dfa_size_limit(limit.max(1 << 16)).build() {
                Ok(regex) => {
                    return Some(Self { regex, states: expanded_length(pattern).min(limit / BYTES_PER_STATE) });
                }
                Err(regex::Error::CompiledTooBig(_)) => {}
                Err(_) => return None,
            }
        }
        None
    }

    fn first(&self, text: &str, budget: &mut Budget) -> Option<Value> {
        budget.charge(self.search_work(text)).ok()?;
        self.value_of(&self.regex.captures(text)?, budget)
    }

    /// The text of a match or, if the pattern has groups, a list of these, or a map if they are named.
    fn value_of(&self, found: &Captures<'_>, budget: &mut Budget) -> Option<Value> {
        let bytes: usize = found.iter().flatten().map(|group| group.len()).sum();
        budget.charge(bytes + STEP * (found.len() - 1)).ok()?;
        let group = |at: usize| Value::Text(found.get(at).map_or("", |group| group.as_str()).to_owned());
        let names: Vec<Option<&str>> = self.regex.capture_names().skip(1).collect();
        if names.is_empty() {
            return Some(group(0));
        }
        if names.iter().all(Option::is_some) {
            let mut named = BTreeMap::new();
            for (name, at) in names.into_iter().flatten().zip(1..) {
                named.insert(name.to_owned(), group(at));
            }
            return Some(Value::Map(named));
        }
        Some(Value::List((1..=names.len()).map(group).collect()))
    }

    fn all(&self, text: &str, budget: &mut Budget) -> Option<Value> {
        let mut all = Vec::new();
        self.for_each_match(text, budget, |found, budget| {
            all.push(self.value_of(found, budget)?);
            Some(())
        })?;
        Some(Value::List(all))
    }

    /// Replaces every match by `to`, in which `$1` stands for the match's first group.
    fn replace(&self, text: &str, to: &str, budget: &mut Budget) -> Option<Value> {
        let mut result = String::new();
        let mut rest = 0;
        let references = to.matches('$').count();
        self.for_each_match(text, budget, |found, budget| {
            let whole = found.get(0)?;
            result.push_str(&text[rest..whole.start()]);
            rest = whole.end();
            let most = to.len().saturating_add(references.saturating_mul(whole.len()));
            budget.charge(most).ok()?;
            if result.len().saturating_add(most) > BYTES_MAX {
                return None;
            }
            found.expand(to, &mut result);
            Some(())
        })?;
        result.push_str(&text[rest..]);
        super::bounded(result)
    }

    fn for_each_match(
        &self,
        text: &str,
        budget: &mut Budget,
        mut visit: impl FnMut(&Captures<'_>, &mut Budget) -> Option<()>,
    ) -> Option<()> {
        budget.charge(self.search_work(text)).ok()?;
        for found in self.regex.captures_iter(text) {
            // Each search may read to the end of the text again. Few do, so a fraction of that is charged.
            budget.charge(STEP + self.search_work(&text[found.get(0)?.end()..]) / 256).ok()?;
            visit(&found, budget)?;
        }
        Some(())
    }

    fn search_work(&self, text: &str) -> usize {
        (text.len() + 1).saturating_mul(4 * self.states + self.regex.captures_len())
    }
}

/// An upper bound for a pattern's length with its counted repetitions written out.
fn expanded_length(pattern: &str) -> usize {
    let mut length = pattern.len();
    for rest in pattern.split('{').skip(1) {
        let Some((bounds, _)) = rest.split_once('}') else { continue };
        let count = bounds.split(',').filter_map(|bound| bound.trim().parse().ok()).fold(1, usize::max);
        length = length.saturating_mul(count);
    }
    length
}

/// An upper bound for the number of large classes in a pattern that ignores case; 0 for other patterns.
fn folded_classes(pattern: &str) -> usize {
    if !pattern.split("(?").skip(1).any(has_case_flag) {
        return 0;
    }
    let mut rest = pattern.chars();
    let mut depth = 0_usize;
    let mut classes = 0;
    while let Some(c) = rest.next() {
        let is_large = match c {
            // Outside of brackets, only Unicode properties are folded.
            '\\' => rest.next().is_some_and(|c| "pP".contains(c) || depth > 0 && "SWDxuU".contains(c)),
            '-' => depth > 0 && rest.as_str().starts_with(|c: char| !c.is_ascii()),
            '[' => {
                depth += 1;
                // A class is folded before it is negated, but the one around it afterwards.
                let is_negated = rest.as_str().trim_start_matches(':').starts_with('^');
                // A class that begins with `]` contains it.
                let literal = ["]", "^]"].iter().find_map(|start| rest.as_str().strip_prefix(start));
                rest = literal.unwrap_or(rest.as_str()).chars();
                depth > 1 && is_negated
            }
            ']' => {
                depth = depth.saturating_sub(1);
                false
            }
            _ => false,
        };
        classes += usize::from(is_large);
    }
    classes
}

/// Whether `i` is among the flags that the text after a `(?` begins with.
fn has_case_flag(text: &str) -> bool {
    text.chars().take_while(|c| c.is_ascii_alphabetic() || *c == '-').any(|c| c == 'i')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_classes_that_are_folded_count() {
        for (pattern, classes) in [
            (r"\p{Any}[\s\S]", 0),
            (r"(?i)[^/]+/\S+[[:alpha:]]\W", 0),
            (r"(?i)\p{Any}[\s\S]", 2),
            (r"(?i)[]\S][^]\D][a[^b]][[:^alpha:]]", 4),
            ("(?i)[a-\u{10ffff}]", 1),
        ] {
            assert_eq!(folded_classes(pattern), classes, "{pattern}");
        }
    }
}
