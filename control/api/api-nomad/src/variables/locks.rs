//! Variable locks, which Nomad's clients acquire, renew and release. Each is a session that holds a key named after the
//! variable, so the Raft log orders competing requests, and a holder that stops renewing loses the lock.

use super::{VariableBody, check_variable, put_items, respond_with_current, to_metadata};
use api_core::request::identifiers::{Name, lock_key_of};
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError, json_response};
use axum::http::StatusCode;
use axum::response::Response;
use catalog::Catalog;
use cluster_state::store::lock::{LOCK_DELAY_DEFAULT, LockChange, LockSession, LockedWrite, SessionBehavior};
use cluster_state::{Command, KvChange, Refusal, Variable};
use http_util::parse_duration;
use model::{Index, LockSessionId};
use nomad_api::replies;
use serde::Deserialize;
use serde_json::json;
use server::ServerState;
use server::clock;
use server::raft::ProposeError;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

const TTL_DEFAULT: Duration = Duration::from_secs(15);

/// The operation requested by `?lock-…`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Acquire,
    Renew,
    Release,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct LockBody {
    #[serde(rename = "ID")]
    id: String,
    #[serde(rename = "TTL")]
    ttl: String,
    lock_delay: String,
}

impl LockBody {
    /// The lock session on whose behalf the variable is changed.
    pub fn session(&self) -> Option<LockSessionId> {
        self.id.parse().ok()
    }
}

impl Operation {
    pub fn of(options: &QueryOptions) -> Result<Option<Self>, HttpError> {
        let known = [("lock-acquire", Self::Acquire), ("lock-renew", Self::Renew), ("lock-release", Self::Release)];
        let requested: Vec<Self> =
            known.into_iter().filter(|(name, _)| options.has(name)).map(|(_, requested)| requested).collect();
        match (requested.as_slice(), options.has("cas")) {
            ([], _) => Ok(None),
            ([only], false) => Ok(Some(*only)),
            _ => Err(HttpError::bad_request(
                "Conflicting flags: only one of cas, lock-acquire, lock-renew and lock-release can be used",
            )),
        }
    }
}

/// The requested variable, with the key that represents its lock.
struct VariableLock<'a> {
    state: &'a ServerState,
    options: &'a QueryOptions,
    path: &'a Name,
    key: String,
}

pub(crate) async fn change(
    state: &ServerState,
    options: &QueryOptions,
    path: &Name,
    operation: Operation,
    body: VariableBody,
) -> ApiResult {
    let lock = VariableLock { state, options, path, key: options.namespace_name().lock_key(path) };
    state.read_barrier().await?;
    match operation {
        Operation::Acquire => lock.acquire(body).await,
        Operation::Renew => lock.renew(&body).await,
        Operation::Release => lock.release(&body).await,
    }
}

