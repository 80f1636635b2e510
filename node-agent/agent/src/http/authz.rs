//! Authorization for this node's HTTP API. Root on this node may do everything. For all other callers a server decides;
//! its table of required permissions includes this node's own routes.
//!
//! Decisions are cached for some seconds, and for as long as no server can be reached.

use super::{alloc_id_in_path, params, peer};
use crate::cluster::client::ServerClient;
use crate::http::ApiState;
use axum::extract::{FromRequestParts, MatchedPath, RawPathParams, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use futures::future::try_join_all;
use http_util::{Endpoints, HttpError, Revocation, RootKey, TlsConnection};
use model::{NodeId, NodeService, namespace};
use nomad_api::routes::RouteReport;
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Code, Status};
use wire::pb::{CheckReply, CheckRequest};

const CACHE_TTL: Duration = Duration::from_secs(10);
const CACHE_ENTRIES_MAX: usize = 4096;
/// Larger entries are not cached, so that no client can exhaust memory with long tokens and names.
const CACHE_ENTRY_BYTES_MAX: usize = 4096;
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

const TOKEN_REQUIRED: &str = "the task API requires a token: add `identity { env = true }` to the task, and send \
    NOMAD_TOKEN in the X-Nomad-Token header";

const CLIENT_CERT_REQUIRED: &str = "ACLs are disabled, so remote clients need a client certificate: enable `acl` on the \
    servers, or set `verify_https_client` and `ca_file` in this node's `tls` block";

/// What a caller wants to read or change.
#[derive(Clone, Copy)]
pub enum Resource<'a> {
    /// All instances of the service.
    Service(&'a str),
    Node(NodeId),
}

/// Marks a request that came through a task's own socket.
#[derive(Clone, Copy)]
struct ViaTaskSocket;

/// Marks an update of a check that comes from the check's own allocation.
#[derive(Clone, Copy)]
struct OwnCheck;

pub struct Authorizer {
    servers: ServerClient,
    acl_enabled: bool,
    root: OnceLock<RootKey>,
    cache: Mutex<HashMap<CheckRequest, (Instant, CheckReply)>>,
}

impl Authorizer {
    pub fn new(servers: ServerClient, acl_enabled: bool) -> Self {
        Self { servers, acl_enabled, root: OnceLock::new(), cache: Mutex::default() }
    }

    /// Publishes the key with which root on this node uses the API at this address.
    pub fn publish_key(&self, address: SocketAddr) {
        let key = crate::util::random::random_bits().and_then(|bits| RootKey::publish(address, format!("{bits:032x}")));
        match key {
            Ok(key) => drop(self.root.set(key)),
            Err(error) => {
                tracing::warn!(%error, "failed to publish the root key; `meshctl` on this node will need a token")
            }
        }
    }

    fn is_root(&self, secret: &str) -> bool {
        self.root.get().is_some_and(|key| key.matches(secret))
    }

    /// Prepares a request for forwarding to a server: the caller's token is passed on, but not this
    /// node's own root key.
    pub fn prepare_forward(&self, parts: &mut Parts) {
        if let Some(secret) = http_util::take_token(parts).filter(|secret| !self.is_root(secret)) {
            http_util::set_token(parts, &secret);
        }
    }

    /// Requires a valid token, and normalizes the request for the inner layers.
    async fn authenticate(&self, request: Request) -> Result<Request, HttpError> {
        let (mut parts, body) = request.into_parts();
        let secret = http_util::take_token(&mut parts)
            .ok_or_else(|| HttpError::new(StatusCode::UNAUTHORIZED, TOKEN_REQUIRED))?;
        http_util::set_token(&mut parts, &secret);
        if !self.is_root(&secret) {
            self.authorize(&CheckRequest { token: Some(secret), at_a_task: true, ..CheckRequest::default() }).await?;
        }
        parts.extensions.insert(ViaTaskSocket);
        // A Unix socket has no host name, so clients send arbitrary ones.
        parts.headers.insert(header::HOST, HeaderValue::from_static("localhost"));
        Ok(Request::from_parts(parts, body))
    }

