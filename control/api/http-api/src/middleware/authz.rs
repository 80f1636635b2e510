//! Authorization: resolves a request's token and checks it against the [`Requirement`] of its route, before the
//! handler runs. Agents ask for the same check for their own routes.
//!
//! Each API has its own ACL setting, and a route follows that of the API it belongs to, on whichever port. A route that
//! affects the whole cluster must be allowed on both.
//!
//! Blocking queries and streams are aborted when the caller's token changes or expires.

use super::access_request::AccessRequest;
use super::audit_trail::{Namespace, Trail};
use super::node_access::denial_for_nodes;
use super::{author, is_abortable, request_span};
use crate::routes;
use api_consul::routes::connect::FOR_NATIVE_SERVICES;
use api_core::request::denial::permission_denied;
use api_core::request::origin::{CONSUL_PREFIX, ForwardedBy};
use api_core::request::{AppState, identifiers, offload};
use api_core::response::HttpError;
use api_core::routes::Requirement;
use api_core::tokens::CallerSecret;
use axum::extract::{MatchedPath, Request, State};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use catalog::Catalog;
use cluster_state::Table;
use http_util::Revocation;
use model::NodeId;
use model::acl::Api;
use server::ServerState;
use server::auth::acl::{Caller, Enforcement, TokenError};
use server::auth::task_identity::{IdentityError, TaskIdentity, is_identity};
use server::state::watch::Topic;
use std::borrow::Cow;
use std::sync::Arc;
use tracing::Instrument;
use wire::pb;

/// Marks a request that has only the permissions of its workload identity, even while ACLs are disabled.
#[derive(Clone, Copy)]
pub(crate) struct AsTask;

/// The routes on which Nomad and Consul do not look at the token, so that an invalid one does no harm.
const WITHOUT_TOKEN: [&str; 11] = [
    "/v1/acl/login",
    "/v1/acl/oidc/",
    "/v1/acl/auth-methods",
    "/v1/status/",
    "/v1/regions",
    "/v1/agent/health",
    "/v1/metrics",
    "/.well-known/",
    "/v1/catalog/datacenters",
    "/v1/acl/replication",
    "/v1/acl/token/onetime/exchange",
];

/// The port to which a client sent its request. Nomad's has some of Consul's routes, too.
#[derive(Clone, Copy)]
pub(crate) enum Port {
    Nomad,
    Consul,
}

/// The token and the required permission of one request, which are checked again while it is in
/// progress.
struct Authorization {
    state: Arc<ServerState>,
    secret: Option<String>,
    /// See [`AsTask`].
    as_task: bool,
    access: AccessRequest,
    /// The API that the route belongs to.
    api: Api,
}

/// Middleware that authorizes requests to Consul's API. [`super::admission`] does so for Nomad's.
pub(crate) fn check(State(state): AppState, mut request: Request, next: Next) -> impl Future<Output = Response> {
    let span = request_span(&request);
    // Boxed, so that thousands of blocking queries do not hold memory for its locals.
    let admitted = Box::pin(async move {
        let mut trail = Box::new(Trail::begin(&state, Port::Consul, &mut request));
        let authorized = authorize(state, Port::Consul, request, &mut trail).await;
        conclude(authorized, trail).await
    });
    async move {
        let (request, watch, trail) = match admitted.await {
            Ok(admitted) => admitted,
            Err(error) => return error.into_response(),
        };
        let response = match watch {
            watch if offload::has_filter(&request) => Box::pin(run_filtered(request, watch, next)).await,
            None => author::run(request, next).await,
            Some(watch) => watch.run(request, next).await,
        };
        trail.finish(response).await
    }
    .instrument(span)
}

/// A request that may reach its handler.
pub(super) type Admitted = (Request, Option<TokenWatch>, Box<Trail>);

/// Tells the audit log what [`authorize`] has decided.
pub(super) async fn conclude(
    authorized: Result<(Request, Option<TokenWatch>), HttpError>,
    mut trail: Box<Trail>,
) -> Result<Admitted, HttpError> {
    match authorized {
        Ok((request, watch)) => {
            trail.announce().await?;
            Ok((request, watch, trail))
        }
        Err(error) => {
            trail.reject(&error);
            Err(error)
        }
    }
}

/// Runs the handler of an authorized request that has a filter, off the runtime's worker threads.
pub(super) async fn run_filtered(request: Request, watch: Option<TokenWatch>, next: Next) -> Response {
    match watch {
        None => offload::FILTERS.drive(author::run(request, next)).await,
        Some(watch) => offload::FILTERS.drive(watch.run(request, next)).await,
    }
}

