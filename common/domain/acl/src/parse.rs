//! Parses policies in HCL or JSON. One policy may mix Nomad's blocks and Consul's rules.

use crate::capabilities::{
    CAPABILITIES, capability, namespace_policy, resource_capabilities, resource_capability, resource_policy,
};
use crate::scope::{Grant, Scope};
use crate::{Acl, Kind, Verb, variable_key};
use document::syntax::tree::{Entry, Kind as Shape, Position, Value};
use document::{ConfigError, Reader, Section};

/// How a rule's label selects resources.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LabelKind {
    /// The rule has no label and applies to every resource of its kind.
    None,
    /// `node { … }` applies to all nodes, `node "n1" { … }` to one.
    Optional,
    Exact,
    Prefix,
    Glob,
}

/// A type of rule. Without a `kind`, it is for an unsupported feature and grants nothing.
struct Rule {
    keyword: &'static str,
    kind: Option<Kind>,
    label: LabelKind,
}

const fn rule(keyword: &'static str, kind: Option<Kind>, label: LabelKind) -> Rule {
    Rule { keyword, kind, label }
}

const RULES: &[Rule] = &[
    rule("acl", Some(Kind::Acl), LabelKind::None),
    rule("agent", Some(Kind::Agent), LabelKind::Optional),
    rule("agent_prefix", Some(Kind::Agent), LabelKind::Prefix),
    rule("event", Some(Kind::Event), LabelKind::Exact),
    rule("event_prefix", Some(Kind::Event), LabelKind::Prefix),
    rule("host_volume", Some(Kind::HostVolume), LabelKind::Glob),
    rule("key", Some(Kind::Key), LabelKind::Exact),
    rule("key_prefix", Some(Kind::Key), LabelKind::Prefix),
    rule("keyring", None, LabelKind::None),
    rule("mesh", Some(Kind::Mesh), LabelKind::None),
    rule("node", Some(Kind::Node), LabelKind::Optional),
    rule("node_pool", Some(Kind::NodePool), LabelKind::Glob),
    rule("node_prefix", Some(Kind::Node), LabelKind::Prefix),
    rule("operator", Some(Kind::Operator), LabelKind::None),
    rule("peering", None, LabelKind::None),
    rule("plugin", Some(Kind::Plugin), LabelKind::None),
    rule("query", Some(Kind::Query), LabelKind::Exact),
    rule("query_prefix", Some(Kind::Query), LabelKind::Prefix),
    rule("quota", Some(Kind::Quota), LabelKind::None),
    rule("service", Some(Kind::Service), LabelKind::Exact),
    rule("service_prefix", Some(Kind::Service), LabelKind::Prefix),
    rule("session", Some(Kind::Session), LabelKind::Exact),
    rule("session_prefix", Some(Kind::Session), LabelKind::Prefix),
];

/// The rules of a policy, by the language that they are written in. The two have no rule in common: Nomad writes
/// `node { … }` and `operator { … }`, Consul `node "NAME" { … }` and `operator = "…"`.
#[derive(Default)]
struct Rules {
    nomad: Acl,
    consul: Acl,
    /// Where Nomad's rules are, with their keywords.
    nomad_positions: Vec<(Position, &'static str)>,
}

/// Parses a policy's rules. The error lists every problem with its line and column.
pub fn parse_policy(text: &str) -> Result<Acl, ConfigError> {
    let Rules { mut nomad, consul, .. } = parse(text, |_, _| ())?;
    nomad.add(consul);
    Ok(nomad)
}

/// Like [`parse_policy`], but leaves out the rules in Nomad's language.
pub fn parse_consul_rules(text: &str) -> Result<Acl, ConfigError> {
    Ok(parse(text, |_, _| ())?.consul)
}

/// Parses one of Consul's policies. Rules in Nomad's language would have no effect there, so they are errors.
pub fn parse_consul_policy(text: &str) -> Result<Acl, ConfigError> {
    let reject = |rules: &Rules, reader: &mut Reader<'_>| {
        for (at, keyword) in &rules.nomad_positions {
            let hint = "put it into a policy of Nomad's API, with `meshctl acl policy apply`".to_owned();
            reader.problem(*at, format!("this `{keyword}` rule is Nomad's, not Consul's"), Some(hint));
        }
    };
    Ok(parse(text, reject)?.consul)
}

