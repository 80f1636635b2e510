//! Prepared queries: service lookups that Consul's clients store under a name. Servers answer them over HTTP, and every
//! node by DNS.

use crate::ids::{Index, LockSessionId, QueryId};
use crate::node::consul_node::consul_meta_value;
use crate::service::check::Health;
use crate::service::instance::Instance;
use crate::validation::{self, ValidationError, invalid};
use regex::{Captures, Regex};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Every node holds all queries, so they are small and few.
pub const QUERY_BYTES_MAX: usize = 2048;
pub const QUERIES_MAX: usize = 512;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PreparedQuery {
    pub id: QueryId,
    /// Unique among queries, and among templates, which answer for all names that begin like this. Empty, a query is
    /// known by its id alone.
    pub name: String,
    pub template: Option<NameTemplate>,
    /// The query is deleted when the session ends.
    pub session: Option<LockSessionId>,
    /// In a template, this and the following texts may have references such as `${match(1)}`.
    pub service: String,
    /// Tags that an instance has to have or, after a `!`, must not have.
    pub tags: Vec<String>,
    pub node_meta: BTreeMap<String, String>,
    pub service_meta: BTreeMap<String, String>,
    /// The node by whose distance results are sorted; `_agent` and `_ip`: the client's node.
    pub near: String,
    pub failover: Failover,
    /// Leave out instances with warnings.
    pub only_passing: bool,
    /// How long clients may keep an answer by DNS.
    pub ttl: Duration,
    pub created_at_index: Index,
    pub modified_at_index: Index,
    pub details: QueryDetails,
}

/// Settings that few queries use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueryDetails {
    /// Ids of checks whose results do not exclude an instance. Only servers know single checks.
    pub ignored_checks: Vec<String>,
    /// The TTL as it was given, unless that was in seconds.
    pub ttl: String,
    /// Set on a query that is not a template, where it has no effect.
    pub remove_empty_tags: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct NameTemplate {
    /// A regular expression, whose groups are what `${match(N)}` stands for. Empty: there are none.
    pub pattern: String,
    pub remove_empty_tags: bool,
}

/// Where else to look if the own datacenter has no instances.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Failover {
    /// How many of the nearest datacenters to try before the named ones.
    pub nearest: u32,
    pub datacenters: Vec<String>,
}

impl PreparedQuery {
    /// Validates all but the template's pattern. Only the server that receives the request does that: releases may
    /// differ in the regular expressions that they accept, but not in what they store.
    pub fn check(&self) -> Result<(), ValidationError> {
        if self.name.len() > 256 || self.name.chars().any(char::is_control) {
            return invalid("Name: must not exceed 256 bytes or contain control characters");
        }
        if self.service.is_empty() {
            return invalid("Service.Service: a service name is required");
        }
        if self.template.is_some() {
            let mut texts = self.clone();
            if let Some(text) = texts.texts_mut().into_iter().find(|text| interpolate(text, &|_| None).contains("${")) {
                let known = "${name.full}, ${name.prefix}, ${name.suffix} or ${match(N)}";
                return invalid(format!("unknown reference in `{text}`: expected {known}"));
            }
        }
        let pairs = self.node_meta.iter().chain(&self.service_meta).map(|(key, value)| key.len() + value.len());
        let texts = self.tags.iter().chain(&self.failover.datacenters).chain([&self.name, &self.service, &self.near]);
        let texts = texts.chain(&self.details.ignored_checks).chain([&self.details.ttl]);
        let pattern = self.template.as_ref().map_or(0, |template| template.pattern.len());
        match pairs.chain(texts.map(String::len)).sum::<usize>() + pattern {
            ..=QUERY_BYTES_MAX => Ok(()),
            bytes => invalid(format!("the query has {bytes} bytes; the limit is {QUERY_BYTES_MAX}")),
        }
    }

    /// The texts that references may stand in.
    fn texts_mut(&mut self) -> Vec<&mut String> {
        let meta = self.node_meta.values_mut().chain(self.service_meta.values_mut());
        let others = [&mut self.service, &mut self.near].into_iter();
        others.chain(&mut self.tags).chain(&mut self.failover.datacenters).chain(meta).collect()
    }

    /// The query that the template makes for a name.
    fn render(&self, template: &NameTemplate, requested: &str, pattern: Option<&Regex>) -> Self {
        let groups = pattern.and_then(|pattern| pattern.captures(requested));
        let suffix = requested.get(self.name.len()..).unwrap_or_default();
        let value = |reference: &str| {
            Some(match reference {
                "name.full" => requested.to_owned(),
                "name.prefix" => self.name.clone(),
                "name.suffix" => suffix.to_owned(),
                other => group(groups.as_ref(), other)?,
            })
        };
        let mut rendered = self.clone();
        for text in rendered.texts_mut() {
            *text = interpolate(text, &value);
        }
        rendered.tags.retain(|tag| !template.remove_empty_tags || !tag.is_empty());
        rendered
    }