impl VariableLock<'_> {
    async fn acquire(&self, body: VariableBody) -> ApiResult {
        check_variable(self.options, self.path, &body)?;
        let requested = body.lock.as_ref();

        // Take the lock before anything is written.
        let catalog = self.state.snapshot();
        let (id, is_new) = match holder(&catalog, &self.key) {
            // The current holder may change the items.
            Some(session) if is_held_by(requested, session.id) => (session.id, false),
            Some(_) => return Ok(self.conflict_response()),
            None => match self.lock_with(new_session(self.path, requested)?).await? {
                Some(id) => (id, true),
                None => return Ok(self.conflict_response()),
            },
        };

        // Without items, an existing variable keeps those that it has.
        let exists = self.options.find_variable(&catalog, self.path).is_some();
        if body.items.is_empty() && exists {
            return self.respond();
        }

        // If the write fails, give up a lock that was taken only for it: the caller never learns that lock's id.
        let written = put_items(self.state, self.options, self.path, &body.items, None, Some(id)).await;
        if written.is_err() && is_new {
            self.unlock(id).await?;
        }
        written?.map_or_else(|| self.respond(), Ok)
    }

    /// Acquires the lock with a new session. `None` if another session holds it, or its lock delay has not passed.
    async fn lock_with(&self, session: LockSession) -> Result<Option<LockSessionId>, HttpError> {
        let id = session.id;
        self.state.propose(Command::ChangeLock(LockChange::Create(session))).await?;
        let write = LockedWrite { key: self.key.clone(), value: Vec::new(), flags: 0, session: id };
        match self.state.propose(Command::ChangeLock(LockChange::Acquire(write))).await {
            Ok(_) => Ok(Some(id)),
            Err(error) => {
                self.destroy_session(id).await?;
                match error {
                    ProposeError::Refused(Refusal::KeyLocked { .. }) => Ok(None),
                    error => Err(error.into()),
                }
            }
        }
    }

    async fn renew(&self, body: &VariableBody) -> ApiResult {
        let Some(id) = self.held_by(body) else { return Ok(self.conflict_response()) };
        match self.state.propose(Command::ChangeLock(LockChange::Renew { id })).await {
            Ok(_) => self.respond(),
            Err(ProposeError::Refused(_)) => Ok(self.conflict_response()),
            Err(error) => Err(error.into()),
        }
    }

    async fn release(&self, body: &VariableBody) -> ApiResult {
        let Some(id) = self.held_by(body) else { return Ok(self.conflict_response()) };
        self.unlock(id).await?;
        self.respond()
    }

    /// Releases the lock and destroys its session. The key is deleted first, because destroying a session that holds it
    /// would start the lock delay.
    async fn unlock(&self, id: LockSessionId) -> Result<(), HttpError> {
        let catalog = self.state.snapshot();
        if let Some(entry) = catalog.store().kv(&self.key).filter(|entry| entry.session == Some(id)) {
            let key = self.key.clone();
            let cas = Some(entry.modified_at_index);
            match self.state.propose(Command::ChangeKv(KvChange::Delete { key, cas })).await {
                // The lock was lost in the meantime.
                Ok(_) | Err(ProposeError::Refused(Refusal::CasMismatch { .. })) => {}
                Err(error) => return Err(error.into()),
            }
        }
        self.destroy_session(id).await
    }

    async fn destroy_session(&self, id: LockSessionId) -> Result<(), HttpError> {
        self.state.propose(Command::ChangeLock(LockChange::Destroy { id, renewed_at: None })).await?;
        Ok(())
    }

    /// The session in the request, if it holds the lock.
    fn held_by(&self, body: &VariableBody) -> Option<LockSessionId> {
        let catalog = self.state.snapshot();
        holder(&catalog, &self.key).map(|session| session.id).filter(|id| is_held_by(body.lock.as_ref(), *id))
    }

    fn respond(&self) -> ApiResult {
        respond_with_current(self.state, self.options, self.path)
    }

    fn conflict_response(&self) -> Response {
        conflict(self.state, self.options, self.path)
    }
}

/// The response for a conflict: the variable without its items, which the caller may not be allowed to read.
pub(super) fn conflict(state: &ServerState, options: &QueryOptions, path: &Name) -> Response {
    let catalog = state.snapshot();
    let found = options.find_variable(&catalog, path);
    let index = found.map_or(Index(0), |variable| variable.modified_at_index);
    let absent = || json!({ "Namespace": options.namespace(), "Path": **path, "CreateIndex": 0, "ModifyIndex": 0 });
    let mut response =
        json_response(state, options, index, &found.map_or_else(absent, |variable| json!(to_metadata(variable))));
    *response.status_mut() = StatusCode::CONFLICT;
    response
}

/// The lock of a variable as shown to clients.
pub(super) fn lock_of(catalog: &Catalog, variable: &Variable) -> Option<replies::VariableLock> {
    let LockSession { id, ttl, lock_delay, .. } = holder(catalog, &lock_key_of(variable))?.as_ref();
    let text = |duration: Duration| match duration.subsec_millis() {
        0 => format!("{}s", duration.as_secs()),
        _ => format!("{}ms", duration.as_millis()),
    };
    Some(replies::VariableLock { id: id.to_string(), ttl: ttl.map(text), lock_delay: text(*lock_delay) })
}

fn holder<'a>(catalog: &'a Catalog, key: &str) -> Option<&'a Arc<LockSession>> {
    catalog.store().lock_session(catalog.store().kv(key).and_then(|entry| entry.session)?)
}

fn is_held_by(requested: Option<&LockBody>, id: LockSessionId) -> bool {
    requested.and_then(LockBody::session) == Some(id)
}

fn new_session(path: &str, requested: Option<&LockBody>) -> Result<LockSession, HttpError> {
    let duration = |name: &str, text: &str, default| match text {
        "" => Ok(default),
        text => parse_duration(text).ok_or_else(|| {
            HttpError::bad_request(format!("invalid Lock.{name} `{text}`: expected a duration such as 15s"))
        }),
    };
    let (ttl, delay) = requested.map_or(("", ""), |requested| (requested.ttl.as_str(), requested.lock_delay.as_str()));
    Ok(LockSession {
        id: LockSessionId::from_random(clock::random_bits()),
        name: format!("variable {path}"),
        node_id: None,
        survives_node: false,
        checks: BTreeSet::new(),
        ttl: Some(duration("TTL", ttl, TTL_DEFAULT)?),
        lock_delay: duration("LockDelay", delay, LOCK_DELAY_DEFAULT)?,
        behavior: SessionBehavior::Delete,
        created_at_index: Index(0),
        renewed_at_index: Index(0),
        details: Default::default(),
    })
}
