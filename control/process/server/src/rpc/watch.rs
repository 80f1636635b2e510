//! The Watch RPC: blocking queries of agents for the keys, variables and services that their tasks' templates read, for
//! the anonymous policy and intentions, and for whether their node is drained.

use super::http::HttpApi;
use catalog::Catalog;
use cluster_state::{KvEntry, Namespace, Table, Variable};
use model::{AllocId, Allocation, Index, NodeId};
use pki::SealKey;
use server_core::auth::acl::{Callers, Rules};
use server_core::auth::node_scope::{job_of, live_alloc, live_or_replaced_alloc, may_read};
use server_core::auth::revocation::{REVOKED, is_revoked};
use server_core::auth::{connect, variables};
use server_core::raft::{Replica, api_index};
use server_core::state::watch::Topic;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tonic::Status;
use wire::pb;
use wire::pb::watch_request::What;

const WAIT_MAX: Duration = Duration::from_secs(300);
/// Maximum size of a response. A prefix with more data has to be split over several templates.
const BYTES_MAX: usize = 2 << 20;
/// The prefix that agents read for themselves, and not for a task: operators' changes of HTTP
/// routes. The prefixes of templates end in `/`.
const ROUTE_OVERRIDES: &str = "fabio/config";

/// The handles from which watches are answered.
pub(super) struct WatchContext {
    pub replica: Arc<Replica>,
    pub callers: Arc<Callers>,
    pub seal: SealKey,
    pub http: Arc<dyn HttpApi>,
}

/// Responds when the requested data differ from what the agent has seen, at the latest after the wait time.
pub(super) async fn watch(
    context: &WatchContext,
    node_id: NodeId,
    request: pb::WatchRequest,
) -> Result<pb::WatchReply, Status> {
    let what = request.what.ok_or_else(|| Status::invalid_argument("what: missing"))?;
    context.replica.read_barrier().await?;

    // Subscribe before the first read, so that no change is missed.
    let subscription = context.replica.watches().subscribe(topics_of(node_id, &what));
    let deadline = Instant::now() + Duration::from_millis(request.wait_ms).min(WAIT_MAX);
    loop {
        // Access is checked in every round, because it may end while the request waits.
        let catalog = context.replica.snapshot();
        check(&catalog, node_id, &what)?;
        let readers = readers(&catalog, node_id, &what, &request.alloc_id)?;

        let index = api_index(index_of(&catalog, node_id, &what));
        // After a restore, the state may be older than what the caller has seen, so compare for equality.
        if request.index == 0 || index != request.index || Instant::now() >= deadline {
            return reply(context, &catalog, node_id, &what, index, &readers);
        }
        drop(catalog);
        let _ = timeout_at(deadline, subscription.changed()).await;
    }
}

/// Checks that the agent may read this. A task may read the variables for all jobs, for its own job, and below that.
/// The node may have been revoked while the request waited.
fn check(catalog: &Catalog, node_id: NodeId, what: &What) -> Result<(), Status> {
    if is_revoked(catalog, node_id) {
        return Err(Status::permission_denied(REVOKED));
    }
    let (What::Variable(query) | What::Variables(query)) = what else { return Ok(()) };
    let job = job_of(&live_or_replaced_alloc(catalog, node_id, &query.alloc_id)?.job);
    if matches!(what, What::Variables(_)) || may_read(&query.path, job) {
        Ok(())
    } else {
        Err(Status::permission_denied(format!(
            "permission denied: job `{job}` may not read `{}`; a task may read nomad/jobs, nomad/jobs/{job} and \
             the paths below that",
            query.path
        )))
    }
}

/// The namespaces on whose behalf keys are read; all of them have to allow each key. A request that names no allocation
/// may be for any on the node.
fn readers(catalog: &Catalog, node_id: NodeId, what: &What, alloc_id: &[u8]) -> Result<Vec<Arc<Namespace>>, Status> {
    let of = |alloc: &Allocation| catalog.namespaces().get(alloc.job_id().namespace());
    let readers = match what {
        What::Key(_) | What::Prefix(_) if !alloc_id.is_empty() => {
            of(live_alloc(catalog, node_id, alloc_id)?).into_iter().collect()
        }
        What::Prefix(prefix) if prefix == ROUTE_OVERRIDES => Vec::new(),
        What::Key(_) | What::Prefix(_) => {
            catalog.allocs().of_node(node_id).filter(|alloc| alloc.is_live()).filter_map(|alloc| of(alloc)).collect()
        }
        _ => Vec::new(),
    };

    // A forbidden key is an error. Under a prefix, `reply` leaves the forbidden keys out instead.
    if let What::Key(key) = what {
        for namespace in &readers {
            check_key(namespace, key)?;
        }
    }
    Ok(readers)
}

