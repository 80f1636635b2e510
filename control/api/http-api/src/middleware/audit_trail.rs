//! Follows a request through admission and its handler, and gives it a line in the audit log if it is a write, a login, a
//! secret read or an `exec`, or was refused. Also records the requests that agents report.

use super::authz::Port;
use crate::routes;
use api_core::request::audit::{AuditNote, Notes};
use api_core::request::origin::{CONSUL_PREFIX, ForwardedBy};
use api_core::request::{AppState, body};
use api_core::response::HttpError;
use audit::route::{self, BodyNames};
use audit::{AuditOutcome, Entry, Identity, Kind, LocalCaller, NodeReport, NodeRequest};
use axum::Extension;
use axum::body::Body;
use axum::extract::{MatchedPath, Request, State};
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use http_util::{BodyCopy, RefusalReason, Source};
use model::acl::Api;
use model::attribution::Actor;
use model::{LinkId, NodeId};
use server::ServerState;
use server::audit_log::AuditError;
use server::auth::acl::{Caller, Principal};
use server::auth::task_identity::is_identity;
use std::sync::Arc;

const REPORT_BYTES_MAX: usize = 16 << 20;

/// Who has forwarded a request. An extension of it.
#[derive(Clone, Copy)]
pub(super) enum Via {
    Node(NodeId),
    Region(LinkId),
}

/// One request. If it is dropped while the handler runs, because the client has gone away, it records that.
pub(super) struct Trail {
    state: Arc<ServerState>,
    port: Port,
    kind: Kind,
    method: Method,
    route: Option<MatchedPath>,
    /// The path and the query, copied so that a blocking query does not hold its connection's buffer.
    target: Box<str>,
    source: Option<Source>,
    via: Option<Via>,
    note: AuditNote,
    body: Option<BodyCopy>,
    /// These two are set by authorization.
    pub caller: Option<Arc<Caller>>,
    pub namespace: Namespace,
    is_running: bool,
    is_announced: bool,
}

pub(super) enum Namespace {
    None,
    /// The one in the query, or else the default one.
    Requested,
    /// That of the job which the object belongs to.
    Of(Box<str>),
}

impl Trail {
    pub fn begin(state: &Arc<ServerState>, port: Port, request: &mut Request) -> Self {
        let route = request.extensions().get::<MatchedPath>().cloned();
        let uri = request.uri();
        let pattern = route.as_ref().filter(|_| state.audit_log().settings().enabled).map(pattern_of);
        let kind = pattern.map_or(Kind::Read, |pattern| route::kind(request.method().as_str(), pattern, uri.path()));
        let target = uri.path_and_query().map_or("/", |target| target.as_str()).into();
        let has_object_in_body = kind == Kind::Write && pattern.is_some_and(route::has_object_in_body);
        let note = if kind == Kind::Read { AuditNote::default() } else { AuditNote::recording() };
        if kind != Kind::Read {
            request.extensions_mut().insert(note.clone());
        }
        Self {
            state: Arc::clone(state),
            body: has_object_in_body.then(|| BodyCopy::attach(request)),
            method: request.method().clone(),
            source: Source::of(request.extensions()),
            via: request.extensions().get().copied(),
            caller: None,
            namespace: Namespace::None,
            is_running: false,
            is_announced: false,
            port,
            kind,
            route,
            target,
            note,
        }
    }

    /// Call this before the handler. With enforced delivery, the request may run only once a line says that it will.
    pub async fn announce(&mut self) -> Result<(), HttpError> {
        let log = self.state.audit_log();
        if log.settings().is_enforced && self.is_wanted(AuditOutcome::Received) {
            let entry = self.entry(AuditOutcome::Received, Notes::default());
            // These lines must not be a way around the rate limit. The response then waits for its own line.
            if !log.is_flooded_by(&entry) {
                log.record_durably(entry).await.map_err(|error| undelivered("was not run", &error))?;
                self.is_announced = true;
            }
        }
        self.is_running = true;
        Ok(())
    }

    /// Records a request that has not reached its handler.
    pub fn reject(mut self, error: &HttpError) {
        if let Some(entry) = self.conclude(error.status(), error.refusal_reason()) {
            self.state.audit_log().record(entry);
        }
    }

