//! Locks of variables, which Nomad's clients acquire, renew and release. Each is implemented by a
//! session that holds a key named after the variable. So the log determines who was first, and a
//! holder that stops renewing loses the lock.

use super::answer::{Answer, HttpError, json};
use super::identifiers::{Name, lock_key_of};
use super::options::Options;
use super::store::{VariableBody, check_variable, metadata, put_items, read_back};
use crate::clock;
use crate::raft::replica::{ProposeError, ServerState};
use axum::http::StatusCode;
use axum::response::Response;
use catalog::Catalog;
use http_util::parse_duration;
use model::store::lock::{LOCK_DELAY_DEFAULT, LockChange, LockSession, LockedWrite, SessionBehavior};
use model::{Command, Index, KvChange, LockSessionId, Refusal};
use serde::Deserialize;
use serde_json::{Value, json as json_value};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

const TTL_DEFAULT: Duration = Duration::from_secs(15);

/// The operation requested by `?lock-…`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    Acquire,
    Renew,
    Release,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct LockBody {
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
    pub fn of(options: &Options) -> Result<Option<Self>, HttpError> {
        let known = [("lock-acquire", Self::Acquire), ("lock-renew", Self::Renew), ("lock-release", Self::Release)];
        let asked: Vec<Self> =
            known.into_iter().filter(|(name, _)| options.has(name)).map(|(_, asked)| asked).collect();
        match (asked.as_slice(), options.has("cas")) {
            ([], _) => Ok(None),
            ([only], false) => Ok(Some(*only)),
            _ => Err(HttpError::bad_request(
                "Conflicting flags: only one of cas, lock-acquire, lock-renew and lock-release can be used",
            )),
        }
    }
}

/// The requested variable, with the key that represents its lock.
struct Locked<'a> {
    member: &'a ServerState,
    options: &'a Options,
    path: &'a Name,
    key: String,
}

pub(super) async fn change(
    member: &ServerState,
    options: &Options,
    path: &Name,
    operation: Operation,
    body: VariableBody,
) -> Answer {
    let locked = Locked { member, options, path, key: options.namespace_name().lock_key(path) };
    member.read_barrier().await?;
    match operation {
        Operation::Acquire => locked.acquire(body).await,
        Operation::Renew => locked.renew(&body).await,
        Operation::Release => locked.release(&body).await,
    }
}

