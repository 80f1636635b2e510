//! Consul's key/value store. As in Consul, flags such as `?recurse` take effect whatever their value.

use crate::datacenters;
use crate::sessions::session_id;
use acl::{Kind, Permission, Verb};
use api_core::request::AppState;
use api_core::request::body::RequestBody;
use api_core::request::params::{QueryOptions, cas, condition, number};
use api_core::response::{ApiResult, HttpError, json_response, with_index, write_json};
use api_core::views::kv::to_kv_pair;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderValue, StatusCode, header};
use catalog::Catalog;
use cluster_state::store::KV_VALUE_BYTES_MAX;
use cluster_state::store::lock::{LockChange, LockedWrite, VARIABLE_LOCK_PREFIX};
use cluster_state::{Command, KvChange, KvEntry, Refusal};
use consul_api::Style;
use model::Index;
use server::ServerState;
use server::raft::ProposeError;
use server::state::watch::Topic;
use std::sync::Arc;

pub(crate) async fn key(State(state): AppState, Path(key): Path<String>, options: QueryOptions) -> ApiResult {
    check_kv(&state, &options)?;
    if options.has("recurse") || options.has("keys") {
        return list(&state, &key, &options).await;
    }

    // A missing key has the index of its prefix, which every deletion raises, so a blocking query sees the key go.
    let index_of = |catalog: &Catalog| match catalog.store().kv(&key) {
        Some(entry) => entry.modified_at_index,
        None => catalog.store().kv_prefix_index(&key),
    };
    let catalog = options.wait_for_index(&state, vec![Topic::Keys(key.clone())], &index_of).await?;
    let index = index_of(&catalog);

    match catalog.store().kv(&key) {
        None => empty_not_found(&state, &options, index),
        Some(entry) if options.has("raw") => {
            let mut response = write_json(&state, &options, index, &())?;
            let kind = if state.compatibility_mode() { "text/plain" } else { "application/octet-stream" };
            // A browser must not run a value as a page of this origin.
            let headers = [
                (header::CONTENT_TYPE, kind),
                (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
                (header::CONTENT_SECURITY_POLICY, "sandbox"),
            ];
            response.headers_mut().extend(headers.map(|(name, value)| (name, HeaderValue::from_static(value))));
            *response.body_mut() = entry.value.clone().into();
            Ok(with_index(response, index))
        }
        Some(entry) => Ok(with_index(json_response(&state, &options, index, &[to_kv_pair(entry)]), index)),
    }
}

/// Handles `/v1/kv/?keys` and `/v1/kv/?recurse`, which list all keys.
pub(crate) async fn keys(State(state): AppState, options: QueryOptions) -> ApiResult {
    check_kv(&state, &options)?;
    if options.has("recurse") || options.has("keys") {
        list(&state, "", &options).await
    } else {
        Err(HttpError::bad_request("Missing key name; add ?keys or ?recurse to list all"))
    }
}

async fn list(state: &ServerState, prefix: &str, options: &QueryOptions) -> ApiResult {
    let topics = vec![Topic::Keys(prefix.to_owned())];
    let catalog = options.wait_for_index(state, topics, &|catalog| catalog.store().kv_prefix_index(prefix)).await?;
    let index = catalog.store().kv_prefix_index(prefix);

    // A prefix without visible keys is not found. The exception is the list of all keys in compatibility mode.
    let is_visible = |entry: &&Arc<KvEntry>| {
        options.may(Permission::Resource { kind: Kind::Key, name: &entry.key, verb: Verb::Read })
    };
    let entries = || catalog.store().kv_prefix(prefix).filter(is_visible);
    let lists_root = prefix.is_empty() && options.has("keys") && state.compatibility_mode();
    if entries().next().is_none() && !lists_root {
        return empty_not_found(state, options, index);
    }

    let response = if options.has("keys") {
        // Consul accepts the misspelling of its early releases.
        let separator = options.get("separator").or(options.get("seperator"));
        json_response(state, options, index, &fold_keys(prefix, separator, entries()))
    } else {
        json_response(state, options, index, &entries().map(|entry| to_kv_pair(entry)).collect::<Vec<_>>())
    };
    Ok(with_index(response, index))
}

/// A 404 response without a body, but with the usual headers.
fn empty_not_found(state: &ServerState, options: &QueryOptions, index: Index) -> ApiResult {
    let mut response = write_json(state, options, index, &())?;
    response.headers_mut().remove(header::CONTENT_TYPE);
    *response.status_mut() = StatusCode::NOT_FOUND;
    *response.body_mut() = Body::empty();
    Ok(with_index(response, index))
}

/// Cuts keys after the first separator that follows the prefix, and removes duplicates, like a
/// directory listing.
fn fold_keys<'a>(
    prefix: &str,
    separator: Option<&str>,
    entries: impl Iterator<Item = &'a Arc<KvEntry>>,
) -> Vec<&'a str> {
    let cut = |key: &'a str| {
        let end =
            separator.and_then(|separator| Some(prefix.len() + key[prefix.len()..].find(separator)? + separator.len()));
        &key[..end.unwrap_or(key.len())]
    };

    // The entries are sorted by key, so duplicates are adjacent.
    let mut keys: Vec<&str> = entries.map(|entry| cut(&entry.key)).collect();
    keys.dedup();
    keys
}

