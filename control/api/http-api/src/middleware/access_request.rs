//! Turns a route's [`Requirement`] and a request's parameters into the permissions that the caller must have.

use crate::routes::requirement_of;
use acl::Capability::{AllocExec, AllocLifecycle, AllocNodeExec, ReadJob, RegisterJob};
use acl::Verb::{Read, Write};
use acl::{Kind, Permission};
use api_core::lookup::{find_alloc, find_deployment, find_eval, find_node};
use api_core::request::identifiers::{Name, NamespaceName};
use api_core::request::origin::FromRegion;
use api_core::request::params::ALL_NAMESPACES;
use api_core::routes::Requirement::{
    self, AgentRoute, All, Alloc, AnyOf, BodyNamespace, Bootstrap, Cluster, ClusterManagement, Deployment, Eval, Exec,
    ExecAs, Key, KeyPrefix, Management, Named, Namespace, Node, Open, OwnCheck, Service, ServiceList, Unsupported,
    Variable,
};
use api_nomad::jobs::actions;
use axum::extract::{FromRequestParts, Query, RawPathParams};
use axum::http::Method;
use axum::http::request::Parts;
use catalog::Catalog;
use model::acl::Api;
use model::namespace::DEFAULT;
use model::{Allocation, JobId, TaskDriver};
use server::auth::acl::Caller;
use std::sync::Arc;

/// The lists that Nomad and Consul show to every caller, with only what it may read. Their handlers filter.
const FILTERED_LISTS: [&str; 11] = [
    "/v1/node/pools",
    "/v1/vars",
    "/v1/agent/checks",
    "/v1/agent/services",
    "/v1/event/list",
    "/v1/internal/ui/nodes",
    "/v1/internal/ui/services",
    "/v1/query",
    "/v1/session/info/{id}",
    "/v1/session/list",
    "/v1/session/node/{name}",
];

/// The requirement of a request that a server forwards to a node: that of the agent's own route.
fn agent_requirement(method: &Method, route: &str, params: &[String]) -> Requirement {
    let first = params.first().map_or("", String::as_str);
    let last = params.last().map_or("", String::as_str);
    let route = match (route.contains("/fs/"), last.split_once('/')) {
        (true, _) => format!("/v1/client/fs/{first}/{{id}}"),
        (false, Some(("check", _))) => "/v1/client/allocation/{id}/check/{service}/{check}".to_owned(),
        (false, _) => format!("/v1/client/allocation/{{id}}/{last}"),
    };
    requirement_of(Api::Nomad, method, &route).unwrap_or(Management)
}

/// The permission that one request requires, and the objects it is about.
pub(super) struct AccessRequest {
    pub requirement: Requirement,
    /// The node that got the request, because Consul's `agent` rules name nodes.
    node: String,
    /// The path's parameters, decoded as for the handler.
    params: Vec<String>,
    /// The namespace in the query, if any.
    namespace: Option<String>,
    is_recursive: bool,
    /// The check is for an agent's own route. The agent may still have allocations that the servers have removed.
    is_for_agent: bool,
}

impl AccessRequest {
    /// A request to the route with this path pattern. `node` is the name of the node that got it.
    pub async fn from_parts(parts: &mut Parts, path: &str, requirement: Requirement, node: String) -> Self {
        let params = RawPathParams::from_request_parts(parts, &()).await.ok();
        let params: Vec<String> = params.iter().flatten().map(|(_, value)| value.to_owned()).collect();
        let requirement = if matches!(requirement, AgentRoute) {
            agent_requirement(&parts.method, path, &params)
        } else {
            requirement
        };
        // A task reports its own checks only in its own region.
        let requirement = match requirement {
            OwnCheck if parts.extensions.get::<FromRegion>().is_some() => Alloc(AllocLifecycle),
            requirement => requirement,
        };
        // Parsed in the same way as by the handler, so that an escaped letter cannot bypass the check.
        let query = Query::<Vec<(String, String)>>::from_request_parts(parts, &()).await;
        let query = query.map(|Query(pairs)| pairs).unwrap_or_default();
        let alloc = query.iter().rfind(|(name, _)| path == actions::ACTION_PATH && name == actions::ALLOC_PARAM);
        let params = alloc.map_or(params, |(_, id)| vec![id.clone()]);
        let is_recursive = query.iter().any(|(name, _)| name == "recurse" || name == "keys");
        let named = query.into_iter().rfind(|(name, _)| name == "namespace").map(|(_, value)| value);
        let namespace = named.filter(|name| !name.is_empty());
        Self { requirement, node, params, namespace, is_recursive, is_for_agent: false }
    }

