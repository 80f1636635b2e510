//! Merges an override file into its predecessor, and a service into the one that it extends.

use crate::node::{Node, Tag, Value};
use std::collections::BTreeMap;

/// `path` has the keys that lead to both nodes.
pub(super) fn merge(base: &mut Node, other: Node, path: &[&str]) {
    let in_service = if let ["services", _, keys @ ..] = path { keys } else { &[] };
    let is_replaced = match in_service {
        ["command" | "entrypoint"] | ["healthcheck", "test"] | ["environment" | "ulimits", _] => true,
        ["build", "args", _] => true,
        ["logging"] => base["driver"].as_text().zip(other["driver"].as_text()).is_some_and(|(old, new)| old != new),
        _ => false,
    };
    if is_replaced || other.tag.is_some() || base.tag == Some(Tag::Reset) {
        *base = other;
        return;
    }
    match (&mut base.value, other.value) {
        (Value::Map(entries), Value::Map(others)) => {
            for (key, node) in others {
                match entries.get_mut(&key) {
                    Some(entry) => merge(entry, node, &[path, &[&key]].concat()),
                    None => {
                        entries.insert(key, node);
                    }
                }
            }
        }
        (Value::List(items), Value::List(others)) => items.extend(others),
        (_, Value::Null) => {}
        (_, value) => *base = Node { value, ..other },
    }
}

/// Removes what is marked `!reset`, and all marks.
pub(super) fn apply_tags(node: &mut Node) {
    node.tag = None;
    match &mut node.value {
        Value::Map(entries) => entries.retain(|_, entry| entry.tag != Some(Tag::Reset)),
        Value::List(items) => items.retain(|item| item.tag != Some(Tag::Reset)),
        Value::Null | Value::Text(_) => {}
    }
    for child in node.children_mut() {
        apply_tags(child);
    }
}

/// In a service's lists, a later item replaces an earlier one that is about the same thing.
pub(super) fn remove_duplicates(service: &mut Node) {
    let Value::Map(entries) = &mut service.value else { return };
    for (key, node) in entries.iter_mut().filter(|(key, _)| !["command", "entrypoint"].contains(&key.as_str())) {
        let Value::List(items) = &mut node.value else { continue };
        let mut places = BTreeMap::new();
        for item in std::mem::take(items) {
            let place = *places.entry(identity(key, &item)).or_insert(items.len());
            match items.get_mut(place) {
                Some(earlier) => *earlier = item,
                None => items.push(item),
            }
        }
    }
}

fn identity(key: &str, item: &Node) -> String {
    match key {
        "volumes" | "devices" | "secrets" | "configs" => item["target"].or(&item["source"]).to_json().to_string(),
        "ports" => ["host_ip", "published", "target", "protocol"].map(|key| item[key].to_json().to_string()).concat(),
        _ => item.to_json().to_string(),
    }
}
