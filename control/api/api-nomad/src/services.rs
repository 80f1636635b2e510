//! Services and their instances.

use crate::errors::if_not_found;
use acl::{Capability, Permission, Verb};
use api_core::lookup::{find_alloc, find_job};
use api_core::request::AppState;
use api_core::request::identifiers::Name;
use api_core::request::params::{ALL_NAMESPACES, QueryOptions};
use api_core::response::{ApiResult, HttpError, apply_filter, blocking_query, json_response, respond};
use api_core::views::instances::is_registered;
use axum::extract::{Path, State};
use cluster_state::{Command, ExternalChange, Table};
use model::{Health, Instance, namespace};
use serde_json::Value;
use server::state::watch::Topic;
use std::collections::{BTreeMap, BTreeSet};

/// The tags of each service, and the worst health of its instances.
type Services<'a> = BTreeMap<&'a str, (BTreeSet<String>, Option<Health>)>;

/// The services by namespace. A filter applies to each service, not to namespaces. With `?held`, those are listed too that
/// have lost all their instances.
pub(crate) async fn list(State(state): AppState, mut options: QueryOptions) -> ApiResult {
    let filter = options.filter.take();
    blocking_query(&state, &options, &[Table::Services], |catalog| {
        // Merge the instances that the caller may read into one entry for each service. Placeholders keep a service
        // listed while it is scaled to zero.
        let scope = options.namespace_scope(catalog, Capability::ReadJob)?;
        let placeholders = catalog.all_placeholders(state.datacenter());
        let mut all: BTreeMap<&str, Services<'_>> = BTreeMap::new();
        let is_visible = |key: &str| {
            let namespace = namespace::split(key).0;
            let permission = Permission::Service { namespace, name: key, verb: Verb::Read };
            (options.namespace() == ALL_NAMESPACES || scope.contains(namespace)) && options.may(permission)
        };
        for instance in catalog.services().instances().chain(&placeholders).filter(is_registered) {
            if is_visible(&instance.service) && !(options.compatibility_mode && is_of_the_cluster(instance)) {
                let (namespace, name) = namespace::split(&instance.service);
                let (tags, worst) = all.entry(namespace).or_default().entry(name).or_default();
                tags.extend(instance.tags.iter().cloned());
                *worst = Some(instance.health).max(*worst);
            }
        }
        for route in catalog.held_routes().filter(|route| options.get("held").is_some() && is_visible(&route.service)) {
            let (namespace, name) = namespace::split(&route.service);
            let (tags, _) = all.entry(namespace).or_default().entry(name).or_default();
            tags.extend(Some(route.tag.clone()).filter(|tag| !tag.is_empty()));
        }

        // Nomad has no entry for a namespace without services, but programs written for meshctl may expect one.
        if options.namespace() != ALL_NAMESPACES && !options.compatibility_mode {
            all.entry(options.namespace()).or_default();
        }

        // Filter the services. A namespace that has none left is omitted, unless it is the requested one.
        let mut listed = Vec::new();
        for (namespace, services) in all {
            let stubs = services.into_iter().map(|(name, (tags, worst))| nomad_api::ServiceStub {
                service_name: name.to_owned(),
                tags: tags.into_iter().collect(),
                mesh_status: worst.map_or(nomad_api::ServiceStub::DOWN, Health::as_str).to_owned(),
            });
            let services = apply_filter(filter.as_ref(), stubs, Clone::clone)?;
            if !services.is_empty() || namespace == options.namespace() {
                listed.push(nomad_api::ServiceRegistrationListStub { namespace: namespace.to_owned(), services });
            }
        }
        Ok(listed)
    })
    .await
}

/// Servers and agents are services only in Consul's catalog.
fn is_of_the_cluster(instance: &Instance) -> bool {
    instance.job_id.name().is_empty() && matches!(instance.service.as_str(), "consul" | "nomad" | "nomad-client")
}

