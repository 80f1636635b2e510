//! Consul's `/v1/agent` API for services that programs register themselves. Lists also include the
//! services of this node's allocations, which the servers provide.

use super::get_from_servers;
use crate::AgentHandle;
use crate::cluster::session::SessionStatus;
use crate::http::authz::{Caller, Resource};
use crate::http::params::{HttpResult, QueryParams, json};
use crate::registry::{CheckRequest, RegistryError, ServiceRequest, Subject, health};
use axum::body::Bytes;
use axum::extract::{Extension, Path, State};
use axum::http::StatusCode;
use axum::response::IntoResponse;
use axum::routing::{get, put};
use axum::{Json, Router};
use http_util::{Filter, HttpError, Offload, WAIT_MAX, read_body};
use model::{Health, NodeCheck, NodeService, Registrations};
use serde::Deserialize;
use serde_json::{Map, Value, json as value};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

type Shared = State<AgentHandle>;
type MaybeCaller = Option<Extension<Caller>>;

/// Interval for asking the servers about services of allocations: they do not notify this node of changes.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Prefix of the ids of all services that belong to allocations.
const ALLOC_SERVICE_PREFIX: &str = "_nomad-task-";

pub(crate) fn routes() -> Router<AgentHandle> {
    Router::new()
        .route("/v1/agent/services", get(services))
        .route("/v1/agent/service/{id}", get(service))
        .route("/v1/agent/checks", get(checks))
        .route("/v1/agent/health/service/id/{id}", get(health_by_id))
        .route("/v1/agent/health/service/name/{name}", get(health_by_name))
        .route("/v1/agent/service/register", put(register))
        .route("/v1/agent/service/deregister/{id}", put(deregister))
        .route("/v1/agent/service/maintenance/{id}", put(service_maintenance))
        .route("/v1/agent/maintenance", put(node_maintenance))
        .route("/v1/agent/check/register", put(register_check))
        .route("/v1/agent/check/deregister/{id}", put(deregister_check))
        .route("/v1/agent/check/pass/{id}", put(pass))
        .route("/v1/agent/check/warn/{id}", put(warn))
        .route("/v1/agent/check/fail/{id}", put(fail))
        .route("/v1/agent/check/update/{id}", put(update))
}

impl From<RegistryError> for HttpError {
    fn from(error: RegistryError) -> Self {
        let status = match error {
            RegistryError::Invalid(_) => StatusCode::BAD_REQUEST,
            RegistryError::Unknown { .. } => StatusCode::NOT_FOUND,
            RegistryError::Store(_) => StatusCode::INTERNAL_SERVER_ERROR,
        };
        HttpError::new(status, error.to_string())
    }
}

/// Consul's response to a successful request without a result: 200 with an empty body.
fn empty_ok() -> HttpResult {
    Ok(StatusCode::OK.into_response())
}

async fn register(State(agent): Shared, caller: MaybeCaller, params: QueryParams, body: Bytes) -> HttpResult {
    let request: ServiceRequest = read_body(&body)?;
    for subject in agent.registry.affected_subjects(&request)? {
        authorize_write(&agent, caller.clone(), &subject).await?;
    }
    let resolved = agent.registry.resolve_address(request).await?;
    agent.gate.check_service_address(&resolved.request.address).await?;
    agent.registry.register(resolved, params.flag("replace-existing-checks", false)?).await?;
    empty_ok()
}

async fn deregister(State(agent): Shared, caller: MaybeCaller, Path(id): Path<String>) -> HttpResult {
    reject_alloc_service(&agent, &id)?;
    authorize_write(&agent, caller, &Some(agent.registry.service_name(&id)?)).await?;
    agent.registry.deregister(&id).await?;
    empty_ok()
}

async fn service_maintenance(
    State(agent): Shared,
    caller: MaybeCaller,
    Path(id): Path<String>,
    params: QueryParams,
) -> HttpResult {
    reject_alloc_service(&agent, &id)?;
    let reason = maintenance_reason(&params)?;
    authorize_write(&agent, caller, &Some(agent.registry.service_name(&id)?)).await?;
    agent.registry.set_service_maintenance(&id, reason).await?;
    empty_ok()
}

async fn node_maintenance(State(agent): Shared, caller: MaybeCaller, params: QueryParams) -> HttpResult {
    let reason = maintenance_reason(&params)?;
    authorize_write(&agent, caller, &None).await?;
    agent.registry.set_node_maintenance(reason).await?;
    empty_ok()
}

