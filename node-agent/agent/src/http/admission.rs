//! Access control for this node's HTTP API. Root on this node may do everything. For all other
//! callers a server decides; its table of required permissions includes this node's own routes.
//!
//! Decisions are cached for some seconds, and for as long as no server can be reached.

use super::{alloc_of, asked, peer};
use crate::AgentHandle;
use crate::lookup::ClusterData;
use api::{Endpoints, HttpError, RootKey, Secured, Until};
use axum::extract::{FromRequestParts, MatchedPath, RawPathParams, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use futures::future::try_join_all;
use model::{NodeId, NodeService, namespace};
use prost::Message;
use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Code, Status};
use wire::pb::{CheckReply, CheckRequest};
use wire::routes::RouteReport;

const HOLDS_FOR: Duration = Duration::from_secs(10);
const ANSWERS_MAX: usize = 4096;
/// Longer decisions are not cached, so that no client can fill the memory with tokens and names of its own.
const ANSWER_BYTES_MAX: usize = 4096;
/// Routes of the servers that require the same permissions as registering and reading a service here.
const WRITE_SERVICE: &str = "/v1/mesh/service/{name}";
const READ_SERVICE: &str = "/v1/service/{name}";
/// The same for checks of the whole node.
const WRITE_NODE: &str = "/v1/node/{id}/eligibility";
const READ_NODE: &str = "/v1/node/{id}";
/// The same for the allocations of a namespace.
const LIST_ALLOCS: &str = "/v1/allocations";
/// An allocation may use this route for its own checks without a token.
const UPDATE_CHECK: &str = "/v1/client/allocation/{id}/check/{service}/{check}";

const NO_TOKEN: &str = "this socket needs a token: give the task `identity { env = true }`, and send NOMAD_TOKEN in the \
                        header X-Nomad-Token";

const NO_CONTROL: &str = "access control is off, so this API serves other machines only if they show certificates: \
                          enable `acl` on the servers, or set `verify_https_client` and `ca_file` in this node's `tls`";

/// What a caller wants to read or change.
#[derive(Clone, Copy)]
pub enum About<'a> {
    /// All instances of the service.
    Service(&'a str),
    Node(NodeId),
}

/// Marks a request that came through a task's own socket.
#[derive(Clone, Copy)]
struct AtATask;

/// Marks an update of a check that comes from the check's own allocation.
#[derive(Clone, Copy)]
struct OwnCheck;

pub struct Gate {
    servers: ClusterData,
    is_on: bool,
    root: OnceLock<RootKey>,
    answers: Mutex<HashMap<CheckRequest, (Instant, CheckReply)>>,
}

impl Gate {
    pub fn new(servers: ClusterData, is_on: bool) -> Self {
        Self { servers, is_on, root: OnceLock::new(), answers: Mutex::default() }
    }

    /// Publishes the key with which root on this node uses the API at this address.
    pub fn publish_key(&self, address: SocketAddr) {
        let key = crate::entropy::entropy().and_then(|bits| RootKey::publish(address, format!("{bits:032x}")));
        match key {
            Ok(key) => drop(self.root.set(key)),
            Err(error) => {
                tracing::warn!(%error, "root of this node gets no key to its API, so `meshctl` here needs a token")
            }
        }
    }

    fn is_root(&self, secret: &str) -> bool {
        self.root.get().is_some_and(|key| key.is(secret))
    }

    /// Prepares a request for forwarding to a server: the caller's token is passed on, but not this
    /// node's own root key.
    pub fn pass_on(&self, parts: &mut Parts) {
        if let Some(secret) = api::take_token(parts).filter(|secret| !self.is_root(secret)) {
            api::show_token(parts, &secret);
        }
    }

