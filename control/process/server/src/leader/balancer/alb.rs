//! The rules of an Application Load Balancer's listener.
//!
//! The listener itself says what may be done. A tag switches following the route tags on, and its default action leads to
//! the ingress. Each slot has an *anchor*: a rule that no request matches, and that keeps the slot's targets checked.

use cloud::{CloudError, Listener, ListenerRule, RuleCondition};
use model::HostPath;
use slots::{BalancerState, Match, PRIORITIES, Rule, RuleChange};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// On the listener.
const SWITCH_TAG: &str = "meshctl:follow-tags";
/// On our rules, the only ones that the servers' role may delete.
const OWN_TAG: (&str, &str) = ("meshctl:managed", "true");
/// An anchor's host is `slot-PORT.meshctl.invalid`.
const ANCHOR_HOST: (&str, &str) = ("slot-", ".meshctl.invalid");
const UNNORMALIZED_PATHS: [&str; 2] = ["*/.*", "*//*"];

/// The default quota is 100 for all listeners together. A few are left for replacing rules, and for the other listeners.
const RULES_MAX: usize = 90;
/// How long the balancer's nodes may take to learn of a change.
const PROPAGATION_TIME: Duration = Duration::from_secs(30);
const READ_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_FIRST: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(60);

pub(super) struct Alb {
    listener: Listener,
    /// `None` after a call that may have changed them.
    rules: Option<(ListenerRules, Instant)>,
    failures: u32,
    retry_at: Instant,
    logged_problems: Vec<String>,
}

#[derive(Debug, Default, PartialEq)]
struct ListenerRules {
    state: BalancerState,
    /// By priority.
    own: BTreeMap<u16, Rule>,
    arns: BTreeMap<u16, String>,
    /// By a slot's port; `None` is the ingress's.
    target_groups: BTreeMap<Option<u16>, String>,
    problems: Vec<String>,
}

impl Alb {
    pub fn new(listener: Listener) -> Self {
        Self { listener, rules: None, failures: 0, retry_at: Instant::now(), logged_problems: Vec::new() }
    }

    /// `None` while it cannot be read. Nodes then go on with what they may assume.
    pub async fn state(&mut self) -> Option<BalancerState> {
        if self.rules.as_ref().is_none_or(|(_, read_at)| read_at.elapsed() >= READ_INTERVAL) {
            self.rules = None;
            if Instant::now() < self.retry_at {
                return None;
            }
            match self.read().await {
                Ok(rules) => {
                    for problem in rules.problems.iter().filter(|problem| !self.logged_problems.contains(problem)) {
                        tracing::warn!(listener = self.listener.arn(), "{problem}");
                    }
                    self.logged_problems.clone_from(&rules.problems);
                    self.rules = Some((rules, Instant::now()));
                }
                Err(error) => self.on_failure(&error, "read"),
            }
        }
        self.rules.as_ref().map(|(rules, _)| rules.state.clone())
    }

    /// Makes the next change, if any. An earlier leader may still be writing, so the rules must have just been read.
    pub async fn change_towards(&mut self, wanted: &[Rule]) {
        let Some((rules, _)) = &self.rules else { return };
        let Some(change) = slots::next_change(&rules.own, wanted) else {
            self.failures = 0;
            return;
        };
        let Some((rules, _)) = self.rules.take().filter(|(_, read_at)| read_at.elapsed() < RETRY_FIRST) else { return };
        let outcome = match &change {
            RuleChange::Create { priority, rule } => match rules.target_groups.get(&rule.slot) {
                Some(group) => self.listener.create_rule(*priority, &conditions(&rule.matches), group, OWN_TAG).await,
                None => Err(CloudError::Config("the listener no longer names the rule's target group".to_owned())),
            },
            RuleChange::Delete { priority } => self.listener.delete_rule(&rules.arns[priority]).await,
        };
        match outcome {
            Ok(()) => {
                self.failures = 0;
                tracing::info!(?change, "changed a rule of the load balancer");
            }
            Err(error) => self.on_failure(&error, "change"),
        }
    }

