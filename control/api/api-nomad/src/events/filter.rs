//! Event topics, and which events a client gets: those that it subscribed to and may read.

use super::{Event, NAMESPACE, PLUGIN, events_of, topic_of};
use crate::allocations::AllocViews;
use acl::{Capability, Kind, Permission, Verb};
use api_core::request::denial::permission_denied;
use api_core::request::params::ALL_NAMESPACES;
use api_core::response::HttpError;
use catalog::{Batch, Catalog, Change};
use model::namespace::DEFAULT;
use server::auth::acl::Caller;
use std::sync::Arc;

const NOMAD_TOPICS: [&str; 13] = [
    "Job",
    "Evaluation",
    "Allocation",
    "Node",
    "Service",
    "Deployment",
    "CSIVolume",
    "HostVolume",
    PLUGIN,
    "NodePool",
    "ACLPolicy",
    "ACLRole",
    "ACLToken",
];

/// Topics that Nomad's clients do not expect. They must be requested by name, and each event is checked against the
/// permission to read its record.
const EXTRA_TOPICS: [&str; 8] = ["Key", "Variable", "Session", NAMESPACE, "Quota", "Intention", "Server", "Region"];

/// Topics that nodes may not request, unless the servers run with `-node-api everything`.
const CLOSED_TO_NODES: [&str; 5] = ["Key", "Variable", "ACLPolicy", "ACLRole", "ACLToken"];

/// Nomad's topics that have no events here, each with a hint.
const UNSUPPORTED_TOPICS: [(&str, &str); 1] = [("Operator", "it is a feature of Nomad Enterprise")];

/// Parses a topic with its key; `*` matches any key.
pub(super) fn parse_topic(text: &str) -> Result<(String, String), HttpError> {
    let (topic, key) = text.split_once(':').unwrap_or((text, "*"));
    if let Some((_, alternative)) = UNSUPPORTED_TOPICS.iter().find(|(name, _)| *name == topic) {
        return Err(HttpError::bad_request(format!("topic `{topic}` has no events: {alternative}")));
    }
    if topic == "*" || NOMAD_TOPICS.contains(&topic) || EXTRA_TOPICS.contains(&topic) {
        Ok((topic.to_owned(), key.to_owned()))
    } else {
        Err(HttpError::bad_request(format!(
            "unknown or unsupported topic `{topic}`: expected one of {}, {}",
            NOMAD_TOPICS.join(", "),
            EXTRA_TOPICS.join(", ")
        )))
    }
}

/// Fails for a key with a colon, as Nomad does. The keys of meshctl's own topics may have one.
pub(super) fn check_topic_syntax(text: &str) -> Result<(), HttpError> {
    match text.split_once(':') {
        Some((topic, key)) if key.contains(':') && !EXTRA_TOPICS.contains(&topic) => {
            Err(HttpError::bad_request(format!(
                "Invalid topic query: error parsing topics: Invalid key value pair for topic, topic: {text}; expected \
             TOPIC or TOPIC:KEY"
            )))
        }
        _ => Ok(()),
    }
}

/// Selects events for a client. Without topics, all are selected.
pub(crate) struct Filter {
    pub topics: Vec<(String, String)>,
    /// Events that belong to no namespace match any.
    pub namespace: String,
    /// Whether payloads have Nomad's descriptions.
    pub is_compatible: bool,
    caller: Arc<Caller>,
}

impl Default for Filter {
    fn default() -> Self {
        Self {
            topics: Vec::new(),
            namespace: DEFAULT.to_owned(),
            is_compatible: false,
            caller: Arc::new(Caller::anonymous()),
        }
    }
}

/// The permission needed for a topic: the same as for reading these data through other routes.
fn topic_permission<'a>(topic: &str, namespace: &'a str) -> Permission<'a> {
    let capability = match topic {
        "Node" | "Server" => return Permission::Resource { kind: Kind::Node, name: "", verb: Verb::Read },
        "Intention" | "Region" => return Permission::Resource { kind: Kind::Operator, name: "", verb: Verb::Read },
        PLUGIN => return Permission::Resource { kind: Kind::Plugin, name: "", verb: Verb::Read },
        "NodePool" => return Permission::Resource { kind: Kind::NodePool, name: "", verb: Verb::Read },
        "ACLPolicy" | "ACLRole" | "ACLToken" => return Permission::Management,
        "Key" => return Permission::AnyResource { kind: Kind::Key, verb: Verb::Read },
        "Variable" => return Permission::AnyResource { kind: Kind::Variable, verb: Verb::List },
        "Session" => return Permission::AnyResource { kind: Kind::Session, verb: Verb::Read },
        "Quota" => return Permission::Resource { kind: Kind::Quota, name: "", verb: Verb::Read },
        "CSIVolume" => Capability::ReadVolume,
        "HostVolume" => Capability::ReadHostVolume,
        _ => Capability::ReadJob,
    };
    match namespace {
        ALL_NAMESPACES => Permission::AnyNamespace { capability },
        namespace => Permission::Namespace { namespace, capability },
    }
}