/// The reason for maintenance mode; `None` if the request ends it.
fn maintenance_reason(params: &QueryParams) -> Result<Option<String>, HttpError> {
    if params.get("enable").is_none() {
        return Err(HttpError::bad_request("Missing value for enable"));
    }
    let reason = params.get("reason").unwrap_or("nobody gave a reason").to_owned();
    Ok(params.flag("enable", true)?.then_some(reason))
}

async fn register_check(State(agent): Shared, caller: MaybeCaller, body: Bytes) -> HttpResult {
    let request: CheckRequest = read_body(&body)?;
    let subject = match request.service_id.as_str() {
        "" => None,
        id => Some(agent.registry.service_name(id)?),
    };
    authorize_write(&agent, caller.clone(), &subject).await?;
    // The new check may replace one with the same id that belongs to another service.
    let id = if request.id.is_empty() { &request.name } else { &request.id };
    if let Ok(subject) = agent.registry.subject_of_check(id) {
        authorize_write(&agent, caller, &subject).await?;
    }
    agent.registry.register_check(request).await?;
    empty_ok()
}

async fn deregister_check(State(agent): Shared, caller: MaybeCaller, Path(id): Path<String>) -> HttpResult {
    authorize_write(&agent, caller, &agent.registry.subject_of_check(&id)?).await?;
    agent.registry.deregister_check(&id).await?;
    empty_ok()
}

async fn pass(agent: Shared, caller: MaybeCaller, id: Path<String>, params: QueryParams) -> HttpResult {
    update_ttl_check(agent, caller, id, Health::Passing, params.get("note").unwrap_or_default()).await
}

async fn warn(agent: Shared, caller: MaybeCaller, id: Path<String>, params: QueryParams) -> HttpResult {
    update_ttl_check(agent, caller, id, Health::Warning, params.get("note").unwrap_or_default()).await
}

async fn fail(agent: Shared, caller: MaybeCaller, id: Path<String>, params: QueryParams) -> HttpResult {
    update_ttl_check(agent, caller, id, Health::Critical, params.get("note").unwrap_or_default()).await
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
struct UpdateBody {
    status: String,
    output: String,
}

async fn update(agent: Shared, caller: MaybeCaller, id: Path<String>, body: Bytes) -> HttpResult {
    let UpdateBody { status, output } = read_body(&body)?;
    update_ttl_check(agent, caller, id, health(&status).map_err(HttpError::bad_request)?, &output).await
}

async fn update_ttl_check(
    State(agent): Shared,
    shown: MaybeCaller,
    Path(id): Path<String>,
    health: Health,
    note: &str,
) -> HttpResult {
    let subject = agent.registry.subject_of_check(&id)?;
    if let Some(Extension(caller)) = shown {
        agent.gate.authorize_check_update(caller, resource_of(&agent, &subject)).await?;
    }
    agent.registry.set_check(&id, health, note.to_owned()).await?;
    empty_ok()
}

/// Checks whether the caller may change the service, or the node. Handlers call this themselves because the
/// service's name is in the request's body, or known only to this agent by its id.
async fn authorize_write(agent: &AgentHandle, shown: MaybeCaller, subject: &Subject) -> Result<(), HttpError> {
    match shown {
        Some(Extension(caller)) => agent.gate.authorize_write(caller, resource_of(agent, subject)).await,
        None => Ok(()),
    }
}

fn resource_of<'a>(agent: &AgentHandle, subject: &'a Subject) -> Resource<'a> {
    subject.as_deref().map_or_else(|| Resource::Node(agent.description.node().id), Resource::Service)
}

/// Refuses ids that are reserved for services of allocations, unless such a service is registered
/// here: Nomad agents that are still in use register theirs with ids of this kind.
fn reject_alloc_service(agent: &AgentHandle, id: &str) -> Result<(), HttpError> {
    match id.starts_with(ALLOC_SERVICE_PREFIX) && agent.registry.service_name(id).is_err() {
        true => {
            Err(HttpError::bad_request(format!("{id} is registered by its allocation: stop that, or change its job")))
        }
        false => Ok(()),
    }
}

/// This node's services and checks that the caller may read, by id. While no server can be reached,
/// only those that are registered here.
struct LocalCatalog {
    services: Map<String, Value>,
    checks: Map<String, Value>,
}