    /// Requires a token that somebody holds, and returns the request as others expect it.
    async fn identify(&self, request: Request) -> Result<Request, HttpError> {
        let (mut parts, body) = request.into_parts();
        let secret = api::take_token(&mut parts).ok_or_else(|| HttpError::new(StatusCode::UNAUTHORIZED, NO_TOKEN))?;
        api::show_token(&mut parts, &secret);
        if !self.is_root(&secret) {
            self.ask(&CheckRequest { token: Some(secret), at_a_task: true, ..CheckRequest::default() }).await?;
        }
        parts.extensions.insert(AtATask);
        // Clients have no name for a socket, and send whatever they like.
        parts.headers.insert(header::HOST, HeaderValue::from_static("localhost"));
        Ok(Request::from_parts(parts, body))
    }

    /// Returns a server's decision, or the cached one if no server can be reached. The error says
    /// why no server could be asked.
    async fn answer(&self, question: &CheckRequest) -> Result<CheckReply, Status> {
        let known = self.lock().get(question).cloned();
        if let Some((at, reply)) = &known
            && at.elapsed() < HOLDS_FOR
        {
            return Ok(reply.clone());
        }
        let why = match self.servers.check(question.clone()).await {
            // The server cannot decide now, because no server leads.
            Ok(CheckReply { status: 500.., refusal }) => Status::unavailable(refusal.unwrap_or_default()),
            Ok(reply) => {
                self.keep(question.clone(), reply.clone());
                return Ok(reply);
            }
            // The server's release does not support tokens yet.
            Err(status) if status.code() == Code::Unimplemented => return Ok(CheckReply::default()),
            Err(status) => status,
        };
        known.map(|(_, reply)| reply).ok_or(why)
    }

    /// Whether the servers allow a caller without a token what only management tokens allow.
    async fn lets_anybody_in(&self) -> bool {
        let anything = CheckRequest { method: Method::GET.to_string(), ..CheckRequest::default() };
        self.answer(&anything).await.is_ok_and(|reply| reply.refusal.is_none())
    }

    /// Like [`Gate::answer`], but uses only the cache while there is no session with a server. For
    /// requests that need many decisions, and for callers with short timeouts.
    async fn answer_soon(&self, question: &CheckRequest) -> Option<CheckReply> {
        match self.servers.has_session() {
            true => self.answer(question).await.ok(),
            false => self.lock().get(question).map(|(_, reply)| reply.clone()),
        }
    }

    async fn ask(&self, question: &CheckRequest) -> Result<(), HttpError> {
        read(self.answer(question).await.map_err(|status| unasked(status.message()))?)
    }

    /// Checks whether a program may register itself with this address; empty means the node's own.
    /// Allowed unless a server refuses it.
    pub async fn may_be_at(&self, address: &str) -> Result<(), HttpError> {
        if address.is_empty() || !self.servers.has_session() {
            return Ok(());
        }
        let asked = CheckRequest { address: Some(address.to_owned()), ..CheckRequest::default() };
        match self.servers.check(asked).await {
            // Servers of earlier releases do not know this question and never answer it with this status.
            Ok(reply) if reply.status == u32::from(StatusCode::BAD_REQUEST.as_u16()) => read(reply),
            _ => Ok(()),
        }
    }

    /// Checks whether the caller may register and change instances of the service, or checks of the node.
    pub async fn may_write(&self, caller: Caller, about: About<'_>) -> Result<(), HttpError> {
        if caller.is_root {
            return Ok(());
        }
        self.ask(&caller.writes(about)).await
    }

    /// Checks whether the caller may report the health of the service's instances, or of the node. Allowed while no
    /// server can be reached: otherwise healthy instances could not report and would be taken out of use.
    pub async fn may_report_on(&self, caller: Caller, about: About<'_>) -> Result<(), HttpError> {
        if caller.is_root {
            return Ok(());
        }
        self.answer_soon(&caller.writes(about)).await.map_or(Ok(()), read)
    }

    /// Whether the caller may see it; an error if that cannot be determined now.
    pub async fn may_read(&self, caller: Option<&Caller>, about: About<'_>) -> Result<bool, HttpError> {
        let Some(caller) = caller.filter(|caller| !caller.is_root) else { return Ok(true) };
        let reply = self.answer_soon(&caller.reads(about)).await;
        let reply = reply.ok_or_else(|| unasked("there is no session with one"))?;
        Ok(reply.refusal.is_none())
    }

