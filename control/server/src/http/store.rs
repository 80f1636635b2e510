//! Keys, as in Consul's KV API, and variables, as in Nomad's API. Variables are encrypted and decrypted
//! by this server.

use super::answer::{Answer, HttpError, json, write};
use super::body::Whole;
use super::identifiers::Name;
use super::options::{EVERYWHERE, Options};
use super::variable_locks::{self, LockBody, Operation};
use crate::raft::replica::{ProposeError, ServerState, api_index};
use crate::state::watch::Topic;
use acl::{Ask, Kind, Verb};
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use catalog::Catalog;
use http_util::read_body;
use model::store::VARIABLE_BYTES_MAX;
use model::store::lock::{LockChange, LockedWrite, VARIABLE_LOCK_PREFIX};
use model::{Command, Index, KvChange, KvEntry, LockSessionId, Refusal, Table, Variable, VariableChange};
use serde::Deserialize;
use serde_json::{Value, json as json_value};
use std::collections::BTreeMap;
use std::sync::Arc;

type Shared = State<Arc<ServerState>>;

pub(super) async fn key(State(member): Shared, Path(key): Path<String>, options: Options) -> Answer {
    check_kv(&member, &options)?;
    if is_flag(&options, "recurse") || is_flag(&options, "keys") {
        return list(&member, &key, &options).await;
    }
    let index_of = |catalog: &Catalog| match catalog.kv(&key) {
        Some(entry) => entry.modified_at_index,
        None => catalog.kv_prefix_index(&key),
    };
    let catalog = options.settle_by(&member, vec![Topic::Keys(key.clone())], index_of).await?;
    let index = index_of(&catalog);
    match catalog.kv(&key) {
        None => nothing(&member, &options, index),
        Some(entry) if is_flag(&options, "raw") => {
            let body = ([(header::CONTENT_TYPE, "application/octet-stream")], entry.value.clone());
            Ok(with_index(body.into_response(), index))
        }
        Some(entry) => Ok(with_index(json(&member, &options, index, &[shown(entry)]), index)),
    }
}

/// Handles `/v1/kv/?keys` and `/v1/kv/?recurse`, which list all keys.
pub(super) async fn keys(State(member): Shared, options: Options) -> Answer {
    check_kv(&member, &options)?;
    match is_flag(&options, "recurse") || is_flag(&options, "keys") {
        true => list(&member, "", &options).await,
        false => Err(HttpError::bad_request("Missing key name; add ?keys or ?recurse to list all")),
    }
}

async fn list(member: &ServerState, prefix: &str, options: &Options) -> Answer {
    let topics = vec![Topic::Keys(prefix.to_owned())];
    let catalog = options.settle_by(member, topics, |catalog| catalog.kv_prefix_index(prefix)).await?;
    let index = catalog.kv_prefix_index(prefix);
    let is_seen =
        |entry: &&Arc<KvEntry>| options.may(Ask::Thing { kind: Kind::Key, name: &entry.key, verb: Verb::Read });
    let entries = || catalog.kv_prefix(prefix).filter(is_seen);
    if entries().next().is_none() {
        return nothing(member, options, index);
    }
    let answer = match is_flag(options, "keys") {
        true => json(member, options, index, &folded(prefix, options.get("separator"), entries())),
        false => json(member, options, index, &entries().map(|entry| shown(entry)).collect::<Vec<_>>()),
    };
    Ok(with_index(answer, index))
}

/// A 404 response without a body, but with the usual headers.
fn nothing(member: &ServerState, options: &Options, index: Index) -> Answer {
    let mut response = write(member, options, index, &())?;
    response.headers_mut().remove(header::CONTENT_TYPE);
    (*response.status_mut(), *response.body_mut()) = (StatusCode::NOT_FOUND, Body::empty());
    Ok(with_index(response, index))
}