/// A request's caller on the route's own API, and on the other one if that has to allow the request too.
#[derive(PartialEq)]
struct Callers {
    own: Arc<Caller>,
    other: Option<Result<Arc<Caller>, TokenError>>,
}

/// Aborts a read when its caller's token changes.
pub(crate) struct TokenWatch {
    authorization: Arc<Authorization>,
    callers: Callers,
}

impl TokenWatch {
    pub async fn run(self, request: Request, next: Next) -> Response {
        let revocation = Revocation::new(Arc::clone(&self.authorization).changed(self.callers));
        revocation.run(request, next).await.unwrap_or_else(|| self.authorization.abort_error().into_response())
    }
}

/// Authorizes the request and attaches its [`Caller`].
pub(super) async fn authorize(
    state: Arc<ServerState>,
    port: Port,
    request: Request,
    trail: &mut Trail,
) -> Result<(Request, Option<TokenWatch>), HttpError> {
    identifiers::check_path(request.uri().path())?;
    let (mut parts, body) = request.into_parts();
    let secret = http_util::take_token(&mut parts);

    // Find the route, and what it requires. A route that no table lists requires a management token.
    let matched = parts.extensions.get::<MatchedPath>().cloned();
    let path = match &matched {
        Some(pattern) => Cow::Borrowed(pattern.as_str()),
        None => Cow::Owned(parts.uri.path().to_owned()),
    };
    let (api, route) = match port {
        Port::Nomad => routes::locate_on_main(&path),
        Port::Consul => (Api::Consul, path.strip_prefix(CONSUL_PREFIX).unwrap_or(&path).into()),
    };
    let as_task = parts.extensions.remove::<AsTask>().is_some()
        || FOR_NATIVE_SERVICES.contains(&&*route) && secret.as_deref().is_some_and(is_identity);
    let enforcement = state.acl_enforcement();
    let is_acl_route = route.starts_with("/v1/acl/") || route.starts_with("/v1/internal/acl/");
    if is_acl_route && !enforcement.is_enabled(api) {
        check_acl_routes_are_served(&state, enforcement, api)?;
    }
    let requirement = routes::requirement_of(api, &parts.method, &route).unwrap_or(Requirement::Management);
    if matches!(requirement, Requirement::Namespace(_) | Requirement::BodyNamespace(_) | Requirement::Variable(_)) {
        trail.namespace = Namespace::Requested;
    }

    // Where no ACLs guard the route, only tasks are checked. Without a route, the fallback handler responds.
    if matched.is_none() || !as_task && !is_guarded(enforcement, api, requirement) {
        let caller = if enforcement.is_enabled(api) { Caller::anonymous() } else { Caller::unrestricted() };
        let caller = Arc::new(caller);
        trail.caller = Some(Arc::clone(&caller));
        parts.extensions.insert(caller);
        return Ok((Request::from_parts(parts, body), None));
    }

    // Identify the caller.
    let is_public = state.compatibility_mode() && WITHOUT_TOKEN.iter().any(|area| route.starts_with(area));
    let ignores_token = is_public && requirement == Requirement::Open && !as_task;
    let secret = match secret {
        // A valid token shows the metrics of more namespaces.
        Some(secret) if ignores_token && route == "/v1/metrics" => {
            holder(&state, api, &secret).await.is_ok().then_some(secret)
        }
        secret => secret.filter(|_| !ignores_token),
    };
    let node = receiving_node(&state, &parts, requirement);
    let mut access = AccessRequest::from_parts(&mut parts, &route, requirement, node).await;
    if state.compatibility_mode() {
        access.adapt_to_compatibility_mode(&parts.method, &route);
    }
    let authorization = Arc::new(Authorization { state, secret, as_task, access, api });
    let callers = authorization.callers().await?;
    trail.caller = Some(Arc::clone(&callers.own));
    if let Some(ForwardedBy(node_id)) = parts.extensions.get() {
        for caller in callers.all() {
            check_origin(&authorization.state.snapshot(), caller, *node_id)?;
        }
    }

    // Check the permission. The audit trail gets the namespace first, so that a denial is recorded with it.
    authorization.find_job().await?;
    if authorization.access.has_owning_job()
        && let Some(job) = authorization.access.job(&authorization.state.snapshot())
    {
        trail.namespace = Namespace::Of(job.namespace().into());
    }
    authorization.check(&callers)?;

    parts.extensions.insert(Arc::clone(&callers.own));
    if is_acl_route {
        parts.extensions.insert(CallerSecret(authorization.secret.clone()));
    }
    let watch = is_abortable(&parts.method, &route).then_some(TokenWatch { authorization, callers });
    Ok((Request::from_parts(parts, body), watch))
}