    /// Records the handler's response.
    pub async fn finish(mut self, response: Response) -> Response {
        let reason = response.extensions().get::<RefusalReason>().map(|reason| reason.0.as_str());
        // The text of a failed login may quote the provider, so its handler gives the reason.
        let reason = reason.filter(|_| self.kind != Kind::Login);
        // Boxed, so that thousands of blocking queries do not hold memory for an entry.
        let delivered = match self.conclude(response.status(), reason) {
            None => return response,
            Some(entry) if self.is_announced || !self.state.audit_log().settings().is_enforced => {
                self.state.audit_log().record(entry);
                return response;
            }
            Some(entry) => Box::pin(self.state.audit_log().record_durably(entry)),
        };
        delivered.await.map_or_else(|error| undelivered("may have taken effect", &error).into_response(), |()| response)
    }

    /// The request's last entry, unless it gets none.
    fn conclude(&mut self, status: StatusCode, reason: Option<&str>) -> Option<Entry> {
        self.is_running = false;
        let result = AuditOutcome::of(self.kind, status.as_u16());
        if !self.is_wanted(result) {
            return None;
        }
        let mut notes = self.note.take();
        let is_powerless = notes.actor.is_none() && self.is_powerless();
        notes.reason = notes.reason.or_else(|| reason.map(str::to_owned));
        let entry = Entry { status: status.as_u16(), ..self.entry(result, notes) };
        let has_no_effect = status.is_client_error() || is_powerless;
        (!has_no_effect || self.state.audit_log().admit(&entry)).then_some(entry)
    }

    fn is_wanted(&self, result: AuditOutcome) -> bool {
        let log = self.state.audit_log();
        let is_routine = self.kind == Kind::Read
            || self.kind == Kind::Login
                && result != AuditOutcome::Failed
                && self.pattern().is_some_and(route::is_preliminary);
        log.settings().enabled
            && (!is_routine || result == AuditOutcome::Refused || log.settings().all_requests)
            && !log.is_filtered(self.method.as_str(), self.path(), result)
    }

    /// Whether the caller has no permission at all, as anybody who reaches the port.
    fn is_powerless(&self) -> bool {
        let is_bare =
            |caller: &Arc<Caller>| caller.principal == Principal::Anonymous && **caller == Caller::anonymous();
        self.caller.as_ref().is_none_or(is_bare)
            && !self.pattern().is_some_and(|route| route.ends_with("/acl/bootstrap"))
    }

    fn entry(&self, result: AuditOutcome, notes: Notes) -> Entry {
        let method = self.method.as_str();
        let mut entry = match self.pattern() {
            Some(pattern) => route::describe(self.kind, method, pattern, &self.target),
            None => route::describe_unrouted(method, self.path()),
        };
        let api = match self.port {
            Port::Nomad => routes::locate_on_main(self.pattern().unwrap_or_default()).0,
            Port::Consul => Api::Consul,
        };
        let actor = notes.actor.or_else(|| self.caller.as_ref().map(|caller| caller.actor()));
        entry.result = result;
        entry.api = api_name(api).to_owned();
        entry.identity = actor.map_or_else(Identity::unknown, identity_of);
        entry.reason = notes.reason.unwrap_or_default();
        entry.source = self.source.map(|source| source.to_string()).unwrap_or_default();
        if let Some(object) = notes.object.or_else(|| self.body.as_ref()?.parse().map(BodyNames::object)) {
            entry.object = object;
        }
        if let Some(accessor) = notes.new_token {
            entry.object = route::with_new_token(&entry.object, &accessor.to_string());
        }
        match (notes.namespace, &self.namespace) {
            (Some(name), _) => entry.namespace = name,
            (None, Namespace::Of(name)) => entry.namespace = name.to_string(),
            (None, Namespace::Requested) if entry.namespace.is_empty() => {
                entry.namespace = model::namespace::DEFAULT.to_owned();
            }
            (None, _) => {}
        }
        if let Some(via) = self.via {
            add_via(&self.state, via, &mut entry);
        }
        entry
    }

    fn pattern(&self) -> Option<&str> {
        self.route.as_ref().map(pattern_of)
    }

    fn path(&self) -> &str {
        self.target.split('?').next().unwrap_or_default()
    }
}

impl Drop for Trail {
    fn drop(&mut self) {
        let may_have_effect = self.is_running && !matches!(self.kind, Kind::Read | Kind::SecretRead);
        if !may_have_effect || !self.is_wanted(AuditOutcome::Unknown) {
            return;
        }
        let notes = Notes { reason: Some("the connection ended before the response".to_owned()), ..self.note.take() };
        let entry = self.entry(AuditOutcome::Unknown, notes);
        let log = self.state.audit_log();
        if !self.is_powerless() || log.admit(&entry) {
            log.record(entry);
        }
    }
}