/// Cuts keys after the first separator that follows the prefix, and removes duplicates, like a
/// directory listing.
fn folded<'a>(prefix: &str, separator: Option<&str>, entries: impl Iterator<Item = &'a Arc<KvEntry>>) -> Vec<&'a str> {
    let cut = |key: &'a str| {
        let end =
            separator.and_then(|separator| Some(prefix.len() + key[prefix.len()..].find(separator)? + separator.len()));
        &key[..end.unwrap_or(key.len())]
    };
    let mut keys: Vec<&str> = entries.map(|entry| cut(&entry.key)).collect();
    keys.dedup();
    keys
}

pub(super) fn shown(entry: &KvEntry) -> Value {
    let value = if entry.value.is_empty() { Value::Null } else { Value::String(BASE64.encode(&entry.value)) };
    let mut shown = json_value!({
        "Key": entry.key,
        "Value": value,
        "Flags": entry.flags,
        "LockIndex": entry.lock_index,
        "CreateIndex": entry.created_at_index.0,
        "ModifyIndex": entry.modified_at_index.0,
    });
    if let Some(session) = entry.session {
        shown["Session"] = json_value!(session.to_string());
    }
    shown
}

pub(super) async fn set_key(State(member): Shared, Path(key): Path<String>, options: Options, body: Whole) -> Answer {
    check_kv(&member, &options)?;
    check_writable(&key)?;
    let (flags, cas) = (number(&options, "flags")?.unwrap_or(0), cas(&options)?);
    let value = body.to_vec();
    let lock = |name: &str| given(&options, name)?.map(super::consul::sessions::parse_session_id).transpose();
    let command = match (lock("acquire")?, lock("release")?) {
        (None, None) => Command::ChangeKv(KvChange::Set { key, value, flags, cas }),
        (Some(session), None) if cas.is_none() => {
            Command::ChangeLock(LockChange::Acquire(LockedWrite { key, value, flags, session }))
        }
        (None, Some(session)) if cas.is_none() => {
            Command::ChangeLock(LockChange::Release(LockedWrite { key, value, flags, session }))
        }
        _ => return Err(HttpError::bad_request("Conflicting flags: only one of cas, acquire and release can be used")),
    };
    change(&member, &options, command).await
}

pub(super) async fn delete_key(State(member): Shared, Path(key): Path<String>, options: Options) -> Answer {
    check_kv(&member, &options)?;
    check_writable(&key)?;
    let asked = deletion(key, is_flag(&options, "recurse"), cas(&options)?)?;
    change(&member, &options, Command::ChangeKv(asked)).await
}

/// Deletes one key, or all that begin with it. The index of one says nothing of the others.
fn deletion(key: String, recurses: bool, cas: Option<Index>) -> Result<KvChange, HttpError> {
    match (recurses, cas) {
        (true, Some(_)) => Err(HttpError::bad_request("Conflicting flags: only one of recurse and cas can be used")),
        (true, None) => Ok(KvChange::DeletePrefix { prefix: key }),
        (false, cas) => Ok(KvChange::Delete { key, cas }),
    }
}

pub(super) async fn delete_all_keys(State(member): Shared, options: Options) -> Answer {
    check_kv(&member, &options)?;
    match is_flag(&options, "recurse") {
        true => {
            let everything = deletion(String::new(), true, cas(&options)?)?;
            change(&member, &options, Command::ChangeKv(everything)).await
        }
        false => Err(HttpError::bad_request("Missing key name; add ?recurse to delete every key")),
    }
}

/// Proposes the change. As in Consul, responds with `true`, or with `false` if `?cas` did not match or
/// another session holds the key.
async fn change(member: &ServerState, options: &Options, command: Command) -> Answer {
    match member.propose(command).await {
        Ok(applied) => Ok(with_index(json(member, options, applied.index, &true), applied.index)),
        Err(ProposeError::Refused(Refusal::CasMismatch { current, .. })) => {
            Ok(with_index(json(member, options, current, &false), current))
        }
        Err(ProposeError::Refused(Refusal::KeyLocked { key })) => {
            let index = member.snapshot().kv_prefix_index(&key);
            Ok(with_index(json(member, options, index, &false), index))
        }
        Err(error) => Err(error.into()),
    }
}

