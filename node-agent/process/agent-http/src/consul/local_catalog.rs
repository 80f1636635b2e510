//! The services and checks of this node: those that are registered with the agent, and those of its allocations.
//!
//! The agent knows both. But only servers can decide which services of allocations a restricted token may see, because
//! that depends on their namespaces, so for such a token it fetches them from a server.

use super::PREFIX;
use crate::ApiState;
use crate::authz::{Caller, Resource};
use agent_allocs::AllocSnapshot;
use agent_core::cluster::SessionStatus;
use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::http::{Method, StatusCode, header};
use consul_api::{AgentServiceHealth, CatalogNode, HealthCheck, InstanceDetails, Service, Style};
use http_util::HttpError;
use model::{Allocation, Health, Index, Instance, Node, NodeService, Registrations, RoutingSnapshot};
use ordered::CollectMap;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::net::IpAddr;

/// Prefix of the ids of all services that belong to allocations.
pub(super) const ALLOC_SERVICE_PREFIX: &str = "_nomad-task-";
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// What a caller may read, by id.
#[derive(Default)]
pub(super) struct LocalCatalog {
    pub services: BTreeMap<String, Service>,
    pub checks: BTreeMap<String, HealthCheck>,
}

impl LocalCatalog {
    /// `is_wanted` selects among the registered services, which saves authorizing the others.
    pub async fn collect(
        agent: &ApiState,
        caller: Option<&Caller>,
        is_wanted: impl Fn(&NodeService) -> bool,
    ) -> Result<Self, HttpError> {
        // A list that is incomplete because the agent has just started would make programs believe that services are
        // gone.
        SessionStatus::wait_for_first_attempt(agent.session.clone()).await;
        let node = agent.description.node();
        let mut catalog = Self::of_allocs(agent, &node, caller.and_then(Caller::secret)).await;
        let Registrations { services, checks } = agent.registry.select(is_wanted);
        if !checks.is_empty() && agent.authorizer.can_read(caller, Resource::Node(node.id)).await? {
            catalog.add_checks(checks.iter().map(|check| registered_check(agent, &node, check)));
        }
        for service in agent.authorizer.filter_readable(caller, services).await? {
            catalog.add_registered(agent, &node, &service);
        }
        Ok(catalog)
    }

    /// A service with its checks and those of the whole node.
    pub fn health(&self, id: &str) -> Option<AgentServiceHealth> {
        let service = self.services.get(id)?.clone();
        let checks = self.checks.values().filter(|check| check.service_id == id || check.service_id.is_empty());
        let checks: Vec<HealthCheck> = checks.cloned().collect();
        let is_present = |health: &Health| checks.iter().any(|check| check.has_status(*health));
        let worst = [Health::Critical, Health::Warning].into_iter().find(is_present).unwrap_or(Health::Passing);
        let status =
            if checks.iter().any(|check| check.kind == "maintenance") { "maintenance" } else { worst.as_str() };
        Some(AgentServiceHealth { aggregated_status: status.to_owned(), service, checks })
    }

    async fn of_allocs(agent: &ApiState, node: &Node, secret: Option<&str>) -> Self {
        if agent.authorizer.is_unrestricted(secret).await {
            let allocs = agent.allocs.list().await;
            // The routing state arrives a moment after the first session has begun.
            let routing = agent.routing.borrow().clone();
            if let Some(routing) = routing {
                return Self::from_local_state(node, &routing, &allocs);
            }
        }
        Self::from_servers(agent, node, secret).await
    }

    fn from_local_state(node: &Node, routing: &RoutingSnapshot, allocs: &[AllocSnapshot]) -> Self {
        let allocs: BTreeMap<_, _> = allocs.iter().map(|snapshot| (snapshot.alloc.id, snapshot)).collect_map();
        let mut catalog = Self::default();
        for service in routing.services.values() {
            // The catalog does not list the instances of allocations that are stopping.
            for instance in service.instances.iter().filter(|instance| !instance.draining) {
                if let Some(snapshot) = allocs.get(&instance.alloc_id) {
                    catalog.add_instance(node, instance, service.vip, snapshot);
                }
            }
        }
        catalog
    }

