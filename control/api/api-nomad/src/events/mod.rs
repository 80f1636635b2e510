//! The event stream: converts the changes of each command into Nomad's events. [`filter`] selects those that a client
//! gets, and [`stream`] and [`grpc`] send them.

mod filter;
pub mod grpc;
pub(crate) mod stream;

use crate::acl::policies::to_policy;
use crate::acl::roles::to_role;
use crate::allocations::AllocViews;
use crate::node_pools::to_node_pool;
use api_core::views::instances::is_registered;
use api_core::views::intentions::to_intention;
use api_core::views::kv::{node_name, to_kv_pair, to_session};
use api_core::views::tokens::to_nomad_token;
use catalog::{Catalog, Change, Row};
use cluster_state::{CsiVolume, Deployment};
use model::{Allocation, DeploymentStatus, Instance, Job, Node, namespace};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

const PLUGIN: &str = "CSIPlugin";
const NAMESPACE: &str = "Namespace";
#[derive(Debug, PartialEq)]
pub(crate) struct Event {
    pub topic: &'static str,
    /// Empty for events that belong to no namespace.
    pub namespace: String,
    pub kind: &'static str,
    pub key: String,
    pub filter_keys: Vec<String>,
    pub payload: Value,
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
        Change::HostVolume(_) => "HostVolume",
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

fn events_of(change: &Change, views: &AllocViews<'_>) -> Vec<Event> {
    let latest = views.catalog;
    let is_compatible = views.is_compatible;
    let topic = topic_of(change);
    match change {
        Change::Job(row) => single_event(row, |job| job_event(row, job, latest)),
        Change::Evaluation(row) => {
            let Some(eval) = row.after.as_ref().or(row.before.as_ref()) else { return Vec::new() };
            let evals = crate::evaluations::to_evaluations_as(latest, eval, is_compatible);
            evals.into_iter().map(evaluation_event).collect()
        }
        Change::Deployment(row) => single_event(row, |deployment| Event {
            topic,
            namespace: deployment.job_id.namespace().to_owned(),
            kind: deployment_kind(row),
            key: deployment.id.to_string(),
            filter_keys: vec![deployment.job_id.name().to_owned()],
            payload: json!({ "Deployment": crate::deployments::to_deployment(latest, &final_state(row, deployment), is_compatible) }),
        }),
        Change::Allocation(row) => single_event(row, |alloc| alloc_event(row, alloc, views)),
        // A node that runs no tasks is not a client in Nomad's sense, and has no events.
        Change::Node(row) if !row.before.iter().chain(&row.after).any(|node| node.runs_tasks()) => Vec::new(),
        Change::Node(row) => {
            let node_events = single_event(row, |node| Event {
                topic,
                namespace: String::new(),
                kind: node_kind(row),
                key: node.id.to_string(),
                filter_keys: Vec::new(),
                payload: json!({ "Node": crate::nodes::to_node(latest, node, is_compatible) }),
            });
            node_events.into_iter().chain(plugin_events(row, latest)).collect()
        }
        Change::Instances(row) => service_events(row),
        Change::Volume(row) => single_event(row, |volume| volume_event(row, volume)),
        Change::HostVolume(row) => single_event(row, |volume| Event {
            topic,
            namespace: volume.namespace.clone(),
            kind: if row.after.is_some() { "HostVolumeRegistered" } else { "HostVolumeDeleted" },
            key: volume.id.to_string(),
            filter_keys: vec![volume.id.to_string(), volume.spec.name.clone(), volume.spec.plugin.clone()],
            payload: json!({ "Volume": nomad_api::HostVolume::from(volume.as_ref()) }),
        }),
        Change::Pool(row) => single_event(row, |pool| {
            let kind = if row.after.is_some() { "NodePoolUpserted" } else { "NodePoolDeleted" };
            cluster_event(topic, kind, pool.name.clone(), to_node_pool(pool))
        }),
        Change::Policy(row) => single_event(row, |policy| {
            let kind = if row.after.is_some() { "ACLPolicyUpserted" } else { "ACLPolicyDeleted" };
            cluster_event(topic, kind, policy.name.clone(), to_policy(policy))
        }),
        Change::Role(row) => single_event(row, |role| {
            let kind = if row.after.is_some() { "ACLRoleUpserted" } else { "ACLRoleDeleted" };
            cluster_event(topic, kind, role.id.to_string(), to_role(role))
        }),
        Change::Token(row) => single_event(row, |token| {
            let kind = if row.after.is_some() { "ACLTokenUpserted" } else { "ACLTokenDeleted" };
            // The names of the token's roles are not part of the change.
            cluster_event(topic, kind, token.accessor.to_string(), to_nomad_token(&Catalog::default(), token, ""))
        }),
        Change::Kv(row) => single_event(row, |entry| {
            let kind = if row.after.is_some() { "KeyUpserted" } else { "KeyDeleted" };
            cluster_event(topic, kind, entry.key.clone(), to_kv_pair(entry))
        }),
        Change::Variable(row) => single_event(row, |variable| {
            let kind = if row.after.is_some() { "VariableUpserted" } else { "VariableDeleted" };
            let event = cluster_event(topic, kind, variable.path.clone(), crate::variables::to_metadata(variable));
            Event { namespace: variable.namespace.clone(), ..event }
        }),
        Change::Session(row) => single_event(row, |session| {
            let kind = if row.after.is_some() { "SessionCreated" } else { "SessionEnded" };
            let event = cluster_event(topic, kind, session.id.to_string(), to_session(latest, session));
            Event { filter_keys: vec![node_name(latest, session).to_owned()], ..event }
        }),
        Change::Namespace(row) => single_event(row, |namespace| {
            let kind = if row.after.is_some() { "NamespaceUpserted" } else { "NamespaceDeleted" };
            cluster_event(topic, kind, namespace.name.clone(), nomad_api::Namespace::from(namespace.as_ref()))
        }),
        Change::Quota(row) => single_event(row, |quota| {
            let kind = if row.after.is_some() { "QuotaUpserted" } else { "QuotaDeleted" };
            cluster_event(topic, kind, quota.name.clone(), nomad_api::QuotaSpec::from(quota.as_ref()))
        }),
        Change::Intention(row) => single_event(row, |intention| {
            let kind = if row.after.is_some() { "IntentionUpserted" } else { "IntentionDeleted" };
            let source = &intention.source;
            let destination = &intention.destination;
            let event = cluster_event(topic, kind, format!("{source} => {destination}"), to_intention(intention));
            Event { filter_keys: vec![source.clone(), destination.clone()], ..event }
        }),
        Change::Server(row) => single_event(row, |server| {
            let kind = if row.after.is_some() { "ServerUpserted" } else { "ServerRemoved" };
            let id = server.id.to_string();
            let name = server.name.clone();
            let event = cluster_event(
                topic,
                kind,
                id.clone(),
                json!({ "ID": id, "Name": name, "Address": server.rpc_address }),
            );
            Event { filter_keys: vec![name], ..event }
        }),
        Change::Region(row) => single_event(row, |link| {
            let kind = if row.after.is_some() { "RegionUpserted" } else { "RegionLeft" };
            cluster_event(topic, kind, link.region.clone(), api_core::views::cluster::to_region_link(link))
        }),
    }
}

/// An event that belongs to no namespace and whose payload is named like its topic.
fn cluster_event(topic: &'static str, kind: &'static str, key: String, record: impl serde::Serialize) -> Event {
    let payload = json!({ topic: record });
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

fn single_event<T>(row: &Row<T>, event: impl Fn(&T) -> Event) -> Vec<Event> {
    row.after.as_ref().or(row.before.as_ref()).map(event).into_iter().collect()
}

fn alloc_event(row: &Row<Arc<Allocation>>, alloc: &Allocation, views: &AllocViews<'_>) -> Event {
    let deployment = alloc.deployment.as_ref().map(|part| part.id.to_string()).unwrap_or_default();
    let mut record = json!(views.without_job(alloc));
    // As in list stubs, these stand in for the job.
    record["JobType"] = json!(alloc.job.kind.as_str());
    record["JobVersion"] = json!(alloc.job.version);
    Event {
        topic: "Allocation",
        namespace: alloc.job_id().namespace().to_owned(),
        kind: alloc_kind(row),
        key: alloc.id.to_string(),
        filter_keys: vec![alloc.job_id().name().to_owned(), deployment],
        payload: json!({ "Allocation": record }),
    }
}

fn job_event(row: &Row<Arc<Job>>, job: &Job, latest: &Catalog) -> Event {
    let removed = row.after.is_none() || job.stopped;
    Event {
        topic: "Job",
        namespace: job.id.namespace().to_owned(),
        kind: if removed { "JobDeregistered" } else { "JobRegistered" },
        key: job.id.name().to_owned(),
        filter_keys: Vec::new(),
        payload: json!({ "Job": crate::jobs::to_job(latest, job) }),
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
        payload: json!({ "Volume": crate::volumes::stored_fields(volume) }),
    }
}

/// Plugin events are derived from changes of the nodes that run the plugin, and have the event type
/// of the node. The plugin's state is combined from all nodes.
fn plugin_events(row: &Row<Arc<Node>>, latest: &Catalog) -> Vec<Event> {
    // The plugins of an unreachable node count as gone, as they do in the list of plugins.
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
        payload: json!({ "Plugin": crate::volumes::plugins::to_plugin(latest, id) }),
    };
    changed.map(event).collect()
}

/// The deployment after the change. One that was removed while active was cancelled by the purge of its job.
fn final_state(row: &Row<Arc<Deployment>>, deployment: &Deployment) -> Deployment {
    match row.after {
        Some(_) => deployment.clone(),
        None => {
            let status = DeploymentStatus::Cancelled;
            let status_description = "the job was stopped".to_owned();
            Deployment { status, status_description, ..deployment.clone() }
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
        // An agent that registers again gets a new epoch, so a change within one epoch is not a registration.
        (Some(before), Some(after)) if before.epoch == after.epoch => {
            let is_drain_unchanged = before.drain == after.drain && before.eligibility == after.eligibility;
            // The names that Nomad actually sends, which differ from its documentation.
            if is_drain_unchanged { "NodeStreamEvent" } else { "NodeDrain" }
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

/// Events for changed service instances. A changed instance is reported as a new registration, and a draining one as
/// deregistered. A change of only its index is not reported.
fn service_events(row: &Row<Arc<Vec<Instance>>>) -> Vec<Event> {
    let of = |side: &Option<Arc<Vec<Instance>>>| -> Vec<Instance> {
        side.iter().flat_map(|instances| instances.iter()).filter(is_registered).cloned().collect()
    };
    let before = of(&row.before);
    let after = of(&row.after);
    let same = |a: &Instance, b: &Instance| *a == Instance { modified_at_index: a.modified_at_index, ..b.clone() };
    let removed = before.iter().filter(|old| !after.iter().any(|new| new.id() == old.id()));
    let added = after.iter().filter(|new| !before.iter().any(|old| same(old, new)));
    removed
        .map(|instance| service_event("ServiceDeregistration", instance))
        .chain(added.map(|instance| service_event("ServiceRegistration", instance)))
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
mod tests;