fn is_guarded(enforcement: Enforcement, api: Api, requirement: Requirement) -> bool {
    enforcement.is_enabled(api) || requirement.affects_cluster() && enforcement.guards_cluster(api.other())
}

/// For an API whose ACLs are disabled. Outside of compatibility mode, Nomad's tokens and policies can still be managed,
/// for tasks and to prepare for ACLs; but not while those tokens would open Consul's API.
fn check_acl_routes_are_served(state: &ServerState, enforcement: Enforcement, api: Api) -> Result<(), HttpError> {
    match api {
        Api::Consul => Err(HttpError::new(StatusCode::UNAUTHORIZED, "ACL support disabled")),
        Api::Nomad if state.compatibility_mode() || enforcement.is_enabled(Api::Consul) => {
            Err(HttpError::bad_request("ACL support disabled"))
        }
        Api::Nomad => Ok(()),
    }
}

/// The name of the node that got the request from its client, for the routes whose permission depends on it.
fn receiving_node(state: &ServerState, parts: &Parts, requirement: Requirement) -> String {
    if !matches!(requirement, Requirement::All(acl::Kind::Agent, _) | Requirement::Cluster(acl::Kind::Agent, _)) {
        return String::new();
    }
    let catalog = state.snapshot();
    let node = parts.extensions.get().and_then(|ForwardedBy(id)| catalog.nodes().get(*id));
    node.map_or(state.name(), |node| &node.name).to_owned()
}

