//! Events under Nomad's names, made from the changes of each command, and which of them a client gets.

use super::acl::{shown_policy, shown_role, shown_token};
use super::answer::HttpError;
use super::needs::denied;
use super::options::EVERYWHERE;
use super::scheduler::shown_pool;
use super::services::is_registered;
use crate::auth::acl::Caller;
use acl::{Ask, Capability, Kind, Verb};
use catalog::{Batch, Catalog, Change, Row};
use model::namespace::{self, DEFAULT};
use model::{Allocation, CsiVolume, Deployment, DeploymentStatus, Instance, Job, Node};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

const TOPICS: [&str; 12] = [
    "Job",
    "Evaluation",
    "Allocation",
    "Node",
    "Service",
    "Deployment",
    "CSIVolume",
    PLUGIN,
    "NodePool",
    "ACLPolicy",
    "ACLRole",
    "ACLToken",
];
const PLUGIN: &str = "CSIPlugin";
/// Topics that Nomad's clients do not expect. Only who names them gets them, and each event is checked against the rules
/// for reading what it tells of.
const OWN_TOPICS: [&str; 8] = ["Key", "Variable", "Session", NAMESPACE, "Quota", "Intention", "Server", "Region"];
const NAMESPACE: &str = "Namespace";
/// Topics whose routes are closed to nodes, unless the servers let nodes do everything.
const CLOSED_TO_NODES: [&str; 5] = ["Key", "Variable", "ACLPolicy", "ACLRole", "ACLToken"];
/// Topics of Nomad for which there are no events here, with alternatives.
const WITHOUT_EVENTS: [(&str, &str); 2] = [
    ("HostVolume", "host volumes are their node's: ask for topic=Node"),
    ("Operator", "it is for the reports of Nomad Enterprise"),
];

/// Parses a topic with its key; `*` matches any key.
pub(super) fn topic(text: &str) -> Result<(String, String), HttpError> {
    let (topic, key) = text.split_once(':').unwrap_or((text, "*"));
    if let Some((_, instead)) = WITHOUT_EVENTS.iter().find(|(name, _)| *name == topic) {
        return Err(HttpError::bad_request(format!("topic `{topic}` has no events: {instead}")));
    }
    match topic == "*" || TOPICS.contains(&topic) || OWN_TOPICS.contains(&topic) {
        true => Ok((topic.to_owned(), key.to_owned())),
        false => Err(HttpError::bad_request(format!(
            "topic `{topic}` is not known or not built yet; there are {}, {}",
            TOPICS.join(", "),
            OWN_TOPICS.join(", ")
        ))),
    }
}

/// Selects events for a client. Without topics, all are selected.
pub(super) struct Filter {
    pub topics: Vec<(String, String)>,
    /// Events that belong to no namespace match any.
    pub namespace: String,
    caller: Arc<Caller>,
}

impl Default for Filter {
    fn default() -> Self {
        Self { topics: Vec::new(), namespace: DEFAULT.to_owned(), caller: Arc::new(Caller::anonymous()) }
    }
}

/// The permission needed for a topic: the same as for reading these data through other routes.
fn ask<'a>(topic: &str, namespace: &'a str) -> Ask<'a> {
    let capability = match topic {
        "Node" | "Server" => return Ask::Thing { kind: Kind::Node, name: "", verb: Verb::Read },
        "Intention" | "Region" => return Ask::Thing { kind: Kind::Operator, name: "", verb: Verb::Read },
        PLUGIN => return Ask::Thing { kind: Kind::Plugin, name: "", verb: Verb::Read },
        "NodePool" => return Ask::Thing { kind: Kind::NodePool, name: "", verb: Verb::Read },
        "ACLPolicy" | "ACLRole" | "ACLToken" => return Ask::Management,
        "Key" => return Ask::Any { kind: Kind::Key, verb: Verb::Read },
        "Variable" => return Ask::Any { kind: Kind::Variable, verb: Verb::List },
        "Session" => return Ask::Any { kind: Kind::Session, verb: Verb::Read },
        "Quota" => return Ask::Thing { kind: Kind::Quota, name: "", verb: Verb::Read },
        "CSIVolume" => Capability::ReadVolume,
        _ => Capability::ReadJob,
    };
    match namespace {
        EVERYWHERE => Ask::Somewhere { capability },
        namespace => Ask::In { namespace, capability },
    }
}