fn parse(text: &str, check: impl FnOnce(&Rules, &mut Reader<'_>)) -> Result<Rules, ConfigError> {
    let name = if usertext::json::is_object(text) { "rules.json" } else { "rules.hcl" };
    let files = [(name.to_owned(), text.to_owned())];
    let mut reader = Reader::new(&files);
    let mut top = reader.top();
    top.name = "a policy";
    let mut rules = Rules::default();
    namespaces(&mut top, &mut reader, &mut rules);
    for rule in RULES.iter() {
        resources(rule, &mut top, &mut reader, &mut rules);
    }
    reader.finish(top, &[]);
    check(&rules, &mut reader);
    match reader.into_problems() {
        problems if problems.is_empty() => Ok(rules),
        problems => Err(ConfigError { problems }),
    }
}

impl Rules {
    /// The part to which a rule at this position belongs.
    fn part(&mut self, is_nomad: bool, at: Position, keyword: &'static str) -> &mut Acl {
        if !is_nomad {
            return &mut self.consul;
        }
        self.nomad_positions.push((at, keyword));
        &mut self.nomad
    }
}

fn namespaces(top: &mut Section, reader: &mut Reader<'_>, rules: &mut Rules) {
    for (name, mut section) in reader.labelled(top, "namespace") {
        let acl = rules.part(true, section.at, "namespace");
        let policy = reader.parsed(&mut section, "policy", "one of read, write, scale, deny", None, namespace_policy);
        let keywords = reader.texts(&mut section, "capabilities");
        // A block that only has rules for variables is no rule for jobs.
        if policy.is_some() || keywords.is_some() {
            let mut grant = policy.unwrap_or_default();
            add_capabilities(&mut grant, keywords.unwrap_or_default(), CAPABILITIES, capability, reader);
            acl.namespaces.add(Scope::Glob(name.clone()), grant);
        }
        if let Some(mut variables) = reader.section(&mut section, "variables") {
            for (path, mut section) in reader.labelled(&mut variables, "path") {
                let grant = capabilities(Kind::Variable, &mut section, reader);
                acl.allow(Kind::Variable, Scope::Glob(variable_key(&name, &path)), grant);
                reader.finish(section, &[]);
            }
            reader.finish(variables, &[]);
        }
        reader.finish(section, &[]);
    }
}

fn resources(rule: &Rule, top: &mut Section, reader: &mut Reader<'_>, rules: &mut Rules) {
    let (unlabelled, named): (Vec<Entry>, Vec<Entry>) =
        top.take(rule.keyword).into_iter().partition(|entry| is_unlabelled(&entry.value));
    for entry in unlabelled {
        if !matches!(rule.label, LabelKind::None | LabelKind::Optional) {
            let hint = format!("write `{} \"NAME\" {{ … }}`; the prefix \"\" matches every name", rule.keyword);
            reader.problem(entry.at, format!("`{}` requires a name", rule.keyword), Some(hint));
            continue;
        }
        let is_nomad = match rule.kind {
            None | Some(Kind::Acl | Kind::Mesh) => false,
            Some(Kind::Operator) => matches!(entry.value.kind, Shape::Map(_) | Shape::List(_)),
            Some(_) => true,
        };
        let acl = rules.part(is_nomad, entry.at, rule.keyword);
        if let Some(section) = body(rule.keyword, entry, reader) {
            grant(rule, Scope::Prefix(String::new()), section, reader, acl);
        }
    }
    if let (LabelKind::None, Some(entry)) = (rule.label, named.first()) {
        let hint = format!("write `{} = \"read\"` or `{} {{ policy = \"read\" }}`", rule.keyword, rule.keyword);
        return reader.problem(entry.at, format!("`{}` does not take a name", rule.keyword), Some(hint));
    }
    let mut named = Section::new(rule.keyword, Default::default(), named);
    for (name, section) in reader.labelled(&mut named, rule.keyword) {
        let scope = match rule.label {
            LabelKind::Prefix => Scope::Prefix(name),
            LabelKind::Glob => Scope::Glob(name),
            // All services of a namespace, which no prefix selects.
            LabelKind::Exact if rule.kind == Some(Kind::Service) && name.starts_with("*@") => Scope::Glob(name),
            LabelKind::Exact | LabelKind::Optional | LabelKind::None => Scope::Exact(name),
        };
        let acl = rules.part(rule.label == LabelKind::Glob, section.at, rule.keyword);
        grant(rule, scope, section, reader, acl);
    }
}

/// Whether the value is a policy itself, rather than a map from names to policies.
fn is_unlabelled(value: &Value) -> bool {
    let is_policy_key = |entry: &Entry| {
        match entry.value.kind {
            Shape::Map(_) => false,
            // JSON wraps blocks in lists, so `"Policy": […]` is a rule for something of that name.
            Shape::List(_) => matches!(entry.key.as_str(), "policy" | "capabilities"),
            _ => entry.is("policy") || entry.is("capabilities"),
        }
    };
    match &value.kind {
        Shape::Map(entries) => entries.is_empty() || entries.iter().any(is_policy_key),
        Shape::List(items) => items.iter().any(is_unlabelled),
        _ => true,
    }
}

/// The body of a rule. `operator = "read"` is short for `operator { policy = "read" }`.
fn body(keyword: &'static str, entry: Entry, reader: &mut Reader<'_>) -> Option<Section> {
    let at = entry.at;
    match entry.value.kind {
        Shape::Map(_) | Shape::List(_) => reader.section(&mut Section::new(keyword, at, vec![entry]), keyword),
        _ => Some(Section::new(keyword, at, vec![Entry { key: "policy".to_owned(), ..entry }])),
    }
}

fn grant(rule: &Rule, scope: Scope, mut section: Section, reader: &mut Reader<'_>, acl: &mut Acl) {
    let keywords = "one of read, write, deny";
    let known = |keyword: &str| match (keyword, rule.kind) {
        // Consul's `list` is `read` plus the right to read many keys at once.
        ("list", Some(Kind::Key)) => resource_policy("read"),
        ("list", kind) if kind != Some(Kind::Plugin) => None,
        _ => resource_policy(keyword),
    };
    let mut grant = reader.parsed(&mut section, "policy", keywords, None, known).unwrap_or_default();
    if let Some(kind) = rule.kind {
        grant.add(capabilities(kind, &mut section, reader));
    }
    if rule.kind == Some(Kind::Service) {
        // As in Consul, whoever may read a service may read its intentions, unless the rule says otherwise.
        let implied = if grant.allows(Verb::Read) { Grant::of(&[Verb::List, Verb::Read]) } else { Grant::denied() };
        let intentions = reader.parsed(&mut section, "intentions", keywords, None, resource_policy);
        acl.allow(Kind::Intention, scope.clone(), intentions.unwrap_or(implied));
    }
    reader.finish(section, &[]);
    if let Some(kind) = rule.kind {
        acl.allow(kind, scope, grant);
    }
}

fn capabilities(kind: Kind, section: &mut Section, reader: &mut Reader<'_>) -> Grant<Verb> {
    let mut grant = Grant::default();
    if let Some(known) = resource_capabilities(kind) {
        let keywords = reader.texts(section, "capabilities").unwrap_or_default();
        add_capabilities(&mut grant, keywords, known, |keyword| resource_capability(known, keyword), reader);
    }
    grant
}

fn add_capabilities<T: Ord + Copy, M>(
    grant: &mut Grant<T>,
    keywords: Vec<(Position, String)>,
    known: &[(&str, M)],
    read: impl Fn(&str) -> Option<Grant<T>>,
    reader: &mut Reader<'_>,
) {
    for (at, keyword) in keywords {
        match read(&keyword) {
            Some(part) => grant.add(part),
            None => reader.problem(at, format!("unknown capability `{keyword}`"), suggest(&keyword, known)),
        }
    }
}

pub(crate) fn suggest<M>(keyword: &str, known: &[(&str, M)]) -> Option<String> {
    let distance = |known: &&str| strsim::damerau_levenshtein(known, keyword);
    let suggest = known.iter().map(|(known, _)| *known).min_by_key(distance);
    let close = suggest.filter(|known| keyword.len() <= 64 && distance(known) <= 3);
    close.map(|known| format!("did you mean `{known}`?"))
}

#[cfg(test)]
mod tests {
    use super::parse_policy;

    #[test]
    fn encoding_and_format_do_not_change_a_policy() {
        let clean = "node { policy = \"read\" }\nkey_prefix \"App/\" { policy = \"deny\" }\n";
        let windows = format!("\u{feff}{}", clean.replace('\n', "\r\n"));
        let json = "\u{feff}\n{\"Node\": {\"Policy\": \"read\"}, \"key_prefix\": {\"App\\/\": {\"policy\": \"deny\"}}}";
        for text in [windows.as_str(), json] {
            assert_eq!(parse_policy(text).expect("valid"), parse_policy(clean).expect("valid"), "{text}");
        }
    }
}