/// Refuses to change the lock of a variable as a key, because the right to write keys is none to the variable.
pub(super) fn check_writable(key: &str) -> Result<(), HttpError> {
    match key.starts_with(VARIABLE_LOCK_PREFIX) {
        true => Err(HttpError::forbidden(format!(
            "keys below `{VARIABLE_LOCK_PREFIX}` are the locks of variables; acquire and release them at /v1/var/PATH"
        ))),
        false => Ok(()),
    }
}

/// Refuses unsupported partitions and unknown datacenters. All datacenters of a cluster share its keys
/// and sessions.
pub(super) fn check_kv(member: &ServerState, options: &Options) -> Result<(), HttpError> {
    if options.get("partition").is_some() {
        return Err(HttpError::not_implemented("the parameter `partition` is not built yet; leave it out"));
    }
    let is_known =
        |wanted: &str| wanted == member.datacenter || member.snapshot().nodes().any(|node| node.datacenter == wanted);
    match options.get("dc").filter(|wanted| !is_known(wanted)) {
        Some(_) => Err(HttpError::internal("No path to datacenter")),
        None => Ok(()),
    }
}

/// Returns a parameter that makes a write conditional. An empty value is an error, because it is
/// probably an unset variable in a script, and the write must not become unconditional.
fn given<'a>(options: &'a Options, name: &str) -> Result<Option<&'a str>, HttpError> {
    match options.get(name) {
        None if options.has(name) => {
            Err(HttpError::bad_request(format!("{name}: it is empty; name one, or leave it out")))
        }
        found => Ok(found),
    }
}

/// Whether the flag is present. As in Consul, its value does not matter.
fn is_flag(options: &Options, name: &str) -> bool {
    options.has(name)
}

fn number(options: &Options, name: &str) -> Result<Option<u64>, HttpError> {
    let wrong = |text: &str| HttpError::bad_request(format!("{name}: `{text}` is no number"));
    options.get(name).map(|text| text.parse().map_err(|_| wrong(text))).transpose()
}

pub(super) fn cas(options: &Options) -> Result<Option<Index>, HttpError> {
    given(options, "cas")?;
    Ok(number(options, "cas")?.map(Index))
}

pub(super) fn with_index(mut response: Response, index: Index) -> Response {
    let index = HeaderValue::from(api_index(index));
    response.headers_mut().insert("X-Consul-Index", index.clone());
    response.headers_mut().insert("X-Nomad-Index", index);
    response
}

pub(super) async fn variables(State(member): Shared, options: Options) -> Answer {
    super::answer::show(&member, &options, &[Table::Variables], |catalog| {
        let namespace = options.namespace();
        if namespace != EVERYWHERE {
            catalog.check_namespace(namespace).map_err(HttpError::not_found)?;
        }
        let is_asked_for = |name: &str| namespace == EVERYWHERE || namespace == name;
        let listed = catalog.variables().filter(|variable| {
            let Variable { namespace, path, .. } = variable.as_ref();
            is_asked_for(namespace)
                && options.admits(path)
                && options.may(Ask::Variable { namespace, path, verb: Verb::List })
        });
        Ok(listed.map(|variable| metadata(variable)).collect::<Vec<_>>())
    })
    .await
}