    /// Returns a server's decision, or the cached one if no server can be reached. The error says why not.
    async fn decide(&self, check: &CheckRequest) -> Result<CheckReply, Status> {
        let cached = self.lock().get(check).cloned();
        if let Some((at, reply)) = &cached
            && at.elapsed() < CACHE_TTL
        {
            return Ok(reply.clone());
        }
        let error = match self.servers.check_access(check.clone()).await {
            // The server cannot decide while there is no leader.
            Ok(CheckReply { status: 500.., refusal }) => Status::unavailable(refusal.unwrap_or_default()),
            Ok(reply) => {
                self.cache_decision(check.clone(), reply.clone());
                return Ok(reply);
            }
            // The server does not support ACLs.
            Err(status) if status.code() == Code::Unimplemented => return Ok(CheckReply::default()),
            Err(status) => status,
        };
        cached.map(|(_, reply)| reply).ok_or(error)
    }

    /// Whether the servers allow a caller without a token what only management tokens may do.
    async fn is_acl_disabled_on_servers(&self) -> bool {
        self.decide(&management_check(None)).await.is_ok_and(|reply| reply.refusal.is_none())
    }

    /// Whether ACLs are disabled here, and a server says the same.
    pub async fn is_acl_disabled(self: Arc<Self>) -> bool {
        if self.acl_enabled {
            return false;
        }
        let reply = self.servers.check_access(management_check(None)).await;
        reply.is_ok_and(|reply| reply.refusal.is_none())
    }

    /// Whether the servers would filter nothing out of a response to this token: it is a management token, or ACLs are
    /// disabled.
    pub async fn is_unrestricted(&self, secret: Option<&str>) -> bool {
        self.decide_without_waiting(&management_check(secret)).await.is_some_and(|reply| reply.refusal.is_none())
    }

    /// Like [`Authorizer::decide`], but uses only the cache while there is no session with a server. For requests that
    /// need many decisions, and for callers with short timeouts.
    async fn decide_without_waiting(&self, check: &CheckRequest) -> Option<CheckReply> {
        if self.servers.has_session() {
            self.decide(check).await.ok()
        } else {
            self.lock().get(check).map(|(_, reply)| reply.clone())
        }
    }

    async fn authorize(&self, check: &CheckRequest) -> Result<(), HttpError> {
        to_result(self.decide(check).await.map_err(|status| authorization_unavailable(status.message()))?)
    }

    /// Checks whether the caller may register and change instances of the service, or checks of the node.
    pub async fn authorize_write(&self, caller: Caller, resource: Resource<'_>) -> Result<(), HttpError> {
        if caller.is_root {
            return Ok(());
        }
        self.authorize(&caller.write_request(resource)).await
    }

    /// Checks whether the caller may report the health of the service's instances, or of the node. Allowed while no
    /// server can be reached: otherwise healthy instances could not report and would be taken out of use.
    pub async fn authorize_check_update(&self, caller: Caller, resource: Resource<'_>) -> Result<(), HttpError> {
        if caller.is_root {
            return Ok(());
        }
        self.decide_without_waiting(&caller.write_request(resource)).await.map_or(Ok(()), to_result)
    }

    /// Whether the caller may read the resource; an error if that cannot be determined now.
    pub async fn can_read(&self, caller: Option<&Caller>, resource: Resource<'_>) -> Result<bool, HttpError> {
        let Some(caller) = caller.filter(|caller| !caller.is_root) else { return Ok(true) };
        let reply = self.decide_without_waiting(&caller.read_request(resource)).await;
        let reply = reply.ok_or_else(|| authorization_unavailable("no session with a server"))?;
        Ok(reply.refusal.is_none())
    }

    /// Returns the services that the caller may read. Fails if that cannot be determined now, because clients would
    /// take omitted services for deregistered.
    pub async fn filter_readable(
        &self,
        caller: Option<&Caller>,
        services: Vec<NodeService>,
    ) -> Result<Vec<NodeService>, HttpError> {
        // One decision per service, not per instance.
        let names: BTreeSet<&str> = services.iter().map(|service| service.service.as_str()).collect();
        let pending = names.into_iter().map(async |name| {
            let is_readable = self.can_read(caller, Resource::Service(name)).await?;
            Ok::<_, HttpError>(is_readable.then(|| name.to_owned()))
        });
        let readable: BTreeSet<String> = try_join_all(pending).await?.into_iter().flatten().collect();
        Ok(services.into_iter().filter(|service| readable.contains(&service.service)).collect())
    }