impl Filter {
    /// Restricts the filter to what the caller may read. Requesting a specific topic without
    /// permission is an error; a request for all topics gets the permitted ones.
    pub fn keep_to(&mut self, caller: &Arc<Caller>, is_of_node: bool) -> Result<(), HttpError> {
        self.caller = Arc::clone(caller);
        let is_closed = |topic: &str| is_of_node && CLOSED_TO_NODES.contains(&topic);
        if let Some((topic, _)) = self.topics.iter().find(|(topic, _)| is_closed(topic)) {
            return Err(HttpError::forbidden(format!("topic `{topic}` is not for nodes; run this on a server")));
        }
        let ask = |topic: &str| ask(topic, &self.namespace);
        // Everybody may ask for namespaces, and is told of those where they have any permission.
        let is_open = |topic: &str| topic == "*" || topic == NAMESPACE;
        if let Some((topic, _)) = self.topics.iter().find(|(topic, _)| !is_open(topic) && !caller.may(ask(topic))) {
            return Err(denied(caller, &ask(topic).to_string()));
        }
        if !self.topics.is_empty() && self.topics.iter().all(|(topic, _)| topic != "*") {
            return Ok(());
        }
        let allowed: Vec<&str> =
            TOPICS.into_iter().filter(|topic| caller.may(ask(topic)) && !is_closed(topic)).collect();
        match allowed.len() {
            0 => return Err(denied(caller, &ask("Job").to_string())),
            count if count == TOPICS.len() => return Ok(()),
            _ => {}
        }
        let all = std::mem::take(&mut self.topics);
        let all = if all.is_empty() { vec![("*".to_owned(), "*".to_owned())] } else { all };
        self.topics = all
            .into_iter()
            .flat_map(|(topic, key)| match topic.as_str() {
                "*" => allowed.iter().map(|topic| ((*topic).to_owned(), key.clone())).collect(),
                _ => vec![(topic, key)],
            })
            .collect();
        Ok(())
    }

    /// Whether the change may produce a requested event. Rendering the payload is the expensive
    /// part, and this avoids it for other topics.
    fn concerns(&self, change: &Change) -> bool {
        let told = topic_of(change);
        let is_meant = |topic: &str| is_selected(topic, told) || (topic == PLUGIN && matches!(change, Change::Node(_)));
        match self.topics.is_empty() {
            true => is_selected("*", told),
            false => self.topics.iter().any(|(topic, _)| is_meant(topic)),
        }
    }

    fn admits(&self, event: &Event) -> bool {
        let fits = |(topic, key): &(String, String)| {
            is_selected(topic, event.topic) && (key == "*" || *key == event.key || event.filter_keys.contains(key))
        };
        self.reaches(event.topic, &event.namespace)
            && (self.topics.is_empty() || self.topics.iter().any(fits))
            && self.may_see(event)
    }

    /// Whether the caller may read the very record that the event tells of. For other topics, the permission for the
    /// topic includes that.
    fn may_see(&self, event: &Event) -> bool {
        let name = event.key.as_str();
        self.caller.may(match event.topic {
            "Key" => Ask::Thing { kind: Kind::Key, name, verb: Verb::Read },
            "Variable" => Ask::Variable { namespace: &event.namespace, path: name, verb: Verb::List },
            "Session" => Ask::Thing { kind: Kind::Session, name: &event.filter_keys[0], verb: Verb::Read },
            NAMESPACE => Ask::Inside { namespace: name },
            _ => return true,
        })
    }

    fn reaches(&self, topic: &str, namespace: &str) -> bool {
        match self.namespace.as_str() {
            _ if namespace.is_empty() => true,
            EVERYWHERE => self.caller.may(ask(topic, namespace)),
            only => only == namespace,
        }
    }
}

/// Whether a request for `topic` includes events of the topic `told`.
fn is_selected(topic: &str, told: &str) -> bool {
    topic == told || (topic == "*" && !OWN_TOPICS.contains(&told))
}

/// The events of a batch that the filter selects. `newest` is the catalog as of that batch or later.
pub(super) fn select(batch: &Batch, filter: &Filter, newest: &Catalog) -> Vec<Event> {
    batch
        .changes
        .iter()
        .filter(|change| filter.concerns(change))
        .flat_map(|change| events_of(change, newest))
        .filter(|event| filter.admits(event))
        .collect()
}