    /// Whether the instance matches, regardless of its datacenter. `node_meta` is that of its node.
    pub fn matches(&self, instance: &Instance, node_meta: &BTreeMap<String, String>) -> bool {
        self.accepts_health(instance.health)
            && !instance.draining
            && self.matches_tags_and_meta(&instance.tags, &instance.meta)
            && self.node_meta.iter().all(|(key, value)| consul_meta_value(node_meta, key) == Some(value))
    }

    pub fn accepts_health(&self, health: Health) -> bool {
        match health {
            Health::Passing => true,
            Health::Warning => !self.only_passing,
            Health::Critical => false,
        }
    }

    /// Whether tags and meta of an instance are as asked for.
    pub fn matches_tags_and_meta(&self, tags: &[String], meta: &BTreeMap<String, String>) -> bool {
        self.tags.iter().all(|condition| meets_tag_condition(tags, condition)) && contains_all(meta, &self.service_meta)
    }

    /// The datacenters to look in, one after the other until there are answers; `None` stands for all of the cluster.
    /// `requested` is the one that the client names, `own` is its own, and `others` are all others, the nearest first.
    pub fn datacenters_to_try<'a>(
        &'a self,
        requested: Option<&'a str>,
        own: &'a str,
        others: &'a [String],
    ) -> Vec<Option<&'a str>> {
        let Failover { nearest, datacenters } = &self.failover;
        if *nearest == 0 && datacenters.is_empty() {
            return vec![requested];
        }
        let first = requested.unwrap_or(own);
        let others = others.iter().map(String::as_str).filter(|other| *other != first).take(*nearest as usize);
        let mut seen = BTreeSet::new();
        let mut places = Vec::new();
        for place in [first].into_iter().chain(others).chain(datacenters.iter().map(String::as_str)) {
            if seen.insert(place) {
                places.push(Some(place));
            }
        }
        places
    }
}

/// A condition is a tag that must be present, or `!` and a tag that must be absent.
fn meets_tag_condition(tags: &[String], condition: &str) -> bool {
    match condition.strip_prefix('!') {
        Some(unwanted) => !tags.iter().any(|tag| tag.eq_ignore_ascii_case(unwanted)),
        None => tags.iter().any(|tag| tag.eq_ignore_ascii_case(condition)),
    }
}

fn contains_all(meta: &BTreeMap<String, String>, wanted: &BTreeMap<String, String>) -> bool {
    wanted.iter().all(|(key, value)| meta.get(key) == Some(value))
}

/// The value of `match(N)`; empty if there is no such group.
fn group(groups: Option<&Captures<'_>>, reference: &str) -> Option<String> {
    let number: usize = reference.strip_prefix("match(")?.strip_suffix(')')?.trim().parse().ok()?;
    Some(groups.and_then(|groups| groups.get(number)).map(|found| found.as_str().to_owned()).unwrap_or_default())
}

/// Resolves references. Without a value, those that are known become empty, and others stay.
fn interpolate(text: &str, value: &dyn Fn(&str) -> Option<String>) -> String {
    let mut filled = String::new();
    let mut rest = text;
    while let Some((before, (reference, after))) =
        rest.split_once("${").and_then(|(before, rest)| Some((before, rest.split_once('}')?)))
    {
        let is_known = matches!(reference, "name.full" | "name.prefix" | "name.suffix" | "agent.segment");
        let found = value(reference).or_else(|| group(None, reference)).or(is_known.then(String::new));
        filled.push_str(before);
        filled.push_str(&found.unwrap_or_else(|| format!("${{{reference}}}")));
        rest = after;
    }
    filled + rest
}

/// The query for a name or id. Names match in any case, as in DNS. If no query has the name, the template with the
/// longest matching prefix is rendered. `pattern` compiles a template's pattern, or knows it already.
pub fn find<'a>(
    queries: impl Iterator<Item = &'a Arc<PreparedQuery>> + Clone,
    requested: &str,
    pattern: impl FnOnce(&PreparedQuery) -> Option<Regex>,
) -> Option<PreparedQuery> {
    let id = requested.parse::<QueryId>().ok();
    for query in queries.clone() {
        let is_named = !requested.is_empty() && query.name.eq_ignore_ascii_case(requested);
        if query.template.is_none() && (is_named || id == Some(query.id)) {
            return Some(PreparedQuery::clone(query));
        }
    }
    let query = queries
        .filter(|query| query.template.is_some() && starts_with_ignoring_case(requested, &query.name))
        .max_by_key(|query| query.name.len())?;
    Some(query.render(query.template.as_ref()?, requested, pattern(query).as_ref()))
}