impl LocalCatalog {
    /// Collects the services and checks. `is_asked` selects among the services that are registered here.
    async fn of(
        agent: &AgentHandle,
        shown: MaybeCaller,
        is_wanted: impl Fn(&NodeService) -> bool,
    ) -> Result<Self, HttpError> {
        // Wait for the first session: a list that is incomplete because the agent has just started
        // would make programs believe that services are gone.
        SessionStatus::wait_for_first_attempt(agent.session.clone()).await;
        let node = agent.description.node();
        let caller = shown.map(|Extension(caller)| caller);
        let services = get_from_servers(agent, caller.as_ref(), &format!("/v1/catalog/node/{}", node.id)).await;
        let checks = get_from_servers(agent, caller.as_ref(), &format!("/v1/health/node/{}", node.id)).await;
        let mut known = Self { services: Map::new(), checks: Map::new() };
        if let Some(Value::Object(found)) = services.and_then(|mut node| node.get_mut("Services").map(Value::take)) {
            known.services.extend(found.into_iter().filter(|(id, _)| id.starts_with(ALLOC_SERVICE_PREFIX)));
        }
        if let Some(Value::Array(found)) = checks {
            let of_allocs = found
                .into_iter()
                .filter(|check| check["ServiceID"].as_str().is_some_and(|id| id.starts_with(ALLOC_SERVICE_PREFIX)));
            known.checks.extend(of_allocs.filter_map(|check| Some((check["CheckID"].as_str()?.to_owned(), check))));
        }
        let Registrations { services, checks: of_node } = agent.registry.all();
        if !of_node.is_empty() && agent.gate.can_read(caller.as_ref(), Resource::Node(node.id)).await? {
            known.checks.extend(of_node.iter().map(|check| (check.id.clone(), check_json(&node.name, None, check))));
        }
        let registered = services.into_iter().filter(is_wanted).collect();
        for service in agent.gate.filter_readable(caller.as_ref(), registered).await? {
            let checks =
                service.checks.iter().map(|check| (check.id.clone(), check_json(&node.name, Some(&service), check)));
            known.checks.extend(checks);
            let mut shown = service_json(&node.datacenter, node.address, &service);
            shown["EnableTagOverride"] = value!(agent.registry.enables_tag_override(&service.id));
            known.services.insert(service.id, shown);
        }
        Ok(known)
    }

    /// The service with its checks and those of the whole node, their worst status, and the HTTP status that corresponds to it.
    fn health(&self, id: &str) -> Option<(StatusCode, Value)> {
        let service = self.services.get(id)?;
        let checks: Vec<&Value> =
            self.checks.values().filter(|check| check["ServiceID"] == id || check["ServiceID"] == "").collect();
        let says = |wanted: &str| checks.iter().any(|check| check["Status"] == wanted);
        let maintained = checks.iter().any(|check| check["Type"] == "maintenance");
        let (status, word) = match () {
            () if maintained => (StatusCode::SERVICE_UNAVAILABLE, "maintenance"),
            () if says("critical") => (StatusCode::SERVICE_UNAVAILABLE, "critical"),
            () if says("warning") => (StatusCode::TOO_MANY_REQUESTS, "warning"),
            () => (StatusCode::OK, "passing"),
        };
        Some((status, value!({ "AggregatedStatus": word, "Service": service, "Checks": checks })))
    }
}

fn service_json(datacenter: &str, own: IpAddr, service: &NodeService) -> Value {
    value!({
        "ID": service.id,
        "Service": service.service,
        "Tags": service.tags,
        "Meta": service.meta,
        "Port": service.port,
        "Address": service.address.unwrap_or(own).to_string(),
        "TaggedAddresses": tagged_addresses(service),
        "Weights": { "Passing": service.weights.passing, "Warning": service.weights.warning },
        "Datacenter": datacenter,
        // Only Consul's own proxies fill these, but clients filter by them.
        "Kind": "",
        "SocketPath": "",
        "Proxy": {},
        "Connect": {},
    })
}

fn tagged_addresses(service: &NodeService) -> Map<String, Value> {
    let tagged = service.tagged_addresses.iter();
    tagged.map(|(name, at)| (name.clone(), value!({ "Address": at.address, "Port": at.port }))).collect()
}

/// `service` is `None` for a check of the whole node.
fn check_json(node: &str, service: Option<&NodeService>, check: &NodeCheck) -> Value {
    value!({
        "Node": node,
        "CheckID": check.id,
        "Name": check.name,
        "Status": check.health.as_str(),
        "Notes": check.notes,
        "Output": check.output,
        "ServiceID": service.map_or("", |service| &service.id),
        "ServiceName": service.map_or("", |service| &service.service),
        "ServiceTags": service.map_or(&[][..], |service| &service.tags),
        "Type": check.kind,
    })
}

/// Returns the rows that match `?filter`.
async fn filtered(rows: Map<String, Value>, params: &QueryParams) -> HttpResult {
    static FILTERS: Offload = Offload::new();
    let Some(text) = params.get("filter").map(str::to_owned) else { return json(&rows) };
    let filtering = FILTERS.run(move || {
        let filter = Filter::parse(&text)?;
        let mut kept = Map::new();
        for (id, row) in rows {
            kept.extend(filter.keep(vec![row])?.into_iter().map(|row| (id.clone(), row)));
        }
        json(&kept)
    });
    filtering.await?
}