    /// Removes the ids of allocations and the options of routes, unless the caller is known to be allowed to read their
    /// namespace.
    pub async fn hide_alloc_ids(&self, caller: Option<&Caller>, report: &mut RouteReport) {
        let Some(caller) = caller.filter(|caller| !caller.is_root) else { return };
        let mut readable = HashMap::new();
        for service in &mut report.services {
            let (namespace, _) = namespace::split(&service.name);
            if !readable.contains_key(namespace) {
                let reply = self.decide_without_waiting(&caller.check_request("GET", LIST_ALLOCS, namespace)).await;
                readable.insert(namespace.to_owned(), reply.is_some_and(|reply| reply.refusal.is_none()));
            }
            if !readable[namespace] {
                service.backends.iter_mut().for_each(|backend| backend.alloc_id.clear());
                service.http.iter_mut().for_each(|route| route.options.clear());
            }
        }
    }

    fn cache_decision(&self, check: CheckRequest, reply: CheckReply) {
        if check.encoded_len() + reply.encoded_len() > CACHE_ENTRY_BYTES_MAX {
            return;
        }
        let mut cache = self.lock();
        if cache.len() >= CACHE_ENTRIES_MAX {
            cache.clear();
        }
        cache.insert(check, (Instant::now(), reply));
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<CheckRequest, (Instant, CheckReply)>> {
        self.cache.lock()
    }

    /// Resolves when a server no longer allows a request that is still running.
    async fn wait_until_revoked(self: Arc<Self>, check: CheckRequest) {
        while self.decide(&check).await.map_or(true, |reply| reply.refusal.is_none()) {
            tokio::time::sleep(CACHE_TTL).await;
        }
    }
}

/// A request for no route, which requires a management token.
fn management_check(secret: Option<&str>) -> CheckRequest {
    CheckRequest { token: secret.map(str::to_owned), method: Method::GET.to_string(), ..CheckRequest::default() }
}

fn authorization_unavailable(reason: &str) -> HttpError {
    let hint = "root on this node needs no authorization";
    HttpError::internal(format!("failed to authorize the request with a server: {reason}; {hint}"))
}

fn to_result(CheckReply { status, refusal }: CheckReply) -> Result<(), HttpError> {
    let Some(text) = refusal else { return Ok(()) };
    let status = u16::try_from(status).ok().and_then(|status| StatusCode::from_u16(status).ok());
    Err(HttpError::new(status.unwrap_or(StatusCode::FORBIDDEN), text))
}

/// The caller of a request, for handlers that have to read the request to know which permission it
/// needs. Present only if ACLs are enabled.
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

    fn write_request(&self, resource: Resource<'_>) -> CheckRequest {
        match resource {
            Resource::Service(name) => self.check_request("PUT", WRITE_SERVICE, name),
            Resource::Node(id) => self.check_request("PUT", WRITE_NODE, &id.to_string()),
        }
    }

    fn read_request(&self, resource: Resource<'_>) -> CheckRequest {
        match resource {
            Resource::Service(name) => self.check_request("GET", READ_SERVICE, name),
            Resource::Node(id) => self.check_request("GET", READ_NODE, &id.to_string()),
        }
    }

    fn check_request(&self, method: &str, route: &str, name: &str) -> CheckRequest {
        CheckRequest {
            token: self.secret.clone(),
            method: method.to_owned(),
            route: route.to_owned(),
            names: vec![name.to_owned()],
            ..CheckRequest::default()
        }
    }
}

/// Middleware that authorizes requests for the routes that this node handles itself.
pub async fn authorize_request(State(agent): State<ApiState>, mut request: Request, next: Next) -> Response {
    if agent.authorizer.acl_enabled
        && let Some((id, endpoints)) = parse_check_update(&request)
        && peer::is_allocation(&agent, id, endpoints).await
    {
        request.extensions_mut().insert(OwnCheck);
    }
    run_if_authorized(agent.authorizer, request, next).await.unwrap_or_else(IntoResponse::into_response)
}

