//! Reads policies: Nomad's blocks and Consul's rules, also mixed in one policy, in HCL or JSON.

use crate::scope::{Grant, Scope};
use crate::words::{CAPABILITIES, capability, namespace_policy, thing_capabilities, thing_capability, thing_policy};
use crate::{Kind, Rights, Verb, variable};
use config::ConfigError;
use config::document::{Entry, Reader, Section, Shape, Value};

/// How a kind of rule names the things that it applies to.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Names {
    /// It has no name and applies to everything of its kind.
    None,
    /// `node { … }` applies to all nodes, `node "n1" { … }` to one.
    Optional,
    Exact,
    Prefix,
    Glob,
}

/// A kind of rule. Without a `kind`, it is about something that this version does not have.
struct Rule {
    word: &'static str,
    kind: Option<Kind>,
    names: Names,
}

const fn rule(word: &'static str, kind: Option<Kind>, names: Names) -> Rule {
    Rule { word, kind, names }
}

const RULES: &[Rule] = &[
    rule("acl", Some(Kind::Acl), Names::None),
    rule("agent", Some(Kind::Agent), Names::Optional),
    rule("agent_prefix", Some(Kind::Agent), Names::Prefix),
    rule("event", Some(Kind::Event), Names::Exact),
    rule("event_prefix", Some(Kind::Event), Names::Prefix),
    rule("host_volume", Some(Kind::HostVolume), Names::Glob),
    rule("key", Some(Kind::Key), Names::Exact),
    rule("key_prefix", Some(Kind::Key), Names::Prefix),
    rule("keyring", None, Names::None),
    rule("mesh", None, Names::None),
    rule("node", Some(Kind::Node), Names::Optional),
    rule("node_pool", Some(Kind::NodePool), Names::Glob),
    rule("node_prefix", Some(Kind::Node), Names::Prefix),
    rule("operator", Some(Kind::Operator), Names::None),
    rule("peering", None, Names::None),
    rule("plugin", Some(Kind::Plugin), Names::None),
    rule("query", Some(Kind::Query), Names::Exact),
    rule("query_prefix", Some(Kind::Query), Names::Prefix),
    rule("quota", Some(Kind::Quota), Names::None),
    rule("service", Some(Kind::Service), Names::Exact),
    rule("service_prefix", Some(Kind::Service), Names::Prefix),
    rule("session", Some(Kind::Session), Names::Exact),
    rule("session_prefix", Some(Kind::Session), Names::Prefix),
];

/// Reads a policy's rules into rights. The error lists every problem with its line and column.
pub fn read(rules: &str) -> Result<Rights, ConfigError> {
    let name = if config::document::is_json(rules) { "rules.json" } else { "rules.hcl" };
    let files = [(name.to_owned(), rules.to_owned())];
    let mut reader = Reader::new(&files);
    let mut top = reader.top();
    top.name = "a policy";
    let mut rights = Rights::default();
    namespaces(&mut top, &mut reader, &mut rights);
    RULES.iter().for_each(|rule| things(rule, &mut top, &mut reader, &mut rights));
    reader.finish(top, &[]);
    match reader.into_problems() {
        problems if problems.is_empty() => Ok(rights),
        problems => Err(ConfigError { problems }),
    }
}

fn namespaces(top: &mut Section, reader: &mut Reader<'_>, rights: &mut Rights) {
    for (name, mut section) in reader.labelled(top, "namespace") {
        let policy = reader.parsed(&mut section, "policy", "one of read, write, scale, deny", None, namespace_policy);
        let words = reader.texts(&mut section, "capabilities");
        // A block that only has rules for variables says nothing about jobs.
        if policy.is_some() || words.is_some() {
            let mut grant = policy.unwrap_or_default();
            add_words(&mut grant, words.unwrap_or_default(), CAPABILITIES, capability, reader);
            rights.namespaces.add(Scope::Glob(name.clone()), grant);
        }
        if let Some(mut variables) = reader.section(&mut section, "variables") {
            for (path, mut section) in reader.labelled(&mut variables, "path") {
                let grant = capabilities(Kind::Variable, &mut section, reader);
                rights.allow(Kind::Variable, Scope::Glob(variable(&name, &path)), grant);
                reader.finish(section, &[]);
            }
            reader.finish(variables, &[]);
        }
        reader.finish(section, &[]);
    }
}

