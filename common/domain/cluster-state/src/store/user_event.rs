//! User events: short messages from Consul's clients to whoever watches for them, such as scripts on every node.

use model::validation::{self, invalid};
use model::{EventId, Index, ValidationError};
use uuid::Uuid;

/// Consul's limit, which counts everything that a client sends.
pub const EVENT_BYTES_MAX: usize = 512;
/// How many events are kept, which is the same number as in Consul's agents.
pub const EVENTS_MAX: usize = 256;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UserEvent {
    pub id: EventId,
    pub name: String,
    pub payload: Vec<u8>,
    /// Filters, as regular expressions on the node's name, a service on it, and a tag of that service. Empty matches
    /// all.
    pub node: String,
    pub service: String,
    pub tag: String,
    pub fired_at_index: Index,
}

impl UserEvent {
    /// Validates everything except the filters. Every server does this when it applies the event.
    pub fn check(&self) -> Result<(), ValidationError> {
        let Self { name, payload, node, service, tag, .. } = self;
        if name.is_empty() || name.chars().any(char::is_control) {
            return invalid("the event name must not be empty or contain control characters");
        }
        if !tag.is_empty() && service.is_empty() {
            return invalid("a tag filter requires a service filter");
        }
        let bytes = [name, node, service, tag].map(String::len).iter().sum::<usize>() + payload.len();
        if bytes > EVENT_BYTES_MAX {
            invalid(format!("the event has {bytes} bytes; the limit is {EVENT_BYTES_MAX}"))
        } else {
            Ok(())
        }
    }

    /// Validates the filters. Only the server that receives the request does this: releases may differ in the regular
    /// expressions that they accept, but not in what they store.
    pub fn check_filters(&self) -> Result<(), ValidationError> {
        for filter in [&self.node, &self.service, &self.tag] {
            validation::regex(filter)?;
        }
        Ok(())
    }

    /// Whether the event is for a node with these services, each with the tags of an instance.
    pub fn is_for<'a>(&self, node: &str, services: impl IntoIterator<Item = (&'a str, &'a [String])>) -> bool {
        if self.node.is_empty() && self.service.is_empty() {
            return true;
        }
        let filters = [&self.node, &self.service, &self.tag].map(|filter| validation::regex(filter));
        let [Ok(of_nodes), Ok(of_services), Ok(of_tags)] = filters else { return false };
        if !of_nodes.is_match(node) {
            return false;
        }
        if self.service.is_empty() {
            return true;
        }
        for (name, tags) in services {
            if of_services.is_match(name) && (self.tag.is_empty() || tags.iter().any(|tag| of_tags.is_match(tag))) {
                return true;
            }
        }
        false
    }

    /// The id that clients get. Consul's clients find the event that they saw last by the index of the answer, which
    /// has to be the exclusive or of both halves.
    pub fn public_id(&self) -> EventId {
        let (upper, _) = self.id.0.as_u64_pair();
        EventId(Uuid::from_u64_pair(upper, upper ^ self.fired_at_index.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_select_nodes() {
        let event = |node: &str, service: &str, tag: &str| UserEvent {
            id: EventId::from_random(1),
            name: "deploy".to_owned(),
            payload: vec![7; 4],
            node: node.to_owned(),
            service: service.to_owned(),
            tag: tag.to_owned(),
            fired_at_index: Index(1),
        };
        let tags = ["v1".to_owned()];
        for (event, expect) in [
            (event("", "", ""), true),
            (event("^n\\d$", "web", "v1"), true),
            (event("^n\\d$", "web", "v2"), false),
            (event("", "^we$", ""), false),
            (event("m", "", ""), false),
        ] {
            assert_eq!((event.check(), event.check_filters()), (Ok(()), Ok(())));
            assert_eq!(event.is_for("n1", [("web", &tags[..])]), expect, "{event:?}");
        }
        let (upper, lower) = event("", "", "").public_id().0.as_u64_pair();
        assert_eq!(upper ^ lower, 1);
        assert!(event("(", "", "").check_filters().is_err() && event("", "", "v1").check().is_err());
        assert!(UserEvent { payload: vec![0; 512], ..event("", "", "") }.check().is_err());
    }
}