/// The allocation whose check the request updates, and the connection that it came on.
fn parse_check_update(request: &Request) -> Option<(model::AllocId, Endpoints)> {
    request.extensions().get::<MatchedPath>().filter(|route| route.as_str() == UPDATE_CHECK)?;
    Some((params::alloc_id(alloc_id_in_path(request.uri().path())?).ok()?, *request.extensions().get()?))
}

/// Middleware for requests through a task's socket. They need a valid token even while ACLs are disabled, because a
/// task may be less trusted than the machine that it runs on. Servers then also decide which of this node's own routes
/// it may use.
pub async fn authenticate_task(State(agent): State<ApiState>, request: Request, next: Next) -> Response {
    match agent.authorizer.authenticate(request).await {
        Ok(request) => next.run(request).await,
        Err(denied) => denied.into_response(),
    }
}

/// Middleware for remote clients. With ACLs enabled, tokens decide; without, only clients with a certificate are
/// accepted.
pub async fn authorize_remote(State(authorizer): State<Arc<Authorizer>>, request: Request, next: Next) -> Response {
    let is_unverified = request.extensions().get::<TlsConnection>().is_some_and(|client| !client.is_verified);
    if is_unverified && authorizer.is_acl_disabled_on_servers().await {
        HttpError::forbidden(CLIENT_CERT_REQUIRED).into_response()
    } else {
        next.run(request).await
    }
}