pub(crate) async fn set_key(
    State(state): AppState,
    Path(key): Path<String>,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    check_kv(&state, &options)?;
    check_writable(&key)?;
    let flags = number(&options, "flags")?.unwrap_or(0);
    let cas = cas(&options)?;
    let value = body.to_vec();
    let style = Style::of(state.compatibility_mode());
    if style == Style::Consul && value.len() > KV_VALUE_BYTES_MAX {
        // Vault looks for "Value exceeds".
        let text = format!(
            "Request body({} bytes) too large, max size: {KV_VALUE_BYTES_MAX} bytes. Value exceeds the limit",
            value.len()
        );
        return Err(HttpError::new(StatusCode::PAYLOAD_TOO_LARGE, text));
    }

    // A write either is a plain one, with an optional check-and-set, or acquires or releases the key's lock.
    let lock = |name: &str| condition(&options, name)?.map(|id| session_id(id, style)).transpose();
    let command = match (lock("acquire")?, lock("release")?) {
        (None, None) => {
            if let Some(index) = unchanged_at(&state, &key, (&value, flags), cas).await? {
                return Ok(with_index(json_response(&state, &options, index, &true), index));
            }
            Command::ChangeKv(KvChange::Set { key, value, flags, cas })
        }
        (Some(session), None) if cas.is_none() => {
            Command::ChangeLock(LockChange::Acquire(LockedWrite { key, value, flags, session }))
        }
        (None, Some(session)) if cas.is_none() => {
            Command::ChangeLock(LockChange::Release(LockedWrite { key, value, flags, session }))
        }
        _ => return Err(HttpError::bad_request("Conflicting flags: only one of cas, acquire and release can be used")),
    };
    change(&state, &options, command).await
}

/// In compatibility mode, the index of a key that a write would not change. Consul keeps that index, and so does not
/// wake those who watch the key.
async fn unchanged_at(
    state: &ServerState,
    key: &str,
    content: (&[u8], u64),
    cas: Option<Index>,
) -> Result<Option<Index>, HttpError> {
    let index = || {
        let catalog = state.snapshot();
        let entry = catalog.store().kv(key).filter(|entry| (&entry.value[..], entry.flags) == content)?;
        Some(entry.modified_at_index).filter(|index| cas.is_none_or(|cas| cas == *index))
    };

    // Only a write that looks unchanged pays for the read barrier. This server may lag, so compare again after it.
    if !state.compatibility_mode() || index().is_none() {
        return Ok(None);
    }
    state.read_barrier().await?;
    Ok(index())
}