pub(super) async fn variable(State(member): Shared, Path(path): Path<Name>, options: Options) -> Answer {
    let find = |catalog: &Catalog| options.find_variable(catalog, &path).cloned();
    let index_of = |catalog: &Catalog| match find(catalog) {
        Some(found) => found.modified_at_index,
        None => catalog.table_index(Table::Variables),
    };
    let catalog = options.settle_by(&member, vec![Topic::Table(Table::Variables)], index_of).await?;
    let index = index_of(&catalog);
    match find(&catalog) {
        Some(found) => Ok(json(&member, &options, index, &opened(&member, &catalog, &found)?)),
        // A client that waits for the variable to be created continues from this index.
        None => Ok(with_index(HttpError::not_found("variable not found").into_response(), index)),
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct VariableBody {
    #[serde(default)]
    namespace: Option<String>,
    #[serde(default)]
    path: Option<String>,
    #[serde(default)]
    pub items: BTreeMap<String, String>,
    #[serde(default)]
    pub lock: Option<LockBody>,
}

pub(super) async fn set_variable(
    State(member): Shared,
    Path(path): Path<Name>,
    options: Options,
    body: Whole,
) -> Answer {
    let body: VariableBody = read_body(&body)?;
    if let Some(operation) = Operation::of(&options)? {
        return variable_locks::change(&member, &options, &path, operation, body).await;
    }
    check_variable(&options, &path, &body)?;
    if body.items.is_empty() {
        return Err(HttpError::bad_request("variable missing required Items object"));
    }
    let lock = body.lock.as_ref().and_then(LockBody::session);
    match put_items(&member, &options, &path, &body.items, cas(&options)?, lock).await? {
        Some(refused) => Ok(refused),
        None => read_back(&member, &options, &path),
    }
}

/// Responds with the variable as it is after a change.
pub(super) fn read_back(member: &ServerState, options: &Options, path: &Name) -> Answer {
    let catalog = member.snapshot();
    let missing = || HttpError::not_found("variable not found: it has just been deleted");
    let found = options.find_variable(&catalog, path).ok_or_else(missing)?;
    Ok(json(member, options, found.modified_at_index, &told(member, options, &catalog, found)?))
}

/// Encrypts the items and stores them in the variable. Returns the same as [`change_variable`].
pub(super) async fn put_items(
    member: &ServerState,
    options: &Options,
    path: &Name,
    items: &BTreeMap<String, String>,
    cas: Option<Index>,
    lock: Option<LockSessionId>,
) -> Result<Option<Response>, HttpError> {
    let items = serde_json::to_vec(items).map_err(|error| HttpError::internal(error.to_string()))?;
    if items.len() > VARIABLE_BYTES_MAX {
        let text = format!("Items: they have {} bytes, the limit is {VARIABLE_BYTES_MAX}; split them", items.len());
        return Err(HttpError::new(StatusCode::PAYLOAD_TOO_LARGE, text));
    }
    let sealed = member.seal.seal_as(&purpose(options.namespace(), path), &items);
    let sealed = sealed.map_err(|error| HttpError::internal(error.to_string()))?;
    let namespace = options.namespace().to_owned();
    let set = VariableChange::Set { namespace, path: path.to_string(), sealed, cas, lock };
    change_variable(member, options, path, set).await
}

pub(super) async fn delete_variable(State(member): Shared, Path(path): Path<Name>, options: Options) -> Answer {
    let (namespace, cas) = (options.namespace().to_owned(), cas(&options)?);
    let delete = VariableChange::Delete { namespace, path: path.to_string(), cas };
    let refused = change_variable(&member, &options, &path, delete).await?;
    let index = member.snapshot().table_index(Table::Variables);
    Ok(refused.unwrap_or_else(|| with_index(StatusCode::NO_CONTENT.into_response(), index)))
}

/// Proposes the change. If `?cas` did not match or somebody else holds the lock, returns a 409 response
/// with the current variable.
async fn change_variable(
    member: &ServerState,
    options: &Options,
    path: &Name,
    change: VariableChange,
) -> Result<Option<Response>, HttpError> {
    if member.snapshot().feature_level() < model::features::VARIABLE_LOCKS {
        member.read_barrier().await?;
        if member.snapshot().check_variable_lock(&change).is_err() {
            return Ok(Some(variable_locks::conflict(member, options, path)));
        }
    }
    match member.propose(Command::ChangeVariable(change)).await {
        Ok(_) => Ok(None),
        Err(ProposeError::Refused(Refusal::CasMismatch { current, .. })) => {
            let catalog = member.snapshot();
            let value = match options.find_variable(&catalog, path) {
                Some(found) => told(member, options, &catalog, found)?,
                None => {
                    json_value!({ "Namespace": options.namespace(), "Path": **path, "ModifyIndex": 0, "CreateIndex": 0 })
                }
            };
            let mut response = json(member, options, current, &value);
            *response.status_mut() = StatusCode::CONFLICT;
            Ok(Some(response))
        }
        Err(ProposeError::Refused(Refusal::KeyLocked { .. })) => {
            Ok(Some(variable_locks::conflict(member, options, path)))
        }
        Err(error) => Err(error.into()),
    }
}

pub(super) fn check_variable(options: &Options, path: &str, body: &VariableBody) -> Result<(), HttpError> {
    if body.namespace.as_deref().is_some_and(|named| !named.is_empty() && named != options.namespace()) {
        return Err(HttpError::bad_request("Namespace: it is not the namespace of the request; ask with ?namespace="));
    }
    if body.path.as_deref().is_some_and(|named| !named.is_empty() && named != path) {
        return Err(HttpError::bad_request("Path: it is not the path of the request"));
    }
    Ok(())
}

pub(super) fn metadata(variable: &Variable) -> Value {
    json_value!({
        "Namespace": variable.namespace,
        "Path": variable.path,
        "CreateIndex": variable.created_at_index.0,
        "CreateTime": variable.created_at.0,
        "ModifyIndex": variable.modified_at_index.0,
        "ModifyTime": variable.modified_at.0,
    })
}

/// The variable as shown to a caller who changed it or tried to. Its items are included only if the
/// caller may read them.
fn told(member: &ServerState, options: &Options, catalog: &Catalog, variable: &Variable) -> Result<Value, HttpError> {
    let ask = Ask::Variable { namespace: &variable.namespace, path: &variable.path, verb: Verb::Read };
    match options.may(ask) {
        true => opened(member, catalog, variable),
        false => Ok(with_lock(catalog, variable)),
    }
}

fn opened(member: &ServerState, catalog: &Catalog, variable: &Variable) -> Result<Value, HttpError> {
    let items = crate::auth::variables::open(&member.seal, variable).map_err(HttpError::internal)?;
    let mut value = with_lock(catalog, variable);
    value["Items"] = json_value!(items);
    Ok(value)
}

fn with_lock(catalog: &Catalog, variable: &Variable) -> Value {
    let mut value = metadata(variable);
    if let Some(lock) = variable_locks::lock_of(catalog, variable) {
        value["Lock"] = lock;
    }
    value
}

fn purpose(namespace: &str, path: &str) -> Vec<u8> {
    crate::auth::variables::purpose(namespace, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_keys_are_not_deleted_on_a_condition_about_one() {
        let asked = |recurses, cas| deletion("a".to_owned(), recurses, cas);
        let cas = Some(Index(7));
        assert_eq!(asked(true, None), Ok(KvChange::DeletePrefix { prefix: "a".to_owned() }));
        assert_eq!(asked(false, cas), Ok(KvChange::Delete { key: "a".to_owned(), cas }));
        assert!(asked(true, cas).is_err());
    }

    #[test]
    fn keys_are_listed_as_a_directory_lists_its_own() {
        let entries: Vec<Arc<KvEntry>> = ["a/b/1", "a/b/2", "a/c", "a/d/e/f"]
            .iter()
            .map(|key| {
                let (created_at_index, modified_at_index) = (Index(1), Index(2));
                Arc::new(KvEntry {
                    key: (*key).to_owned(),
                    value: vec![],
                    flags: 0,
                    session: None,
                    lock_index: 0,
                    created_at_index,
                    modified_at_index,
                })
            })
            .collect();
        assert_eq!(folded("a/", Some("/"), entries.iter()), ["a/b/", "a/c", "a/d/"]);
        assert_eq!(folded("a/", None, entries.iter()).len(), 4);
        assert_eq!(shown(&entries[0])["Value"], Value::Null);
    }
}
