//! Consul's `/v1/agent` API for services and checks: programs register their own, and list those of the whole node.

use super::local_catalog::{ALLOC_SERVICE_PREFIX, LocalCatalog};
use crate::ApiState;
use crate::authz::{Caller, Resource};
use crate::params::{HttpResult, QueryParams, json};
use agent_registry::{Subject, check_service_address};
use axum::Json;
use axum::body::Bytes;
use axum::extract::{Extension, Path, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use consul_api::{AgentServiceHealth, CheckRegistration, CheckUpdate, Service, ServiceRegistration, parse_status};
use http_util::{Filter, HttpError, Offload, WAIT_MAX, parse_bool, read_body};
use model::Health;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Map;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

type Shared = State<ApiState>;
type MaybeCaller = Option<Extension<Caller>>;

const REASON_HEADER: &str = "x-consul-reason";
/// How often a blocking query looks for changes in the services of allocations.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, HttpError> {
    read_body(body).map_err(|error| HttpError::bad_request(format!("Request decode failed: {}", error.text())))
}

/// Consul's response to a successful request without a result: 200 with an empty body.
fn empty_ok() -> HttpResult {
    Ok(StatusCode::OK.into_response())
}

pub(crate) async fn register(
    State(agent): Shared,
    caller: MaybeCaller,
    params: QueryParams,
    body: Bytes,
) -> HttpResult {
    let replace_checks = params.flag("replace-existing-checks", false)?;
    let requests = agent.registry.with_sidecar(decode(&body)?)?;
    for request in &requests {
        for subject in agent.registry.affected_subjects(request)? {
            authorize_write(&agent, caller.clone(), &subject).await?;
        }
        check_name_is_free(&agent, &request.name)?;
    }
    let warning = proxy_warning(&requests).map(|text| [(header::WARNING, text)]);
    let mut registrations = Vec::new();
    for request in requests {
        let resolved = agent.registry.resolve_address(request).await?;
        // Consul accepts any address. The servers list one that they cannot route to, and leave it at that.
        if !agent.config.compatibility_mode {
            check_service_address(&agent.servers, &resolved.request.address).await?;
        }
        registrations.push(resolved);
    }
    for resolved in registrations {
        agent.registry.register(resolved, replace_checks).await?;
    }
    Ok((warning, ()).into_response())
}

/// The servers would ignore the registration, which its program could not tell.
fn check_name_is_free(agent: &ApiState, name: &str) -> Result<(), HttpError> {
    let routing = agent.routing.borrow();
    let Some(services) = routing.as_ref().map(|routing| &routing.services) else { return Ok(()) };
    let in_any_case = || services.values().find(|service| service.name.eq_ignore_ascii_case(name));
    let Some(service) = services.get(name).or_else(in_any_case) else { return Ok(()) };
    let instances = service.instances.iter().map(AsRef::as_ref);
    model::service::balancing::check_registration(&service.name, instances, !service.held.tags.is_empty())
        .map_err(|reason| HttpError::forbidden(reason.to_string()))
}

fn proxy_warning(requests: &[ServiceRegistration]) -> Option<&'static str> {
    let text = r#"299 - "Proxy is stored but has no effect: run that proxy yourself, or use `connect` in a job""#;
    requests.iter().any(|request| !request.proxy.is_empty()).then_some(text)
}

pub(crate) async fn deregister(State(agent): Shared, caller: MaybeCaller, Path(id): Path<String>) -> HttpResult {
    reject_alloc_service(&agent, &id)?;
    authorize_write(&agent, caller, &Some(agent.registry.service_name(&id)?)).await?;
    agent.registry.deregister(&id).await?;
    empty_ok()
}

pub(crate) async fn maintenance(
    State(agent): Shared,
    caller: MaybeCaller,
    Path(id): Path<String>,
    params: QueryParams,
) -> HttpResult {
    reject_alloc_service(&agent, &id)?;
    let reason = maintenance_reason(&agent, &params, "service")?;
    authorize_write(&agent, caller, &Some(agent.registry.service_name(&id)?)).await?;
    agent.registry.set_service_maintenance(&id, reason).await?;
    empty_ok()
}

pub(crate) async fn node_maintenance(State(agent): Shared, caller: MaybeCaller, params: QueryParams) -> HttpResult {
    let reason = maintenance_reason(&agent, &params, "node")?;
    authorize_write(&agent, caller, &None).await?;
    agent.registry.set_node_maintenance(reason).await?;
    empty_ok()
}

/// The reason for maintenance mode; `None` if the request ends it.
fn maintenance_reason(agent: &ApiState, params: &QueryParams, what: &str) -> Result<Option<String>, HttpError> {
    let text = params.get("enable").ok_or_else(|| HttpError::bad_request("Missing value for enable"))?;
    let invalid = || HttpError::bad_request(format!("Invalid value for enable: {text:?}; expected true or false"));
    let reason = match params.get("reason") {
        Some(reason) => reason.to_owned(),
        None if agent.config.compatibility_mode => {
            format!(
                "Maintenance mode is enabled for this {what}, but no reason was provided. This is a default message."
            )
        }
        None => "no reason given".to_owned(),
    };
    Ok(parse_bool(text).ok_or_else(invalid)?.then_some(reason))
}