    /// Returns the services that the caller may read; all of them if access is not restricted. Returns an error
    /// if that cannot be determined now, because callers would take services that are left out for gone.
    pub async fn visible(
        &self,
        caller: Option<&Caller>,
        services: Vec<NodeService>,
    ) -> Result<Vec<NodeService>, HttpError> {
        // Ask once per service, not once per instance.
        let names: BTreeSet<&str> = services.iter().map(|service| service.service.as_str()).collect();
        let asked = names.into_iter().map(async |name| {
            let is_shown = self.may_read(caller, About::Service(name)).await?;
            Ok::<_, HttpError>(is_shown.then(|| name.to_owned()))
        });
        let shown: BTreeSet<String> = try_join_all(asked).await?.into_iter().flatten().collect();
        Ok(services.into_iter().filter(|service| shown.contains(&service.service)).collect())
    }

    /// Removes the ids of allocations unless the caller is known to be allowed to read their namespace.
    pub async fn hide_alloc_ids(&self, caller: Option<&Caller>, report: &mut RouteReport) {
        let Some(caller) = caller.filter(|caller| !caller.is_root) else { return };
        let mut readable = HashMap::new();
        for service in &mut report.services {
            let (namespace, _) = namespace::split(&service.name);
            if !readable.contains_key(namespace) {
                let reply = self.answer_soon(&caller.about("GET", LIST_ALLOCS, namespace)).await;
                readable.insert(namespace.to_owned(), reply.is_some_and(|reply| reply.refusal.is_none()));
            }
            if !readable[namespace] {
                service.backends.iter_mut().for_each(|backend| backend.alloc_id.clear());
            }
        }
    }