/// Authorizes a request to one of an agent's own routes, on the agent's behalf.
pub(crate) async fn authorize_for_agent(state: &Arc<ServerState>, request: pb::CheckRequest) -> pb::CheckReply {
    let pb::CheckRequest { token: secret, method, route, names: params, address: _, at_a_task, consul_node } = request;
    let api = if consul_node.is_some() { Api::Consul } else { Api::Nomad };
    if at_a_task && route.is_empty() {
        return to_reply(holder(state, api, secret.as_deref().unwrap_or_default()).await.map(drop));
    }
    let Ok(method) = Method::from_bytes(method.as_bytes()) else {
        return to_reply(Err(HttpError::bad_request("invalid HTTP method")));
    };
    let as_task = at_a_task && denial_for_nodes(state, &method, &route).is_some();
    // Consul requires `operator:read` for `agent/host`. Outside compatibility mode it needs the same as in Nomad.
    let is_as_in_nomad = route == "/v1/agent/host" && !state.compatibility_mode();
    let mut access = AccessRequest::for_agent(
        if is_as_in_nomad { Api::Nomad } else { api },
        &method,
        &route,
        params,
        consul_node.unwrap_or_default(),
    );
    if state.compatibility_mode() {
        access.adapt_to_compatibility_mode(&method, &route);
    }
    if !as_task && !is_guarded(state.acl_enforcement(), api, access.requirement) {
        return pb::CheckReply::default();
    }
    let authorization = Authorization { state: Arc::clone(state), secret, as_task, access, api };
    to_reply(match (authorization.callers().await, authorization.find_job().await) {
        (Ok(callers), Ok(())) => authorization.check(&callers),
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
async fn holder(state: &ServerState, api: Api, secret: &str) -> Result<Arc<Caller>, HttpError> {
    let find = || state.callers().holder(&state.snapshot(), api, secret);
    if find().is_err_and(|error| may_be_new(&error)) {
        state.read_barrier().await?;
    }
    find().map_err(|error| token_error(state, error, api))
}

/// Rejects a workload identity that arrives through a node other than its allocation's, where it may have been stolen.
fn check_origin(catalog: &Catalog, caller: &Caller, node_id: NodeId) -> Result<(), HttpError> {
    let is_on_node =
        |task: &TaskIdentity| catalog.allocs().get(task.alloc_id).is_some_and(|alloc| alloc.node_id == node_id);
    if caller.task().is_none_or(is_on_node) {
        Ok(())
    } else {
        Err(HttpError::forbidden(
            "Permission denied: the task runs on another node; its requests must go through that node",
        ))
    }
}

/// Whether the error may be gone after a read barrier, as this server may lag behind the one that created the token or
/// the task.
fn may_be_new(error: &TokenError) -> bool {
    matches!(
        error,
        TokenError::Unknown | TokenError::Identity(IdentityError::UnknownKey | IdentityError::AllocTerminal)
    )
}

fn token_error(state: &ServerState, error: TokenError, api: Api) -> HttpError {
    HttpError::forbidden(match (error, api) {
        (TokenError::Unknown, Api::Consul) => "ACL not found".to_owned(),
        (TokenError::Unknown, Api::Nomad) if state.compatibility_mode() => {
            "Permission denied: ACL token not found".to_owned()
        }
        (TokenError::Unknown, Api::Nomad) => "ACL token not found".to_owned(),
        (TokenError::Expired, Api::Consul) => "ACL not found: ACL token expired".to_owned(),
        (TokenError::Expired, Api::Nomad) => "ACL token expired".to_owned(),
        (TokenError::Identity(reason), _) => format!("Permission denied: invalid workload identity: {reason}"),
    })
}

/// The error for a request that affects the whole cluster and that the other API's ACLs do not allow.
fn denied_by_other(other: Api) -> HttpError {
    let name = match other {
        Api::Nomad => "Nomad",
        Api::Consul => "Consul",
    };
    HttpError::forbidden(format!(
        "Permission denied: this request affects the whole cluster, so the ACLs of {name}'s API must allow it too; send \
         a management token of that API"
    ))
}

impl Callers {
    fn all(&self) -> impl Iterator<Item = &Arc<Caller>> {
        [&self.own].into_iter().chain(self.other.iter().flatten())
    }
}

impl Authorization {
    async fn callers(&self) -> Result<Callers, HttpError> {
        let mut found = self.find(&self.state.snapshot());
        let error = found.as_ref().map_or_else(Some, |callers| callers.other.as_ref()?.as_ref().err());
        if error.is_some_and(may_be_new) {
            Box::pin(self.state.callers().wait_for_initial_token(self.secret.as_deref().unwrap_or_default())).await;
            self.state.read_barrier().await?;
            found = self.find(&self.state.snapshot());
        }
        match found {
            Err(_) if self.access.requirement == Requirement::Bootstrap => {
                Ok(Callers { own: Arc::new(Caller::anonymous()), other: None })
            }
            found => found.map_err(|error| token_error(&self.state, error, self.api)),
        }
    }

    fn find(&self, catalog: &Catalog) -> Result<Callers, TokenError> {
        let callers = self.state.callers();
        let on = |api| match &self.secret {
            Some(identity) if self.as_task => callers.holder(catalog, api, identity),
            secret => callers.find(catalog, api, secret.as_deref()),
        };
        let other = self.api.other();
        let needs_other =
            self.access.requirement.affects_cluster() && callers.enforcement(catalog).guards_cluster(other);
        Ok(Callers { own: on(self.api)?, other: needs_other.then(|| on(other)) })
    }

    /// Waits until this server is up to date if it does not know the job. Otherwise the permission would be
    /// checked in the namespace that the request names instead of the job's.
    async fn find_job(&self) -> Result<(), HttpError> {
        if self.access.has_owning_job() && self.access.job(&self.state.snapshot()).is_none() {
            self.state.read_barrier().await?;
        }
        Ok(())
    }

    fn check(&self, Callers { own, other }: &Callers) -> Result<(), HttpError> {
        let catalog = self.state.snapshot();
        if let Some(missing) = self.access.missing(&catalog, self.api, own) {
            return Err(permission_denied(own, &missing));
        }
        match other {
            None => Ok(()),
            Some(Ok(caller)) if self.access.missing(&catalog, self.api.other(), caller).is_none() => Ok(()),
            Some(_) => Err(denied_by_other(self.api.other())),
        }
    }

    /// Resolves when the token's permissions have changed, or it has expired or was deleted.
    async fn changed(self: Arc<Self>, callers: Callers) {
        // A task's identity ends with its allocation, and with the key that signed it.
        let task = callers.all().find_map(|caller| caller.task());
        let task_topics = task.map(|task| [Topic::Row(task.alloc_id.0), Topic::Table(Table::Cluster)]);
        let topics = task_topics.into_iter().flatten().chain([Topic::Table(Table::Access)]);
        let watch = self.state.watches().subscribe(topics.collect());
        while self.find(&self.state.snapshot()).is_ok_and(|now| now == callers) {
            // Expiry changes nothing in the catalog, so it needs a timeout.
            let expires_in = callers.all().map(|caller| caller.expires_in()).min().unwrap_or_default();
            let _ = tokio::time::timeout(expires_in, watch.changed()).await;
        }
    }

    fn abort_error(&self) -> HttpError {
        match self.find(&self.state.snapshot()) {
            Err(error) => token_error(&self.state, error, self.api),
            Ok(callers) => self
                .check(&callers)
                .err()
                .unwrap_or_else(|| HttpError::internal("the token's permissions changed during the request; retry it")),
        }
    }
}