fn check_key(namespace: &Namespace, key: &str) -> Result<(), Status> {
    let name = &namespace.name;
    if namespace.allows_key(key) {
        Ok(())
    } else {
        Err(Status::permission_denied(format!(
            "permission denied: jobs of namespace `{name}` may not read the key `{key}`; see `meshctl namespace \
             status {name}`"
        )))
    }
}

/// The variable in the allocation's own namespace.
fn variable_of<'a>(catalog: &'a Catalog, query: &pb::VariablePath) -> Option<&'a Arc<Variable>> {
    let alloc = catalog.allocs().get(AllocId(uuid::Uuid::from_slice(&query.alloc_id).ok()?))?;
    catalog.store().variable(alloc.job_id().namespace(), &query.path)
}

/// The paths with the requested prefix that the allocation's job may read.
fn list_variables(catalog: &Catalog, query: &pb::VariablePath) -> Option<Vec<pb::KeyValue>> {
    let alloc = catalog.allocs().get(AllocId(uuid::Uuid::from_slice(&query.alloc_id).ok()?))?;
    let namespace = alloc.job_id().namespace();
    let job = job_of(&alloc.job);
    let matches_query = |variable: &&Arc<Variable>| {
        variable.namespace == namespace && variable.path.starts_with(&query.path) && may_read(&variable.path, job)
    };
    let found = catalog.store().variables().filter(matches_query);
    Some(found.map(|variable| variable_entry(variable, &variable.path, &[])).collect())
}

/// The details of a service's instances.
fn instances(
    http: &dyn HttpApi,
    catalog: &Catalog,
    node_id: NodeId,
    query: &pb::ServiceQuery,
) -> Result<Vec<pb::KeyValue>, Status> {
    let reader = live_alloc(catalog, node_id, &query.alloc_id)?.job_id().namespace();
    let entries = catalog.services().instances_of(&query.name).map(|instance| {
        let details = if query.checks {
            http.instance_checks(catalog, instance, reader)
        } else {
            http.instance_registration(catalog, instance)
        };
        pair(&instance.id(), details.to_string().as_bytes())
    });
    Ok(entries.collect())
}

fn topics_of(node_id: NodeId, what: &What) -> Vec<Topic> {
    // The verdict for connections without an intention follows the ACL settings that servers publish.
    let settings = matches!(what, What::Intentions(_)).then_some(Topic::Table(Table::Access));
    [topic_of(node_id, what)].into_iter().chain(settings).collect()
}

fn topic_of(node_id: NodeId, what: &What) -> Topic {
    match what {
        What::Key(key) | What::Prefix(key) => Topic::Keys(key.clone()),
        What::Variable(_) | What::Variables(_) => Topic::Table(Table::Variables),
        What::Anonymous(_) => Topic::Table(Table::Access),
        What::Drained(_) => Topic::Row(node_id.0),
        What::Intentions(_) => Topic::Table(Table::Cluster),
        What::Service(query) => Topic::service(&query.name),
    }
}

fn index_of(catalog: &Catalog, node_id: NodeId, what: &What) -> Index {
    match what {
        What::Key(key) => match catalog.store().kv(key) {
            Some(entry) => entry.modified_at_index,
            None => catalog.store().kv_prefix_index(key),
        },
        What::Prefix(prefix) => catalog.store().kv_prefix_index(prefix),
        What::Variable(query) => match variable_of(catalog, query) {
            Some(variable) => variable.modified_at_index,
            None => catalog.table_index(Table::Variables),
        },
        What::Variables(_) => catalog.table_index(Table::Variables),
        What::Anonymous(_) => catalog.table_index(Table::Access),
        What::Intentions(_) => index_of_intentions(catalog),
        What::Service(query) if query.checks => catalog.services().health_index(&query.name),
        What::Service(query) => catalog.services().modify_index(&query.name),
        What::Drained(_) => match catalog.nodes().get(node_id) {
            Some(node) => node.modified_at_index,
            None => catalog.table_index(Table::Nodes),
        },
    }
}

