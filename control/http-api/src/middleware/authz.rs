//! Authorization: resolves a request's token and checks it against the [`Requirement`](crate::routes::Requirement)
//! of its route, before the handler runs. Agents ask for the same check for their own routes.
//!
//! Blocking queries and streams are aborted when the caller's token changes or expires.

use super::access_request::AccessRequest;
use super::is_abortable;
use super::node_access::denial_for_nodes;
use super::request_span;
use crate::nomad::acl::one_time;
use crate::request::AppState;
use crate::request::denial::permission_denied;
use crate::request::identifiers;
use crate::request::offload;
use crate::request::origin::CONSUL_PREFIX;
use crate::request::origin::ForwardedBy;
use crate::response::HttpError;
use axum::extract::{MatchedPath, Request, State};
use axum::http::Method;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use catalog::Catalog;
use http_util::Revocation;
use model::{NodeId, Table};
use server::ServerState;
use server::auth::acl::{Caller, TokenError};
use server::auth::task_identity::{IdentityError, TaskIdentity};
use server::state::watch::Topic;
use std::sync::Arc;
use tracing::Instrument;
use wire::pb;

/// Marks a request that has only the permissions of its workload identity, even while ACLs are disabled.
#[derive(Clone, Copy)]
pub(crate) struct AsTask;

/// The token and the required permission of one request, which are checked again while it is in
/// progress.
struct Authorization {
    state: Arc<ServerState>,
    secret: Option<String>,
    /// See [`AsTask`].
    as_task: bool,
    access: AccessRequest,
    /// Whether the request is for Consul's API, whose error texts differ from Nomad's.
    is_consul_api: bool,
}

/// Middleware that authorizes requests to Consul's API. [`super::admission`] does so for Nomad's.
pub(crate) fn check(State(state): AppState, request: Request, next: Next) -> impl Future<Output = Response> {
    let span = request_span(&request);
    // Boxed, so that thousands of blocking queries do not hold memory for its locals.
    let authorized = Box::pin(authorize(state, request));
    async move {
        match authorized.await {
            Ok((request, watch)) if offload::has_filter(&request) => Box::pin(run_filtered(request, watch, next)).await,
            Ok((request, None)) => next.run(request).await,
            Ok((request, Some(watch))) => watch.run(request, next).await,
            Err(error) => error.into_response(),
        }
    }
    .instrument(span)
}

/// Runs the handler of an authorized request that has a filter, off the runtime's worker threads.
pub(super) async fn run_filtered(request: Request, watch: Option<TokenWatch>, next: Next) -> Response {
    match watch {
        None => offload::FILTERS.drive(next.run(request)).await,
        Some(watch) => offload::FILTERS.drive(watch.run(request, next)).await,
    }
}

/// Aborts a read when its caller's token changes.
pub(crate) struct TokenWatch {
    authorization: Arc<Authorization>,
    caller: Arc<Caller>,
}

impl TokenWatch {
    pub async fn run(self, request: Request, next: Next) -> Response {
        let revocation = Revocation::new(Arc::clone(&self.authorization).changed(self.caller));
        revocation.run(request, next).await.unwrap_or_else(|| self.authorization.abort_error().into_response())
    }
}

/// Authorizes the request and attaches its [`Caller`].
pub(crate) async fn authorize(
    state: Arc<ServerState>,
    request: Request,
) -> Result<(Request, Option<TokenWatch>), HttpError> {
    identifiers::check_path(request.uri().path())?;
    let (mut parts, body) = request.into_parts();
    let secret = http_util::take_token(&mut parts);
    let as_task = parts.extensions.remove::<AsTask>().is_some();
    let is_checked = as_task || state.callers().is_acl_enabled();
    let access = if is_checked { AccessRequest::from_parts(&mut parts).await } else { None };
    let Some(access) = access else {
        let caller = state.callers().find(&state.snapshot(), None).unwrap_or_else(|_| Arc::new(Caller::anonymous()));
        parts.extensions.insert(caller);
        return Ok((Request::from_parts(parts, body), None));
    };
    let route = parts.extensions.get::<MatchedPath>().map_or("", |route| route.as_str());
    let is_consul_api =
        [CONSUL_PREFIX, "/v1/kv/", "/v1/session/", "/v1/txn"].iter().any(|area| route.starts_with(area));
    let is_watched = is_abortable(&parts.method, route);
    let wants_secret = route == one_time::CREATE_PATH;
    let authorization = Arc::new(Authorization { state, secret, as_task, access, is_consul_api });
    let caller = authorization.caller().await?;
    if let Some(ForwardedBy(node_id)) = parts.extensions.get() {
        check_origin(&authorization.state.snapshot(), &caller, *node_id)?;
    }
    authorization.find_job().await?;
    authorization.check(&caller)?;
    parts.extensions.insert(Arc::clone(&caller));
    if let Some(secret) = authorization.secret.clone().filter(|_| wants_secret) {
        parts.extensions.insert(one_time::CallerSecret(secret));
    }
    Ok((Request::from_parts(parts, body), is_watched.then_some(TokenWatch { authorization, caller })))
}

