//! Nomad's variables. The server that handles a request encrypts and decrypts them.

pub(crate) mod history;
mod locks;

use crate::errors::{invalid, prefixed, rejected};
use acl::{Permission, Verb};
use api_core::request::AppState;
use api_core::request::body::{RequestBody, read_body};
use api_core::request::identifiers::Name;
use api_core::request::params::{ALL_NAMESPACES, QueryOptions, cas};
use api_core::response::{ApiResult, HttpError, json_response, with_index};
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};

use catalog::Catalog;
use cluster_state::store::VARIABLE_BYTES_MAX;
use cluster_state::{Command, Refusal, Table, Variable, VariableChange};
use locks::{LockBody, Operation};
use model::{Index, LockSessionId};
use nomad_api::replies;
use serde::Deserialize;
use serde_json::json;
use server::ServerState;
use server::raft::ProposeError;
use server::state::watch::Topic;
use std::collections::BTreeMap;

const RESERVED_PATHS: &str = "only paths at \"nomad/jobs\" or \"nomad/job-templates\" and below are valid paths under the top-level \"nomad\" directory";

pub(crate) async fn list(State(state): AppState, options: QueryOptions) -> ApiResult {
    api_core::response::blocking_query(&state, &options, &[Table::Variables], |catalog| {
        let namespace = options.namespace();
        options.check_namespace(catalog)?;
        let is_requested = |name: &str| namespace == ALL_NAMESPACES || namespace == name;
        let listed = catalog.store().variables().filter(|variable| {
            let Variable { namespace, path, .. } = variable.as_ref();
            is_requested(namespace)
                && options.matches_prefix(path)
                && options.may(Permission::Variable { namespace, path, verb: Verb::List })
        });
        Ok(listed.map(|variable| to_metadata(variable)).collect::<Vec<_>>())
    })
    .await
}