impl Locked<'_> {
    async fn acquire(&self, body: VariableBody) -> Answer {
        check_variable(self.options, self.path, &body)?;
        let asked = body.lock.as_ref();
        let catalog = self.member.snapshot();
        let (id, is_new) = match holder(&catalog, &self.key) {
            // The current holder may change the items.
            Some(session) if is_of(asked, session.id) => (session.id, false),
            Some(_) => return Ok(self.refusal()),
            None => match self.take(session_of(self.path, asked)?).await? {
                Some(id) => (id, true),
                None => return Ok(self.refusal()),
            },
        };
        let is_there = self.options.find_variable(&catalog, self.path).is_some();
        if body.items.is_empty() && is_there {
            return self.shown();
        }
        let written = put_items(self.member, self.options, self.path, &body.items, None, Some(id)).await;
        if written.is_err() && is_new {
            self.give_back(id).await?;
        }
        written?.map_or_else(|| self.shown(), Ok)
    }

    /// Acquires the lock with a new session. `None` if somebody else holds it, or held it until a moment ago.
    async fn take(&self, session: LockSession) -> Result<Option<LockSessionId>, HttpError> {
        let id = session.id;
        self.member.propose(Command::ChangeLock(LockChange::Create(session))).await?;
        let write = LockedWrite { key: self.key.clone(), value: Vec::new(), flags: 0, session: id };
        match self.member.propose(Command::ChangeLock(LockChange::Acquire(write))).await {
            Ok(_) => Ok(Some(id)),
            Err(error) => {
                self.end(id).await?;
                match error {
                    ProposeError::Refused(Refusal::KeyLocked { .. }) => Ok(None),
                    error => Err(error.into()),
                }
            }
        }
    }

    async fn renew(&self, body: &VariableBody) -> Answer {
        let Some(id) = self.held_by(body) else { return Ok(self.refusal()) };
        match self.member.propose(Command::ChangeLock(LockChange::Renew { id })).await {
            Ok(_) => self.shown(),
            Err(ProposeError::Refused(_)) => Ok(self.refusal()),
            Err(error) => Err(error.into()),
        }
    }

    async fn release(&self, body: &VariableBody) -> Answer {
        let Some(id) = self.held_by(body) else { return Ok(self.refusal()) };
        self.give_back(id).await?;
        self.shown()
    }

    /// Releases the lock and ends its session. The key is deleted first, because a key held by an
    /// ending session cannot be locked again for a while.
    async fn give_back(&self, id: LockSessionId) -> Result<(), HttpError> {
        let catalog = self.member.snapshot();
        if let Some(entry) = catalog.kv(&self.key).filter(|entry| entry.session == Some(id)) {
            let (key, cas) = (self.key.clone(), Some(entry.modified_at_index));
            match self.member.propose(Command::ChangeKv(KvChange::Delete { key, cas })).await {
                // The lock was lost in the meantime.
                Ok(_) | Err(ProposeError::Refused(Refusal::CasMismatch { .. })) => {}
                Err(error) => return Err(error.into()),
            }
        }
        self.end(id).await
    }

    async fn end(&self, id: LockSessionId) -> Result<(), HttpError> {
        self.member.propose(Command::ChangeLock(LockChange::Destroy { id, renewed_at: None })).await?;
        Ok(())
    }

    /// The session in the request, if it holds the lock.
    fn held_by(&self, body: &VariableBody) -> Option<LockSessionId> {
        let catalog = self.member.snapshot();
        holder(&catalog, &self.key).map(|session| session.id).filter(|id| is_of(body.lock.as_ref(), *id))
    }

    fn shown(&self) -> Answer {
        read_back(self.member, self.options, self.path)
    }

    fn refusal(&self) -> Response {
        conflict(self.member, self.options, self.path)
    }
}

/// The response for a conflict: the variable without its items, which the caller may not be allowed to read.
pub(super) fn conflict(member: &ServerState, options: &Options, path: &Name) -> Response {
    let catalog = member.snapshot();
    let found = options.find_variable(&catalog, path);
    let index = found.map_or(Index(0), |variable| variable.modified_at_index);
    let nothing =
        || json_value!({ "Namespace": options.namespace(), "Path": **path, "CreateIndex": 0, "ModifyIndex": 0 });
    let mut response = json(member, options, index, &found.map_or_else(nothing, |variable| metadata(variable)));
    *response.status_mut() = StatusCode::CONFLICT;
    response
}

/// The lock of a variable as shown to clients.
pub(super) fn lock_of(catalog: &Catalog, variable: &model::Variable) -> Option<Value> {
    let LockSession { id, ttl, lock_delay, .. } = holder(catalog, &lock_key_of(variable))?.as_ref();
    let text = |duration: Duration| match duration.subsec_millis() {
        0 => format!("{}s", duration.as_secs()),
        _ => format!("{}ms", duration.as_millis()),
    };
    Some(json_value!({ "ID": id.to_string(), "TTL": ttl.map(text), "LockDelay": text(*lock_delay) }))
}

fn holder<'a>(catalog: &'a Catalog, key: &str) -> Option<&'a Arc<LockSession>> {
    catalog.lock_session(catalog.kv(key).and_then(|entry| entry.session)?)
}

fn is_of(asked: Option<&LockBody>, id: LockSessionId) -> bool {
    asked.and_then(LockBody::session) == Some(id)
}

fn session_of(path: &str, asked: Option<&LockBody>) -> Result<LockSession, HttpError> {
    let duration = |name: &str, text: &str, default| match text {
        "" => Ok(default),
        text => parse_duration(text)
            .ok_or_else(|| HttpError::bad_request(format!("Lock.{name}: `{text}` is no duration; write it as 15s"))),
    };
    let (ttl, delay) = asked.map_or(("", ""), |asked| (asked.ttl.as_str(), asked.lock_delay.as_str()));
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
    })
}
