//! How the parameters of a read select and order instances. Servers and agents share these rules, so that both give the
//! same answer.

use std::collections::BTreeMap;

/// Metadata key of a node's zone.
const ZONE: &str = "zone";

type Meta = BTreeMap<String, String>;

/// The parameters `tag` and `node-meta`, which may be repeated.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InstanceFilter {
    /// Tags that an instance must all have.
    tags: Vec<String>,
    /// Metadata (key, value) that its node must all have.
    node_meta: Vec<(String, String)>,
}

impl InstanceFilter {
    /// As in Consul, `node-meta=KEY` asks for an empty value.
    pub fn from_query(pairs: &[(String, String)]) -> Self {
        let mut filter = Self::default();
        for (name, value) in pairs.iter().filter(|(_, value)| !value.is_empty()) {
            match (name.as_str(), value.split_once(':').unwrap_or((value, ""))) {
                ("tag", _) => filter.tags.push(value.clone()),
                ("node-meta", (key, value)) => filter.node_meta.push((key.to_owned(), value.to_owned())),
                _ => {}
            }
        }
        filter
    }

    pub fn matches_tags(&self, tags: &[String]) -> bool {
        self.tags.iter().all(|tag| tags.iter().any(|present| present.eq_ignore_ascii_case(tag)))
    }

    pub fn matches_node_meta(&self, meta: &Meta) -> bool {
        self.node_meta.iter().all(|(key, value)| meta.get(key) == Some(value))
    }

    pub fn has_node_meta(&self) -> bool {
        !self.node_meta.is_empty()
    }
}

/// The node that `?near` names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Near<Id> {
    id: Id,
    zone: Option<String>,
}

/// Whether a value of `?near` means the node whose agent received the request. So does `_ip`, because agents serve
/// their own node.
pub fn is_near_agent(name: &str) -> bool {
    matches!(name, "_agent" | "_ip")
}

impl<Id: PartialEq> Near<Id> {
    pub fn new(id: Id, meta: &Meta) -> Self {
        Self { id, zone: meta.get(ZONE).cloned() }
    }

    /// The sort key of a host: the node itself comes first, then its zone. `None` is a host without an agent.
    pub fn distance(&self, host: Option<(&Id, &Meta)>) -> u8 {
        match host {
            Some((id, _)) if *id == self.id => 0,
            Some((_, meta)) if self.zone.is_some() && meta.get(ZONE) == self.zone.as_ref() => 1,
            _ => 2,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn same_node_sorts_before_same_zone_before_others() {
        let meta = |zone: Option<&str>| Meta::from_iter(zone.map(|zone| (ZONE.to_owned(), zone.to_owned())));
        let near = Near::new(1, &meta(Some("a")));
        let others = [(1, Some("a")), (2, Some("a")), (3, Some("b")), (4, None)];
        assert_eq!(others.map(|(id, zone)| near.distance(Some((&id, &meta(zone))))), [0, 1, 2, 2]);
        assert_eq!(near.distance(None), 2);
        assert_eq!(Near::new(4, &meta(None)).distance(Some((&5, &meta(None)))), 2, "no zone is not a shared one");
    }
}