    async fn read(&self) -> Result<ListenerRules, CloudError> {
        let rules = self.listener.rules().await?;
        let in_range = rules.iter().filter(|rule| rule.priority.is_some_and(|at| PRIORITIES.contains(&at)));
        let arns: Vec<&str> = in_range.map(|rule| rule.arn.as_str()).chain([self.listener.arn()]).collect();
        let tags = self.listener.tags(&arns).await?;
        let has_tag = |arn: &str, (key, value): (&str, &str)| {
            tags.get(arn).and_then(|tags| tags.get(key)).is_some_and(|it| it == value)
        };
        Ok(ListenerRules::of(&rules, has_tag(self.listener.arn(), (SWITCH_TAG, "true")), |arn| has_tag(arn, OWN_TAG)))
    }

    fn on_failure(&mut self, error: &CloudError, action: &str) {
        let pause = RETRY_FIRST.saturating_mul(2u32.saturating_pow(self.failures)).min(RETRY_MAX);
        self.failures += 1;
        self.retry_at = Instant::now() + pause;
        tracing::warn!(%error, ?pause, "failed to {action} the load balancer's rules; will retry");
    }
}

impl ListenerRules {
    fn of(rules: &[ListenerRule], is_switched_on: bool, is_own: impl Fn(&str) -> bool) -> Self {
        let mut read = Self::default();
        let mut others = Vec::new();
        for rule in rules {
            match (rule.priority, anchor_port(rule), &rule.target_groups[..]) {
                (None, _, [group]) if rule.only_forwards => drop(read.target_groups.insert(None, group.clone())),
                (Some(_), Some(port), [group]) => drop(read.target_groups.insert(Some(port), group.clone())),
                _ => others.push(rule),
            }
        }

        // Our rules must bypass nothing that an operator has set up, such as a login.
        let mut is_blocked = false;
        let anchors = read.target_groups.keys().flatten().count();
        read.state.rules_max = RULES_MAX.saturating_sub(anchors);
        for rule in others {
            let slots = read.target_groups.iter().filter(|(_, group)| rule.target_groups.contains(group));
            let slots: Vec<Option<u16>> = slots.map(|(slot, _)| *slot).collect();
            if let (Some(priority), Some(matches), &[slot]) = (rule.priority, read_match(rule), &slots[..])
                && is_own(&rule.arn)
                && matches.belongs_at(priority)
            {
                read.own.insert(priority, Rule { matches, slot });
                read.arns.insert(priority, rule.arn.clone());
                continue;
            }
            read.state.rules_max = read.state.rules_max.saturating_sub(1);
            for port in slots.into_iter().flatten() {
                read.state.foreign_ports.insert(port);
                read.problems.push(format!("the ingress serves slot {port}, because rule {} leads there", rule.arn));
            }
            if rule.priority.is_none_or(|priority| priority >= PRIORITIES.start) {
                is_blocked = true;
                read.problems.push(format!(
                    "the route tags are not followed, because that would bypass rule {}; give it a priority below {}, and \
                     let the default action only forward",
                    rule.arn, PRIORITIES.start
                ));
            }
        }

        let ports = read.target_groups.keys().flatten().copied();
        read.state.ports = if is_switched_on && !is_blocked { ports.collect() } else { BTreeSet::new() };
        read.state.rules = read.own.values().cloned().collect();
        read.state.delay = PROPAGATION_TIME;
        read
    }
}

/// Without its condition on the source, any client could reach the slot by naming the anchor's host.
fn anchor_port(rule: &ListenerRule) -> Option<u16> {
    rule.conditions.iter().find(|condition| condition.field == "source-ip")?;
    let host = rule.conditions.iter().find(|condition| condition.field == "host-header")?;
    let [host] = &host.values[..] else { return None };
    host.strip_prefix(ANCHOR_HOST.0)?.strip_suffix(ANCHOR_HOST.1)?.parse().ok()
}

