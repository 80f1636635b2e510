//! Finds the place for our rules in another firewall's chain: after everything that its owner denies on purpose, and
//! before what only carries out its default.

use super::listing::{Effect, ListedRule, Reach, Rules};
use std::ops::RangeInclusive;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Placement {
    /// The chain accepts by default.
    Unneeded,
    /// Our rules may have any of these numbers of the chain's own rules before them.
    Within(RangeInclusive<usize>),
    /// One jump leads both to rules that deny on purpose and to the default.
    Impossible,
}

/// `chain` has the rules of a base chain without ours, and `rules` those of the chains that it leads to.
pub fn find(chain: &[&ListedRule], has_drop_policy: bool, rules: &Rules) -> Placement {
    let default = chain.iter().position(|rule| denies_all(rule, rules));
    if default.is_none() && !has_drop_policy {
        return Placement::Unneeded;
    }
    if default.is_some_and(|at| denies_on_purpose(chain[at], rules)) {
        return Placement::Impossible;
    }
    let before_default = &chain[..default.unwrap_or(chain.len())];
    let first = before_default.iter().rposition(|rule| denies_on_purpose(rule, rules)).map_or(0, |at| at + 1);
    let harmless = before_default[first..].iter().take_while(|rule| !may_deny(rule, rules)).count();
    Placement::Within(first..=first + harmless)
}

// The kernel allows neither loops nor more than 16 levels of jumps, so these recursions end.

fn denies_all(rule: &ListedRule, rules: &Rules) -> bool {
    rule.reach == Reach::All && (rule.effect == Effect::Deny || target(rule, rules).any(|rule| denies_all(rule, rules)))
}

fn denies_on_purpose(rule: &ListedRule, rules: &Rules) -> bool {
    match rule.reach {
        Reach::Narrow => may_deny(rule, rules),
        Reach::All | Reach::Broad => target(rule, rules).any(|rule| denies_on_purpose(rule, rules)),
    }
}

fn may_deny(rule: &ListedRule, rules: &Rules) -> bool {
    rule.effect == Effect::Deny || target(rule, rules).any(|rule| may_deny(rule, rules))
}

/// The rules of the chain that a rule jumps to.
fn target<'a>(rule: &ListedRule, rules: &'a Rules) -> impl Iterator<Item = &'a ListedRule> {
    let chain = match &rule.effect {
        Effect::Jump(name) => rules.get(name),
        Effect::Harmless | Effect::Deny | Effect::Return => None,
    };
    chain.into_iter().flatten()
}