fn starts_with_ignoring_case(text: &str, prefix: &str) -> bool {
    text.get(..prefix.len()).is_some_and(|beginning| beginning.eq_ignore_ascii_case(prefix))
}

pub type Pattern = Regex;

/// The compiled pattern of a template, if it has one.
pub fn compile(query: &PreparedQuery) -> Option<Pattern> {
    let pattern = &query.template.as_ref()?.pattern;
    (!pattern.is_empty()).then(|| validation::regex(pattern).ok()).flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn query(number: u128, name: &str, service: &str, template: Option<&str>) -> Arc<PreparedQuery> {
        Arc::new(PreparedQuery {
            id: QueryId::from_random(number),
            name: name.to_owned(),
            template: template.map(|pattern| NameTemplate { pattern: pattern.to_owned(), remove_empty_tags: true }),
            session: None,
            service: service.to_owned(),
            tags: vec!["${match(2)}".to_owned()],
            node_meta: BTreeMap::new(),
            service_meta: BTreeMap::new(),
            near: String::new(),
            failover: Failover::default(),
            only_passing: false,
            ttl: Duration::ZERO,
            created_at_index: Index(0),
            modified_at_index: Index(0),
            details: Default::default(),
        })
    }

    #[test]
    fn exact_names_win_over_the_longest_template_prefix() {
        let all = [
            query(1, "", "${name.full}", Some("")),
            query(2, "geo-db", "mysql-${match(1)}", Some("^geo-db-(.*?)(?:-([^-]+))?$")),
            query(3, "geo-db-main", "postgres", None),
        ];
        assert!(all.iter().all(|query| query.check().is_ok()));
        let found =
            |requested: &str| find(all.iter(), requested, compile).map(|query| (query.service, query.tags.concat()));
        let expect = |service: &str, tag: &str| Some((service.to_owned(), tag.to_owned()));
        assert_eq!(found("GEO-db-main"), expect("postgres", "${match(2)}"));
        assert_eq!(found(&all[2].id.to_string()), expect("postgres", "${match(2)}"));
        assert_eq!(found("geo-db-customer-primary"), expect("mysql-customer", "primary"));
        assert_eq!(found("geo-db-customer"), expect("mysql-customer", ""));
        assert_eq!(found("web"), expect("web", ""));
        assert_eq!(find(all[1..].iter(), "web", compile), None);
    }

    #[test]
    fn invalid_templates_are_rejected() {
        let check = |service: &str, pattern: &str| query(1, "a", service, Some(pattern)).check();
        assert!(check("${name.ful}", "").is_err_and(|reason| reason.as_str().contains("${name.ful}")));
        assert!(check("", "").is_err());
        assert!(check(&"x".repeat(QUERY_BYTES_MAX), "").is_err_and(|reason| reason.as_str().contains("bytes")));
    }

    #[test]
    fn failover_orders_datacenters() {
        let mut query = PreparedQuery::clone(&query(1, "a", "web", None));
        let others = ["dc2".to_owned(), "dc3".to_owned()];
        assert_eq!(query.datacenters_to_try(None, "dc1", &others), [None]);
        assert_eq!(query.datacenters_to_try(Some("dc3"), "dc1", &others), [Some("dc3")]);
        query.failover = Failover { nearest: 1, datacenters: vec!["dc4".to_owned(), "dc2".to_owned()] };
        assert_eq!(query.datacenters_to_try(None, "dc1", &others), [Some("dc1"), Some("dc2"), Some("dc4")]);
        assert_eq!(query.datacenters_to_try(Some("dc2"), "dc1", &others), [Some("dc2"), Some("dc3"), Some("dc4")]);
    }

    #[test]
    fn tags_are_required_or_excluded() {
        let mut query = PreparedQuery::clone(&query(1, "a", "web", None));
        query.tags = vec!["v1".to_owned(), "!Old".to_owned()];
        let admits = |tags: &[&str]| {
            let tags: Vec<String> = tags.iter().map(|tag| (*tag).to_owned()).collect();
            query.matches_tags_and_meta(&tags, &BTreeMap::new())
        };
        assert!(admits(&["V1", "b"]) && !admits(&["b"]) && !admits(&["v1", "old"]));
    }
}