/// Sorted.
fn conditions(matches: &Match) -> Vec<RuleCondition> {
    let condition = |field: &str, values: &[&str]| RuleCondition {
        field: field.to_owned(),
        header: String::new(),
        values: values.iter().map(|value| (*value).to_owned()).collect(),
    };
    match matches {
        Match::Header(name) => vec![RuleCondition { header: name.clone(), ..condition("http-header", &["*"]) }],
        Match::UnnormalizedPath => vec![condition("path-pattern", &UNNORMALIZED_PATHS)],
        Match::Route(HostPath { host, path }) => {
            let host = (!host.is_empty()).then(|| condition("host-header", &[host]));
            host.into_iter().chain([condition("path-pattern", &[&format!("{path}*")])]).collect()
        }
    }
}

/// `None` unless the rule is exactly as [`conditions`] would have written it.
fn read_match(rule: &ListenerRule) -> Option<Match> {
    let mut found = rule.conditions.clone();
    found.sort();
    found.iter_mut().for_each(|condition| condition.values.sort());
    let first_value = |field: &str| found.iter().find(|condition| condition.field == field)?.values.first();
    let route = first_value("path-pattern").and_then(|pattern| pattern.strip_suffix('*')).map(|path| {
        Match::Route(HostPath { host: first_value("host-header").cloned().unwrap_or_default(), path: path.to_owned() })
    });
    let mut candidates =
        [Match::Header(found.first()?.header.clone()), Match::UnnormalizedPath].into_iter().chain(route);
    candidates.find(|matches| rule.only_forwards && conditions(matches) == found)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(arn: &str, priority: Option<u16>, conditions: Vec<RuleCondition>, group: &str) -> ListenerRule {
        ListenerRule {
            arn: arn.to_owned(),
            priority,
            conditions,
            target_groups: vec![group.to_owned()],
            only_forwards: true,
        }
    }

    fn route(host: &str, path: &str) -> Match {
        Match::Route(HostPath { host: host.to_owned(), path: path.to_owned() })
    }

    /// A listener as the module creates it, with these further rules.
    fn read(more: Vec<ListenerRule>) -> ListenerRules {
        let source = RuleCondition { field: "source-ip".to_owned(), ..RuleCondition::default() };
        let host = conditions(&route("slot-9990.meshctl.invalid", "/")).remove(0);
        let base =
            [rule("default", None, Vec::new(), "ingress"), rule("anchor", Some(49_000), vec![host, source], "slot")];
        ListenerRules::of(&[&base[..], &more].concat(), true, |arn| arn == "own")
    }

    #[test]
    fn our_rules_are_read_as_they_were_written() {
        let all =
            [Match::Header("forwarded".to_owned()), Match::UnnormalizedPath, route("a.com", "/x"), route("", "/")];
        for (matches, (slot, group)) in
            all.into_iter().zip([(None, "ingress"), (Some(9990), "slot")].into_iter().cycle())
        {
            let wanted = [Rule { matches, slot }];
            let Some(RuleChange::Create { priority, .. }) = slots::next_change(&BTreeMap::new(), &wanted) else {
                panic!()
            };
            let found = read(vec![rule("own", Some(priority), conditions(&wanted[0].matches), group)]);
            assert_eq!(slots::next_change(&found.own, &wanted), None);
            assert_eq!((found.state.ports, found.state.foreign_ports), ([9990].into(), [].into()));
        }
    }

    #[test]
    fn other_rules_close_their_slot_and_are_never_bypassed() {
        let to_slot = read(vec![rule("theirs", Some(5), conditions(&route("", "/")), "slot")]);
        assert_eq!((to_slot.state.foreign_ports, to_slot.own.len()), ([9990].into(), 0));

        let before_ours = read(vec![rule("theirs", Some(9_999), conditions(&route("", "/admin")), "login")]);
        assert_eq!((before_ours.state.ports.len(), before_ours.state.rules_max), (1, RULES_MAX - 2));
        let after_ours = read(vec![rule("theirs", Some(50_000), conditions(&route("", "/admin")), "login")]);
        assert_eq!(after_ours.state.ports.len(), 0);

        let with_login = ListenerRule { only_forwards: false, ..rule("default", None, Vec::new(), "ingress") };
        assert_eq!(read(vec![with_login]).state.ports.len(), 0);
    }
}