/// A number that each change of an intention changes, and no other change of the cluster's settings, which would wake
/// thousands of nodes. The newest intention does not tell when an older one was deleted.
fn index_of_intentions(catalog: &Catalog) -> Index {
    let newest = catalog.mesh().intentions().map(|intention| intention.modified_at_index.0).max().unwrap_or_default();
    let published = catalog.acl().published_settings().consul.map_or(0, |mode| 1 + u64::from(mode.denies_by_default()));
    // The number of intentions reveals a deletion, and the published setting decides the default verdict.
    Index(newest | ((catalog.mesh().intentions().count() as u64) << 44) | (published << 58))
}

fn reply(
    context: &WatchContext,
    catalog: &Catalog,
    node_id: NodeId,
    what: &What,
    index: u64,
    readers: &[Arc<Namespace>],
) -> Result<pb::WatchReply, Status> {
    // `None` means not found, which differs from a result without entries.
    let entries = match what {
        What::Key(key) => catalog.store().kv(key).map(|entry| vec![key_entry(entry)]),
        What::Prefix(prefix) => {
            let mut entries = Vec::new();
            for entry in catalog.store().kv_prefix(prefix) {
                if readers.iter().all(|namespace| namespace.allows_key(&entry.key)) {
                    entries.push(key_entry(entry));
                }
            }
            if entries.is_empty() { None } else { Some(entries) }
        }
        What::Variable(query) => match variable_of(catalog, query) {
            Some(variable) => Some(items(context, variable)?),
            None => None,
        },
        What::Variables(query) => list_variables(catalog, query),
        What::Service(query) => Some(instances(&*context.http, catalog, node_id, query)?),
        What::Anonymous(query) => context.callers.dns_rules(catalog, query.token.as_deref()).map(rule_entries),
        What::Drained(_) => match catalog.nodes().get(node_id) {
            Some(node) if node.is_drained() => Some(Vec::new()),
            _ => None,
        },
        What::Intentions(_) => {
            let mut entries = Vec::new();
            for (from, to, allow) in connect::rules(&context.callers, catalog).iter() {
                let verdict = if allow { "allow" } else { "deny" };
                entries.push(pair(&format!("{from} {to}"), verdict.as_bytes()));
            }
            Some(entries)
        }
    };

    let bytes: usize = entries.iter().flatten().map(|entry| entry.key.len() + entry.value.len()).sum();
    if bytes > BYTES_MAX {
        return Err(Status::out_of_range(format!("the response of {bytes} bytes exceeds the limit of {BYTES_MAX}")));
    }
    Ok(pb::WatchReply { index, found: entries.is_some(), entries: entries.unwrap_or_default() })
}

/// `rules` is the anonymous policy. If it is empty, it allows nothing.
fn rule_entries(rules: Rules) -> Vec<pb::KeyValue> {
    let mut entries = vec![pair("rules", rules.whole.first().map_or("", String::as_str).as_bytes())];
    for (at, text) in rules.whole.iter().enumerate().skip(1) {
        entries.push(pair(&format!("rules/{at}"), text.as_bytes()));
    }
    for (at, text) in rules.consul.iter().enumerate() {
        entries.push(pair(&format!("consul/{at}"), text.as_bytes()));
    }
    if rules.allows_by_default {
        entries.push(pair("default", b"allow"));
    }
    if rules.hides_only_denied {
        entries.push(pair("only-denied", b""));
    }
    entries
}

fn items(context: &WatchContext, variable: &Variable) -> Result<Vec<pb::KeyValue>, Status> {
    let items = variables::open(&context.seal, variable).map_err(|error| Status::internal(error.to_string()))?;
    Ok(items.iter().map(|(key, value)| variable_entry(variable, key, value.as_bytes())).collect())
}

fn pair(key: &str, value: &[u8]) -> pb::KeyValue {
    pb::KeyValue { key: key.to_owned(), value: value.to_vec(), metadata: None }
}

