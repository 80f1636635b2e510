//! Consul's ACL roles.

use super::{bad_request, check_name, decode, grants, invalid, parse_id, propose};
use crate::params::ConsulParams;
use api_core::request::AppState;
use api_core::request::body::RequestBody;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError, blocking_query, json_response};
use api_core::tokens::content_hash;
use api_core::views::tokens::GrantFields;
use axum::extract::{Path, State};
use catalog::Catalog;
use cluster_state::Table;
use cluster_state::acl::consul::{ConsulAclChange, ConsulRole};
use consul_api::acl::Role;
use model::{Index, RoleId};
use server::{ServerState, clock};

const NAME_BYTES_MAX: usize = 256;

pub(crate) async fn list(State(state): AppState, ConsulParams { options, .. }: ConsulParams) -> ApiResult {
    blocking_query(&state, &options, &[Table::Access], |catalog| {
        let is_wanted =
            |role: &Role| options.get("policy").is_none_or(|id| role.policies.iter().any(|link| link.id == id));
        Ok(catalog.acl().consul_roles().map(|role| to_role(catalog, role)).filter(is_wanted).collect::<Vec<_>>())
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
        catalog.acl().consul_role(id).map(|role| to_role(catalog, role)).ok_or_else(not_found)
    })
    .await
}

pub(crate) async fn read_by_name(
    State(state): AppState,
    Path(name): Path<String>,
    ConsulParams { options, .. }: ConsulParams,
) -> ApiResult {
    blocking_query(&state, &options, &[Table::Access], |catalog| {
        catalog.acl().consul_role_named(&name).map(|role| to_role(catalog, role)).ok_or_else(not_found)
    })
    .await
}

pub(crate) async fn create(
    State(state): AppState,
    ConsulParams { options, .. }: ConsulParams,
    body: RequestBody,
) -> ApiResult {
    let body: Role = decode("Role", &body)?;
    check_same_id(&body, "")?;
    state.read_barrier().await?;
    set(&state, &options, RoleId::from_random(clock::random_bits()), Index(0), body).await
}

pub(crate) async fn update(
    State(state): AppState,
    Path(id): Path<String>,
    ConsulParams { options, .. }: ConsulParams,
    body: RequestBody,
) -> ApiResult {
    let body: Role = decode("Role", &body)?;
    check_same_id(&body, &id)?;

    state.read_barrier().await?;
    let catalog = state.snapshot();
    let existing = catalog.acl().consul_role(parse_id(&options, &id)?);
    let existing = existing.ok_or_else(|| invalid(&options, &format!("cannot find role {id}")))?;
    set(&state, &options, existing.id, existing.modified_at_index, body).await
}

/// `seen` keeps an update from bringing back a role that has just been deleted.
async fn set(state: &ServerState, options: &QueryOptions, id: RoleId, seen: Index, body: Role) -> ApiResult {
    let Role { name, description, policies, service_identities, node_identities, templated_policies, .. } = body;
    let catalog = state.snapshot();

    check_name(options, "Role", &name, NAME_BYTES_MAX)?;
    if catalog.acl().consul_role_named(&name).is_some_and(|other| other.id != id) {
        return Err(invalid(options, &format!("Invalid Role: A Role with Name {name:?} already exists")));
    }

    let fields = GrantFields { policies, service_identities, node_identities, templated_policies };
    let grants = grants::resolve(fields, &catalog, options, "role")?;
    let role = ConsulRole { id, name, description, grants, created_at_index: seen, modified_at_index: seen };
    let index = propose(state, options, ConsulAclChange::SetRole(role), Some(seen)).await?;

    // Respond with the stored role, which has the indices that the catalog has assigned.
    let catalog = state.snapshot();
    let stored =
        catalog.acl().consul_role(id).ok_or_else(|| HttpError::internal("the role was deleted concurrently"))?;
    Ok(json_response(state, options, index, &to_role(&catalog, stored)))
}

pub(crate) async fn delete(
    State(state): AppState,
    Path(id): Path<String>,
    ConsulParams { options, .. }: ConsulParams,
) -> ApiResult {
    let index = propose(&state, &options, ConsulAclChange::DeleteRole(parse_id(&options, &id)?), None).await?;
    Ok(json_response(&state, &options, index, &true))
}

fn check_same_id(body: &Role, id: &str) -> Result<(), HttpError> {
    if body.id.is_empty() || body.id == id {
        Ok(())
    } else {
        Err(bad_request("Role ID in URL and payload do not match"))
    }
}

fn not_found() -> HttpError {
    HttpError::not_found("Requested role does not exist: ACL not found")
}

pub(super) fn to_role(catalog: &Catalog, role: &ConsulRole) -> Role {
    let GrantFields { policies, service_identities, node_identities, templated_policies } =
        GrantFields::of(catalog, &role.grants);
    let grants = (&policies, &service_identities, &node_identities, &templated_policies);
    Role {
        id: role.id.to_string(),
        name: role.name.clone(),
        description: role.description.clone(),
        hash: content_hash(&(&role.name, &role.description, grants)),
        policies,
        service_identities,
        node_identities,
        templated_policies,
        create_index: role.created_at_index.0,
        modify_index: role.modified_at_index.0,
    }
}
