//! Consul's ACL policies.

use super::{bad_request, check_name, decode, invalid, not_found, parse_id, propose};
use crate::params::ConsulParams;
use api_core::request::AppState;
use api_core::request::body::RequestBody;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError, blocking_query, json_response};
use api_core::tokens::content_hash;
use axum::extract::{Path, State};
use cluster_state::Table;
use cluster_state::acl::consul::{ConsulAclChange, ConsulPolicy};
use consul_api::acl::Policy;
use model::Index;
use model::ids::PolicyId;
use server::{ServerState, clock};

const NAME_BYTES_MAX: usize = 128;

pub(crate) async fn list(State(state): AppState, ConsulParams { options, .. }: ConsulParams) -> ApiResult {
    blocking_query(&state, &options, &[Table::Access], |catalog| {
        Ok(catalog
            .acl()
            .consul_policies()
            .map(|policy| Policy { rules: None, ..to_policy(policy) })
            .collect::<Vec<_>>())
    })
    .await
}

pub(crate) async fn read(
    State(state): AppState,
    Path(id): Path<String>,
    ConsulParams { options, .. }: ConsulParams,
) -> ApiResult {
    let id = parse_id(&options, &id)?;
    blocking_query(&state, &options, &[Table::Access], |catalog| {
        catalog.acl().consul_policy(id).map(|policy| to_policy(policy)).ok_or_else(not_found)
    })
    .await
}

pub(crate) async fn read_by_name(
    State(state): AppState,
    Path(name): Path<String>,
    ConsulParams { options, .. }: ConsulParams,
) -> ApiResult {
    // Current clients look a policy up by name to find out whether it exists, and expect 404 for that.
    blocking_query(&state, &options, &[Table::Access], |catalog| {
        let missing = || HttpError::not_found("Requested policy does not exist: ACL not found");
        catalog.acl().consul_policy_named(&name).map(|policy| to_policy(policy)).ok_or_else(missing)
    })
    .await
}

pub(crate) async fn create(
    State(state): AppState,
    ConsulParams { options, .. }: ConsulParams,
    body: RequestBody,
) -> ApiResult {
    let body: Policy = decode("Policy", &body)?;
    if !body.id.is_empty() {
        return Err(bad_request("Cannot specify the ID when creating a new policy"));
    }

    state.read_barrier().await?;
    set(&state, &options, PolicyId::from_random(clock::random_bits()), Index(0), body).await
}

pub(crate) async fn update(
    State(state): AppState,
    Path(id): Path<String>,
    ConsulParams { options, .. }: ConsulParams,
    body: RequestBody,
) -> ApiResult {
    let body: Policy = decode("Policy", &body)?;
    if !body.id.is_empty() && body.id != id {
        return Err(bad_request("Policy ID in URL and payload do not match"));
    }

    state.read_barrier().await?;
    let catalog = state.snapshot();
    let existing = catalog.acl().consul_policy(parse_id(&options, &id)?);
    let existing = existing.ok_or_else(|| invalid(&options, &format!("cannot find policy {id}")))?;

    // A built-in policy may get another name or description, but keeps its rules.
    if let Some(name) = built_in_name(existing.id).filter(|_| body.rules.as_ref() != Some(&existing.rules)) {
        return Err(invalid(&options, &format!("Changing the Rules for the builtin {name} policy is not permitted")));
    }

    set(&state, &options, existing.id, existing.modified_at_index, body).await
}

/// `seen` keeps an update from bringing back a policy that has just been deleted.
async fn set(state: &ServerState, options: &QueryOptions, id: PolicyId, seen: Index, body: Policy) -> ApiResult {
    let Policy { name, description, rules, datacenters, .. } = body;

    // A built-in policy may keep its original name, even if that name breaks the rule for new ones.
    if built_in_name(id).as_ref() != Some(&name) {
        check_name(options, "Policy", &name, NAME_BYTES_MAX)?;
    }
    if state.snapshot().acl().consul_policy_named(&name).is_some_and(|other| other.id != id) {
        return Err(invalid(options, &format!("Invalid Policy: A Policy with Name {name:?} already exists")));
    }

    // The rules are stored as text. They are parsed here only to reject invalid ones.
    let rules = rules.unwrap_or_default();
    let datacenters = datacenters.unwrap_or_default();
    acl::parse_consul_policy(&rules)
        .map_err(|error| invalid(options, &format!("Failed to parse ACL rules: {error}")))?;

    let policy =
        ConsulPolicy { id, name, description, rules, datacenters, created_at_index: seen, modified_at_index: seen };
    let index = propose(state, options, ConsulAclChange::SetPolicy(policy), Some(seen)).await?;

    // Respond with the stored policy, which has the indices that the catalog has assigned.
    let stored = state.snapshot().acl().consul_policy(id).map(|policy| to_policy(policy));
    let stored = stored.ok_or_else(|| HttpError::internal("the policy was deleted concurrently"))?;
    Ok(json_response(state, options, index, &stored))
}

pub(crate) async fn delete(
    State(state): AppState,
    Path(id): Path<String>,
    ConsulParams { options, .. }: ConsulParams,
) -> ApiResult {
    let id = parse_id(&options, &id)?;
    if let Some(name) = built_in_name(id) {
        return Err(invalid(&options, &format!("Delete operation not permitted on the builtin {name} policy")));
    }
    let index = propose(&state, &options, ConsulAclChange::DeletePolicy(id), None).await?;
    Ok(json_response(&state, &options, index, &true))
}

/// The original name of a built-in policy.
fn built_in_name(id: PolicyId) -> Option<String> {
    ConsulPolicy::all_built_in().into_iter().find(|policy| policy.id == id).map(|policy| policy.name)
}

pub(super) fn to_policy(policy: &ConsulPolicy) -> Policy {
    Policy {
        id: policy.id.to_string(),
        name: policy.name.clone(),
        description: policy.description.clone(),
        rules: Some(policy.rules.clone()),
        datacenters: Some(policy.datacenters.clone()).filter(|datacenters| !datacenters.is_empty()),
        hash: content_hash(&(&policy.name, &policy.description, &policy.rules, &policy.datacenters)),
        create_index: policy.created_at_index.0,
        modify_index: policy.modified_at_index.0,
    }
}