pub(crate) async fn register_check(State(agent): Shared, caller: MaybeCaller, body: Bytes) -> HttpResult {
    let request: CheckRegistration = decode(&body)?;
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

pub(crate) async fn deregister_check(State(agent): Shared, caller: MaybeCaller, Path(id): Path<String>) -> HttpResult {
    authorize_write(&agent, caller, &agent.registry.subject_of_check(&id)?).await?;
    agent.registry.deregister_check(&id).await?;
    empty_ok()
}

pub(crate) async fn pass(agent: Shared, caller: MaybeCaller, id: Path<String>, params: QueryParams) -> HttpResult {
    update_ttl_check(agent, caller, id, Health::Passing, params.get("note").unwrap_or_default()).await
}

pub(crate) async fn warn(agent: Shared, caller: MaybeCaller, id: Path<String>, params: QueryParams) -> HttpResult {
    update_ttl_check(agent, caller, id, Health::Warning, params.get("note").unwrap_or_default()).await
}

pub(crate) async fn fail(agent: Shared, caller: MaybeCaller, id: Path<String>, params: QueryParams) -> HttpResult {
    update_ttl_check(agent, caller, id, Health::Critical, params.get("note").unwrap_or_default()).await
}

pub(crate) async fn update(agent: Shared, caller: MaybeCaller, id: Path<String>, body: Bytes) -> HttpResult {
    let CheckUpdate { status, output } = decode(&body)?;
    let invalid =
        |_| HttpError::bad_request(format!("Invalid check status: '{status}'; expected passing, warning or critical"));
    let health = parse_status(&status).map_err(invalid)?;
    update_ttl_check(agent, caller, id, health, &output).await
}

async fn update_ttl_check(
    State(agent): Shared,
    caller: MaybeCaller,
    Path(id): Path<String>,
    health: Health,
    note: &str,
) -> HttpResult {
    let subject = agent.registry.subject_of_check(&id)?;
    if let Some(Extension(caller)) = caller {
        agent.authorizer.authorize_check_update(caller, resource_of(&agent, &subject)).await?;
    }
    agent.registry.set_check(&id, health, note.to_owned()).await?;
    empty_ok()
}

/// Checks whether the caller may change the service, or the node. Handlers call this themselves because the
/// service's name is in the request's body, or known only to this agent by its id.
async fn authorize_write(agent: &ApiState, caller: MaybeCaller, subject: &Subject) -> Result<(), HttpError> {
    match caller {
        Some(Extension(caller)) => agent.authorizer.authorize_write(caller, resource_of(agent, subject)).await,
        None => Ok(()),
    }
}

fn resource_of<'a>(agent: &ApiState, subject: &'a Subject) -> Resource<'a> {
    subject.as_deref().map_or_else(|| Resource::Node(agent.description.node().id), Resource::Service)
}

/// Rejects ids that are reserved for services of allocations, unless such a service is registered here: Nomad agents
/// that are still in use register theirs with ids of this kind.
fn reject_alloc_service(agent: &ApiState, id: &str) -> Result<(), HttpError> {
    if id.starts_with(ALLOC_SERVICE_PREFIX) && agent.registry.service_name(id).is_err() {
        let message = format!("service {id} is managed by its allocation; stop the allocation or change its job");
        return Err(HttpError::bad_request(message));
    }
    Ok(())
}

/// Returns the rows that match `?filter`.
async fn filtered(rows: BTreeMap<String, impl Serialize + Send + 'static>, params: &QueryParams) -> HttpResult {
    static FILTERS: Offload = Offload::new();
    let Some(text) = params.get("filter").map(str::to_owned) else { return json(&rows) };
    let filtering = FILTERS.run(move || {
        let filter = Filter::parse(&text)?;
        let mut kept = Map::new();
        for (id, row) in rows {
            kept.extend(filter.keep(vec![serde_json::json!(row)])?.into_iter().map(|row| (id.clone(), row)));
        }
        json(&kept)
    });
    filtering.await?
}

pub(crate) async fn list(State(agent): Shared, caller: MaybeCaller, params: QueryParams) -> HttpResult {
    filtered(LocalCatalog::collect(&agent, caller.as_deref(), |_| true).await?.services, &params).await
}

pub(crate) async fn list_checks(State(agent): Shared, caller: MaybeCaller, params: QueryParams) -> HttpResult {
    filtered(LocalCatalog::collect(&agent, caller.as_deref(), |_| true).await?.checks, &params).await
}