impl Filter {
    /// Restricts the filter to what the caller may read. Requesting a specific topic without
    /// permission is an error; a request for all topics gets the permitted ones.
    pub fn restrict_to(&mut self, caller: &Arc<Caller>, is_restricted_node: bool) -> Result<(), HttpError> {
        self.caller = Arc::clone(caller);

        // Check the topics that were requested by name.
        let is_closed = |topic: &str| is_restricted_node && CLOSED_TO_NODES.contains(&topic);
        if let Some((topic, _)) = self.topics.iter().find(|(topic, _)| is_closed(topic)) {
            return Err(HttpError::forbidden(format!(
                "topic `{topic}` is not available through nodes; run this on a server"
            )));
        }
        let permission = |topic: &str| topic_permission(topic, &self.namespace);
        for (topic, _) in &self.topics {
            // Any caller may subscribe to namespaces, and gets events for those in which it has a capability.
            let is_open = topic == "*" || topic == NAMESPACE;
            if !is_open && !caller.may(permission(topic)) {
                return Err(permission_denied(caller, &permission(topic).to_string()));
            }
        }

        // The rest concerns only a request for all topics. It needs no change if the caller may read all of Nomad's.
        if !self.topics.is_empty() && self.topics.iter().all(|(topic, _)| topic != "*") {
            return Ok(());
        }
        let allowed: Vec<&str> =
            NOMAD_TOPICS.into_iter().filter(|topic| caller.may(permission(topic)) && !is_closed(topic)).collect();
        match allowed.len() {
            0 => return Err(permission_denied(caller, &permission("Job").to_string())),
            count if count == NOMAD_TOPICS.len() => return Ok(()),
            _ => {}
        }

        // Otherwise replace `*` with the permitted topics, each with the key that `*` had.
        if self.topics.is_empty() {
            self.topics.push(("*".to_owned(), "*".to_owned()));
        }
        for (topic, key) in std::mem::take(&mut self.topics) {
            if topic == "*" {
                self.topics.extend(allowed.iter().map(|topic| ((*topic).to_owned(), key.clone())));
            } else {
                self.topics.push((topic, key));
            }
        }
        Ok(())
    }

    /// Whether the change may produce a requested event. Rendering the payload is the expensive
    /// part, and this avoids it for other topics.
    fn may_match(&self, change: &Change) -> bool {
        let event_topic = topic_of(change);
        // Plugin events are derived from changes of nodes.
        let is_requested =
            |topic: &str| is_selected(topic, event_topic) || (topic == PLUGIN && matches!(change, Change::Node(_)));
        if self.topics.is_empty() {
            is_selected("*", event_topic)
        } else {
            self.topics.iter().any(|(topic, _)| is_requested(topic))
        }
    }

    pub(super) fn matches(&self, event: &Event) -> bool {
        let is_match = |(topic, key): &(String, String)| {
            is_selected(topic, event.topic) && (key == "*" || *key == event.key || event.filter_keys.contains(key))
        };
        self.includes_namespace(event.topic, &event.namespace)
            && (self.topics.is_empty() || self.topics.iter().any(is_match))
            && self.can_read_record(event)
    }

    /// Whether the caller may read the event's record. For the other topics, the topic's permission already covers
    /// that.
    fn can_read_record(&self, event: &Event) -> bool {
        let name = event.key.as_str();
        self.caller.may(match event.topic {
            "Key" => Permission::Resource { kind: Kind::Key, name, verb: Verb::Read },
            "Variable" => Permission::Variable { namespace: &event.namespace, path: name, verb: Verb::List },
            // Session rules name nodes, and the event's only filter key is the session's node.
            "Session" => Permission::Resource { kind: Kind::Session, name: &event.filter_keys[0], verb: Verb::Read },
            NAMESPACE => Permission::NamespaceAccess { namespace: name },
            _ => return true,
        })
    }

    fn includes_namespace(&self, topic: &str, namespace: &str) -> bool {
        match self.namespace.as_str() {
            _ if namespace.is_empty() => true,
            ALL_NAMESPACES => self.caller.may(topic_permission(topic, namespace)),
            only => only == namespace,
        }
    }
}

/// Whether a subscription to `topic` includes events of `event_topic`.
fn is_selected(topic: &str, event_topic: &str) -> bool {
    topic == event_topic || (topic == "*" && !EXTRA_TOPICS.contains(&event_topic))
}

/// The events of a batch that the filter selects. `latest` is the catalog as of that batch or later.
pub(crate) fn select(batch: &Batch, filter: &Filter, latest: &Catalog) -> Vec<Event> {
    let views = AllocViews::new(latest, filter.is_compatible);
    batch
        .changes
        .iter()
        .filter(|change| filter.may_match(change))
        .flat_map(|change| events_of(change, &views))
        .filter(|event| filter.matches(event))
        .collect()
}