pub(crate) async fn delete_key(State(state): AppState, Path(key): Path<String>, options: QueryOptions) -> ApiResult {
    check_kv(&state, &options)?;
    check_writable(&key)?;
    let delete = deletion(key, options.has("recurse"), cas(&options)?)?;
    change(&state, &options, Command::ChangeKv(delete)).await
}

/// The change that deletes one key, or all keys with this prefix. A check-and-set index applies only to one key.
fn deletion(key: String, recurses: bool, cas: Option<Index>) -> Result<KvChange, HttpError> {
    match (recurses, cas) {
        (true, Some(_)) => Err(HttpError::bad_request("Conflicting flags: only one of recurse and cas can be used")),
        (true, None) => Ok(KvChange::DeletePrefix { prefix: key }),
        (false, cas) => Ok(KvChange::Delete { key, cas }),
    }
}

pub(crate) async fn delete_all_keys(State(state): AppState, options: QueryOptions) -> ApiResult {
    check_kv(&state, &options)?;
    if options.has("recurse") {
        let delete = deletion(String::new(), true, cas(&options)?)?;
        change(&state, &options, Command::ChangeKv(delete)).await
    } else {
        Err(HttpError::bad_request("Missing key name; add ?recurse to delete every key"))
    }
}

/// Proposes the change. As in Consul, responds with `true`, or with `false` if `?cas` did not match or
/// another session holds the key.
async fn change(state: &ServerState, options: &QueryOptions, command: Command) -> ApiResult {
    match state.propose(command).await {
        Ok(applied) => Ok(with_index(json_response(state, options, applied.index, &true), applied.index)),
        Err(ProposeError::Refused(Refusal::CasMismatch { current, .. })) => {
            Ok(with_index(json_response(state, options, current, &false), current))
        }
        Err(ProposeError::Refused(Refusal::KeyLocked { key })) => {
            let index = state.snapshot().store().kv_prefix_index(&key);
            Ok(with_index(json_response(state, options, index, &false), index))
        }
        Err(error) => Err(error.into()),
    }
}

/// Rejects KV writes to the lock of a variable, because permission to write keys does not extend to variables.
pub(crate) fn check_writable(key: &str) -> Result<(), HttpError> {
    if key.starts_with(VARIABLE_LOCK_PREFIX) {
        Err(HttpError::forbidden(format!(
            "keys under `{VARIABLE_LOCK_PREFIX}` are the locks of variables; acquire and release them at \
             /v1/var/PATH"
        )))
    } else {
        Ok(())
    }
}

/// Rejects partitions and unknown datacenters. All datacenters of a cluster share its keys and sessions.
pub(crate) fn check_kv(state: &ServerState, options: &QueryOptions) -> Result<(), HttpError> {
    if options.get("partition").is_some() {
        return Err(HttpError::not_implemented("parameter `partition` is not supported yet; remove it"));
    }
    options.get("dc").map_or(Ok(()), |wanted| datacenters::check(&state.snapshot(), state.datacenter(), Some(wanted)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recursive_delete_rejects_cas() {
        let change = |recurses, cas| deletion("a".to_owned(), recurses, cas);
        let cas = Some(Index(7));
        assert_eq!(change(true, None), Ok(KvChange::DeletePrefix { prefix: "a".to_owned() }));
        assert_eq!(change(false, cas), Ok(KvChange::Delete { key: "a".to_owned(), cas }));
        assert!(change(true, cas).is_err());
    }

    #[test]
    fn keys_are_folded_at_the_separator() {
        let entries: Vec<Arc<KvEntry>> = ["a/b/1", "a/b/2", "a/c", "a/d/e/f"]
            .iter()
            .map(|key| {
                let created_at_index = Index(1);
                let modified_at_index = Index(2);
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
        assert_eq!(fold_keys("a/", Some("/"), entries.iter()), ["a/b/", "a/c", "a/d/"]);
        assert_eq!(fold_keys("a/", None, entries.iter()).len(), 4);
        assert_eq!(serde_json::json!(to_kv_pair(&entries[0]))["Value"], serde_json::Value::Null);
    }
}