#[derive(Debug, PartialEq)]
pub(super) struct Event {
    pub topic: &'static str,
    /// Empty for events that belong to no namespace.
    pub namespace: String,
    pub kind: &'static str,
    pub key: String,
    pub filter_keys: Vec<String>,
    pub payload: Value,
}

impl Event {
    pub fn to_json(&self, index: u64) -> Value {
        json!({
            "Topic": self.topic,
            "Type": self.kind,
            "Key": self.key,
            "Namespace": self.namespace,
            "FilterKeys": self.filter_keys,
            "Index": index,
            "Payload": self.payload,
        })
    }
}

fn topic_of(change: &Change) -> &'static str {
    match change {
        Change::Job(_) => "Job",
        Change::Evaluation(_) => "Evaluation",
        Change::Deployment(_) => "Deployment",
        Change::Allocation(_) => "Allocation",
        Change::Node(_) => "Node",
        Change::Instances(_) => "Service",
        Change::Volume(_) => "CSIVolume",
        Change::Pool(_) => "NodePool",
        Change::Policy(_) => "ACLPolicy",
        Change::Role(_) => "ACLRole",
        Change::Token(_) => "ACLToken",
        Change::Kv(_) => "Key",
        Change::Variable(_) => "Variable",
        Change::Session(_) => "Session",
        Change::Namespace(_) => NAMESPACE,
        Change::Quota(_) => "Quota",
        Change::Intention(_) => "Intention",
        Change::Server(_) => "Server",
        Change::Region(_) => "Region",
    }
}

fn events_of(change: &Change, newest: &Catalog) -> Vec<Event> {
    let topic = topic_of(change);
    match change {
        Change::Job(row) => one(row, |job| job_event(row, job, newest)),
        Change::Evaluation(row) => {
            let evals = row.after.as_ref().or(row.before.as_ref()).map(|eval| super::evals::shown(newest, eval));
            evals.into_iter().flatten().map(evaluation_event).collect()
        }
        Change::Deployment(row) => one(row, |deployment| Event {
            topic,
            namespace: deployment.job_id.namespace().to_owned(),
            kind: deployment_kind(row),
            key: deployment.id.to_string(),
            filter_keys: vec![deployment.job_id.name().to_owned()],
            payload: json!({ "Deployment": shown_deployment(row, deployment) }),
        }),
        Change::Allocation(row) => one(row, |alloc| alloc_event(row, alloc)),
        Change::Node(row) => {
            let of_node = one(row, |node| Event {
                topic,
                namespace: String::new(),
                kind: node_kind(row),
                key: node.id.to_string(),
                filter_keys: Vec::new(),
                payload: json!({ "Node": nomad_api::Node::from(node.as_ref()) }),
            });
            of_node.into_iter().chain(plugin_events(row, newest)).collect()
        }
        Change::Instances(row) => service_events(row),
        Change::Volume(row) => one(row, |volume| volume_event(row, volume)),
        Change::Pool(row) => one(row, |pool| {
            let kind = if row.after.is_some() { "NodePoolUpserted" } else { "NodePoolDeleted" };
            of_cluster(topic, kind, pool.name.clone(), shown_pool(pool))
        }),
        Change::Policy(row) => one(row, |policy| {
            let kind = if row.after.is_some() { "ACLPolicyUpserted" } else { "ACLPolicyDeleted" };
            of_cluster(topic, kind, policy.name.clone(), shown_policy(policy, true))
        }),
        Change::Role(row) => one(row, |role| {
            let kind = if row.after.is_some() { "ACLRoleUpserted" } else { "ACLRoleDeleted" };
            of_cluster(topic, kind, role.id.to_string(), shown_role(role))
        }),
        Change::Token(row) => one(row, |token| {
            let kind = if row.after.is_some() { "ACLTokenUpserted" } else { "ACLTokenDeleted" };
            // The names of the token's roles are not part of the change.
            of_cluster(topic, kind, token.accessor.to_string(), shown_token(&Catalog::default(), token, ""))
        }),
        Change::Kv(row) => one(row, |entry| {
            let kind = if row.after.is_some() { "KeyUpserted" } else { "KeyDeleted" };
            of_cluster(topic, kind, entry.key.clone(), super::store::shown(entry))
        }),
        Change::Variable(row) => one(row, |variable| {
            let kind = if row.after.is_some() { "VariableUpserted" } else { "VariableDeleted" };
            let event = of_cluster(topic, kind, variable.path.clone(), super::store::metadata(variable));
            Event { namespace: variable.namespace.clone(), ..event }
        }),
        Change::Session(row) => one(row, |session| {
            let kind = if row.after.is_some() { "SessionCreated" } else { "SessionEnded" };
            let event =
                of_cluster(topic, kind, session.id.to_string(), super::consul::sessions::shown(newest, session));
            Event { filter_keys: vec![super::consul::sessions::node_name(newest, session).to_owned()], ..event }
        }),
        Change::Namespace(row) => one(row, |namespace| {
            let kind = if row.after.is_some() { "NamespaceUpserted" } else { "NamespaceDeleted" };
            of_cluster(topic, kind, namespace.name.clone(), json!(nomad_api::Namespace::from(namespace.as_ref())))
        }),
        Change::Quota(row) => one(row, |quota| {
            let kind = if row.after.is_some() { "QuotaUpserted" } else { "QuotaDeleted" };
            of_cluster(topic, kind, quota.name.clone(), json!(nomad_api::QuotaSpec::from(quota.as_ref())))
        }),
        Change::Intention(row) => one(row, |intention| {
            let kind = if row.after.is_some() { "IntentionUpserted" } else { "IntentionDeleted" };
            let (source, destination) = (&intention.source, &intention.destination);
            let event = of_cluster(
                topic,
                kind,
                format!("{source} => {destination}"),
                super::consul::intentions::view(intention),
            );
            Event { filter_keys: vec![source.clone(), destination.clone()], ..event }
        }),
        Change::Server(row) => one(row, |server| {
            let kind = if row.after.is_some() { "ServerUpserted" } else { "ServerRemoved" };
            let (id, name) = (server.id.to_string(), server.name.clone());
            let event =
                of_cluster(topic, kind, id.clone(), json!({ "ID": id, "Name": name, "Address": server.rpc_address }));
            Event { filter_keys: vec![name], ..event }
        }),
        Change::Region(row) => one(row, |link| {
            let kind = if row.after.is_some() { "RegionUpserted" } else { "RegionLeft" };
            of_cluster(topic, kind, link.region.clone(), super::regions::described(link))
        }),
    }
}