    /// Empty while no server can be reached.
    async fn from_servers(agent: &ApiState, node: &Node, secret: Option<&str>) -> Self {
        let of_node = format!("/v1/catalog/node/{}", node.id);
        let of_checks = format!("/v1/health/node/{}", node.id);
        let services = get_from_servers(agent, secret, &of_node).await.and_then(|reply| reply.json());
        let checks = get_from_servers(agent, secret, &of_checks).await.and_then(|reply| reply.json());
        let CatalogNode { mut services, .. } = services.unwrap_or_default();
        let checks: Vec<HealthCheck> = checks.unwrap_or_default();
        services.retain(|id, _| id.starts_with(ALLOC_SERVICE_PREFIX));
        let mut catalog = Self { services, ..Self::default() };
        catalog.add_checks(checks.into_iter().filter(|check| check.service_id.starts_with(ALLOC_SERVICE_PREFIX)));
        catalog
    }

    fn add_instance(&mut self, node: &Node, instance: &Instance, vip: IpAddr, snapshot: &AllocSnapshot) {
        let alloc = Allocation { address: snapshot.report.address, ..snapshot.alloc.clone() };
        let declared = alloc.declared_service(instance);
        let tagged_addresses = declared.map(|service| alloc.tagged_addresses(node, service, instance));
        let details = InstanceDetails {
            id: instance.id(),
            datacenter: node.consul_datacenter(),
            weights: declared.map(|service| service.weights).unwrap_or_default(),
            tagged_addresses: tagged_addresses.unwrap_or_default(),
            vip: Some(vip),
        };
        self.services.insert(instance.id(), Service::from_instance(instance, details));
        if let Some(service) = declared {
            self.add_checks(HealthCheck::declared(&node.name, instance, service, &snapshot.report.checks));
        }
    }

    fn add_registered(&mut self, agent: &ApiState, node: &Node, registered: &NodeService) {
        let checks = registered.checks.iter().map(|check| registered_check(agent, node, check));
        self.add_checks(checks.map(|check| check.for_service(&registered.id, &registered.service, &registered.tags)));
        let style = Style::of(agent.config.compatibility_mode);
        let service = Service::from_node_service(registered, node.consul_datacenter(), node.address, style);
        self.services.insert(registered.id.clone(), service);
    }

    fn add_checks(&mut self, checks: impl IntoIterator<Item = HealthCheck>) {
        self.checks.extend(checks.into_iter().map(|check| (check.check_id.clone(), check)));
    }
}

/// As in Consul, an agent's own checks have the index 0.
fn registered_check(agent: &ApiState, node: &Node, check: &model::NodeCheck) -> HealthCheck {
    let (interval, timeout) = agent.registry.check_times(&check.id);
    HealthCheck { interval, timeout, ..HealthCheck::from_node_check(&node.name, check) }.in_catalog(Index(0))
}

pub(super) struct ServerReply {
    pub status: StatusCode,
    /// 0 if it has none.
    pub index: u64,
    pub body: Bytes,
}

impl ServerReply {
    pub fn json<T: DeserializeOwned>(&self) -> Option<T> {
        serde_json::from_slice(&self.body).ok()
    }
}

/// Fetches one of Consul's paths from a server. `None` if none answers.
pub(super) async fn get_from_servers(agent: &ApiState, secret: Option<&str>, path: &str) -> Option<ServerReply> {
    send_to_servers(agent, Method::GET, secret, path, Body::empty()).await
}

