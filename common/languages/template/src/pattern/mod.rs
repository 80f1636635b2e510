//! Regular expressions in Go's syntax, whose cost is charged to the rendering's budget.
//!
//! `regex-automata` parses and compiles them, but its searches cannot be interrupted: one takes up to the size of the
//! expression times that of the text, and finding all matches up to the square of that. So [`search`] runs the
//! compiled automaton and counts its steps.

mod search;
mod syntax;

use crate::eval::budget::{Budget, check_value_size, exceeded};
use crate::eval::context::EvalError;
use regex_automata::PatternID;
use regex_automata::nfa::thompson::{BuildError, NFA};
use regex_automata::util::interpolate;
use search::Searcher;
use std::error::Error;
use std::ops::Range;

const COMPILED_BYTES_MAX: usize = 1 << 20;

pub struct Pattern {
    nfa: NFA,
}

impl Pattern {
    pub fn compile(source: &str, budget: &mut Budget) -> Result<Self, EvalError> {
        // The compiler's tables for UTF-8 alone take this long to set up.
        budget.step(2000 + source.len() * 30)?;
        let translated = syntax::translate(source);
        budget.step(translated.class_steps)?;
        let config = NFA::config().nfa_size_limit(Some(COMPILED_BYTES_MAX));
        let nfa = NFA::compiler().configure(config).build(&translated.source).map_err(|error| compile_error(&error))?;
        budget.step(nfa.memory_usage() / 2)?;
        budget.allocate(nfa.memory_usage())?;
        Ok(Self { nfa })
    }

    /// The first `count_max` matches that do not overlap.
    pub fn find_all(&self, text: &str, count_max: usize, budget: &mut Budget) -> Result<Vec<Range<usize>>, EvalError> {
        let mut searcher = Searcher::new(&self.nfa, text, budget)?;
        let mut matches = Vec::new();
        while matches.len() < count_max
            && let Some(found) = searcher.next_match(budget)?
        {
            matches.push(found);
        }
        Ok(matches)
    }

    /// Like [`Self::find_all`], with the text of each match followed by that of its groups.
    pub fn find_groups<'t>(
        &self,
        text: &'t str,
        count_max: usize,
        budget: &mut Budget,
    ) -> Result<Vec<Vec<&'t str>>, EvalError> {
        let mut searcher = Searcher::new(&self.nfa, text, budget)?;
        let mut matches = Vec::new();
        while matches.len() < count_max
            && let Some(found) = searcher.next_match(budget)?
        {
            let groups = searcher.groups(found, budget)?.into_iter();
            matches.push(groups.map(|group| text.get(group.unwrap_or_default()).unwrap_or_default()).collect());
        }
        Ok(matches)
    }

    /// The names of the groups in their order; `None` for one without a name.
    pub fn group_names(&self) -> impl Iterator<Item = Option<&str>> {
        self.nfa.group_info().pattern_names(PatternID::ZERO).skip(1)
    }

    pub fn is_match(&self, text: &str, budget: &mut Budget) -> Result<bool, EvalError> {
        Ok(!self.find_all(text, 1, budget)?.is_empty())
    }

    /// Replaces all matches. In the replacement, `$1`, `${name}` and `$$` are expanded.
    pub fn replace_all(&self, text: &str, replacement: &str, budget: &mut Budget) -> Result<String, EvalError> {
        let mut searcher = Searcher::new(&self.nfa, text, budget)?;
        let references = replacement.matches('$').count();
        let mut out = String::new();
        let mut copied = 0;
        while let Some(found) = searcher.next_match(budget)? {
            // Each `${` is followed by a search for its end.
            budget.step(references.saturating_mul(2 + replacement.len() / 32))?;
            out.push_str(&text[copied..found.start]);
            copied = found.end;
            let groups = if references > 0 { searcher.groups(found, budget)? } else { Vec::new() };
            let append_group = |index: usize, out: &mut String| {
                if let Some(Some(group)) = groups.get(index)
                    && check_value_size(out.len()).is_ok()
                {
                    out.push_str(text.get(group.clone()).unwrap_or_default());
                }
            };
            let index_of = |name: &str| self.nfa.group_info().to_index(PatternID::ZERO, name);
            interpolate::string(replacement, append_group, index_of, &mut out);
            check_value_size(out.len())?;
        }
        out.push_str(&text[copied..]);
        Ok(out)
    }
}

fn compile_error(error: &BuildError) -> EvalError {
    if error.size_limit().is_some() {
        return exceeded(&format!("{} MiB for a compiled regular expression", COMPILED_BYTES_MAX >> 20));
    }
    let text = error.source().map_or_else(|| error.to_string(), ToString::to_string);
    let reason = text.lines().last().unwrap_or_default().trim_start_matches("error: ");
    EvalError(format!("invalid regular expression: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    const TOKENS: [&str; 22] = [
        "a", "b", "é", ".", "[^a]", "(a|ab)", "(b*)", "(a)?", "(?<n>.)", "(|a)", "(a*)*", "(?:a|b)", "*", "+", "?",
        "*?", "{2}", "|", "^", "$", "(?m:^)", "(?i:A)",
    ];

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 1500, failure_persistence: None, rng_seed: RngSeed::Fixed(32), ..ProptestConfig::default()
        })]

        #[test]
        fn matches_and_groups_are_those_of_the_regex_crate(
            tokens in prop::collection::vec(prop::sample::select(&TOKENS[..]), 0..6),
            text in "[abé\n]{0,10}",
        ) {
            let source = tokens.concat();
            let budget = &mut Budget::default();
            let replacement = "<$0|$1|${2}|$n|$$>";
            let ours = Pattern::compile(&source, budget).and_then(|ours| ours.replace_all(&text, replacement, budget));
            let theirs = regex::Regex::new(&source).map(|theirs| theirs.replace_all(&text, replacement).into_owned());
            prop_assert_eq!(ours.ok(), theirs.ok(), "{}", source);
        }
    }
}