/// An event that belongs to no namespace and whose payload is named like its topic.
fn of_cluster(topic: &'static str, kind: &'static str, key: String, shown: Value) -> Event {
    let payload = json!({ topic: shown });
    Event { topic, namespace: String::new(), kind, key, filter_keys: Vec::new(), payload }
}

fn evaluation_event(eval: nomad_api::Evaluation) -> Event {
    Event {
        topic: "Evaluation",
        namespace: eval.namespace.clone(),
        kind: "EvaluationUpdated",
        key: eval.id.clone(),
        filter_keys: vec![eval.job_id.clone(), eval.deployment_id.clone()],
        payload: json!({ "Evaluation": eval }),
    }
}

fn one<T>(row: &Row<T>, event: impl Fn(&T) -> Event) -> Vec<Event> {
    row.after.as_ref().or(row.before.as_ref()).map(event).into_iter().collect()
}

fn alloc_event(row: &Row<Arc<Allocation>>, alloc: &Allocation) -> Event {
    let deployment = alloc.deployment.as_ref().map(|part| part.id.to_string()).unwrap_or_default();
    let mut shown = json!(nomad_api::AllocationListStub::from(alloc));
    // Lists of allocations do not have it.
    shown["DeploymentID"] = json!(deployment);
    Event {
        topic: "Allocation",
        namespace: alloc.job_id().namespace().to_owned(),
        kind: alloc_kind(row),
        key: alloc.id.to_string(),
        filter_keys: vec![alloc.job_id().name().to_owned(), deployment],
        payload: json!({ "Allocation": shown }),
    }
}

fn job_event(row: &Row<Arc<Job>>, job: &Job, newest: &Catalog) -> Event {
    let gone = row.after.is_none() || job.stopped;
    Event {
        topic: "Job",
        namespace: job.id.namespace().to_owned(),
        kind: if gone { "JobDeregistered" } else { "JobRegistered" },
        key: job.id.name().to_owned(),
        filter_keys: Vec::new(),
        payload: json!({ "Job": super::jobs::shown_job(newest, job) }),
    }
}