/// Returns one service. With `?hash`, waits until the service's hash differs from the given one.
pub(crate) async fn read(
    State(agent): Shared,
    caller: MaybeCaller,
    Path(id): Path<String>,
    params: QueryParams,
) -> HttpResult {
    let deadline = Instant::now() + wait(&params)?;
    let mut registered = agent.registry.watch();
    loop {
        registered.mark_unchanged();
        let mut catalog = LocalCatalog::collect(&agent, caller.as_deref(), |service| service.id == id).await?;
        let service = catalog.services.remove(&id);
        let service = service.ok_or_else(|| HttpError::not_found(format!("unknown service ID: {id}")))?;
        let hash = content_hash(&service);
        if params.get("hash") != Some(&hash) || Instant::now() >= deadline {
            let service = Service { content_hash: Some(hash.clone()), ..service };
            return Ok(([("X-Consul-ContentHash", hash)], Json(service)).into_response());
        }
        let _ = timeout_at(deadline.min(Instant::now() + POLL_INTERVAL), registered.changed()).await;
    }
}

pub(super) fn wait(params: &QueryParams) -> Result<Duration, HttpError> {
    let Some(text) = params.get("wait") else { return Ok(WAIT_MAX) };
    let invalid = || HttpError::bad_request(format!("Invalid wait time `{text}`: expected a duration such as 10s"));
    usertext::scalar::duration(text).map(|wait| wait.min(WAIT_MAX)).map_err(|_| invalid())
}

fn content_hash(service: &Service) -> String {
    let mut hasher = DefaultHasher::new();
    serde_json::json!(service).to_string().hash(&mut hasher);
    format!("{:016x}", hasher.finish())
}

pub(crate) async fn health_by_id(
    State(agent): Shared,
    caller: MaybeCaller,
    Path(id): Path<String>,
    params: QueryParams,
    headers: HeaderMap,
) -> HttpResult {
    let health = LocalCatalog::collect(&agent, caller.as_deref(), |service| service.id == id).await?.health(&id);
    match (health, wants_text(&params, &headers)) {
        (Some(health), true) => Ok(health_response(&health, health.aggregated_status.clone())),
        (Some(health), false) => Ok(health_response(&health, Json(&health))),
        (None, false) if agent.config.compatibility_mode => {
            let body = serde_json::json!({ "AggregatedStatus": "critical", "Service": null, "Checks": null });
            Ok((StatusCode::NOT_FOUND, [(REASON_HEADER, "not found")], Json(body)).into_response())
        }
        (None, _) => Err(HttpError::not_found(format!("ServiceId {id} not found"))),
    }
}

/// Returns the health of a service by name: the worst status of its instances on this node.
pub(crate) async fn health_by_name(
    State(agent): Shared,
    caller: MaybeCaller,
    Path(name): Path<String>,
    params: QueryParams,
    headers: HeaderMap,
) -> HttpResult {
    let catalog = LocalCatalog::collect(&agent, caller.as_deref(), |service| service.service == name).await?;
    let named = catalog.services.iter().filter(|(_, service)| service.service == name);
    let instances: Vec<AgentServiceHealth> = named.filter_map(|(id, _)| catalog.health(id)).collect();
    match (instances.iter().max_by_key(|health| http_status(health)), wants_text(&params, &headers)) {
        (Some(worst), true) => Ok(health_response(worst, worst.aggregated_status.clone())),
        (Some(worst), false) => Ok(health_response(worst, Json(&instances))),
        (None, false) if agent.config.compatibility_mode => {
            Ok((StatusCode::NOT_FOUND, [(REASON_HEADER, "not found")], Json(&instances)).into_response())
        }
        (None, _) => Err(HttpError::not_found(format!("ServiceName {name} Not Found"))),
    }
}

fn health_response(worst: &AgentServiceHealth, body: impl IntoResponse) -> Response {
    (http_status(worst), [(REASON_HEADER, worst.aggregated_status.clone())], body).into_response()
}

/// Load balancers use only the HTTP status, or request a single word.
fn wants_text(params: &QueryParams, headers: &HeaderMap) -> bool {
    params.get("format") == Some("text") || headers.get(header::ACCEPT).is_some_and(|accepted| accepted == "text/plain")
}

fn http_status(health: &AgentServiceHealth) -> StatusCode {
    match parse_status(&health.aggregated_status) {
        Ok(Health::Passing) => StatusCode::OK,
        Ok(Health::Warning) => StatusCode::TOO_MANY_REQUESTS,
        Ok(Health::Critical) | Err(_) => StatusCode::SERVICE_UNAVAILABLE,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_registration_with_a_proxy_gets_a_warning() {
        let warns = |json: &str| proxy_warning(&[decode(json.as_bytes()).unwrap()]).is_some();
        assert!(warns(r#"{"Name": "p", "Kind": "connect-proxy", "Proxy": {"DestinationServiceName": "web"}}"#));
        assert!(!warns(r#"{"Name": "web"}"#));
    }

    #[test]
    fn filters_for_proxies_match_no_service() {
        for (filter, is_kept) in [
            (r#"Kind == """#, true),
            ("Kind != connect-proxy", true),
            ("Proxy.DestinationServiceName == web", false),
            ("Connect.Native == true", false),
        ] {
            let row = serde_json::json!(Service { service: "web".to_owned(), ..Service::default() });
            let kept = Filter::parse(filter).and_then(|parsed| parsed.keep(vec![row])).expect(filter);
            assert_eq!(!kept.is_empty(), is_kept, "{filter}");
        }
    }
}