async fn run_if_authorized(authorizer: Arc<Authorizer>, request: Request, next: Next) -> Result<Response, HttpError> {
    let (mut parts, body) = request.into_parts();
    let at_a_task = parts.extensions.remove::<ViaTaskSocket>().is_some();
    // Requests without a route here are forwarded to a server, which checks them.
    let Some(route) = parts.extensions.get::<MatchedPath>().cloned().filter(|_| authorizer.acl_enabled || at_a_task)
    else {
        return Ok(next.run(Request::from_parts(parts, body)).await);
    };
    let secret = http_util::take_token(&mut parts);
    let is_root = secret.as_deref().is_some_and(|secret| authorizer.is_root(secret));
    parts.extensions.insert(Caller { secret: secret.clone(), is_root });
    let is_own_check = parts.extensions.get::<OwnCheck>().is_some();
    if is_root || is_own_check || !at_a_task && http_util::OPEN_AGENT_ROUTES.contains(&route.as_str()) {
        return Ok(next.run(Request::from_parts(parts, body)).await);
    }
    let names = RawPathParams::from_request_parts(&mut parts, &()).await.ok();
    let names = names.iter().flatten().map(|(_, value)| value.to_owned()).collect();
    let (method, route) = (parts.method.to_string(), route.as_str().to_owned());
    let check = CheckRequest { token: secret, method, route, names, address: None, at_a_task };
    authorizer.authorize(&check).await?;
    let is_read = parts.method == Method::GET;
    let request = Request::from_parts(parts, body);
    if !is_read {
        return Ok(next.run(request).await);
    }
    let revocation = Revocation::new(Arc::clone(&authorizer).wait_until_revoked(check.clone()));
    match revocation.run(request, next).await {
        Some(response) => Ok(response),
        None => {
            Err(authorizer.authorize(&check).await.err().unwrap_or_else(|| HttpError::forbidden("Permission denied")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::SessionStatus;
    use axum::body::Body;
    use axum::middleware::from_fn;
    use axum::routing::{get, put};
    use axum::{Extension, Router};
    use std::net::SocketAddr;
    use tokio::sync::watch;

    /// The authorizer of a node that has just started and reaches no server.
    async fn offline_authorizer(dir: &std::path::Path) -> Arc<Authorizer> {
        authorizer_for(dir, Vec::new()).await
    }

    async fn authorizer_for(dir: &std::path::Path, servers: Vec<SocketAddr>) -> Arc<Authorizer> {
        let credentials = crate::cluster::enroll::tests::credentials(dir).await;
        let session = SessionStatus { servers, ..SessionStatus::default() };
        Arc::new(Authorizer::new(ServerClient::new(credentials, watch::channel(session).1), true))
    }

    fn guarded(authorizer: Arc<Authorizer>, router: Router) -> Router {
        router.layer(from_fn(move |request: Request, next: Next| {
            let authorizer = Arc::clone(&authorizer);
            async move { run_if_authorized(authorizer, request, next).await.unwrap_or_else(IntoResponse::into_response) }
        }))
    }

    async fn status_of(router: Router, request: Request) -> StatusCode {
        let (client, server) = tokio::io::duplex(4096);
        tokio::spawn(http_util::serve_connection(server, router));
        http_util::forward(client, request).await.unwrap().status()
    }

    #[tokio::test]
    async fn open_routes_work_without_servers() {
        let dir = tempfile::tempdir().unwrap();
        let authorizer = offline_authorizer(dir.path()).await;
        let router = Router::new()
            .route("/v1/agent/health", get(()))
            .route("/v1/client/allocation/{id}/check/{service}/{check}", put(()))
            .route("/v1/client/stats", get(()));
        let router = guarded(authorizer, router);
        for (method, path, status) in [
            ("GET", "/v1/agent/health", 200),
            ("PUT", "/v1/client/allocation/a1/check/web/alive", 500),
            ("GET", "/v1/client/stats", 500),
        ] {
            let request = Request::builder().method(method).uri(path).header("host", "n1").body(Body::empty()).unwrap();
            assert_eq!(status_of(router.clone(), request).await, status, "{path}");
        }
        let update = Request::put("/v1/client/allocation/a1/check/web/alive").body(Body::empty()).unwrap();
        assert_eq!(status_of(router.layer(Extension(OwnCheck)), update).await, 200);
    }

    #[tokio::test]
    async fn task_socket_requires_a_token() {
        let dir = tempfile::tempdir().unwrap();
        let authorizer =
            Authorizer { acl_enabled: false, ..Arc::into_inner(offline_authorizer(dir.path()).await).unwrap() };
        let with_token = |token: &str| Request::builder().header("x-nomad-token", token).body(Body::empty()).unwrap();
        assert_eq!(authorizer.authenticate(with_token("")).await.unwrap_err().status(), StatusCode::UNAUTHORIZED);
        let check =
            |secret: &str| CheckRequest { token: Some(secret.to_owned()), at_a_task: true, ..CheckRequest::default() };
        authorizer.cache_decision(check("known"), CheckReply::default());
        authorizer
            .cache_decision(check("ended"), CheckReply { refusal: Some("Permission denied".to_owned()), status: 403 });
        assert_eq!(authorizer.authenticate(with_token("ended")).await.unwrap_err().status(), StatusCode::FORBIDDEN);
        let request = authorizer.authenticate(with_token("known")).await.unwrap();
        assert_eq!(
            (&request.headers()["x-nomad-token"], &request.headers()["host"]),
            (&"known".parse().unwrap(), &"localhost".parse().unwrap())
        );

        // Although ACLs are disabled, the servers decide about this node's own routes.
        let (method, route) = ("GET".to_owned(), "/v1/client/stats".to_owned());
        let denied = CheckReply { refusal: Some("Permission denied".to_owned()), status: 403 };
        authorizer.cache_decision(CheckRequest { method, route, ..check("known") }, denied);
        let authorizer = Arc::new(authorizer);
        let router = guarded(Arc::clone(&authorizer), Router::new().route("/v1/client/stats", get(())));
        let mut request = authorizer.authenticate(with_token("known")).await.unwrap();
        *request.uri_mut() = "/v1/client/stats".parse().unwrap();
        let router = router.layer(Extension(*request.extensions().get::<ViaTaskSocket>().unwrap()));
        assert_eq!(status_of(router, request).await, StatusCode::FORBIDDEN);
    }

    #[tokio::test(start_paused = true)]
    async fn check_updates_work_without_servers_unless_denied_before() {
        let dir = tempfile::tempdir().unwrap();
        let (authorizer, caller) =
            (offline_authorizer(dir.path()).await, Caller { secret: Some("t".to_owned()), is_root: false });
        assert!(authorizer.authorize_check_update(caller.clone(), Resource::Service("web")).await.is_ok());
        assert!(authorizer.authorize_write(caller.clone(), Resource::Service("web")).await.is_err());
        let denied = CheckReply { refusal: Some("Permission denied".to_owned()), status: 403 };
        authorizer.cache_decision(caller.check_request("PUT", WRITE_SERVICE, "web"), denied);
        tokio::time::advance(CACHE_TTL * 2).await;
        assert_eq!(
            authorizer.authorize_check_update(caller, Resource::Service("web")).await,
            Err(HttpError::forbidden("Permission denied"))
        );
    }

    #[tokio::test]
    async fn check_updates_do_not_wait_for_unreachable_servers() {
        let dir = tempfile::tempdir().unwrap();
        let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let authorizer = authorizer_for(dir.path(), vec![silent.local_addr().unwrap()]).await;
        let update =
            authorizer.authorize_check_update(Caller { secret: None, is_root: false }, Resource::Service("web"));
        assert_eq!(tokio::time::timeout(Duration::from_secs(1), update).await, Ok(Ok(())));
    }

    #[tokio::test]
    async fn registered_services_are_filtered_by_read_permission() {
        let dir = tempfile::tempdir().unwrap();
        let (authorizer, caller) = (offline_authorizer(dir.path()).await, Caller { secret: None, is_root: false });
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
        let denied = CheckReply { refusal: Some("Permission denied".to_owned()), status: 403 };
        authorizer.cache_decision(caller.check_request("GET", READ_SERVICE, "web"), CheckReply::default());
        authorizer.cache_decision(caller.check_request("GET", READ_SERVICE, "db"), denied);
        let web = [service("web", 1), service("web", 2)];
        let all = || vec![web[0].clone(), service("db", 1), web[1].clone()];
        assert_eq!(authorizer.filter_readable(Some(&caller), all()).await, Ok(web.to_vec()));
        let unknown = authorizer.filter_readable(Some(&caller), vec![web[0].clone(), service("api", 1)]).await;
        assert_eq!(unknown.map_err(|error| error.status()), Err(StatusCode::INTERNAL_SERVER_ERROR));
        assert_eq!(authorizer.filter_readable(Some(&Caller { is_root: true, ..caller }), all()).await, Ok(all()));
        assert_eq!(authorizer.filter_readable(None, all()).await, Ok(all()));
    }

    #[tokio::test]
    async fn routes_show_allocation_ids_only_to_readers_of_the_namespace() {
        let dir = tempfile::tempdir().unwrap();
        let (authorizer, caller) = (offline_authorizer(dir.path()).await, Caller { secret: None, is_root: false });
        authorizer.cache_decision(caller.check_request("GET", LIST_ALLOCS, "default"), CheckReply::default());
        let denied = CheckReply { refusal: Some("Permission denied".to_owned()), status: 403 };
        authorizer.cache_decision(caller.check_request("GET", LIST_ALLOCS, "prod"), denied);
        let backend = r#"{"alloc_id": "a1", "node": "n1", "address": "10.64.0.2", "port": 80, "weight": 1,
            "state": "active", "ring_share": 1, "packets": 0, "bytes": 0, "flows": 0}"#;
        let services = ["web", "web@prod", "web@undecided"].map(|name| nomad_api::routes::RouteService {
            name: name.to_owned(),
            backends: vec![serde_json::from_str(backend).unwrap()],
            http: vec![nomad_api::routes::HttpRoute {
                options: [("gzip=true".to_owned(), Vec::new())].into(),
                ..Default::default()
            }],
            ..Default::default()
        });
        let mut report = RouteReport { services: services.into(), ..RouteReport::default() };
        authorizer.hide_alloc_ids(Some(&caller), &mut report).await;
        let ids: Vec<&str> = report.services.iter().map(|service| service.backends[0].alloc_id.as_str()).collect();
        assert_eq!(ids, ["a1", "", ""]);
        assert!(report.services.iter().map(|service| service.http[0].options.len()).eq([1, 0, 0]));
    }
}