fn volume_event(row: &Row<Arc<CsiVolume>>, volume: &CsiVolume) -> Event {
    let (namespace, id) = namespace::split(&volume.id);
    let is_attached_elsewhere = |before: &Arc<CsiVolume>| before.attached != volume.attached;
    let kind = match (&row.before, &row.after) {
        (_, None) => "CSIVolumeDeregistered",
        (Some(before), _) if is_attached_elsewhere(before) => "CSIVolumeClaim",
        _ => "CSIVolumeRegistered",
    };
    Event {
        topic: "CSIVolume",
        namespace: namespace.to_owned(),
        kind,
        key: id.to_owned(),
        filter_keys: vec![volume.plugin.clone()],
        payload: json!({ "Volume": super::volumes::row(volume) }),
    }
}

/// Plugin events are derived from changes of the nodes that run the plugin, and have the event type
/// of the node. The plugin's state is combined from all nodes.
fn plugin_events(row: &Row<Arc<Node>>, newest: &Catalog) -> Vec<Event> {
    let [before, after] = [&row.before, &row.after].map(|side| {
        let there = side.as_ref().filter(|node| node.status.is_reachable());
        there.map(|node| &node.inventory.plugins)
    });
    let known: BTreeSet<&String> = before.into_iter().chain(after).flat_map(BTreeMap::keys).collect();
    let changed = known.into_iter().filter(|id| {
        let [before, after] = [before, after].map(|plugins| plugins.and_then(|plugins| plugins.get(*id)));
        before != after
    });
    let event = |id: &String| Event {
        topic: PLUGIN,
        namespace: String::new(),
        kind: node_kind(row),
        key: id.clone(),
        filter_keys: Vec::new(),
        payload: json!({ "Plugin": super::volumes::shown_plugin(newest, id) }),
    };
    changed.map(event).collect()
}

/// The deployment after the change. One that was removed while it was active ended with its purged job.
fn shown_deployment(row: &Row<Arc<Deployment>>, deployment: &Deployment) -> nomad_api::Deployment {
    match row.after {
        Some(_) => deployment.into(),
        None => {
            let (status, status_description) = (DeploymentStatus::Cancelled, "the job was stopped".to_owned());
            (&Deployment { status, status_description, ..deployment.clone() }).into()
        }
    }
}

fn alloc_kind(row: &Row<Arc<Allocation>>) -> &'static str {
    match (&row.before, &row.after) {
        (None, _) => "PlanResult",
        (Some(before), Some(after)) if before.desired != after.desired => "AllocationUpdateDesiredStatus",
        _ => "AllocationUpdated",
    }
}

fn node_kind(row: &Row<Arc<Node>>) -> &'static str {
    match (&row.before, &row.after) {
        (Some(_), None) => "NodeDeregistration",
        (Some(before), Some(after)) if before.epoch == after.epoch => {
            let is_as_open = before.drain == after.drain && before.eligibility == after.eligibility;
            // The names that Nomad actually sends, which differ from its documentation.
            if is_as_open { "NodeStreamEvent" } else { "NodeDrain" }
        }
        _ => "NodeRegistration",
    }
}

/// The event type of a deployment change. A change of status takes precedence over everything else.
fn deployment_kind(row: &Row<Arc<Deployment>>) -> &'static str {
    let (Some(before), Some(after)) = (&row.before, &row.after) else { return "DeploymentStatusUpdate" };
    let groups = || before.groups.values().zip(after.groups.values());
    if before.status != after.status {
        "DeploymentStatusUpdate"
    } else if groups().any(|(old, new)| old.promoted != new.promoted) {
        "DeploymentPromotion"
    } else if groups().any(|(old, new)| (old.healthy, old.unhealthy) != (new.healthy, new.unhealthy)) {
        "DeploymentAllocHealth"
    } else {
        "DeploymentStatusUpdate"
    }
}