    /// A request to one of an agent's own routes.
    pub fn for_agent(api: Api, method: &Method, route: &str, params: Vec<String>, node: String) -> Self {
        let requirement = requirement_of(api, method, route).unwrap_or(Management);
        // List routes have no path parameters, so the agent sends the namespace in their place.
        let namespace = params.first().filter(|_| matches!(requirement, Namespace(_)) && !route.contains('{')).cloned();
        Self { requirement, node, params, namespace, is_recursive: false, is_for_agent: true }
    }

    /// Requires what Nomad or Consul does, where that differs from the route table.
    pub fn adapt_to_compatibility_mode(&mut self, method: &Method, route: &str) {
        let is_key_list = self.is_recursive && route.starts_with("/v1/kv/");
        if *method == Method::GET && (is_key_list || FILTERED_LISTS.contains(&route)) {
            self.requirement = Open;
        } else if route == "/v1/agent/metrics" {
            self.requirement = All(Kind::Agent, Read);
        }
    }

    fn first(&self) -> &str {
        self.params.first().map_or("", String::as_str)
    }

    /// The catalog's name for the service in the path; `None` if a name is invalid.
    fn service_key(&self) -> Option<String> {
        let namespace = NamespaceName::parse(self.namespace.as_deref().unwrap_or_default()).ok()?;
        Some(namespace.key(&Name::try_from(self.first().to_owned()).ok()?))
    }

    /// Whether the request is about an allocation, an evaluation or a deployment, whose namespace is that
    /// of its job.
    pub fn has_owning_job(&self) -> bool {
        matches!(self.requirement, Alloc(_) | Eval(_) | Deployment(_) | Exec | ExecAs | OwnCheck)
    }

    /// The job that the object in the path belongs to, if this server knows it.
    pub fn job<'a>(&self, catalog: &'a Catalog) -> Option<&'a JobId> {
        match self.requirement {
            Eval(_) => find_eval(catalog, self.first()).ok().map(|eval| &eval.job_id),
            Deployment(_) => find_deployment(catalog, self.first()).ok().map(|deployment| &deployment.job_id),
            _ => self.alloc(catalog).map(|alloc| alloc.job_id()),
        }
    }

    /// The allocation in the path. Other parameters may precede its id.
    fn alloc<'a>(&self, catalog: &'a Catalog) -> Option<&'a Arc<Allocation>> {
        self.params.iter().find_map(|name| find_alloc(catalog, name).ok())
    }

    /// Describes the permission that the caller lacks for the request on this API; `None` if it is allowed.
    pub fn missing(&self, catalog: &Catalog, api: Api, caller: &Caller) -> Option<String> {
        let lacks = |permission: Permission<'_>| (!caller.may(permission)).then(|| permission.to_string());
        let requested = self.namespace.as_deref().unwrap_or(DEFAULT);
        let in_namespace = |namespace: &str, capability| match namespace {
            ALL_NAMESPACES => lacks(Permission::AnyNamespace { capability }),
            namespace => lacks(Permission::Namespace { namespace, capability }),
        };
        let in_job_namespace = |capability| match self.job(catalog) {
            Some(job) => in_namespace(job.namespace(), capability),
            // The node still has the allocation's files, but the servers no longer know its namespace.
            None if self.is_for_agent => lacks(Permission::Management),
            // Only callers who could see the object in the requested namespace learn that it does not exist.
            None => in_namespace(requested, capability),
        };
        match self.requirement {
            Open | Bootstrap | Unsupported => None,
            OwnCheck => {
                let own = caller.task().map(|task| task.alloc_id);
                let is_own = find_alloc(catalog, self.first()).is_ok_and(|alloc| Some(alloc.id) == own);
                if is_own { None } else { in_job_namespace(AllocLifecycle) }
            }
            Namespace(capability) => in_namespace(requested, capability),
            BodyNamespace(capability) if self.namespace.is_none() => {
                lacks(Permission::AnyNamespace { capability }).and_then(|_| in_namespace(DEFAULT, capability))
            }
            BodyNamespace(capability) => in_namespace(requested, capability),
            Alloc(capability) | Eval(capability) | Deployment(capability) => in_job_namespace(capability),
            All(Kind::Agent, verb) | Cluster(Kind::Agent, verb) if api == Api::Consul => {
                lacks(Permission::Resource { kind: Kind::Agent, name: &self.node, verb })
            }
            All(kind, verb) | Cluster(kind, verb) => lacks(Permission::Resource { kind, name: "", verb }),
            Named(kind, verb) => lacks(Permission::Resource { kind, name: self.first(), verb }),
            AnyOf(kind, verb) => lacks(Permission::AnyResource { kind, verb }),
            Node(verb) => {
                let name = find_node(catalog, self.first()).map_or("", |node| node.name.as_str());
                lacks(Permission::Resource { kind: Kind::Node, name, verb })
            }
            Key(Read) if self.is_recursive => lacks(Permission::AnyResource { kind: Kind::Key, verb: Read }),
            KeyPrefix(verb) if self.is_recursive => {
                lacks(Permission::Prefix { kind: Kind::Key, prefix: self.first(), verb })
            }
            Key(verb) | KeyPrefix(verb) => lacks(Permission::Resource { kind: Kind::Key, name: self.first(), verb }),
            Service(verb) => {
                let Some(key) = self.service_key() else { return lacks(Permission::Management) };
                // Service names are not case-sensitive for Consul's clients.
                let name = if verb == Read { catalog.services().registered_name(&key) } else { &key };
                lacks(Permission::Service { namespace: requested, name, verb })
            }
            ServiceList => in_namespace(requested, ReadJob)
                .and_then(|_| lacks(Permission::AnyResource { kind: Kind::Service, verb: Read })),
            Variable(verb) => lacks(Permission::Variable { namespace: requested, path: self.first(), verb }),
            Exec | ExecAs if self.alloc(catalog).is_some_and(|alloc| has_raw_exec_task(alloc)) => {
                in_job_namespace(AllocNodeExec)
            }
            Exec => in_job_namespace(AllocExec),
            ExecAs => in_job_namespace(AllocExec).or_else(|| in_job_namespace(RegisterJob)),
            ClusterManagement if api == Api::Consul => {
                lacks(Permission::Resource { kind: Kind::Acl, name: "", verb: Write })
            }
            AgentRoute | Management | ClusterManagement => lacks(Permission::Management),
        }
    }
}

