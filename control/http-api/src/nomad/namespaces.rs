//! Namespaces under Nomad's routes.

use crate::nomad::operator::scheduler::update_settings;
use crate::request::AppState;
use crate::request::body::RequestBody;
use crate::request::params::QueryOptions;
use crate::request::params::cas;
use crate::response::{ApiResult, HttpError, blocking_query, json_response};
use acl::Permission;
use axum::extract::{Path, State};
use catalog::Catalog;
use http_util::read_body;
use model::{Command, Job, Namespace, NamespaceChange, Refusal, Table};
use serde_json::Value;
use server::ServerState;
use server::raft::ProposeError;
use std::sync::Arc;

/// Lists the namespaces in which the caller has any permission.
pub(crate) async fn list(State(state): AppState, options: QueryOptions) -> ApiResult {
    blocking_query(&state, &options, &[Table::Cluster], |catalog| {
        let is_visible = |namespace: &Arc<Namespace>| {
            options.matches_prefix(&namespace.name) && options.may(access_to(&namespace.name))
        };
        let visible = catalog.namespaces().into_iter().filter(is_visible);
        Ok(visible.map(|namespace| nomad_api::Namespace::from(namespace.as_ref())).collect::<Vec<_>>())
    })
    .await
}

pub(crate) async fn read(State(state): AppState, Path(name): Path<String>, options: QueryOptions) -> ApiResult {
    options.require(access_to(&name))?;
    blocking_query(&state, &options, &[Table::Cluster], |catalog| {
        let found = catalog.namespace(&name).ok_or_else(|| HttpError::not_found("namespace not found"))?;
        Ok(nomad_api::Namespace::from(found.as_ref()))
    })
    .await
}

fn access_to(namespace: &str) -> Permission<'_> {
    Permission::NamespaceAccess { namespace }
}

pub(crate) async fn set(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    store(&state, &options, read_body(&body)?).await
}

pub(crate) async fn set_by_name(
    State(state): AppState,
    Path(name): Path<String>,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    let mut request: nomad_api::Namespace = read_body(&body)?;
    if request.name.get_or_insert_with(|| name.clone()) != &name {
        return Err(HttpError::bad_request("Name does not match the name in the URL"));
    }
    store(&state, &options, request).await
}

async fn store(state: &ServerState, options: &QueryOptions, request: nomad_api::Namespace) -> ApiResult {
    let (sets_keys, cas) = (request.keys.is_some(), cas(options)?);
    let namespace = Namespace::try_from(request).map_err(|error| HttpError::bad_request(error.to_string()))?;
    if sets_keys {
        return change(state, options, NamespaceChange::Set(Box::new(namespace))).await;
    }
    // Nomad's clients do not know this field and would reset it with every other change.
    let with_keys = |catalog: &Catalog| {
        let existing = catalog.namespace(&namespace.name);
        let (keys, modified_at) =
            existing.map(|existing| (existing.keys.clone(), existing.modified_at_index)).unwrap_or_default();
        let change = NamespaceChange::Set(Box::new(Namespace { keys, ..namespace.clone() }));
        Ok(Command::ChangeNamespace(change).with_cas(cas.or(Some(modified_at))))
    };
    match update_settings(state, with_keys, cas.is_none()).await? {
        (true, index) => Ok(json_response(state, options, index, &Value::Null)),
        (false, current) => {
            let (name, expected) = (namespace.name.clone(), cas.unwrap_or_default());
            Err(ProposeError::Refused(Refusal::CasMismatch { name, expected, current }).into())
        }
    }
}

pub(crate) async fn delete(State(state): AppState, Path(name): Path<String>, options: QueryOptions) -> ApiResult {
    change(&state, &options, NamespaceChange::Delete { name }).await
}

async fn change(state: &ServerState, options: &QueryOptions, change: NamespaceChange) -> ApiResult {
    let index = state.propose(Command::ChangeNamespace(change).with_cas(cas(options)?)).await?.index;
    Ok(json_response(state, options, index, &Value::Null))
}

/// Sets the fields of a job that its namespace and the cluster's feature level determine.
pub(super) fn apply_defaults(catalog: &Catalog, job: &mut Job) {
    // Servers below this feature level cannot store the field.
    let is_supported = catalog.feature_level() >= model::features::EXPLICIT_DISK_SIZES;
    for group in job.groups.iter_mut().filter(|group| group.disk_mb == model::validation::DEFAULT_DISK_MB) {
        group.disk_explicit = is_supported.then_some(group.sets_disk_size());
    }
    if job.node_pool.is_empty() {
        let namespace = catalog.namespace(job.id.namespace());
        job.node_pool = namespace.map_or("default".to_owned(), |namespace| namespace.default_pool().to_owned());
    }
}
