//! ACL roles.

use super::{ACL_READ, check_name_and_description, invalid, missing, require_token};
use crate::errors::rejected;
use api_core::request::AppState;
use api_core::request::body::{RequestBody, read_body};
use api_core::request::denial::permission_denied;
use api_core::request::params::{QueryOptions, cas};
use api_core::response::{ApiResult, HttpError, blocking_query, empty_response, json_response};
use api_core::tokens::content_hash;
use axum::extract::{Path, State};
use cluster_state::acl::{AclChange, AclRole};
use cluster_state::{Command, Table};
use model::{Index, RoleId};
use nomad_api::replies;
use serde::Deserialize;
use server::ServerState;
use server::clock;
use std::sync::Arc;

pub(crate) async fn list(State(state): AppState, options: QueryOptions) -> ApiResult {
    require_token(&options)?;
    blocking_query(&state, &options, &[Table::Access], |catalog| {
        let is_visible =
            |role: &&Arc<AclRole>| options.matches_prefix(&role.id.to_string()) && can_read_role(&options, role.id);
        Ok(catalog.acl().roles().filter(is_visible).map(|role| to_role(role)).collect::<Vec<_>>())
    })
    .await
}

pub(crate) async fn read(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    respond_with_role(&state, &options, |role| role.id.to_string() == id).await
}

pub(crate) async fn read_by_name(State(state): AppState, Path(name): Path<String>, options: QueryOptions) -> ApiResult {
    respond_with_role(&state, &options, |role| role.name == name).await
}

async fn respond_with_role(
    state: &ServerState,
    options: &QueryOptions,
    is_match: impl Fn(&AclRole) -> bool,
) -> ApiResult {
    blocking_query(state, options, &[Table::Access], |catalog| {
        let found = catalog.acl().roles().find(|role| is_match(role));
        match found.filter(|role| can_read_role(options, role.id)) {
            Some(role) => Ok(to_role(role)),
            // Only a caller who may read all roles learns whether this one exists.
            None if options.may(ACL_READ) => Err(HttpError::not_found("ACL role not found")),
            None => Err(permission_denied(&options.caller, "'acl:read'")),
        }
    })
    .await
}

fn can_read_role(options: &QueryOptions, id: RoleId) -> bool {
    options.caller.token().is_some_and(|token| token.roles.contains(&id)) || options.may(ACL_READ)
}

pub(crate) fn to_role(role: &AclRole) -> replies::AclRole {
    replies::AclRole {
        id: role.id.to_string(),
        name: role.name.clone(),
        description: role.description.clone(),
        hash: content_hash(&(&role.name, &role.description, &role.policies)),
        policies: role.policies.iter().map(|name| replies::AclPolicyLink { name: name.clone() }).collect(),
        create_index: role.created_at_index.0,
        modify_index: role.modified_at_index.0,
    }
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct RoleBody {
    #[serde(rename = "ID")]
    id: String,
    name: String,
    description: String,
    policies: Vec<PolicyLink>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct PolicyLink {
    name: String,
}

pub(crate) async fn create(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    let body: RoleBody = read_body(&body)?;
    state.read_barrier().await?;
    // Nomad has one operation for both routes.
    let id = if options.compatibility_mode && !body.id.is_empty() {
        existing_id(&state, &options, &body.id)?
    } else {
        RoleId::from_random(clock::random_bits())
    };
    upsert_role(&state, &options, id, body).await
}

pub(crate) async fn update(
    State(state): AppState,
    Path(id): Path<String>,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    let body: RoleBody = read_body(&body)?;
    if !body.id.is_empty() && body.id != id {
        return Err(HttpError::bad_request("ACL role ID does not match request path"));
    }
    state.read_barrier().await?;
    upsert_role(&state, &options, existing_id(&state, &options, &id)?, body).await
}

async fn upsert_role(state: &ServerState, options: &QueryOptions, id: RoleId, body: RoleBody) -> ApiResult {
    check_name_and_description("role", &body.name, &body.description)?;
    if body.policies.is_empty() {
        return Err(invalid("role", "at least one policy should be specified"));
    }
    if state.snapshot().acl().roles().any(|other| other.name == body.name && other.id != id) {
        return Err(HttpError::bad_request(format!("role with name {} already exists; update that role", body.name)));
    }

    let role = AclRole {
        id,
        name: body.name,
        description: body.description,
        policies: body.policies.into_iter().map(|link| link.name).collect(),
        created_at_index: Index(0),
        modified_at_index: Index(0),
    };
    let index = state.propose(Command::ChangeAcl(AclChange::SetRole(role)).with_cas(cas(options)?)).await?.index;

    // Read the role back for the indexes that the catalog has given it.
    let catalog = state.snapshot();
    let role = catalog.acl().role(id).ok_or_else(|| HttpError::internal("the role was deleted concurrently"))?;
    Ok(json_response(state, options, index, &to_role(role)))
}

pub(crate) async fn delete(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    state.read_barrier().await?;
    let not_found = || rejected(&options, HttpError::not_found("ACL role not found"));
    let id = find_role_id(&state, &id).ok_or_else(not_found)?;
    let index = state.propose(Command::ChangeAcl(AclChange::DeleteRole { id }).with_cas(cas(&options)?)).await?.index;
    Ok(empty_response(&state, &options, index))
}

fn existing_id(state: &ServerState, options: &QueryOptions, id: &str) -> Result<RoleId, HttpError> {
    find_role_id(state, id).ok_or_else(|| missing(options, &format!("cannot find role {id}: ACL role not found")))
}

fn find_role_id(state: &ServerState, id: &str) -> Option<RoleId> {
    state.snapshot().acl().role(id.parse().ok()?).map(|role| role.id)
}
