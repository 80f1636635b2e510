//! ACL roles.

use super::{ACL_READ, require_token};
use crate::request::AppState;
use crate::request::body::RequestBody;
use crate::request::denial::permission_denied;
use crate::request::params::QueryOptions;
use crate::request::params::cas;
use crate::response::{ApiResult, HttpError, blocking_query, json_response};
use axum::extract::{Path, State};
use http_util::read_body;
use model::acl::{AclChange, AclRole};
use model::{Command, Index, RoleId, Table};
use nomad_api::replies;
use serde::Deserialize;
use serde_json::Value;
use server::ServerState;
use server::clock;
use std::sync::Arc;

pub(crate) async fn list(State(state): AppState, options: QueryOptions) -> ApiResult {
    require_token(&options)?;
    blocking_query(&state, &options, &[Table::Access], |catalog| {
        let is_visible =
            |role: &&Arc<AclRole>| options.matches_prefix(&role.id.to_string()) && can_read_role(&options, role.id);
        Ok(catalog.acl_roles().filter(is_visible).map(|role| to_role(role)).collect::<Vec<_>>())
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
        let found = catalog.acl_roles().find(|role| is_match(role));
        match found.filter(|role| can_read_role(options, role.id)) {
            Some(role) => Ok(to_role(role)),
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
    upsert_role(&state, &options, RoleId::from_random(clock::random_bits()), read_body(&body)?).await
}

pub(crate) async fn update(
    State(state): AppState,
    Path(id): Path<String>,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    let body: RoleBody = read_body(&body)?;
    if !body.id.is_empty() && body.id != id {
        return Err(HttpError::bad_request("ID does not match the id in the URL"));
    }
    let id = find_role_id(&state, &id).await?;
    upsert_role(&state, &options, id, body).await
}

async fn upsert_role(state: &ServerState, options: &QueryOptions, id: RoleId, body: RoleBody) -> ApiResult {
    let role = AclRole {
        id,
        name: body.name,
        description: body.description,
        policies: body.policies.into_iter().map(|link| link.name).collect(),
        created_at_index: Index(0),
        modified_at_index: Index(0),
    };
    let index = state.propose(Command::ChangeAcl(AclChange::SetRole(role)).with_cas(cas(options)?)).await?.index;
    let catalog = state.snapshot();
    let role = catalog.acl_role(id).ok_or_else(|| HttpError::internal("the role was deleted concurrently"))?;
    Ok(json_response(state, options, index, &to_role(role)))
}

pub(crate) async fn delete(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    let id = find_role_id(&state, &id).await?;
    let index = state.propose(Command::ChangeAcl(AclChange::DeleteRole { id }).with_cas(cas(&options)?)).await?.index;
    Ok(json_response(&state, &options, index, &Value::Null))
}

async fn find_role_id(state: &ServerState, id: &str) -> Result<RoleId, HttpError> {
    state.read_barrier().await?;
    let catalog = state.snapshot();
    let found = id.parse().ok().and_then(|id| catalog.acl_role(id));
    found.map(|role| role.id).ok_or_else(|| HttpError::not_found("ACL role not found"))
}