pub(crate) async fn read(State(state): AppState, Path(name): Path<Name>, options: QueryOptions) -> ApiResult {
    let name = options.key(&name);
    let choice = options.get("choose").map(Choice::parse).transpose()?;
    let catalog = options
        .wait_for_index(&state, vec![Topic::service(&name)], &|catalog| catalog.services().modify_index(&name))
        .await?;

    // A service that is scaled to zero has placeholders, which carry its virtual address.
    let placeholders = catalog.placeholders(&name, state.datacenter());
    let mut instances: Vec<&Instance> = catalog.services().instances_of(&name).filter(is_registered).collect();
    instances.extend(&placeholders);
    if let Some(choice) = &choice {
        choice.apply(&mut instances);
    }
    Ok(json_response(&state, &options, catalog.services().modify_index(&name), &registrations(instances)))
}

fn registrations<'a>(instances: impl IntoIterator<Item = &'a Instance>) -> Vec<nomad_api::ServiceRegistration<'a>> {
    instances.into_iter().filter(is_registered).map(nomad_api::ServiceRegistration::from).collect()
}

/// `?choose=2|key`: requests with the same key get the same instances, as long as these exist.
struct Choice {
    count: usize,
    key: String,
}

impl Choice {
    fn parse(text: &str) -> Result<Self, HttpError> {
        let read = text
            .split_once('|')
            .and_then(|(count, key)| Some(Self { count: count.parse().ok()?, key: key.to_owned() }));
        read.ok_or_else(|| {
            HttpError::bad_request(format!("failed to choose services: Parameter for choose must be in form '<number>|<key>': invalid choose `{text}`"))
        })
    }

    /// Chooses by rendezvous hashing: the rank of an instance for a key does not depend on the other instances.
    fn apply(&self, instances: &mut Vec<&Instance>) {
        instances.sort_by_cached_key(|instance| pki::sha256(format!("{}\0{}", self.key, instance.id()).as_bytes()));
        instances.truncate(self.count);
    }
}

pub(crate) async fn list_by_job(State(state): AppState, Path(id): Path<Name>, options: QueryOptions) -> ApiResult {
    let catalog = options.wait_for_tables(&state, &[Table::Services]).await?;
    let instances = find_job(&catalog, &options, &id).map(|job| {
        registrations(
            catalog.allocs().of_job(&job.id).flat_map(|alloc| catalog.services().instances_of_alloc(alloc.id)),
        )
    });
    respond(&state, &options, catalog.table_index(Table::Services), instances)
}

pub(crate) async fn list_by_alloc(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    let catalog = options.wait_for_tables(&state, &[Table::Services]).await?;
    let alloc = find_alloc(&catalog, &id).map_err(|error| if_not_found("allocation not found", error));
    let instances = alloc.map(|alloc| registrations(catalog.services().instances_of_alloc(alloc.id)));
    respond(&state, &options, catalog.table_index(Table::Services), instances)
}

/// Deregisters an instance. This works only for external instances, because others would be registered again at once.
pub(crate) async fn deregister(
    State(state): AppState,
    Path((service, id)): Path<(Name, String)>,
    options: QueryOptions,
) -> ApiResult {
    let service = options.key(&service);
    state.read_barrier().await?;
    let catalog = state.snapshot();
    let found: Option<&Instance> = catalog.services().instances_of(&service).find(|instance| instance.id() == id);
    let instance = found.ok_or_else(|| HttpError::not_found("service registration not found"))?;

    if let Some(service) = catalog.registrations().node_service(instance) {
        let message = format!(
            "service {} is registered with the agent of node {}; deregister it there",
            service.id, instance.node_name
        );
        return Err(HttpError::bad_request(message));
    }
    if catalog.allocs().get(instance.alloc_id).is_some() {
        let message = format!("service {id} is managed by its allocation; stop the allocation or change its job");
        return Err(HttpError::bad_request(message));
    }

    let change = ExternalChange::Deregister { id: instance.alloc_id };
    let index = state.propose(Command::ChangeExternal(change)).await?.index;
    Ok(json_response(&state, &options, index, &Value::Null))
}
