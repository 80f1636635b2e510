//! The load balancer's rules that follow from the slots, and the order in which they are changed.

use crate::table::PATTERN_BYTES_MAX;
use model::{HostPath, RoutingSnapshot, Slot, Slots};
use sha2::{Digest, Sha256};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// The priorities of our rules. Lower numbers are tried first, and are left to operators.
pub const PRIORITIES: Range<u16> = 10_000..48_500;
/// Rules of one rank may be tried in any order, and each gets any free one of this many priorities.
const PRIORITIES_PER_RANK: u16 = 100;

/// The ingress replaces these, because instances take them for a proxy's word, and a balancer passes them on. It routes
/// gRPC calls by `dsthost`.
const PROXY_HEADERS: [&str; 6] =
    ["dsthost", "forwarded", "x-forwarded-client-cert", "x-forwarded-host", "x-forwarded-prefix", "x-real-ip"];

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rule {
    pub matches: Match,
    /// The port to which the requests go; `None` for the ingress's usual one.
    pub slot: Option<u16>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Match {
    /// Requests that have this header.
    Header(String),
    /// Requests whose path the ingress would normalize before it looks for a route.
    UnnormalizedPath,
    Route(HostPath),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RuleChange {
    Create { priority: u16, rule: Rule },
    Delete { priority: u16 },
}

impl Match {
    /// The ingress's order: a host's name, a pattern, no host; and within those, the longer path.
    fn priorities(&self) -> Range<u16> {
        let rank = match self {
            Self::Header(_) | Self::UnnormalizedPath => 0,
            Self::Route(HostPath { host, path }) => {
                let kind = if host.is_empty() { 2 } else { usize::from(host.starts_with('*')) };
                1 + kind * PATTERN_BYTES_MAX + (PATTERN_BYTES_MAX - 1).saturating_sub(path.len())
            }
        };
        let first = PRIORITIES.start + rank as u16 * PRIORITIES_PER_RANK;
        first..first + PRIORITIES_PER_RANK
    }

    /// Whether a rule at this priority is tried in the right order.
    pub fn belongs_at(&self, priority: u16) -> bool {
        self.priorities().contains(&priority)
    }
}

/// The rules that the balancer should have, in the order in which it has to try them.
pub fn rules(slots: &Slots) -> Vec<Rule> {
    let mut targets: BTreeMap<Match, Option<u16>> = BTreeMap::new();
    if slots.assigned.iter().any(|slot| !slot.assumed.routes.is_empty()) {
        targets.extend(for_all_slots().map(|matches| (matches, None)));
    }
    for slot in &slots.assigned {
        for at in &slot.wanted.exceptions {
            targets.entry(Match::Route(at.clone())).or_default();
        }
        targets.extend(slot.wanted.routes.iter().map(|at| (Match::Route(at.clone()), Some(slot.port))));
    }
    let mut rules: Vec<Rule> = targets.into_iter().map(|(matches, slot)| Rule { matches, slot }).collect();
    rules.sort_by_key(|rule| rule.matches.priorities().start);
    rules
}

/// What stays on the ingress whatever the route.
pub(crate) fn for_all_slots() -> impl Iterator<Item = Match> {
    PROXY_HEADERS.into_iter().map(|name| Match::Header(name.to_owned())).chain([Match::UnnormalizedPath])
}

/// The next step from the `existing` rules, by priority, to the `wanted` ones. Rules are created from the first to the last,
/// and only then deleted from the last to the first, so no rule is ever without those that limit it.
pub fn next_change(existing: &BTreeMap<u16, Rule>, wanted: &[Rule]) -> Option<RuleChange> {
    let mut kept = BTreeSet::new();
    for rule in wanted {
        let mut priorities = rule.matches.priorities();
        match existing.range(priorities.clone()).find(|(_, other)| *other == rule) {
            Some((priority, _)) => kept.insert(*priority),
            None => {
                let priority = priorities.find(|priority| !existing.contains_key(priority))?;
                return Some(RuleChange::Create { priority, rule: rule.clone() });
            }
        };
    }
    existing.keys().rfind(|priority| !kept.contains(priority)).map(|&priority| RuleChange::Delete { priority })
}

/// By the port of each slot in use: the end of its health check, `/health/NAME`, for a balancer whose configuration does not
/// change by itself. The name changes with the slot's rules and with the nodes that the balancer has to know, so such a
/// balancer stops using the slot as soon as it is out of date.
pub fn health_names(routing: &RoutingSnapshot) -> BTreeMap<u16, String> {
    let mut of_nodes = Sha256::new();
    for node in routing.nodes.iter().filter(|node| node.meta.contains_key(Slots::PORTS_META_KEY)) {
        of_nodes.update(format!("{} ", node.address));
    }

    let list = |set: &BTreeSet<HostPath>| set.iter().map(|at| format!("{at} ")).collect::<String>();
    let mut names = BTreeMap::new();
    for Slot { port, service, wanted, .. } in
        routing.slots.assigned.iter().filter(|slot| !slot.wanted.routes.is_empty())
    {
        let rules = format!("{service}\n{}\n{}", list(&wanted.routes), list(&wanted.exceptions));
        let digest = of_nodes.clone().chain_update(rules).finalize();
        names.insert(*port, format!("slots/{port}/{}", hex::encode(&digest[..8])));
    }
    names
}