pub(crate) async fn read(State(state): AppState, Path(path): Path<Name>, options: QueryOptions) -> ApiResult {
    let find = |catalog: &Catalog| options.find_variable(catalog, &path).cloned();
    let index_of = |catalog: &Catalog| match find(catalog) {
        Some(found) => found.modified_at_index,
        None => catalog.table_index(Table::Variables),
    };
    let catalog = options.wait_for_index(&state, vec![Topic::Table(Table::Variables)], &index_of).await?;
    let index = index_of(&catalog);
    match find(&catalog) {
        Some(found) => Ok(json_response(&state, &options, index, &to_decrypted(&state, &catalog, &found)?)),
        // A client that waits for the variable to be created continues from this index.
        None => {
            let missing = Err(HttpError::not_found("variable not found"));
            Ok(with_index(api_core::response::respond::<()>(&state, &options, index, missing)?, index))
        }
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct VariableBody {
    #[serde(default)]
    namespace: Option<String>,
    #[serde(default)]
    path: Option<String>,
    #[serde(default)]
    pub items: BTreeMap<String, String>,
    #[serde(default)]
    pub lock: Option<LockBody>,
}

pub(crate) async fn set(
    State(state): AppState,
    Path(path): Path<Name>,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    let body: VariableBody = read_body(&body)?;
    if let Some(operation) = Operation::of(&options)? {
        return locks::change(&state, &options, &path, operation, body).await;
    }

    check_variable(&options, &path, &body)?;
    if body.items.is_empty() {
        return Err(HttpError::bad_request("variable missing required Items object"));
    }
    let lock = body.lock.as_ref().and_then(LockBody::session);
    match put_items(&state, &options, &path, &body.items, cas(&options)?, lock).await? {
        Some(conflict) => Ok(conflict),
        None => respond_with_current(&state, &options, &path),
    }
}

/// Responds with the variable as it is after a change.
fn respond_with_current(state: &ServerState, options: &QueryOptions, path: &Name) -> ApiResult {
    let catalog = state.snapshot();
    let missing = || HttpError::not_found("variable not found: it was deleted concurrently");
    let found = options.find_variable(&catalog, path).ok_or_else(missing)?;
    Ok(json_response(state, options, found.modified_at_index, &to_permitted_variable(state, options, &catalog, found)?))
}

/// Encrypts the items and stores them in the variable. Returns the same as [`change_variable`].
async fn put_items(
    state: &ServerState,
    options: &QueryOptions,
    path: &Name,
    items: &BTreeMap<String, String>,
    cas: Option<Index>,
    lock: Option<LockSessionId>,
) -> Result<Option<Response>, HttpError> {
    // A variable that holds one of the ingress's certificates must hold a valid one.
    server::certificates::check_supplied(&state.snapshot(), options.namespace(), path, items)
        .map_err(|error| HttpError::bad_request(error.to_string()))?;

    let items = serde_json::to_vec(items).map_err(|error| HttpError::internal(error.to_string()))?;
    if items.len() > VARIABLE_BYTES_MAX {
        let text = format!(
            "variables are limited to 64KiB in total size: Items are {} bytes, and the limit is {VARIABLE_BYTES_MAX}; split them across variables",
            items.len()
        );
        return Err(rejected(options, HttpError::new(StatusCode::PAYLOAD_TOO_LARGE, text)));
    }

    // Encrypt before proposing, so that the log never has the plain items. The ciphertext is bound to this namespace
    // and path.
    let sealed = state.seal().seal_as(&server::auth::variables::purpose(options.namespace(), path), &items);
    let sealed = sealed.map_err(|error| HttpError::internal(error.to_string()))?;
    let namespace = options.namespace().to_owned();
    let set = VariableChange::Set { namespace, path: path.to_string(), sealed, cas, lock };
    change_variable(state, options, path, set).await
}

pub(crate) async fn delete(State(state): AppState, Path(path): Path<Name>, options: QueryOptions) -> ApiResult {
    let namespace = options.namespace().to_owned();
    let cas = cas(&options)?;
    let delete = VariableChange::Delete { namespace, path: path.to_string(), cas };
    let conflict = change_variable(&state, &options, &path, delete).await?;
    let index = state.snapshot().table_index(Table::Variables);
    Ok(conflict.unwrap_or_else(|| with_index(StatusCode::NO_CONTENT.into_response(), index)))
}

/// Proposes the change. If `?cas` did not match or another session holds the lock, returns a 409 response with the
/// current variable.
async fn change_variable(
    state: &ServerState,
    options: &QueryOptions,
    path: &Name,
    change: VariableChange,
) -> Result<Option<Response>, HttpError> {
    match state.propose(Command::ChangeVariable(change)).await {
        Ok(_) => Ok(None),
        Err(ProposeError::Refused(Refusal::CasMismatch { current, .. })) => {
            let catalog = state.snapshot();
            let value = match options.find_variable(&catalog, path) {
                Some(found) => json!(to_permitted_variable(state, options, &catalog, found)?),
                None => json!({
                    "Namespace": options.namespace(), "Path": **path, "Items": null,
                    "CreateIndex": 0, "CreateTime": 0, "ModifyIndex": 0, "ModifyTime": 0,
                }),
            };
            let mut response = json_response(state, options, current, &value);
            *response.status_mut() = StatusCode::CONFLICT;
            Ok(Some(response))
        }
        Err(ProposeError::Refused(Refusal::KeyLocked { .. })) => Ok(Some(locks::conflict(state, options, path))),
        // The catalog validates the path. This only puts Nomad's words before its reason.
        Err(error @ ProposeError::Refused(Refusal::StoreInvalid { .. }))
            if cluster_state::store::path_problem(path).is_some() =>
        {
            let words = if path.starts_with("nomad/") {
                RESERVED_PATHS.to_owned()
            } else {
                format!("invalid path {:?}", &**path)
            };
            Err(rejected(options, prefixed(&words, &error.into())))
        }
        Err(error) => Err(error.into()),
    }
}

fn check_variable(options: &QueryOptions, path: &str, body: &VariableBody) -> Result<(), HttpError> {
    if options.namespace() == ALL_NAMESPACES {
        return Err(invalid(options, "can not target wildcard (\"*\")namespace; name one namespace"));
    }
    if body.namespace.as_deref().is_some_and(|value| !value.is_empty() && value != options.namespace()) {
        return Err(HttpError::bad_request("Namespace does not match the namespace of the request; set ?namespace="));
    }
    if body.path.as_deref().is_some_and(|value| !value.is_empty() && value != path) {
        return Err(HttpError::bad_request("Path does not match the path in the URL"));
    }
    Ok(())
}

/// A variable without its items and lock.
pub(crate) fn to_metadata(variable: &Variable) -> replies::Variable {
    replies::Variable {
        namespace: variable.namespace.clone(),
        path: variable.path.clone(),
        create_index: variable.created_at_index.0,
        create_time: variable.created_at.0,
        modify_index: variable.modified_at_index.0,
        modify_time: variable.modified_at.0,
        version: variable.history.version,
        modified_by: variable.history.author.as_deref().map(Into::into),
        lock: None,
        items: None,
    }
}

/// The variable for a caller who changed it or tried to. Its items are included only if the caller may read them.
fn to_permitted_variable(
    state: &ServerState,
    options: &QueryOptions,
    catalog: &Catalog,
    variable: &Variable,
) -> Result<replies::Variable, HttpError> {
    let permission = Permission::Variable { namespace: &variable.namespace, path: &variable.path, verb: Verb::Read };
    if options.may(permission) { to_decrypted(state, catalog, variable) } else { Ok(with_lock(catalog, variable)) }
}

fn to_decrypted(state: &ServerState, catalog: &Catalog, variable: &Variable) -> Result<replies::Variable, HttpError> {
    let items = server::auth::variables::open(state.seal(), variable)
        .map_err(|error| HttpError::internal(error.to_string()))?;
    Ok(replies::Variable { items: Some(items), ..with_lock(catalog, variable) })
}

fn with_lock(catalog: &Catalog, variable: &Variable) -> replies::Variable {
    replies::Variable { lock: locks::lock_of(catalog, variable), ..to_metadata(variable) }
}
