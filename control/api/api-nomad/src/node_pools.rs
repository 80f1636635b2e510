//! Node pools.

use crate::errors::{if_not_found, or_none, prefixed, rejected};
use crate::operator::scheduler::parse_algorithm;
use acl::{Capability, Kind, Permission, Verb};
use api_core::request::AppState;
use api_core::request::body::{RequestBody, read_body};
use api_core::request::params::{QueryOptions, cas};
use api_core::response::{ApiResult, HttpError, blocking_query, empty_response};
use axum::extract::{Path, State};
use catalog::Catalog;
use cluster_state::{Algorithm, Command, NodePool, PoolChange, Refusal, Table};
use model::Job;
use nomad_api::replies;
use serde::Deserialize;
use server::raft::ProposeError;
use std::collections::BTreeMap;

pub(crate) async fn list(State(state): AppState, options: QueryOptions) -> ApiResult {
    blocking_query(&state, &options, &[Table::Cluster, Table::Nodes], |catalog| {
        let pools = catalog.pools().into_values().filter(|pool| {
            let permission = Permission::Resource { kind: Kind::NodePool, name: &pool.name, verb: Verb::Read };
            options.matches_prefix(&pool.name) && options.may(permission)
        });
        Ok(pools.map(|pool| to_node_pool(&pool)).collect::<Vec<_>>())
    })
    .await
}

pub(crate) async fn read(State(state): AppState, Path(name): Path<String>, options: QueryOptions) -> ApiResult {
    blocking_query(&state, &options, &[Table::Cluster, Table::Nodes], |catalog| {
        Ok(to_node_pool(&find(catalog, &name)?))
    })
    .await
}

pub(crate) async fn nodes(State(state): AppState, Path(name): Path<String>, mut options: QueryOptions) -> ApiResult {
    let filter = options.filter.take();
    blocking_query(&state, &options, &[Table::Cluster, Table::Nodes], |catalog| {
        or_none(&options, find(catalog, &name))?;
        let nodes = catalog.nodes().iter().filter(|node| name == NodePool::ALL || node.pool == name);
        crate::nodes::node_stubs(catalog, &options, filter.as_ref(), nodes)
    })
    .await
}

pub(crate) async fn jobs(State(state): AppState, Path(name): Path<String>, mut options: QueryOptions) -> ApiResult {
    let filter = options.filter.take();
    blocking_query(&state, &options, &api_core::views::jobs::JOB_TABLES, |catalog| {
        or_none(&options, find(catalog, &name))?;
        let may_read = |job: &Job| {
            options.may(Permission::Namespace { namespace: job.id.namespace(), capability: Capability::ReadJob })
        };
        let jobs = catalog.jobs().iter().filter(|job| job.node_pool == name && may_read(job));
        crate::jobs::to_job_stubs(catalog, &options, filter.as_ref(), jobs)
    })
    .await
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", deny_unknown_fields, default)]
struct PoolBody {
    name: String,
    description: String,
    meta: Option<BTreeMap<String, String>>,
    scheduler_configuration: Option<PoolSettings>,
    /// Nomad's clients always send this; rejected unless it is empty.
    #[serde(rename = "NodeIdentityTTL")]
    node_identity_ttl: String,
    #[serde(rename = "CreateIndex")]
    _created: Option<u64>,
    #[serde(rename = "ModifyIndex")]
    _modified: Option<u64>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", deny_unknown_fields, default)]
struct PoolSettings {
    scheduler_algorithm: Option<String>,
}

pub(crate) async fn set(
    State(state): AppState,
    path: Option<Path<String>>,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    let body: PoolBody = read_body(&body)?;
    let differs = path.is_some_and(|Path(name)| name != body.name);
    if differs && (options.compatibility_mode || body.name.is_empty()) {
        return Err(HttpError::bad_request("Node pool name does not match request path; use the same name in both"));
    }
    if !body.node_identity_ttl.is_empty() {
        return Err(HttpError::not_implemented("NodeIdentityTTL is not supported yet; remove it"));
    }
    // The pool that is written is the one in the body, which the route's requirement does not cover.
    options.require(Permission::Resource { kind: Kind::NodePool, name: &body.name, verb: Verb::Write })?;

    let named = body.scheduler_configuration.and_then(|settings| settings.scheduler_algorithm);
    let pool = NodePool {
        name: body.name,
        description: body.description,
        meta: body.meta.unwrap_or_default(),
        algorithm: named.filter(|text| !text.is_empty()).map(|text| parse_algorithm(&text)).transpose()?,
        ..NodePool::default()
    };

    let words = match pool.name.as_str() {
        name @ (NodePool::ALL | "default") => format!("modifying node pool {name:?} is not allowed"),
        name => format!("invalid node pool {name:?}"),
    };
    let applied = state.propose(Command::ChangePool(PoolChange::Set(pool)).with_cas(cas(&options)?)).await;
    let index =
        applied.map_err(|error| if is_invalid(&error) { prefixed(&words, &error.into()) } else { error.into() })?.index;
    Ok(empty_response(&state, &options, index))
}

pub(crate) async fn delete(State(state): AppState, Path(name): Path<String>, options: QueryOptions) -> ApiResult {
    state.read_barrier().await?;
    let missing = |error| rejected(&options, if_not_found(&format!("node pool {name} not found"), error));
    find(&state.snapshot(), &name).map_err(missing)?;
    let applied = state.propose(Command::ChangePool(PoolChange::Delete { name }).with_cas(cas(&options)?)).await;
    let index = applied
        .map_err(|error| if is_invalid(&error) { rejected(&options, error.into()) } else { error.into() })?
        .index;
    Ok(empty_response(&state, &options, index))
}

fn is_invalid(error: &ProposeError) -> bool {
    matches!(error, ProposeError::Refused(Refusal::StoreInvalid { .. }))
}

fn find(catalog: &Catalog, name: &str) -> Result<NodePool, HttpError> {
    catalog.pools().remove(name).ok_or_else(|| HttpError::not_found("node pool not found"))
}

pub(crate) fn to_node_pool(pool: &NodePool) -> replies::NodePool {
    let configuration = |algorithm: Algorithm| replies::NodePoolSchedulerConfiguration {
        scheduler_algorithm: algorithm.as_str().to_owned(),
    };
    replies::NodePool {
        name: pool.name.clone(),
        description: pool.description.clone(),
        meta: pool.meta.clone(),
        scheduler_configuration: pool.algorithm.map(configuration),
        create_index: pool.created_at_index.0,
        modify_index: pool.modified_at_index.0,
    }
}