pub(super) async fn send_to_servers(
    agent: &ApiState,
    method: Method,
    secret: Option<&str>,
    path: &str,
    body: Body,
) -> Option<ServerReply> {
    // Without a session, the request would only time out.
    agent.session.borrow().connected_to?;
    let mut request = Request::builder().method(method).uri(format!("{PREFIX}{path}")).header(header::HOST, "servers");
    if let Some(secret) = secret {
        request = request.header("x-consul-token", secret);
    }
    let request = request.body(body).ok()?;
    let response = http_util::forward(agent.servers.open_http_stream().await.ok()?, request).await.ok()?;
    let index = response.headers().get("x-consul-index").and_then(|index| index.to_str().ok()?.parse().ok());
    let status = response.status();
    let body = axum::body::to_bytes(response.into_body(), RESPONSE_BYTES_MAX).await.ok()?;
    Some(ServerReply { status, index: index.unwrap_or_default(), body })
}

#[cfg(test)]
mod tests {
    use super::*;
    use agent_core::fixtures::{allocation_of, job, service, task};
    use model::{AllocId, AllocUpdate, CheckState, RoutedService, Timestamp};
    use serde_json::json;
    use std::sync::Arc;

    /// A running allocation with an address of its own, whose service has two checks of which the first passes.
    fn snapshot(address: IpAddr) -> AllocSnapshot {
        let mut web = service("web", &["alive", "ready"]);
        web.weights = model::Weights { passing: 5, warning: 2 };
        web.tagged_addresses.insert("wan".to_owned(), "192.0.2.1".to_owned());
        let state = CheckState { health: Health::Passing, output: "ok".to_owned(), changed_at: Timestamp(1) };
        let checks = [(web.checks[0].id("web"), state)].into();
        let alloc = allocation_of(1, job(vec![task("server")], vec![web]));
        let report = AllocUpdate { alloc_id: alloc.id, address: Some(address), checks, ..fixtures::alloc_update() };
        AllocSnapshot { alloc, report: Arc::new(report) }
    }

    fn instance(alloc: &Allocation, address: IpAddr) -> Instance {
        Instance {
            job_id: alloc.job.id.clone(),
            alloc_id: alloc.id,
            node_id: alloc.node_id,
            node_name: alloc.node_name.clone(),
            address,
            vip_port: Some(80),
            weight: 5,
            health: Health::Critical,
            modified_at_index: Index(7),
            ..fixtures::instance()
        }
    }

    #[test]
    fn local_state_yields_the_services_and_checks_of_this_nodes_allocations() {
        let node = agent_core::fixtures::node();
        let address = IpAddr::from([10, 64, 0, 2]);
        let allocs = [snapshot(address)];
        let own = instance(&allocs[0].alloc, address);
        let remote = Instance { alloc_id: AllocId::from_random(2), ..own.clone() };
        let draining = Instance { port: 8081, draining: true, ..own.clone() };
        let id = own.id();
        let instances = [own, remote, draining].map(Arc::new).into();
        let web = RoutedService {
            name: "web".to_owned(),
            vip: [10, 96, 0, 1].into(),
            instances,
            ports: Vec::new(),
            scaling: model::ServiceScaling::Fixed,
            held: model::HeldRoutes::default(),
        };
        let mut routing = RoutingSnapshot::default();
        routing.services.insert("web".to_owned(), Arc::new(web));

        let catalog = LocalCatalog::from_local_state(&node, &routing, &allocs);
        assert!(id.starts_with(ALLOC_SERVICE_PREFIX) && catalog.services.keys().eq([&id]));
        let AgentServiceHealth { aggregated_status, service, checks } = catalog.health(&id).expect("it is listed");
        assert_eq!((service.weights.passing, service.weights.warning, service.modify_index), (5, 2, Some(7)));
        let addresses = json!({
            "lan_ipv4": { "Address": "10.64.0.2", "Port": 8080 },
            "wan": { "Address": "192.0.2.1", "Port": 8080 },
            "consul-virtual": { "Address": "10.96.0.1", "Port": 80 },
        });
        assert_eq!(json!(service.tagged_addresses), addresses);
        let checks: Vec<_> = checks.into_iter().map(|check| format!("{} {}", check.check_id, check.status)).collect();
        assert_eq!(checks, [format!("service:{id}:1 passing"), format!("service:{id}:2 critical")]);
        assert_eq!(aggregated_status, "critical");
    }
}