/// Whether some task of the allocation runs on the node without isolation.
fn has_raw_exec_task(alloc: &Allocation) -> bool {
    alloc.task_group().is_some_and(|group| group.tasks.iter().any(|task| matches!(task.driver, TaskDriver::RawExec(_))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use acl::Capability::ReadLogs;

    #[test]
    fn garbage_collected_allocation_on_a_node_requires_management() {
        let missing = |is_for_agent| {
            let params = vec![model::AllocId::from_random(1).to_string()];
            let requirement = Alloc(ReadLogs);
            let access = AccessRequest {
                requirement,
                node: String::new(),
                params,
                namespace: None,
                is_recursive: false,
                is_for_agent,
            };
            access.missing(&Catalog::default(), Api::Nomad, &Caller::anonymous())
        };
        assert_eq!(missing(true).as_deref(), Some("'management'"));
        assert_eq!(missing(false).as_deref(), Some("'read-logs' in namespace \"default\""));
    }

    #[test]
    fn knowing_an_allocations_id_does_not_allow_updating_its_checks() {
        let params = vec![model::AllocId::from_random(1).to_string()];
        let access = AccessRequest {
            requirement: OwnCheck,
            node: String::new(),
            params,
            namespace: None,
            is_recursive: false,
            is_for_agent: false,
        };
        let missing = access.missing(&Catalog::default(), Api::Nomad, &Caller::anonymous());
        assert_eq!(missing.as_deref(), Some("'alloc-lifecycle' in namespace \"default\""));
    }

    #[test]
    fn forwarded_request_requires_the_permission_of_the_agent_route() {
        let requirement = |method: &Method, route: &str, params: &[&str]| {
            let params: Vec<String> = params.iter().map(|name| (*name).to_owned()).collect();
            format!("{:?}", agent_requirement(method, route, &params))
        };
        let allocation = "/v1/client/allocation/{id}/{*rest}";
        let files = "/v1/client/fs/{verb}/{id}";
        assert_eq!(requirement(&Method::POST, allocation, &["a1", "restart"]), "Alloc(AllocLifecycle)");
        assert_eq!(requirement(&Method::GET, allocation, &["a1", "exec"]), "Exec");
        assert_eq!(requirement(&Method::GET, allocation, &["a1", "port-forward"]), "Exec");
        assert_eq!(requirement(&Method::GET, allocation, &["a1", "exec-as"]), "ExecAs");
        assert_eq!(requirement(&Method::PUT, allocation, &["a1", "check/web/alive"]), "OwnCheck");
        assert_eq!(requirement(&Method::PUT, allocation, &["a1", "{*rest}"]), "AgentRoute");
        assert_eq!(requirement(&Method::GET, allocation, &["a1", "else"]), "Management");
        assert_eq!(requirement(&Method::GET, files, &["logs", "a1"]), "Alloc(ReadLogs)");
        assert_eq!(requirement(&Method::GET, files, &["cat", "a1"]), "Alloc(ReadFs)");
    }
}