fn key_entry(entry: &KvEntry) -> pb::KeyValue {
    let metadata = pb::EntryMetadata {
        create_index: entry.created_at_index.0,
        modify_index: entry.modified_at_index.0,
        lock_index: entry.lock_index,
        flags: entry.flags,
        session: entry.session.map(|id| id.to_string()).unwrap_or_default(),
        ..pb::EntryMetadata::default()
    };
    pb::KeyValue { metadata: Some(metadata), ..pair(&entry.key, &entry.value) }
}

fn variable_entry(variable: &Variable, key: &str, value: &[u8]) -> pb::KeyValue {
    let metadata = pb::EntryMetadata {
        create_index: variable.created_at_index.0,
        modify_index: variable.modified_at_index.0,
        create_time: variable.created_at.0,
        modify_time: variable.modified_at.0,
        ..pb::EntryMetadata::default()
    };
    pb::KeyValue { metadata: Some(metadata), ..pair(key, value) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_state::{AllowDenyList, CatalogImage, Intention};
    use model::{Job, JobId, TaskGroup};
    use server_core::state::fixtures::alloc;
    use server_core::state::fixtures::node;

    fn job_in(namespace: &str) -> Arc<Job> {
        let groups = vec![TaskGroup::named("main")];
        Arc::new(Job { id: JobId::new(namespace, "web"), groups, ..Job::named("web") })
    }

    #[test]
    fn templates_read_the_keys_that_their_namespace_allows() {
        let shared = node(1);
        let empty = node(2);
        let allocs = [("default", 1), ("blue", 2)].map(|(name, id)| alloc(id, &job_in(name), &shared));
        let [open, blue] = allocs.each_ref().map(|alloc| alloc.id.0.as_bytes().to_vec());
        let keys = AllowDenyList { allowed: ["blue/*".to_owned()].into(), ..AllowDenyList::default() };
        let catalog = Catalog::from_image(CatalogImage {
            nodes: vec![Arc::new(shared.clone()), Arc::new(empty.clone())],
            allocs: allocs.map(Arc::new).into(),
            namespaces: vec![Namespace { keys, ..Namespace::named("blue") }],
            ..CatalogImage::default()
        });
        let key = |key: &str| What::Key(key.to_owned());
        let prefix = |prefix: &str| What::Prefix(prefix.to_owned());
        let ask = |node: &model::Node, what: &What, alloc: &[u8]| readers(&catalog, node.id, what, alloc);
        for (what, alloc, expected) in [
            (key("blue/a"), &blue, true),
            (key("red/a"), &blue, false),
            (key("red/a"), &open, true),
            // The request names no allocation.
            (key("blue/a"), &Vec::new(), true),
            (key("red/a"), &Vec::new(), false),
        ] {
            assert_eq!(ask(&shared, &what, alloc).is_ok(), expected, "{what:?} {alloc:?}");
        }
        assert!(ask(&empty, &key("blue/a"), &blue).is_err(), "it runs on another node");
        let bound =
            |what: &What, alloc: &[u8]| ask(&shared, what, alloc).unwrap().iter().any(|one| !one.allows_key("red/a"));
        assert!(bound(&prefix("red/"), &blue) && !bound(&prefix("red/"), &open) && bound(&prefix("red/"), &[]));
        assert!(!bound(&prefix(ROUTE_OVERRIDES), &[]), "the node's own question");
    }

    #[test]
    fn the_intentions_index_changes_with_intentions_only() {
        let index = |modified: &[u64], cluster| {
            let intention = |at: &u64| Intention {
                source: format!("s{at}"),
                destination: "web".to_owned(),
                allow: true,
                description: String::new(),
                details: None,
                created_at_index: Index(*at),
                modified_at_index: Index(*at),
            };
            let intentions = modified.iter().map(intention).collect();
            let tables = vec![(Table::Cluster, Index(cluster))];
            let catalog = Catalog::from_image(CatalogImage { intentions, tables, ..CatalogImage::default() });
            index_of(&catalog, NodeId::from_random(1), &What::Intentions(pb::Done {}))
        };
        assert_eq!(index(&[3, 5], 5), index(&[3, 5], 6));
        assert!(index(&[5], 7) != index(&[3, 5], 6) && index(&[3], 7) != index(&[3, 5], 6));
    }
}