async fn services(State(agent): Shared, caller: MaybeCaller, params: QueryParams) -> HttpResult {
    filtered(LocalCatalog::of(&agent, caller, |_| true).await?.services, &params).await
}

async fn checks(State(agent): Shared, caller: MaybeCaller, params: QueryParams) -> HttpResult {
    filtered(LocalCatalog::of(&agent, caller, |_| true).await?.checks, &params).await
}

/// Returns one service. With `?hash`, waits until the service's hash differs from the given one.
async fn service(State(agent): Shared, caller: MaybeCaller, Path(id): Path<String>, params: QueryParams) -> HttpResult {
    let deadline = Instant::now() + wait(&params)?;
    let mut registered = agent.registry.watch();
    loop {
        registered.mark_unchanged();
        let found = LocalCatalog::of(&agent, caller.clone(), |service| service.id == id).await?.services.remove(&id);
        let mut found = found.ok_or_else(|| HttpError::not_found(format!("unknown service ID: {id}")))?;
        let hash = content_hash(&found);
        if params.get("hash") != Some(&hash) || Instant::now() >= deadline {
            found["ContentHash"] = value!(hash);
            return Ok(([("X-Consul-ContentHash", hash)], Json(found)).into_response());
        }
        let _ = timeout_at(deadline.min(Instant::now() + POLL_INTERVAL), registered.changed()).await;
    }
}

fn wait(params: &QueryParams) -> Result<Duration, HttpError> {
    let Some(text) = params.get("wait") else { return Ok(WAIT_MAX) };
    let invalid = || HttpError::bad_request(format!("invalid wait `{text}`: expected a duration such as 10s"));
    usertext::scalar::duration(text).map(|wait| wait.min(WAIT_MAX)).map_err(|_| invalid())
}

fn content_hash(service: &Value) -> String {
    let mut hasher = DefaultHasher::new();
    service.to_string().hash(&mut hasher);
    format!("{:016x}", hasher.finish())
}

async fn health_by_id(
    State(agent): Shared,
    caller: MaybeCaller,
    Path(id): Path<String>,
    params: QueryParams,
) -> HttpResult {
    let found = LocalCatalog::of(&agent, caller, |service| service.id == id).await?.health(&id);
    let (status, body) = found.ok_or_else(|| HttpError::not_found(format!("ServiceId {id} not found")))?;
    Ok(health_response(status, &body["AggregatedStatus"], &body, &params))
}

/// Returns the health of a service by name: the worst status of its instances on this node.
async fn health_by_name(
    State(agent): Shared,
    caller: MaybeCaller,
    Path(name): Path<String>,
    params: QueryParams,
) -> HttpResult {
    let known = LocalCatalog::of(&agent, caller, |service| service.service == name).await?;
    let named = known.services.iter().filter(|(_, service)| service["Service"] == name.as_str());
    let found: Vec<(StatusCode, Value)> = named.filter_map(|(id, _)| known.health(id)).collect();
    let Some((status, word)) =
        found.iter().max_by_key(|(status, _)| *status).map(|(status, row)| (*status, row["AggregatedStatus"].clone()))
    else {
        return Err(HttpError::not_found(format!("ServiceName {name} not found")));
    };
    let rows: Vec<&Value> = found.iter().map(|(_, row)| row).collect();
    Ok(health_response(status, &word, &value!(rows), &params))
}

/// Builds the response of a health request. Load balancers use only the HTTP status, or request a
/// single word with `?format=text`.
fn health_response(status: StatusCode, word: &Value, body: &Value, params: &QueryParams) -> axum::response::Response {
    match params.get("format") {
        Some("text") => (status, word.as_str().unwrap_or_default().to_owned()).into_response(),
        _ => (status, Json(body)).into_response(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::NodeId;

    #[test]
    fn clients_that_look_for_proxies_find_services_to_be_none() {
        let request: ServiceRequest = read_body(br#"{"ID": "web-1", "Name": "web"}"#).expect("a service");
        let service = request.service(NodeId::from_random(1)).expect("is right");
        for (filter, is_kept) in [
            (r#"Kind == """#, true),
            ("Kind != connect-proxy", true),
            ("Proxy.DestinationServiceName == web", false),
            ("Connect.Native == true", false),
        ] {
            let row = service_json("dc1", [10, 0, 0, 1].into(), &service);
            let kept = Filter::parse(filter).and_then(|parsed| parsed.keep(vec![row])).expect(filter);
            assert_eq!(!kept.is_empty(), is_kept, "{filter}");
        }
    }
}