/// Authorizes a request to one of an agent's own routes, on the agent's behalf.
pub(crate) async fn authorize_for_agent(state: &Arc<ServerState>, request: pb::CheckRequest) -> pb::CheckReply {
    let pb::CheckRequest { token: secret, method, route, names: params, address: _, at_a_task } = request;
    if at_a_task && route.is_empty() {
        return to_reply(holder(state, secret.as_deref().unwrap_or_default()).await.map(drop));
    }
    let Ok(method) = Method::from_bytes(method.as_bytes()) else {
        return to_reply(Err(HttpError::bad_request("invalid HTTP method")));
    };
    let as_task = at_a_task && denial_for_nodes(state, &method, &route).is_some();
    if !as_task && !state.callers().is_acl_enabled() {
        return pb::CheckReply::default();
    }
    let access = AccessRequest::for_agent(&method, &route, params);
    let authorization = Authorization { state: Arc::clone(state), secret, as_task, access, is_consul_api: false };
    to_reply(match (authorization.caller().await, authorization.find_job().await) {
        (Ok(caller), Ok(())) => authorization.check(&caller),
        (Err(error), _) | (_, Err(error)) => Err(error),
    })
}

fn to_reply(result: Result<(), HttpError>) -> pb::CheckReply {
    result.map_or_else(
        |error| pb::CheckReply { status: error.status().as_u16().into(), refusal: Some(error.text().to_owned()) },
        |()| pb::CheckReply::default(),
    )
}

/// The holder of the token, even while ACLs are disabled.
async fn holder(state: &ServerState, secret: &str) -> Result<Arc<Caller>, HttpError> {
    let found = resolve_token(state, |catalog| state.callers().holder(catalog, secret)).await?;
    found.map_err(|error| token_error(error, false))
}

/// Rejects a workload identity that arrives through a node other than its allocation's, where it may have been stolen.
fn check_origin(catalog: &Catalog, caller: &Caller, node_id: NodeId) -> Result<(), HttpError> {
    let is_on_node = |task: &TaskIdentity| catalog.alloc(task.alloc_id).is_some_and(|alloc| alloc.node_id == node_id);
    if caller.task().is_none_or(is_on_node) {
        Ok(())
    } else {
        Err(HttpError::forbidden(
            "Permission denied: the task runs on another node; its requests must go through that node",
        ))
    }
}

/// Resolves a token. If it is unknown, retries after a read barrier, as this server may lag behind the one that created
/// the token or the task.
async fn resolve_token(
    state: &ServerState,
    find: impl Fn(&Catalog) -> Result<Arc<Caller>, TokenError>,
) -> Result<Result<Arc<Caller>, TokenError>, HttpError> {
    match find(&state.snapshot()) {
        Err(TokenError::Unknown | TokenError::Identity(IdentityError::UnknownKey | IdentityError::AllocTerminal)) => {
            state.read_barrier().await?;
            Ok(find(&state.snapshot()))
        }
        found => Ok(found),
    }
}

fn token_error(error: TokenError, is_consul_api: bool) -> HttpError {
    HttpError::forbidden(match (error, is_consul_api) {
        (TokenError::Unknown, true) => "ACL not found".to_owned(),
        (TokenError::Unknown, false) => "ACL token not found".to_owned(),
        (TokenError::Expired, _) => "ACL token expired".to_owned(),
        (TokenError::Identity(reason), _) => format!("Permission denied: invalid workload identity: {reason}"),
    })
}

impl Authorization {
    async fn caller(&self) -> Result<Arc<Caller>, HttpError> {
        let found = resolve_token(&self.state, |catalog| self.find(catalog)).await?;
        found.map_err(|error| token_error(error, self.is_consul_api))
    }

    fn find(&self, catalog: &Catalog) -> Result<Arc<Caller>, TokenError> {
        match &self.secret {
            Some(identity) if self.as_task => self.state.callers().holder(catalog, identity),
            secret => self.state.callers().find(catalog, secret.as_deref()),
        }
    }

    /// Waits until this server is up to date if it does not know the job. Otherwise the permission would be
    /// checked in the namespace that the request names instead of the job's.
    async fn find_job(&self) -> Result<(), HttpError> {
        if self.access.has_owning_job() && self.access.job(&self.state.snapshot()).is_none() {
            self.state.read_barrier().await?;
        }
        Ok(())
    }

    fn check(&self, caller: &Caller) -> Result<(), HttpError> {
        match self.access.missing(&self.state.snapshot(), caller) {
            None => Ok(()),
            Some(missing) => Err(permission_denied(caller, &missing)),
        }
    }

    /// Resolves when the token's permissions have changed, or it has expired or was deleted.
    async fn changed(self: Arc<Self>, caller: Arc<Caller>) {
        // A task's identity ends with its allocation, and with the key that signed it.
        let task_topics = caller.task().map(|task| [Topic::Row(task.alloc_id.0), Topic::Table(Table::Cluster)]);
        let topics = task_topics.into_iter().flatten().chain([Topic::Table(Table::Access)]);
        let watch = self.state.watches().subscribe(topics.collect());
        while self.find(&self.state.snapshot()).is_ok_and(|now| now == caller) {
            // Expiry changes nothing in the catalog, so it needs a timeout.
            let _ = tokio::time::timeout(caller.expires_in(), watch.changed()).await;
        }
    }

    fn abort_error(&self) -> HttpError {
        match self.find(&self.state.snapshot()) {
            Err(error) => token_error(error, self.is_consul_api),
            Ok(caller) => self
                .check(&caller)
                .err()
                .unwrap_or_else(|| HttpError::internal("the token's permissions changed during the request; retry it")),
        }
    }
}