/// Records the refusal of a request that has not been routed yet, and returns its response.
pub(super) fn refuse(state: &Arc<ServerState>, mut request: Request, error: HttpError) -> Response {
    let target = request.uri().path().strip_prefix(CONSUL_PREFIX).and_then(|path| path.parse().ok());
    let port = if target.is_some() { Port::Consul } else { Port::Nomad };
    if let Some(target) = target {
        *request.uri_mut() = target;
    }
    Trail::begin(state, port, &mut request).reject(&error);
    error.into_response()
}

/// The handler of [`audit::REPORT_PATH`].
pub(crate) async fn record_report(
    State(state): AppState,
    Extension(ForwardedBy(node)): Extension<ForwardedBy>,
    body: Body,
) -> Result<(), HttpError> {
    let report: NodeReport = serde_json::from_slice(&body::read(body, REPORT_BYTES_MAX).await?)
        .map_err(|_| HttpError::bad_request("invalid report for the audit log"))?;
    let log = state.audit_log();
    if !log.settings().enabled {
        return Ok(());
    }
    for NodeRequest { token, local_caller, path, entry } in report.requests {
        // Only the server writes about the log itself.
        if entry.kind == Kind::Log || log.is_filtered(&entry.method, &path, entry.result) {
            continue;
        }
        let identity = match local_caller {
            _ if entry.kind == Kind::Summary => Identity::default(),
            Some(LocalCaller::Root) => Identity::of_kind("node-root"),
            Some(LocalCaller::RecoveryToken) => Identity::of_kind("recovery-token"),
            None => holder(&state, &entry.api, token.as_deref()),
        };
        let mut entry = Entry { identity, file: None, ..entry };
        add_via(&state, Via::Node(node), &mut entry);
        let is_admitted = log.admit_report(&mut entry);
        if entry.result == AuditOutcome::Received {
            if !is_admitted {
                return Err(HttpError::new(StatusCode::TOO_MANY_REQUESTS, "this node reports too many requests"));
            }
            log.record_durably(entry).await.map_err(|error| HttpError::internal(error.to_string()))?;
        } else if is_admitted && (!(400..500).contains(&entry.status) || log.admit(&entry)) {
            log.record(entry);
        }
    }
    if report.dropped > 0 {
        let mut entry = Entry::lost(report.dropped, "a node could not report its requests in time");
        add_via(&state, Via::Node(node), &mut entry);
        if log.admit_report(&mut entry) {
            log.record(entry);
        }
    }
    Ok(())
}

fn holder(state: &ServerState, api: &str, token: Option<&str>) -> Identity {
    let api = if api == api_name(Api::Consul) { Api::Consul } else { Api::Nomad };
    let caller = match token.filter(|token| is_identity(token)) {
        Some(identity) => state.callers().holder(&state.snapshot(), api, identity),
        None => state.callers().find(&state.snapshot(), api, token),
    };
    caller.map_or_else(|_| Identity::unknown(), |caller| identity_of(caller.actor()))
}

/// A request whose node does not name its client gets the node's own address.
fn add_via(state: &ServerState, via: Via, entry: &mut Entry) {
    let catalog = state.snapshot();
    entry.via = match via {
        Via::Node(id) => {
            let node = catalog.nodes().get(id);
            if let Some(node) = node.filter(|_| entry.source.is_empty()) {
                entry.source = node.address.to_string();
            }
            node.map_or_else(|| format!("node {id}"), |node| format!("node {}", node.name))
        }
        Via::Region(id) => {
            format!("region {}", catalog.regions().link(id).map_or("(unlinked)", |link| link.region.as_str()))
        }
    };
}

fn identity_of(Actor { kind, id, name, auth_method }: Actor) -> Identity {
    Identity { kind: kind.as_str().to_owned(), name, id, auth_method }
}

fn pattern_of(route: &MatchedPath) -> &str {
    route.as_str().strip_prefix(CONSUL_PREFIX).unwrap_or(route.as_str())
}

fn api_name(api: Api) -> &'static str {
    match api {
        Api::Nomad => "nomad",
        Api::Consul => "consul",
    }
}

fn undelivered(outcome: &str, error: &AuditError) -> HttpError {
    HttpError::internal(format!("the request {outcome}: delivery to the audit log is enforced, and the server {error}"))
}
