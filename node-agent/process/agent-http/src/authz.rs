//! Authorization for this node's HTTP API. Root on this node may do everything. For all other callers a server decides;
//! its table of required permissions includes this node's own routes.
//!
//! Decisions are cached for some seconds, and for as long as no server can be reached.

use super::acl_tokens::AgentTokens;
use super::{alloc_id_in_path, params, peer};
use crate::ApiState;
use agent_core::cluster::client::ServerClient;
use axum::extract::{FromRequestParts, MatchedPath, RawPathParams, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use config::AclConfig;
use futures::future::try_join_all;
use http_util::local_peer::{self, LOCAL_PROCESS_PREFIX, Peer, PeerError};
use http_util::{Endpoints, HttpError, Revocation, RootKey, TlsConnection};
use model::acl::{AclSettings, Api, ConsulAclMode};
use model::{NodeId, NodeService, RoutingSnapshot, namespace};
use nomad_api::routes::RouteReport;
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;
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
pub(crate) const LIST_ALLOCS: &str = "/v1/allocations";
/// The same for the requests and flows of a namespace.
pub(crate) const TAP: &str = "/v1/mesh/cluster/tap";
/// An allocation may use this route for its own checks without a token.
const UPDATE_CHECK: &str = "/v1/client/allocation/{id}/check/{service}/{check}";
/// Open, except in compatibility mode.
const CONSUL_METRICS: &str = "/v1/agent/metrics";
/// The routes that affect both APIs, so that the ACLs of either apply.
const SHARED_ROUTES: [&str; 3] = ["/v1/agent/join/{address}", "/v1/agent/leave", "/v1/agent/monitor"];
/// The routes that an operator needs while the node has no cluster whose servers could check a token.
const UNENROLLED_ROUTES: [&str; 3] = ["/v1/agent/join/{address}", "/v1/agent/leave", "/v1/agent/self"];
/// The other routes that Consul's recovery token may use.
const RECOVERY_ROUTES: [&str; 6] = [
    "/v1/agent/self",
    "/v1/agent/host",
    "/v1/agent/version",
    "/v1/agent/reload",
    "/v1/agent/token/{kind}",
    CONSUL_METRICS,
];

const TOKEN_REQUIRED: &str = "the task API requires a token: add `identity { env = true }` to the task, and send \
    NOMAD_TOKEN in the X-Nomad-Token header";

const CLIENT_CERT_REQUIRED: &str = "ACLs are disabled, so remote clients need a client certificate: enable `acl` on the \
    servers, or set `verify_https_client` and `ca_file` in this node's `tls` block";

/// Names of namespaces; `None` stands for all.
type Namespaces = Option<BTreeSet<String>>;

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

/// Marks a request that needs a token, although its route is one of [`http_util::OPEN_AGENT_ROUTES`].
#[derive(Clone, Copy)]
struct NotOpen;

/// Marks an update of a check that comes from the check's own allocation.
#[derive(Clone, Copy)]
struct OwnCheck;

pub struct Authorizer {
    servers: ServerClient,
    settings: AclSettings,
    /// This node's name, which Consul's `agent` rules match.
    node: String,
    tokens: AgentTokens,
    root: OnceLock<RootKey>,
    cache: Mutex<HashMap<CheckRequest, (Instant, CheckReply)>>,
}

impl Authorizer {
    pub fn new(servers: ServerClient, config: &AclConfig, node: &str, tokens: AgentTokens) -> Self {
        let settings = AclSettings { nomad: config.nomad, consul: config.consul };
        Self { servers, settings, node: node.to_owned(), tokens, root: OnceLock::new(), cache: Mutex::default() }
    }

    /// A caller of Consul's API with this token, or else with the default one.
    pub fn consul_caller(&self, secret: Option<String>) -> Caller {
        let secret = secret.or_else(|| self.tokens.default_token());
        Caller { secret, is_root: false, consul_node: self.consul_node(Api::Consul) }
    }

    /// The caller of a request, also of one that has not passed this node's authorization.
    pub fn caller_of(&self, request: &Parts) -> Caller {
        request.extensions.get::<Caller>().cloned().unwrap_or_else(|| {
            let secret = http_util::take_token(&mut request.clone());
            let is_root = secret.as_deref().is_some_and(|secret| self.is_root(secret));
            Caller { secret, is_root, consul_node: None }
        })
    }

    pub fn tokens(&self) -> &AgentTokens {
        &self.tokens
    }

    /// Whether this node has the servers check requests to the API. Without a setting it does, and so follows them.
    pub fn is_acl_enabled(&self, api: Api) -> bool {
        self.setting(api) != Some(false)
    }

    fn setting(&self, api: Api) -> Option<bool> {
        match api {
            Api::Nomad => self.settings.nomad,
            Api::Consul => self.settings.consul.map(|mode| mode != ConsulAclMode::Disabled),
        }
    }

    /// Whether the ACLs of the other API apply to the route. A node that has no setting for that API and reaches no
    /// server has nothing of it to protect.
    fn is_guarded_by_other(&self, api: Api, route: &str) -> bool {
        SHARED_ROUTES.contains(&route) && self.setting(api.other()).unwrap_or_else(|| self.servers.has_session())
    }

    /// Whether the caller may use one of Consul's routes for the agent itself without a server's decision.
    async fn is_allowed_locally(&self, route: &str, secret: Option<&str>, peer: Option<Peer>) -> bool {
        if secret.is_some_and(|secret| self.tokens.is_recovery(secret)) {
            let bypasses_nomad = self.settings.nomad == Some(true) && self.servers.has_session();
            return RECOVERY_ROUTES.contains(&route) || SHARED_ROUTES.contains(&route) && !bypasses_nomad;
        }
        let Some(peer) = peer.filter(|_| !self.servers.is_enrolled() && UNENROLLED_ROUTES.contains(&route)) else {
            return false;
        };
        // Whoever chooses the node's cluster controls the node.
        let owners = [0, nix::unistd::geteuid().as_raw()];
        local_peer::identify(peer).await.is_ok_and(|peer| !peer.is_daemon && owners.contains(&peer.uid))
    }

    /// The node's name if the request is for Consul's API, as a [`CheckRequest`] has it.
    fn consul_node(&self, api: Api) -> Option<String> {
        (api == Api::Consul).then(|| self.node.clone())
    }

    /// A request for no route, which requires a management token.
    fn management_check(&self, api: Api, secret: Option<&str>) -> CheckRequest {
        CheckRequest {
            token: secret.map(str::to_owned),
            method: Method::GET.to_string(),
            consul_node: self.consul_node(api),
            ..CheckRequest::default()
        }
    }

    /// Publishes the key with which root on this node uses the API at this address.
    pub fn publish_key(&self, address: SocketAddr) {
        let key =
            agent_core::util::random::random_bits().and_then(|bits| RootKey::publish(address, format!("{bits:032x}")));
        match key {
            Ok(key) => drop(self.root.set(key)),
            Err(error) => {
                tracing::warn!(%error, "failed to publish the root key; `meshctl` on this node will need a token")
            }
        }
    }

    pub(super) fn is_root(&self, secret: &str) -> bool {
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
    async fn authenticate(&self, api: Api, request: Request) -> Result<Request, HttpError> {
        let (mut parts, body) = request.into_parts();
        let secret = http_util::take_token(&mut parts)
            .ok_or_else(|| HttpError::new(StatusCode::UNAUTHORIZED, TOKEN_REQUIRED))?;
        http_util::set_token(&mut parts, &secret);
        if !self.is_root(&secret) {
            let token = Some(secret);
            let consul_node = self.consul_node(api);
            self.authorize(&CheckRequest { token, at_a_task: true, consul_node, ..CheckRequest::default() }).await?;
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
            Err(status) => status,
        };
        cached.map(|(_, reply)| reply).ok_or(error)
    }

    /// Whether the servers allow a caller without a token what only management tokens may do.
    async fn is_acl_disabled_on_servers(&self, api: Api) -> bool {
        self.decide(&self.management_check(api, None)).await.is_ok_and(|reply| reply.refusal.is_none())
    }

    /// Whether Consul's ACLs are disabled here, and a server says the same.
    pub async fn is_acl_disabled(self: Arc<Self>) -> bool {
        if self.setting(Api::Consul) == Some(true) {
            return false;
        }
        let reply = self.servers.check_access(self.management_check(Api::Consul, None)).await;
        reply.is_ok_and(|reply| reply.refusal.is_none())
    }

    /// Whether the servers would filter nothing out of a response of Consul's API to this token: it is a management token, or ACLs are
    /// disabled.
    pub async fn is_unrestricted(&self, secret: Option<&str>) -> bool {
        let check = self.management_check(Api::Consul, secret);
        self.decide_without_waiting(&check).await.is_some_and(|reply| reply.refusal.is_none())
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

    /// Whether the caller is known to be allowed to read the namespace's jobs.
    pub async fn can_read_jobs(&self, caller: &Caller, namespace: &str) -> bool {
        let check = caller.check_request("GET", LIST_ALLOCS, namespace);
        caller.is_root || self.decide_without_waiting(&check).await.is_some_and(|reply| reply.refusal.is_none())
    }

    /// Removes the ids of allocations, the names of their checks and the options of routes, unless the caller is known
    /// to be allowed to read their namespace.
    pub async fn hide_alloc_ids(&self, caller: Option<&Caller>, report: &mut RouteReport) {
        let Some(caller) = caller.filter(|caller| !caller.is_root) else { return };
        let mut readable = HashMap::new();
        for service in &mut report.services {
            let (namespace, _) = namespace::split(&service.name);
            if !readable.contains_key(namespace) {
                readable.insert(namespace.to_owned(), self.can_read_jobs(caller, namespace).await);
            }
            if !readable[namespace] {
                for backend in &mut service.backends {
                    (backend.alloc_id, backend.reason) = Default::default();
                }
                service.http.iter_mut().for_each(|route| route.options.clear());
            }
        }
    }

    /// Whether the caller may do everything. There is none if a server asks, or if access control is off.
    pub async fn is_management(&self, caller: Option<&Caller>) -> bool {
        let Some(caller) = caller.filter(|caller| !caller.is_root) else { return true };
        self.authorize(&self.management_check(Api::Nomad, caller.secret())).await.is_ok()
    }

    /// Those of the `requested` namespaces in which the caller may use `route`; `None` stands for all. Fails with the
    /// servers' refusal if there is none.
    pub async fn permitted_namespaces(
        &self,
        caller: Option<&Caller>,
        route: &str,
        requested: Namespaces,
        routing: &watch::Receiver<Option<RoutingSnapshot>>,
    ) -> Result<Namespaces, HttpError> {
        let Some(caller) = caller.filter(|caller| !caller.is_root) else { return Ok(requested) };
        if self.authorize(&self.management_check(Api::Nomad, caller.secret())).await.is_ok() {
            return Ok(requested);
        }
        let routing = routing.borrow().clone().unwrap_or_default();
        let in_use = routing.services.keys().map(|key| namespace::split(key).0).chain([namespace::DEFAULT]);
        let is_requested = |name: &&str| requested.as_ref().is_none_or(|names| names.contains(*name));
        let mut permitted = BTreeSet::new();
        let mut refusal = None;
        for name in in_use.filter(is_requested).collect::<BTreeSet<_>>() {
            match self.authorize(&caller.check_request("GET", route, name)).await {
                Ok(()) => drop(permitted.insert(name.to_owned())),
                Err(error) => refusal = Some(error),
            }
        }
        refusal.filter(|_| permitted.is_empty()).map_or(Ok(Some(permitted)), Err)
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
    consul_node: Option<String>,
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
            consul_node: self.consul_node.clone(),
            ..CheckRequest::default()
        }
    }
}

/// Middleware that authorizes requests for the routes of Nomad's API that this node handles itself.
pub async fn authorize_request(State(agent): State<ApiState>, mut request: Request, next: Next) -> Response {
    if agent.authorizer.is_acl_enabled(Api::Nomad)
        && let Some((id, endpoints)) = parse_check_update(&request)
        && peer::is_allocation(&agent, id, endpoints).await
    {
        request.extensions_mut().insert(OwnCheck);
    }
    run_if_authorized(Arc::clone(&agent.authorizer), Api::Nomad, request, next)
        .await
        .unwrap_or_else(IntoResponse::into_response)
}

/// The same for Consul's API, where requests without a token get the default token.
pub async fn authorize_consul_request(State(agent): State<ApiState>, request: Request, next: Next) -> Response {
    let mut request = agent.authorizer.tokens.with_default(request);
    if agent.config.compatibility_mode && request.uri().path() == CONSUL_METRICS {
        request.extensions_mut().insert(NotOpen);
    }
    run_if_authorized(Arc::clone(&agent.authorizer), Api::Consul, request, next)
        .await
        .unwrap_or_else(IntoResponse::into_response)
}

/// The path prefix for forwarding a request to a server. For a bootstrap, it says that the caller is a process of a
/// server's machine and not a task, which only this agent can see.
pub async fn caller_prefix(agent: &ApiState, request: &Parts) -> Result<&'static str, HttpError> {
    let is_beside_server = || {
        let own = agent.description.node().address;
        let is_local = |server: &SocketAddr| server.ip().is_loopback() || server.ip() == own;
        agent.config.local_server.is_some() || agent.session.borrow().servers.iter().any(is_local)
    };
    let is_bootstrap = request.uri.path() == "/v1/acl/bootstrap" && agent.config.acl.loopback_bootstrap == Some(true);
    if !is_bootstrap || !is_beside_server() {
        return Ok("");
    }
    let has_token = http_util::take_token(&mut request.clone()).is_some();
    match local_peer::check_operator(request).await {
        Ok(()) => Ok(LOCAL_PROCESS_PREFIX),
        // A server accepts a management token from anybody, and tells others whether the bootstrap is done.
        Err(reason) if has_token || matches!(reason, PeerError::Remote | PeerError::Forwarded) => Ok(""),
        Err(reason) => Err(reason.to_bootstrap_error()),
    }
}

/// The allocation whose check the request updates, and the connection that it came on.
fn parse_check_update(request: &Request) -> Option<(model::AllocId, Endpoints)> {
    request.extensions().get::<MatchedPath>().filter(|route| route.as_str() == UPDATE_CHECK)?;
    Some((params::alloc_id(alloc_id_in_path(request.uri().path())?).ok()?, *request.extensions().get()?))
}

/// Middleware for requests through a task's socket. They need a valid token even while ACLs are disabled, because a
/// task may be less trusted than the machine that it runs on. Servers then also decide which of this node's own routes
/// it may use.
pub async fn authenticate_task(State((agent, api)): State<(ApiState, Api)>, request: Request, next: Next) -> Response {
    match agent.authorizer.authenticate(api, request).await {
        Ok(request) => next.run(request).await,
        Err(denied) => denied.into_response(),
    }
}

/// Middleware for remote clients. With ACLs enabled, tokens decide; without, only clients with a certificate are
/// accepted.
pub async fn authorize_remote(State((agent, api)): State<(ApiState, Api)>, request: Request, next: Next) -> Response {
    let options = match api {
        Api::Nomad => &agent.config.http_options,
        Api::Consul => &agent.config.consul_options,
    };
    let is_unverified = request.extensions().get::<TlsConnection>().is_some_and(|client| !client.is_verified);
    if is_unverified && !options.allow_insecure && agent.authorizer.is_acl_disabled_on_servers(api).await {
        HttpError::forbidden(CLIENT_CERT_REQUIRED).into_response()
    } else {
        next.run(request).await
    }
}

async fn run_if_authorized(
    authorizer: Arc<Authorizer>,
    api: Api,
    request: Request,
    next: Next,
) -> Result<Response, HttpError> {
    let (mut parts, body) = request.into_parts();
    let at_a_task = parts.extensions.remove::<ViaTaskSocket>().is_some();
    // Requests without a route here are forwarded to a server, which checks them.
    let is_checked = |route: &MatchedPath| {
        at_a_task || authorizer.is_acl_enabled(api) || authorizer.is_guarded_by_other(api, route.as_str())
    };
    let Some(route) = parts.extensions.get::<MatchedPath>().cloned().filter(is_checked) else {
        return Ok(next.run(Request::from_parts(parts, body)).await);
    };
    let secret = http_util::take_token(&mut parts);
    let is_root = secret.as_deref().is_some_and(|secret| authorizer.is_root(secret));
    parts.extensions.insert(Caller { secret: secret.clone(), is_root, consul_node: authorizer.consul_node(api) });
    if let Some(secret) = secret.as_deref().filter(|_| api == Api::Consul && !is_root) {
        // Some handlers ask a server on the caller's behalf.
        http_util::set_token(&mut parts, secret);
    }
    let is_own_check = parts.extensions.get::<OwnCheck>().is_some();
    let is_open = !at_a_task
        && parts.extensions.get::<NotOpen>().is_none()
        && http_util::OPEN_AGENT_ROUTES.contains(&route.as_str());
    let peer = Peer::of(&parts.extensions);
    if is_root
        || is_own_check
        || is_open
        || api == Api::Consul && authorizer.is_allowed_locally(route.as_str(), secret.as_deref(), peer).await
    {
        return Ok(next.run(Request::from_parts(parts, body)).await);
    }
    let names = RawPathParams::from_request_parts(&mut parts, &()).await.ok();
    let names = names.iter().flatten().map(|(_, value)| value.to_owned()).collect();
    let method = parts.method.to_string();
    let route = route.as_str().to_owned();
    let check = CheckRequest {
        token: secret,
        method,
        route,
        names,
        address: None,
        at_a_task,
        consul_node: authorizer.consul_node(api),
    };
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
    use agent_core::cluster::SessionStatus;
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
        let credentials = agent_core::fixtures::credentials(dir).await;
        let session = SessionStatus { servers, ..SessionStatus::default() };
        let tokens = config::ConsulTokens { agent_recovery: Some("recovery".to_owned()), ..Default::default() };
        let servers = ServerClient::new(credentials, watch::channel(session).1);
        Arc::new(Authorizer::new(servers, &true.into(), "n1", AgentTokens::configured(&tokens)))
    }

    fn guarded(authorizer: Arc<Authorizer>, api: Api, router: Router) -> Router {
        router.layer(from_fn(move |request: Request, next: Next| {
            let authorizer = Arc::clone(&authorizer);
            async move {
                run_if_authorized(authorizer, api, request, next).await.unwrap_or_else(IntoResponse::into_response)
            }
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
        let router = guarded(authorizer, Api::Nomad, router);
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
    async fn consuls_agent_routes_work_without_servers_unless_an_api_guards_them() {
        use ConsulAclMode::{Deny, Disabled};
        for (nomad, consul, token, path, status) in [
            (Some(true), Deny, "recovery", "/v1/agent/self", 200),
            (Some(true), Deny, "recovery", "/v1/agent/monitor", 200),
            (Some(true), Deny, "recovery", "/v1/agent/services", 500),
            (Some(true), Deny, "other", "/v1/agent/self", 500),
            (Some(true), Disabled, "", "/v1/agent/self", 200),
            (Some(true), Disabled, "", "/v1/agent/monitor", 500),
            (None, Disabled, "", "/v1/agent/monitor", 200),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let settings = AclSettings { nomad, consul: Some(consul) };
            let authorizer = Authorizer { settings, ..Arc::into_inner(offline_authorizer(dir.path()).await).unwrap() };
            let router = guarded(Arc::new(authorizer), Api::Consul, Router::new().route(path, get(())));
            let request = Request::get(path).header("x-consul-token", token).body(Body::empty()).unwrap();
            assert_eq!(status_of(router, request).await, status, "{path} with {token:?} and {settings:?}");
        }
    }

    #[tokio::test]
    async fn task_socket_requires_a_token() {
        let dir = tempfile::tempdir().unwrap();
        let authorizer = Authorizer {
            settings: AclSettings { nomad: Some(false), consul: None },
            ..Arc::into_inner(offline_authorizer(dir.path()).await).unwrap()
        };
        let with_token = |token: &str| Request::builder().header("x-nomad-token", token).body(Body::empty()).unwrap();
        assert_eq!(
            authorizer.authenticate(Api::Nomad, with_token("")).await.unwrap_err().status(),
            StatusCode::UNAUTHORIZED
        );
        let check =
            |secret: &str| CheckRequest { token: Some(secret.to_owned()), at_a_task: true, ..CheckRequest::default() };
        authorizer.cache_decision(check("known"), CheckReply::default());
        authorizer
            .cache_decision(check("ended"), CheckReply { refusal: Some("Permission denied".to_owned()), status: 403 });
        assert_eq!(
            authorizer.authenticate(Api::Nomad, with_token("ended")).await.unwrap_err().status(),
            StatusCode::FORBIDDEN
        );
        let request = authorizer.authenticate(Api::Nomad, with_token("known")).await.unwrap();
        assert_eq!(
            (&request.headers()["x-nomad-token"], &request.headers()["host"]),
            (&"known".parse().unwrap(), &"localhost".parse().unwrap())
        );

        // Although ACLs are disabled, the servers decide about this node's own routes.
        let method = "GET".to_owned();
        let route = "/v1/client/stats".to_owned();
        let denied = CheckReply { refusal: Some("Permission denied".to_owned()), status: 403 };
        authorizer.cache_decision(CheckRequest { method, route, ..check("known") }, denied);
        let authorizer = Arc::new(authorizer);
        let router = guarded(Arc::clone(&authorizer), Api::Nomad, Router::new().route("/v1/client/stats", get(())));
        let mut request = authorizer.authenticate(Api::Nomad, with_token("known")).await.unwrap();
        *request.uri_mut() = "/v1/client/stats".parse().unwrap();
        let router = router.layer(Extension(*request.extensions().get::<ViaTaskSocket>().unwrap()));
        assert_eq!(status_of(router, request).await, StatusCode::FORBIDDEN);
    }

    #[tokio::test(start_paused = true)]
    async fn check_updates_work_without_servers_unless_denied_before() {
        let dir = tempfile::tempdir().unwrap();
        let authorizer = offline_authorizer(dir.path()).await;
        let caller = Caller { secret: Some("t".to_owned()), is_root: false, consul_node: None };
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
        let update = authorizer.authorize_check_update(
            Caller { secret: None, is_root: false, consul_node: None },
            Resource::Service("web"),
        );
        assert_eq!(tokio::time::timeout(Duration::from_secs(1), update).await, Ok(Ok(())));
    }

    #[tokio::test]
    async fn registered_services_are_filtered_by_read_permission() {
        let dir = tempfile::tempdir().unwrap();
        let authorizer = offline_authorizer(dir.path()).await;
        let caller = Caller { secret: None, is_root: false, consul_node: None };
        let service = |name: &str, number: u8| NodeService {
            id: format!("{name}-{number}"),
            service: name.to_owned(),
            ..fixtures::node_service()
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
        let authorizer = offline_authorizer(dir.path()).await;
        let caller = Caller { secret: None, is_root: false, consul_node: None };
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