    fn keep(&self, question: CheckRequest, reply: CheckReply) {
        if question.encoded_len() + reply.encoded_len() > ANSWER_BYTES_MAX {
            return;
        }
        let mut answers = self.lock();
        if answers.len() >= ANSWERS_MAX {
            answers.clear();
        }
        answers.insert(question, (Instant::now(), reply));
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<CheckRequest, (Instant, CheckReply)>> {
        self.answers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Resolves when a server no longer allows a request that is still running.
    async fn refused(self: Arc<Self>, question: CheckRequest) {
        while self.answer(&question).await.map_or(true, |reply| reply.refusal.is_none()) {
            tokio::time::sleep(HOLDS_FOR).await;
        }
    }
}

fn unasked(reason: &str) -> HttpError {
    let hint = "root of this node may without asking";
    HttpError::internal(format!("no server can be asked whether you may: {reason}; {hint}"))
}

fn read(CheckReply { status, refusal }: CheckReply) -> Result<(), HttpError> {
    let Some(text) = refusal else { return Ok(()) };
    let status = u16::try_from(status).ok().and_then(|status| StatusCode::from_u16(status).ok());
    Err(HttpError::new(status.unwrap_or(StatusCode::FORBIDDEN), text))
}

/// The caller of a request, for handlers that have to read the request to know which permission it
/// needs. Present only if access control is enabled.
#[derive(Clone)]
pub struct Caller {
    secret: Option<String>,
    is_root: bool,
}

impl Caller {
    /// The caller's token, for requests to servers. `None` for this node's own root key, which servers do not know.
    pub fn secret(&self) -> Option<&str> {
        self.secret.as_deref().filter(|_| !self.is_root)
    }

    fn writes(&self, about: About<'_>) -> CheckRequest {
        match about {
            About::Service(name) => self.about("PUT", WRITE_SERVICE, name),
            About::Node(id) => self.about("PUT", WRITE_NODE, &id.to_string()),
        }
    }

    fn reads(&self, about: About<'_>) -> CheckRequest {
        match about {
            About::Service(name) => self.about("GET", READ_SERVICE, name),
            About::Node(id) => self.about("GET", READ_NODE, &id.to_string()),
        }
    }

    fn about(&self, method: &str, route: &str, name: &str) -> CheckRequest {
        CheckRequest {
            token: self.secret.clone(),
            method: method.to_owned(),
            route: route.to_owned(),
            names: vec![name.to_owned()],
            ..CheckRequest::default()
        }
    }
}

/// Middleware that checks access to all routes that this node answers itself.
pub async fn check(State(agent): State<AgentHandle>, mut request: Request, next: Next) -> Response {
    if agent.gate.is_on
        && let Some((id, endpoints)) = check_update(&request)
        && peer::is_allocation(&agent, id, endpoints).await
    {
        request.extensions_mut().insert(OwnCheck);
    }
    admit(agent.gate, request, next).await.unwrap_or_else(IntoResponse::into_response)
}

/// The allocation whose check the request updates, and the connection that it came on.
fn check_update(request: &Request) -> Option<(model::AllocId, Endpoints)> {
    request.extensions().get::<MatchedPath>().filter(|route| route.as_str() == UPDATE_CHECK)?;
    Some((asked::alloc_id(alloc_of(request.uri().path())?).ok()?, *request.extensions().get()?))
}

/// Middleware for requests through a task's own socket. They need a valid token even while access control is off,
/// because a task may be less trusted than the machine that it runs on. Servers then also decide which of this node's
/// own routes it may use.
pub async fn check_visitor(State(agent): State<AgentHandle>, request: Request, next: Next) -> Response {
    match agent.gate.identify(request).await {
        Ok(request) => next.run(request).await,
        Err(refused) => refused.into_response(),
    }
}

/// Middleware for requests of other machines. Whether access control is on, the servers decide; if not, only clients with
/// a certificate are let in.
pub async fn check_stranger(State(agent): State<AgentHandle>, request: Request, next: Next) -> Response {
    let is_stranger = request.extensions().get::<Secured>().is_some_and(|client| !client.is_verified);
    match is_stranger && agent.gate.lets_anybody_in().await {
        true => HttpError::forbidden(NO_CONTROL).into_response(),
        false => next.run(request).await,
    }
}

async fn admit(gate: Arc<Gate>, request: Request, next: Next) -> Result<Response, HttpError> {
    let (mut parts, body) = request.into_parts();
    let at_a_task = parts.extensions.remove::<AtATask>().is_some();
    // Requests without a route here are forwarded to a server, which checks them.
    let Some(route) = parts.extensions.get::<MatchedPath>().cloned().filter(|_| gate.is_on || at_a_task) else {
        return Ok(next.run(Request::from_parts(parts, body)).await);
    };
    let secret = api::take_token(&mut parts);
    let is_root = secret.as_deref().is_some_and(|secret| gate.is_root(secret));
    parts.extensions.insert(Caller { secret: secret.clone(), is_root });
    let is_own_check = parts.extensions.get::<OwnCheck>().is_some();
    if is_root || is_own_check || !at_a_task && api::OPEN_ON_NODES.contains(&route.as_str()) {
        return Ok(next.run(Request::from_parts(parts, body)).await);
    }
    let names = RawPathParams::from_request_parts(&mut parts, &()).await.ok();
    let names = names.iter().flatten().map(|(_, value)| value.to_owned()).collect();
    let (method, route) = (parts.method.to_string(), route.as_str().to_owned());
    let question = CheckRequest { token: secret, method, route, names, address: None, at_a_task };
    gate.ask(&question).await?;
    let is_read = parts.method == Method::GET;
    let request = Request::from_parts(parts, body);
    if !is_read {
        return Ok(next.run(request).await);
    }
    let until = Until::new(Arc::clone(&gate).refused(question.clone()));
    match until.run(request, next).await {
        Some(response) => Ok(response),
        None => Err(gate.ask(&question).await.err().unwrap_or_else(|| HttpError::forbidden("Permission denied"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::session::LinkStatus;
    use axum::body::Body;
    use axum::middleware::from_fn;
    use axum::routing::{get, put};
    use axum::{Extension, Router};
    use std::net::SocketAddr;
    use tokio::sync::watch;

    /// The gate of a node that has just started and reaches no server.
    async fn gate(dir: &std::path::Path) -> Arc<Gate> {
        gate_to(dir, Vec::new()).await
    }

    async fn gate_to(dir: &std::path::Path, servers: Vec<SocketAddr>) -> Arc<Gate> {
        let enrolment = crate::enrol::tests::enrolment(dir).await;
        let link = LinkStatus { servers, ..LinkStatus::default() };
        Arc::new(Gate::new(ClusterData::new(enrolment, watch::channel(link).1), true))
    }

    fn guarded(gate: Arc<Gate>, router: Router) -> Router {
        router.layer(from_fn(move |request: Request, next: Next| {
            let gate = Arc::clone(&gate);
            async move { admit(gate, request, next).await.unwrap_or_else(IntoResponse::into_response) }
        }))
    }

    async fn answered(router: Router, request: Request) -> StatusCode {
        let (near, far) = tokio::io::duplex(4096);
        tokio::spawn(api::answer(far, router));
        api::forward(near, request).await.unwrap().status()
    }

    #[tokio::test]
    async fn what_needs_no_token_is_answered_without_servers() {
        let dir = tempfile::tempdir().unwrap();
        let gate = gate(dir.path()).await;
        let router = Router::new()
            .route("/v1/agent/health", get(()))
            .route("/v1/client/allocation/{id}/check/{service}/{check}", put(()))
            .route("/v1/client/stats", get(()));
        let router = guarded(gate, router);
        for (method, path, status) in [
            ("GET", "/v1/agent/health", 200),
            ("PUT", "/v1/client/allocation/a1/check/web/alive", 500),
            ("GET", "/v1/client/stats", 500),
        ] {
            let request = Request::builder().method(method).uri(path).header("host", "n1").body(Body::empty()).unwrap();
            assert_eq!(answered(router.clone(), request).await, status, "{path}");
        }
        let update = Request::put("/v1/client/allocation/a1/check/web/alive").body(Body::empty()).unwrap();
        assert_eq!(answered(router.layer(Extension(OwnCheck)), update).await, 200);
    }

    #[tokio::test]
    async fn at_a_tasks_socket_nobody_is_let_in_without_a_token() {
        let dir = tempfile::tempdir().unwrap();
        let gate = Gate { is_on: false, ..Arc::into_inner(gate(dir.path()).await).unwrap() };
        let asked = |token: &str| Request::builder().header("x-nomad-token", token).body(Body::empty()).unwrap();
        assert_eq!(gate.identify(asked("")).await.unwrap_err().status(), StatusCode::UNAUTHORIZED);
        let question =
            |secret: &str| CheckRequest { token: Some(secret.to_owned()), at_a_task: true, ..CheckRequest::default() };
        gate.keep(question("known"), CheckReply::default());
        gate.keep(question("ended"), CheckReply { refusal: Some("Permission denied".to_owned()), status: 403 });
        assert_eq!(gate.identify(asked("ended")).await.unwrap_err().status(), StatusCode::FORBIDDEN);
        let request = gate.identify(asked("known")).await.unwrap();
        assert_eq!(
            (&request.headers()["x-nomad-token"], &request.headers()["host"]),
            (&"known".parse().unwrap(), &"localhost".parse().unwrap())
        );

        // Though access control is off, the servers are asked about what the node itself answers.
        let (method, route) = ("GET".to_owned(), "/v1/client/stats".to_owned());
        let refused = CheckReply { refusal: Some("Permission denied".to_owned()), status: 403 };
        gate.keep(CheckRequest { method, route, ..question("known") }, refused);
        let gate = Arc::new(gate);
        let router = guarded(Arc::clone(&gate), Router::new().route("/v1/client/stats", get(())));
        let mut request = gate.identify(asked("known")).await.unwrap();
        *request.uri_mut() = "/v1/client/stats".parse().unwrap();
        let router = router.layer(Extension(*request.extensions().get::<AtATask>().unwrap()));
        assert_eq!(answered(router, request).await, StatusCode::FORBIDDEN);
    }

    #[tokio::test(start_paused = true)]
    async fn without_servers_programs_go_on_saying_how_they_are_unless_that_was_refused() {
        let dir = tempfile::tempdir().unwrap();
        let (gate, caller) = (gate(dir.path()).await, Caller { secret: Some("t".to_owned()), is_root: false });
        assert!(gate.may_report_on(caller.clone(), About::Service("web")).await.is_ok());
        assert!(gate.may_write(caller.clone(), About::Service("web")).await.is_err());
        let refused = CheckReply { refusal: Some("Permission denied".to_owned()), status: 403 };
        gate.keep(caller.about("PUT", WRITE_SERVICE, "web"), refused);
        tokio::time::advance(HOLDS_FOR * 2).await;
        assert_eq!(
            gate.may_report_on(caller, About::Service("web")).await,
            Err(HttpError::forbidden("Permission denied"))
        );
    }

    #[tokio::test]
    async fn programs_that_say_how_they_are_do_not_wait_for_servers_that_are_away() {
        let dir = tempfile::tempdir().unwrap();
        let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let gate = gate_to(dir.path(), vec![silent.local_addr().unwrap()]).await;
        let said = gate.may_report_on(Caller { secret: None, is_root: false }, About::Service("web"));
        assert_eq!(tokio::time::timeout(Duration::from_secs(1), said).await, Ok(Ok(())));
    }

    #[tokio::test]
    async fn registered_services_are_shown_to_whoever_may_read_them() {
        let dir = tempfile::tempdir().unwrap();
        let (gate, caller) = (gate(dir.path()).await, Caller { secret: None, is_root: false });
        let service = |name: &str, number: u8| NodeService {
            node_id: model::NodeId::from_random(1),
            id: format!("{name}-{number}"),
            service: name.to_owned(),
            tags: Vec::new(),
            meta: Default::default(),
            address: None,
            port: 80,
            weights: Default::default(),
            checks: Vec::new(),
            tagged_addresses: Default::default(),
        };
        let refused = CheckReply { refusal: Some("Permission denied".to_owned()), status: 403 };
        gate.keep(caller.about("GET", READ_SERVICE, "web"), CheckReply::default());
        gate.keep(caller.about("GET", READ_SERVICE, "db"), refused);
        let web = [service("web", 1), service("web", 2)];
        let all = || vec![web[0].clone(), service("db", 1), web[1].clone()];
        assert_eq!(gate.visible(Some(&caller), all()).await, Ok(web.to_vec()));
        let unknown = gate.visible(Some(&caller), vec![web[0].clone(), service("api", 1)]).await;
        assert_eq!(unknown.map_err(|error| error.status()), Err(StatusCode::INTERNAL_SERVER_ERROR));
        assert_eq!(gate.visible(Some(&Caller { is_root: true, ..caller }), all()).await, Ok(all()));
        assert_eq!(gate.visible(None, all()).await, Ok(all()));
    }

    #[tokio::test]
    async fn routes_show_allocation_ids_only_to_readers_of_the_namespace() {
        let dir = tempfile::tempdir().unwrap();
        let (gate, caller) = (gate(dir.path()).await, Caller { secret: None, is_root: false });
        gate.keep(caller.about("GET", LIST_ALLOCS, "default"), CheckReply::default());
        let refused = CheckReply { refusal: Some("Permission denied".to_owned()), status: 403 };
        gate.keep(caller.about("GET", LIST_ALLOCS, "prod"), refused);
        let backend = r#"{"alloc_id": "a1", "node": "n1", "address": "10.64.0.2", "port": 80, "weight": 1,
            "state": "active", "ring_share": 1, "packets": 0, "bytes": 0, "flows": 0}"#;
        let services = ["web", "web@prod", "web@undecided"].map(|name| wire::routes::RouteService {
            name: name.to_owned(),
            backends: vec![serde_json::from_str(backend).unwrap()],
            ..Default::default()
        });
        let mut report = RouteReport { services: services.into(), ..RouteReport::default() };
        gate.hide_alloc_ids(Some(&caller), &mut report).await;
        let ids: Vec<&str> = report.services.iter().map(|service| service.backends[0].alloc_id.as_str()).collect();
        assert_eq!(ids, ["a1", "", ""]);
    }
}