/// Events for changed service instances. A changed instance is reported as a new registration, and one that is about to
/// stop as gone; a mere change of its index is not reported.
fn service_events(row: &Row<Arc<Vec<Instance>>>) -> Vec<Event> {
    let of = |side: &Option<Arc<Vec<Instance>>>| -> Vec<Instance> {
        side.iter().flat_map(|instances| instances.iter()).filter(is_registered).cloned().collect()
    };
    let (before, after) = (of(&row.before), of(&row.after));
    let same = |a: &Instance, b: &Instance| *a == Instance { modified_at_index: a.modified_at_index, ..b.clone() };
    let gone = before.iter().filter(|old| !after.iter().any(|new| new.id() == old.id()));
    let fresh = after.iter().filter(|new| !before.iter().any(|old| same(old, new)));
    gone.map(|instance| service_event("ServiceDeregistration", instance))
        .chain(fresh.map(|instance| service_event("ServiceRegistration", instance)))
        .collect()
}

fn service_event(kind: &'static str, instance: &Instance) -> Event {
    Event {
        topic: "Service",
        namespace: instance.namespace().to_owned(),
        kind,
        key: instance.id(),
        filter_keys: vec![instance.job_id.name().to_owned(), instance.service_name().to_owned()],
        payload: json!({ "Service": nomad_api::ServiceRegistration::from(instance) }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::fixtures::{alloc, node};
    use model::{
        AllocDeployment, CatalogImage, DeploymentGroup, DeploymentId, Eligibility, EvalTrigger, NodeStatus, TaskGroup,
        Timestamp, UpdatePolicy,
    };

    fn filter(topics: &[&str], namespace: &str) -> Filter {
        let topics = topics.iter().map(|text| topic(text).unwrap()).collect();
        Filter { topics, namespace: namespace.to_owned(), ..Filter::default() }
    }

    #[test]
    fn a_volume_comes_is_attached_and_goes() {
        let volume = Arc::new(CsiVolume { id: "db@dev".to_owned(), ..CsiVolume::default() });
        let attached = [(model::NodeId::from_random(1), model::Attachment::default())].into();
        let used = Arc::new(CsiVolume { attached, ..CsiVolume::clone(&volume) });
        let told = |before: Option<&Arc<CsiVolume>>, after: Option<&Arc<CsiVolume>>| {
            let row = Row { before: before.cloned(), after: after.cloned() };
            let [event] = events_of(&Change::Volume(row), &Catalog::default()).try_into().expect("one event");
            assert_eq!((event.namespace.as_str(), event.key.as_str()), ("dev", "db"));
            event.kind
        };
        assert_eq!(told(None, Some(&volume)), "CSIVolumeRegistered");
        assert_eq!(told(Some(&volume), Some(&used)), "CSIVolumeClaim");
        assert_eq!(told(Some(&used), None), "CSIVolumeDeregistered");
    }

    fn changed<T: Clone>(before: &T, change: impl FnOnce(&mut T)) -> Row<Arc<T>> {
        let mut after = before.clone();
        change(&mut after);
        Row { before: Some(Arc::new(before.clone())), after: Some(Arc::new(after)) }
    }

    #[test]
    fn what_the_whole_cluster_has_is_named_in_the_payload_as_its_topic() {
        let pool = Arc::new(model::NodePool::named("gpu"));
        let told = |before: Option<&Arc<model::NodePool>>, after: Option<&Arc<model::NodePool>>| {
            let row = Row { before: before.cloned(), after: after.cloned() };
            let [event] = events_of(&Change::Pool(row), &Catalog::default()).try_into().expect("one event");
            assert_eq!((event.key.as_str(), &event.payload["NodePool"]["Name"]), ("gpu", &json!("gpu")));
            event.kind
        };
        assert_eq!(told(None, Some(&pool)), "NodePoolUpserted");
        assert_eq!(told(Some(&pool), None), "NodePoolDeleted");
    }

    #[test]
    fn an_instance_is_gone_as_soon_as_it_is_to_stop() {
        let outside = model::ExternalService {
            service: "web".to_owned(),
            address: [192, 0, 2, 1].into(),
            port: 80,
            vip_port: 80,
            tags: Vec::new(),
            weights: model::Weights::default(),
            datacenter: "dc1".to_owned(),
            catalog_entry: None,
        };
        let runs = outside.instance(model::Health::Passing, model::Index(1));
        let stops = Instance { draining: true, ..runs.clone() };
        let told = |before: Option<&Instance>, after: Option<&Instance>| {
            let [before, after] = [before, after].map(|side| side.map(|one| Arc::new(vec![one.clone()])));
            service_events(&Row { before, after }).iter().map(|event| event.kind).collect::<Vec<_>>()
        };
        assert_eq!(told(None, Some(&runs)), ["ServiceRegistration"]);
        assert_eq!(told(Some(&runs), Some(&stops)), ["ServiceDeregistration"]);
        assert!(told(Some(&stops), None).is_empty());
    }

    #[test]
    fn what_belongs_to_a_deployment_is_found_by_its_id() {
        let job = Arc::new(Job { groups: vec![TaskGroup::named("g")], ..Job::named("web") });
        let deployment = Deployment::begin(DeploymentId::from_random(1), &job, BTreeMap::new(), Timestamp(0));
        let id = deployment.id;
        let part = AllocDeployment { id, healthy: None, changed_at: Timestamp(0), canary: false };
        let alloc = Allocation { deployment: Some(part), ..alloc(1, &job, &node(1)) };
        let eval = crate::state::evals::for_job(&job, EvalTrigger::JobRegister);
        let changes = vec![
            Change::Allocation(Row { before: None, after: Some(Arc::new(alloc)) }),
            Change::Evaluation(Row { before: None, after: Some(Arc::new(eval)) }),
        ];
        let deployments = vec![Arc::new(deployment)];
        let newest = Catalog::from_image(CatalogImage { deployments, ..CatalogImage::default() });
        let [allocation, evaluation] = ["Allocation", "Evaluation"].map(|topic| format!("{topic}:{id}"));
        let events = select(&Batch { index: 7, changes }, &filter(&[&allocation, &evaluation], DEFAULT), &newest);
        let told: Vec<&Value> = events.iter().map(|event| &event.payload[event.topic]["DeploymentID"]).collect();
        let id = json!(id.to_string());
        assert_eq!(told, [&id, &id]);
    }

    #[test]
    fn a_job_is_told_of_with_its_status() {
        let job = Arc::new(Job { stopped: true, ..Job::named("web") });
        let change = Change::Job(Row { before: None, after: Some(job) });
        let [event] = events_of(&change, &Catalog::default()).try_into().expect("one event");
        assert_eq!((event.kind, &event.payload["Job"]["Status"]), ("JobDeregistered", &json!("dead")));
    }

    #[test]
    fn what_happens_to_a_node_has_the_names_that_nomad_sends() {
        let node = crate::state::fixtures::node(1);
        let kind = |change: fn(&mut Node)| node_kind(&changed(&node, change));
        assert_eq!(kind(|node| node.eligibility = Eligibility::Ineligible), "NodeDrain");
        assert_eq!(kind(|node| node.status = NodeStatus::Down), "NodeStreamEvent");
        assert_eq!(kind(|node| node.epoch.0 += 1), "NodeRegistration");
    }

    #[test]
    fn a_plugin_is_told_of_when_a_node_that_runs_it_changes() {
        let mut node = crate::state::fixtures::node(1);
        let healthy = |healthy| model::CsiPlugin {
            node: Some(model::CsiNode { healthy, ..Default::default() }),
            ..model::CsiPlugin::default()
        };
        node.inventory.plugins.insert("disks".to_owned(), healthy(false));
        let told = |change: fn(&mut Node, model::CsiPlugin)| {
            let row = changed(&node, |node| change(node, healthy(true)));
            let nodes = row.after.iter().cloned().collect();
            let newest = Catalog::from_image(model::CatalogImage { nodes, ..Default::default() });
            let plugins = filter(&["CSIPlugin:disks"], DEFAULT);
            let changes = vec![Change::Node(row)];
            select(&Batch { index: 7, changes }, &plugins, &newest)
        };
        let events = told(|node, plugin| drop(node.inventory.plugins.insert("disks".to_owned(), plugin)));
        let plugin = &events[0].payload["Plugin"];
        assert_eq!((&plugin["ID"], &plugin["NodesHealthy"]), (&json!("disks"), &json!(1)));
        let gone = told(|node, _| node.status = NodeStatus::Down);
        assert_eq!(gone[0].payload["Plugin"]["NodesExpected"], 0);
        assert_eq!(told(|node, _| node.eligibility = Eligibility::Ineligible), []);
    }

    #[test]
    fn a_deployments_promotion_and_health_are_told_apart_from_its_status() {
        let group = DeploymentGroup::new(&UpdatePolicy::default(), 2, 1, Timestamp(0));
        let groups = [("main".to_owned(), group)].into();
        let deployment = Deployment::begin(DeploymentId::from_random(1), &Job::named("web"), groups, Timestamp(0));
        let kind = |change: fn(&mut Deployment)| deployment_kind(&changed(&deployment, change));
        assert_eq!(kind(|deployment| deployment.status = DeploymentStatus::Paused), "DeploymentStatusUpdate");
        assert_eq!(kind(|one| one.groups.values_mut().for_each(|group| group.promoted = true)), "DeploymentPromotion");
        assert_eq!(kind(|one| one.groups.values_mut().for_each(|group| group.healthy = 1)), "DeploymentAllocHealth");
    }

    #[test]
    fn a_deployment_that_is_removed_with_its_purged_job_is_cancelled() {
        let deployment =
            Deployment::begin(DeploymentId::from_random(1), &Job::named("web"), BTreeMap::new(), Timestamp(0));
        let removed = Change::Deployment(Row { before: Some(Arc::new(deployment)), after: None });
        let [event] = events_of(&removed, &Catalog::default()).try_into().expect("one event");
        assert_eq!(event.payload["Deployment"]["Status"], "cancelled");
    }

    #[test]
    fn who_may_see_the_operators_things_hears_of_them_by_their_names() {
        let region = Arc::new(model::RegionLink {
            id: model::LinkId::from_random(1),
            region: "us".to_owned(),
            authorities_der: Vec::new(),
            servers: vec![([10, 0, 0, 1], 4647).into()],
            certificate_pem: "secret".to_owned(),
            sealed_key: vec![1],
            created_at_index: model::Index(3),
            modified_at_index: model::Index(3),
        });
        let rpc_address = ([10, 0, 0, 2], 4647).into();
        let server = model::ServerRecord { id: model::ServerId(7), name: "s1".to_owned(), rpc_address };
        let intention = Arc::new(model::Intention {
            source: "web".to_owned(),
            destination: "db@blue".to_owned(),
            allow: false,
            description: String::new(),
            created_at_index: model::Index(3),
            modified_at_index: model::Index(3),
        });
        let changes = vec![
            Change::Region(Row { before: None, after: Some(region) }),
            Change::Server(Row { before: Some(server), after: None }),
            Change::Intention(Row { before: None, after: Some(intention) }),
        ];
        let batch = Batch { index: 3, changes };
        let told = |topic: &str| {
            let events = select(&batch, &filter(&[topic], DEFAULT), &Catalog::default());
            events.into_iter().map(|event| (event.kind, event.payload)).collect::<Vec<_>>()
        };
        let shown = json!({ "Name": "us", "Servers": ["10.0.0.1:4647"], "CreateIndex": 3, "ModifyIndex": 3 });
        assert_eq!(told("Region:us"), [("RegionUpserted", json!({ "Region": shown }))]);
        let shown = json!({ "ID": "7", "Name": "s1", "Address": "10.0.0.2:4647" });
        assert_eq!(told("Server:s1"), [("ServerRemoved", json!({ "Server": shown }))]);
        let intentions = told("Intention:db@blue");
        assert_eq!(
            (intentions[0].0, &intentions[0].1["Intention"]["DestinationNS"]),
            ("IntentionUpserted", &json!("blue"))
        );
        assert_eq!(told("*"), [], "Nomad's clients do not expect these");
    }

    #[test]
    fn topics_choose_by_kind_key_and_what_belongs_to_it() {
        let event = Event {
            topic: "Allocation",
            namespace: "dev".to_owned(),
            kind: "PlanResult",
            key: "a1".to_owned(),
            filter_keys: vec!["web".to_owned()],
            payload: Value::Null,
        };
        let admits = |topics: &[&str]| filter(topics, "dev").admits(&event);
        for topics in [&[][..], &["*"], &["Allocation"], &["Allocation:*"], &["Allocation:a1"], &["Allocation:web"]] {
            assert!(admits(topics), "{topics:?}");
        }
        assert!(admits(&["Job", "Allocation:web"]));
        for topics in [&["Job"][..], &["Allocation:a2"], &["Job:web", "Node"]] {
            assert!(!admits(topics), "{topics:?}");
        }
        let refused = topic("HostVolume:*").unwrap_err();
        assert_eq!(
            refused.text(),
            "topic `HostVolume` has no events: host volumes are their node's: ask for topic=Node"
        );
        assert!(topic("Jobs").is_err());
        assert!(!filter(&[], DEFAULT).admits(&event), "it is of another namespace");
    }
}