fn things(rule: &Rule, top: &mut Section, reader: &mut Reader<'_>, rights: &mut Rights) {
    let (whole, named): (Vec<Entry>, Vec<Entry>) =
        top.take(rule.word).into_iter().partition(|entry| is_about_all(&entry.value));
    for entry in whole {
        if !matches!(rule.names, Names::None | Names::Optional) {
            let hint = format!("write `{} \"NAME\" {{ … }}`; \"\" begins every name", rule.word);
            reader.problem(entry.at, format!("`{}` does not say what it is about", rule.word), Some(hint));
            continue;
        }
        if let Some(section) = body(rule.word, entry, reader) {
            grant(rule, Scope::Prefix(String::new()), section, reader, rights);
        }
    }
    if let (Names::None, Some(entry)) = (rule.names, named.first()) {
        let hint = format!("write `{} = \"read\"` or `{} {{ policy = \"read\" }}`", rule.word, rule.word);
        return reader.problem(entry.at, format!("`{}` has a policy and no name", rule.word), Some(hint));
    }
    let mut named = Section::new(rule.word, Default::default(), named);
    for (name, section) in reader.labelled(&mut named, rule.word) {
        let scope = match rule.names {
            Names::Prefix => Scope::Prefix(name),
            Names::Glob => Scope::Glob(name),
            Names::Exact | Names::Optional | Names::None => Scope::Exact(name),
        };
        grant(rule, scope, section, reader, rights);
    }
}

/// Whether the value is a policy itself, rather than a map from names to policies.
fn is_about_all(value: &Value) -> bool {
    let says = |entry: &Entry| {
        match entry.value.kind {
            Shape::Map(_) => false,
            // JSON wraps blocks in lists, so `"Policy": […]` is a rule for something of that name.
            Shape::List(_) => matches!(entry.key.as_str(), "policy" | "capabilities"),
            _ => entry.is("policy") || entry.is("capabilities"),
        }
    };
    match &value.kind {
        Shape::Map(entries) => entries.is_empty() || entries.iter().any(says),
        Shape::List(items) => items.iter().any(is_about_all),
        _ => true,
    }
}

/// The body of a rule. `operator = "read"` is short for `operator { policy = "read" }`.
fn body(word: &'static str, entry: Entry, reader: &mut Reader<'_>) -> Option<Section> {
    let at = entry.at;
    match entry.value.kind {
        Shape::Map(_) | Shape::List(_) => reader.section(&mut Section::new(word, at, vec![entry]), word),
        _ => Some(Section::new(word, at, vec![Entry { key: "policy".to_owned(), ..entry }])),
    }
}

fn grant(rule: &Rule, scope: Scope, mut section: Section, reader: &mut Reader<'_>, rights: &mut Rights) {
    let words = "one of read, write, deny";
    let known = |word: &str| match (word, rule.kind) {
        // Consul's `list` is `read` plus the right to read many keys at once.
        ("list", Some(Kind::Key)) => thing_policy("read"),
        ("list", kind) if kind != Some(Kind::Plugin) => None,
        _ => thing_policy(word),
    };
    let mut grant = reader.parsed(&mut section, "policy", words, None, known).unwrap_or_default();
    if let Some(kind) = rule.kind {
        grant.add(capabilities(kind, &mut section, reader));
    }
    if rule.kind == Some(Kind::Service) {
        // Intentions are for Consul's service mesh, which does not exist here.
        let _ = reader.parsed(&mut section, "intentions", words, None, thing_policy);
    }
    reader.finish(section, &[]);
    if let Some(kind) = rule.kind {
        rights.allow(kind, scope, grant);
    }
}

fn capabilities(kind: Kind, section: &mut Section, reader: &mut Reader<'_>) -> Grant<Verb> {
    let mut grant = Grant::default();
    if let Some(known) = thing_capabilities(kind) {
        let words = reader.texts(section, "capabilities").unwrap_or_default();
        add_words(&mut grant, words, known, |word| thing_capability(known, word), reader);
    }
    grant
}

fn add_words<T: Ord + Copy, M>(
    grant: &mut Grant<T>,
    words: Vec<(config::document::Position, String)>,
    known: &[(&str, M)],
    read: impl Fn(&str) -> Option<Grant<T>>,
    reader: &mut Reader<'_>,
) {
    for (at, word) in words {
        match read(&word) {
            Some(part) => grant.add(part),
            None => reader.problem(at, format!("`{word}` is no capability that is known here"), nearest(&word, known)),
        }
    }
}

fn nearest<M>(word: &str, known: &[(&str, M)]) -> Option<String> {
    let distance = |known: &&str| strsim::damerau_levenshtein(known, word);
    let nearest = known.iter().map(|(known, _)| *known).min_by_key(distance);
    let close = nearest.filter(|known| word.len() <= 64 && distance(known) <= 3);
    close.map(|known| format!("did you mean `{known}`?"))
}

#[cfg(test)]
mod tests {
    use super::read;

    #[test]
    fn a_policy_means_the_same_however_it_is_saved() {
        let clean = "node { policy = \"read\" }\nkey_prefix \"App/\" { policy = \"deny\" }\n";
        let windows = format!("\u{feff}{}", clean.replace('\n', "\r\n"));
        let json = "\u{feff}\n{\"Node\": {\"Policy\": \"read\"}, \"key_prefix\": {\"App\\/\": {\"policy\": \"deny\"}}}";
        for text in [windows.as_str(), json] {
            assert_eq!(read(text).expect("valid"), read(clean).expect("valid"), "{text}");
        }
    }
}
