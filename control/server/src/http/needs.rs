//! The permission that each route requires, and the check before its handler runs. Agents use the same
//! table for their own routes. A route that is not in the table requires a management token, and a test
//! reports it.
//!
//! Blocking queries and streams are aborted when the caller's token changes or expires.

use super::allocs::find_alloc;
use super::answer::HttpError;
use super::closed_to_nodes;
use super::consul::sessions::ForwardedBy;
use super::evals::find_eval;
use super::event_rpc;
use super::identifiers::{self, Name, NamespaceName};
use super::may_be_broken_off;
use super::nodes::find_node;
use super::offload;
use super::one_time;
use super::options::{EVERYWHERE, Options};
use super::regions::FromRegion;
use super::rollouts::find_deployment;
use super::task_actions;
use crate::auth::acl::{Caller, Principal, TokenError};
use crate::auth::task_identity::{IdentityError, TaskIdentity};
use crate::pb;
use crate::raft::replica::ServerState;
use crate::state::watch::Topic;
use Need::{
    Any, Everybody, Exec, In, Key, KeysBelow, Management, Named, NodeNamed, NotBuilt, OfAlloc, OfDeployment, OfEval,
    OfService, OfVariable, OnNode, OwnCheck, Sent, Services, Thing,
};
use acl::Capability::{
    AllocExec, AllocLifecycle, AllocNodeExec, CollectAllocation, DeregisterJob, DispatchJob, EvaluateJob,
    FailDeployment, ForcePeriodicJob, ListJobs, ListVolumes, MountVolume, ParseJob, PauseDeployment, PlanJob,
    PromoteDeployment, ReadFs, ReadJob, ReadLogs, ReadScaling, ReadVolume, RegisterJob, RegisterPlugin, RevertJob,
    ScaleJob, SetAllocHealth, StableJob, WriteVolume,
};
use acl::Verb::{Destroy, List, Read, Write};
use acl::{Ask, Capability, Kind, Verb};
use axum::extract::{FromRequestParts, MatchedPath, Query, RawPathParams, Request, State};
use axum::http::Method;
use axum::http::request::Parts;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use catalog::Catalog;
use http_util::Revocation;
use model::acl::TaskScope;
use model::namespace::DEFAULT;
use model::{Allocation, Job, JobId, NodeId, Table, TaskDriver, VolumeKind};
use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

/// Prefix of the paths of Consul's API in requests that nodes forward.
pub(super) const CONSULS: &str = "/consul";

/// Runs an action in the allocation that the query names.
const ACTION: &str = "/v1/job/{id}/action";

#[derive(Clone, Copy, Debug)]
enum Need {
    /// No permission, or the handler checks the caller itself.
    Everybody,
    /// The capability in the request's namespace, or in any one if the request is for all namespaces.
    In(Capability),
    /// The capability in the namespace that the body names. If the URL names none, any namespace is enough
    /// here, and the handler checks again.
    Sent(Capability),
    /// The capability in the namespace of the allocation, evaluation or deployment in the path.
    OfAlloc(Capability),
    OfEval(Capability),
    OfDeployment(Capability),
    /// Access to all objects of the kind.
    Thing(Kind, Verb),
    /// Access to the object that is the first parameter of the path.
    Named(Kind, Verb),
    /// Access to at least one object of the kind. The response contains only what the caller may see.
    Any(Kind, Verb),
    /// Access to the node in the path. The path contains its id, but access rules contain its name.
    NodeNamed(Verb),
    Key(Verb),
    /// Access to the key in the path, or to all keys with this prefix if the request is recursive.
    KeysBelow(Verb),
    OfService(Verb),
    /// Read access to jobs in the namespace, or to at least one service.
    Services,
    OfVariable(Verb),
    /// A task of the allocation in the path, or permission to control that allocation.
    OwnCheck,
    /// Permission to run programs in the allocation. If a task runs without isolation, permission to run
    /// them on the node.
    Exec,
    /// The permission that the node's own route requires, to which the request is forwarded.
    OnNode,
    Management,
    /// The route is known but not supported, which everybody is told.
    NotBuilt,
}

/// Required permissions by method and route. PUT includes POST, and GET includes HEAD.
const NEEDS: &[(&str, &str, Need)] = &[
    ("GET", "/v1/jobs", In(ListJobs)),
    ("PUT", "/v1/jobs", Sent(RegisterJob)),
    ("GET", "/v1/jobs/statuses", In(ReadJob)),
    ("PUT", "/v1/jobs/statuses", In(ReadJob)),
    ("PUT", "/v1/jobs/parse", Sent(ParseJob)),
    ("PUT", "/v1/validate/job", Sent(ReadJob)),
    ("GET", "/v1/job/{id}", In(ReadJob)),
    ("PUT", "/v1/job/{id}", Sent(RegisterJob)),
    ("DELETE", "/v1/job/{id}", In(DeregisterJob)),
    ("GET", "/v1/job/{id}/allocations", In(ReadJob)),
    ("GET", "/v1/job/{id}/evaluations", In(ReadJob)),
    ("GET", "/v1/job/{id}/summary", In(ReadJob)),
    ("GET", "/v1/job/{id}/versions", In(ReadJob)),
    ("GET", "/v1/job/{id}/submission", In(ReadJob)),
    ("GET", "/v1/job/{id}/services", In(ReadJob)),
    ("GET", "/v1/job/{id}/deployments", In(ReadJob)),
    ("GET", "/v1/job/{id}/deployment", In(ReadJob)),
    ("GET", "/v1/job/{id}/actions", In(ReadJob)),
    ("GET", ACTION, Exec),
    ("PUT", "/v1/job/{id}/plan", Sent(PlanJob)),
    ("GET", "/v1/job/{id}/scale", In(ReadScaling)),
    ("PUT", "/v1/job/{id}/scale", In(ScaleJob)),
    ("GET", "/v1/scaling/policies", In(ReadScaling)),
    ("GET", "/v1/scaling/policy/{id}", Everybody),
    ("PUT", "/v1/job/{id}/revert", In(RevertJob)),
    ("PUT", "/v1/job/{id}/dispatch", In(DispatchJob)),
    ("PUT", "/v1/job/{id}/periodic/force", In(ForcePeriodicJob)),
    ("PUT", "/v1/job/{id}/evaluate", In(EvaluateJob)),
    ("PUT", "/v1/job/{id}/stable", In(StableJob)),
    ("PUT", "/v1/mesh/job/{id}/restart", In(RegisterJob)),
    ("GET", "/v1/mesh/job/{id}/scores", In(ReadJob)),
    ("GET", "/v1/mesh/rebalance", Thing(Kind::Operator, Read)),
    ("PUT", "/v1/mesh/rebalance", Thing(Kind::Operator, Write)),
    // The response contains only what the caller may see.
    ("PUT", "/v1/search", Everybody),
    ("PUT", "/v1/search/fuzzy", Everybody),
    ("PUT", "/v1/system/reconcile/summaries", Management),
    ("PUT", "/v1/system/gc", Management),
    ("GET", "/v1/deployments", In(ReadJob)),
    ("GET", "/v1/deployment/{id}", OfDeployment(ReadJob)),
    ("GET", "/v1/deployment/allocations/{id}", OfDeployment(ReadJob)),
    ("PUT", "/v1/deployment/promote/{id}", OfDeployment(PromoteDeployment)),
    ("PUT", "/v1/deployment/pause/{id}", OfDeployment(PauseDeployment)),
    ("PUT", "/v1/deployment/fail/{id}", OfDeployment(FailDeployment)),
    ("PUT", "/v1/deployment/allocation-health/{id}", OfDeployment(SetAllocHealth)),
    ("GET", "/v1/allocations", In(ReadJob)),
    ("GET", "/v1/allocation/{id}", OfAlloc(ReadJob)),
    ("PUT", "/v1/allocation/{id}/stop", OfAlloc(AllocLifecycle)),
    ("GET", "/v1/allocation/{id}/checks", OfAlloc(ReadJob)),
    ("GET", "/v1/allocation/{id}/services", OfAlloc(ReadJob)),
    ("GET", "/v1/client/allocation/{id}/checks", OfAlloc(ReadJob)),
    ("ANY", "/v1/client/allocation/{id}/{*rest}", OnNode),
    ("PUT", "/v1/client/allocation/{id}/restart", OfAlloc(AllocLifecycle)),
    ("PUT", "/v1/client/allocation/{id}/signal", OfAlloc(AllocLifecycle)),
    ("GET", "/v1/client/allocation/{id}/stats", OfAlloc(ReadJob)),
    ("GET", "/v1/client/allocation/{id}/gc", OfAlloc(CollectAllocation)),
    ("GET", "/v1/client/allocation/{id}/exec", Exec),
    // A node does not ask if it sees that the connection is the allocation's own.
    ("PUT", "/v1/client/allocation/{id}/check/{service}/{check}", OwnCheck),
    ("GET", "/v1/client/stats", Thing(Kind::Node, Read)),
    ("GET", "/v1/client/routes", Thing(Kind::Node, Read)),
    ("GET", "/v1/client/gc", Thing(Kind::Node, Write)),
    ("PUT", "/v1/client/gc", Thing(Kind::Node, Write)),
    ("GET", "/v1/client/metadata", Thing(Kind::Node, Read)),
    ("PUT", "/v1/client/metadata", Thing(Kind::Node, Write)),
    ("GET", "/v1/client/fs/{verb}/{id}", OnNode),
    ("GET", "/v1/client/fs/ls/{id}", OfAlloc(ReadFs)),
    ("GET", "/v1/client/fs/stat/{id}", OfAlloc(ReadFs)),
    ("GET", "/v1/client/fs/cat/{id}", OfAlloc(ReadFs)),
    ("GET", "/v1/client/fs/readat/{id}", OfAlloc(ReadFs)),
    ("GET", "/v1/client/fs/stream/{id}", OfAlloc(ReadFs)),
    ("GET", "/v1/client/fs/logs/{id}", OfAlloc(ReadLogs)),
    ("GET", "/v1/mesh/routes", Thing(Kind::Node, Read)),
    ("GET", "/v1/mesh/trace", Thing(Kind::Node, Read)),
    ("GET", "/v1/mesh/flows", Thing(Kind::Node, Read)),
    ("GET", "/v1/mesh/events", Thing(Kind::Node, Read)),
    ("GET", "/v1/nodes", Any(Kind::Node, Read)),
    ("GET", "/v1/node/{id}", NodeNamed(Read)),
    ("GET", "/v1/node/{id}/allocations", NodeNamed(Read)),
    ("PUT", "/v1/node/{id}/evaluate", NodeNamed(Write)),
    ("PUT", "/v1/node/{id}/purge", NodeNamed(Write)),
    ("PUT", "/v1/node/{id}/drain", NodeNamed(Write)),
    ("PUT", "/v1/node/{id}/eligibility", NodeNamed(Write)),
    ("PUT", "/v1/mesh/node/{id}/bar", Management),
    ("GET", "/v1/mesh/nodes", Any(Kind::Node, Read)),
    ("PUT", "/v1/mesh/nodes/give-up", Thing(Kind::Node, Write)),
    ("GET", "/v1/mesh/node/{id}/usage", NodeNamed(Read)),
    ("GET", "/v1/evaluations", In(ReadJob)),
    ("DELETE", "/v1/evaluations", NotBuilt),
    ("GET", "/v1/evaluations/count", In(ReadJob)),
    ("GET", "/v1/evaluation/{id}", OfEval(ReadJob)),
    ("GET", "/v1/evaluation/{id}/allocations", OfEval(ReadJob)),
    ("GET", "/v1/services", Services),
    ("GET", "/v1/service/{name}", OfService(Read)),
    ("DELETE", "/v1/service/{name}/{id}", OfService(Write)),
    ("PUT", "/v1/mesh/service/{name}", OfService(Write)),
    ("GET", "/v1/mesh/service/{name}/checks", OfService(Read)),
    // Consul's catalog and health routes.
    // The handlers check the node and the service that the body names.
    ("PUT", "/v1/catalog/register", Everybody),
    ("PUT", "/v1/catalog/deregister", Everybody),
    ("GET", "/v1/catalog/datacenters", Everybody),
    // As in Consul, nobody is refused, but the response contains only what the caller may see. Clients take a refusal for
    // a failure, not for a service without instances.
    ("GET", "/v1/catalog/nodes", Everybody),
    ("GET", "/v1/catalog/node/{name}", Everybody),
    ("GET", "/v1/catalog/node-services/{name}", Everybody),
    ("GET", "/v1/catalog/services", Everybody),
    ("GET", "/v1/catalog/service/{name}", Everybody),
    ("GET", "/v1/health/service/{name}", Everybody),
    ("GET", "/v1/health/checks/{name}", Everybody),
    ("GET", "/v1/health/node/{name}", Everybody),
    ("GET", "/v1/health/state/{state}", Everybody),
    ("GET", "/v1/internal/ui/services", Services),
    ("GET", "/v1/internal/ui/nodes", Any(Kind::Node, Read)),
    ("GET", "/v1/internal/ui/node/{name}", Named(Kind::Node, Read)),
    // The handlers check the name of each event and query.
    ("PUT", "/v1/event/fire/{name}", Named(Kind::Event, Write)),
    ("GET", "/v1/event/list", Any(Kind::Event, Read)),
    ("GET", "/v1/query", Any(Kind::Query, Read)),
    ("PUT", "/v1/query", Any(Kind::Query, Write)),
    ("GET", "/v1/query/{id}", Any(Kind::Query, Read)),
    ("PUT", "/v1/query/{id}", Any(Kind::Query, Write)),
    ("DELETE", "/v1/query/{id}", Any(Kind::Query, Write)),
    ("GET", "/v1/query/{id}/explain", Any(Kind::Query, Read)),
    // The response contains only instances that the caller may see.
    ("GET", "/v1/query/{id}/execute", Everybody),
    ("GET", "/v1/status/leader", Everybody),
    ("GET", "/v1/status/peers", Everybody),
    ("GET", "/v1/regions", Everybody),
    ("GET", "/v1/mesh/regions", Thing(Kind::Operator, Read)),
    ("PUT", "/v1/mesh/regions", Management),
    ("DELETE", "/v1/mesh/region/{name}", Management),
    ("GET", "/v1/agent/self", Thing(Kind::Agent, Read)),
    ("GET", "/v1/agent/version", Thing(Kind::Agent, Read)),
    ("GET", "/v1/agent/host", Thing(Kind::Operator, Read)),
    ("PUT", "/v1/agent/reload", Thing(Kind::Agent, Write)),
    ("GET", "/v1/agent/members", Thing(Kind::Node, Read)),
    ("GET", "/v1/agent/servers", Thing(Kind::Agent, Read)),
    ("GET", "/v1/agent/schedulers", Thing(Kind::Agent, Read)),
    ("GET", "/v1/agent/schedulers/config", Thing(Kind::Agent, Read)),
    ("PUT", "/v1/agent/schedulers/config", Thing(Kind::Agent, Write)),
    ("GET", "/v1/agent/services", Services),
    ("GET", "/v1/agent/checks", Services),
    ("GET", "/v1/agent/service/{id}", Services),
    ("GET", "/v1/agent/health/service/id/{id}", Services),
    ("GET", "/v1/agent/health/service/name/{name}", OfService(Read)),
    // The agent finds out which service it is, and then asks the servers whether the caller may write it.
    ("PUT", "/v1/agent/service/register", Everybody),
    ("PUT", "/v1/agent/service/deregister/{id}", Everybody),
    ("PUT", "/v1/agent/service/maintenance/{id}", Everybody),
    ("PUT", "/v1/agent/maintenance", Everybody),
    ("PUT", "/v1/agent/check/register", Everybody),
    ("PUT", "/v1/agent/check/deregister/{id}", Everybody),
    ("PUT", "/v1/agent/check/pass/{id}", Everybody),
    ("PUT", "/v1/agent/check/warn/{id}", Everybody),
    ("PUT", "/v1/agent/check/fail/{id}", Everybody),
    ("PUT", "/v1/agent/check/update/{id}", Everybody),
    ("PUT", "/v1/agent/force-leave", Thing(Kind::Agent, Write)),
    ("GET", "/v1/agent/health", Everybody),
    ("GET", "/v1/agent/monitor", Thing(Kind::Agent, Read)),
    ("GET", "/v1/agent/host", Thing(Kind::Agent, Read)),
    ("GET", "/v1/operator/raft/configuration", Thing(Kind::Operator, Read)),
    ("DELETE", "/v1/operator/raft/peer", Thing(Kind::Operator, Write)),
    ("PUT", "/v1/operator/raft/transfer-leadership", Thing(Kind::Operator, Write)),
    ("GET", "/v1/operator/autopilot/configuration", Thing(Kind::Operator, Read)),
    ("PUT", "/v1/operator/autopilot/configuration", Thing(Kind::Operator, Write)),
    ("GET", "/v1/operator/autopilot/health", Thing(Kind::Operator, Read)),
    ("GET", "/v1/operator/ca", Thing(Kind::Operator, Read)),
    ("PUT", "/v1/operator/ca/rotate", Thing(Kind::Operator, Write)),
    ("PUT", "/v1/operator/ca/retire", Thing(Kind::Operator, Write)),
    ("GET", "/v1/operator/scheduler/configuration", Thing(Kind::Operator, Read)),
    ("PUT", "/v1/operator/scheduler/configuration", Thing(Kind::Operator, Write)),
    ("GET", "/v1/operator/keyring/keys", Management),
    ("PUT", "/v1/operator/keyring/rotate", Management),
    ("DELETE", "/v1/operator/keyring/key/{id}", Management),
    ("GET", "/.well-known/jwks.json", Everybody),
    ("GET", "/.well-known/openid-configuration", Everybody),
    // The web interface asks for a token itself.
    ("GET", "/", Everybody),
    ("GET", "/ui", Everybody),
    ("GET", "/ui/", Everybody),
    ("GET", "/ui/{*path}", Everybody),
    // A snapshot contains the whole state, and restoring one replaces it.
    ("GET", "/v1/operator/snapshot", Management),
    ("PUT", "/v1/operator/snapshot", Management),
    ("GET", "/v1/node/pools", Any(Kind::NodePool, Read)),
    // The body names the pool, so the handler checks it.
    ("PUT", "/v1/node/pools", Any(Kind::NodePool, Write)),
    ("GET", "/v1/node/pool/{name}", Named(Kind::NodePool, Read)),
    ("PUT", "/v1/node/pool/{name}", Named(Kind::NodePool, Write)),
    ("DELETE", "/v1/node/pool/{name}", Named(Kind::NodePool, Destroy)),
    ("GET", "/v1/node/pool/{name}/nodes", Named(Kind::NodePool, Read)),
    ("GET", "/v1/node/pool/{name}/jobs", Named(Kind::NodePool, Read)),
    // The handler checks the permission for each topic.
    ("GET", "/v1/event/stream", Everybody),
    ("PUT", event_rpc::FOLLOW, Everybody),
    ("GET", "/v1/kv/", Any(Kind::Key, Read)),
    ("DELETE", "/v1/kv/", KeysBelow(Write)),
    ("GET", "/v1/kv/{*key}", Key(Read)),
    ("PUT", "/v1/kv/{*key}", Key(Write)),
    ("DELETE", "/v1/kv/{*key}", KeysBelow(Write)),
    // The handler checks each operation.
    ("PUT", "/v1/txn", Everybody),
    // The node is named in the body or by the session, so the handler checks it.
    ("PUT", "/v1/session/create", Any(Kind::Session, Write)),
    ("PUT", "/v1/session/destroy/{id}", Any(Kind::Session, Write)),
    ("PUT", "/v1/session/renew/{id}", Any(Kind::Session, Write)),
    ("GET", "/v1/session/info/{id}", Any(Kind::Session, Read)),
    ("GET", "/v1/session/node/{name}", Named(Kind::Session, Read)),
    ("GET", "/v1/session/list", Any(Kind::Session, Read)),
    ("GET", "/v1/vars", Any(Kind::Variable, List)),
    ("GET", "/v1/var/{*path}", OfVariable(Read)),
    ("PUT", "/v1/var/{*path}", OfVariable(Write)),
    ("DELETE", "/v1/var/{*path}", OfVariable(Destroy)),
    ("GET", "/v1/volumes", In(ListVolumes)),
    ("GET", "/v1/volume/csi/{id}", In(ReadVolume)),
    ("PUT", "/v1/volume/csi/{id}", In(WriteVolume)),
    ("DELETE", "/v1/volume/csi/{id}", In(WriteVolume)),
    ("PUT", "/v1/volume/csi/{id}/create", In(WriteVolume)),
    ("DELETE", "/v1/volume/csi/{id}/delete", In(WriteVolume)),
    ("DELETE", "/v1/volume/csi/{id}/detach", In(MountVolume)),
    ("GET", "/v1/plugins", Thing(Kind::Plugin, List)),
    ("GET", "/v1/plugin/csi/{id}", Thing(Kind::Plugin, Read)),
    // The handler shows only namespaces in which the caller has some permission.
    ("GET", "/v1/namespaces", Everybody),
    ("GET", "/v1/namespace/{name}", Everybody),
    ("PUT", "/v1/namespace", Management),
    ("PUT", "/v1/namespace/{name}", Management),
    ("DELETE", "/v1/namespace/{name}", Management),
    ("GET", "/v1/connect/intentions", Thing(Kind::Operator, Read)),
    ("GET", "/v1/connect/intentions/check", Thing(Kind::Operator, Read)),
    ("GET", "/v1/connect/intentions/exact", Thing(Kind::Operator, Read)),
    ("PUT", "/v1/connect/intentions/exact", Thing(Kind::Operator, Write)),
    ("DELETE", "/v1/connect/intentions/exact", Thing(Kind::Operator, Write)),
    ("GET", "/v1/quotas", Thing(Kind::Quota, Read)),
    ("GET", "/v1/quota/{name}", Thing(Kind::Quota, Read)),
    ("GET", "/v1/quota-usages", Thing(Kind::Quota, Read)),
    ("GET", "/v1/quota/usage/{name}", Thing(Kind::Quota, Read)),
    ("PUT", "/v1/quota", Thing(Kind::Quota, Write)),
    ("PUT", "/v1/quota/{name}", Thing(Kind::Quota, Write)),
    ("DELETE", "/v1/quota/{name}", Thing(Kind::Quota, Write)),
    ("GET", "/v1/metrics", Everybody),
    ("GET", "/v1/agent/metrics", Everybody),
    // A server that joins with such a token gets the whole state.
    ("PUT", "/v1/mesh/tokens", Management),
    ("PUT", "/v1/acl/bootstrap", Management),
    ("GET", "/v1/acl/token/self", Everybody),
    // Whoever asks gets a token that stands for their own.
    ("PUT", "/v1/acl/token/onetime", Everybody),
    ("PUT", "/v1/acl/token/onetime/exchange", Everybody),
    ("GET", "/v1/acl/tokens", Thing(Kind::Acl, Read)),
    ("PUT", "/v1/acl/token", Thing(Kind::Acl, Write)),
    ("GET", "/v1/acl/token/{accessor}", Thing(Kind::Acl, Read)),
    ("PUT", "/v1/acl/token/{accessor}", Thing(Kind::Acl, Write)),
    ("DELETE", "/v1/acl/token/{accessor}", Thing(Kind::Acl, Write)),
    // Callers may always see the policies and roles of their own token.
    ("GET", "/v1/acl/policies", Everybody),
    ("GET", "/v1/acl/policy/self", Everybody),
    ("GET", "/v1/acl/policy/{name}", Everybody),
    ("PUT", "/v1/acl/policy/{name}", Thing(Kind::Acl, Write)),
    ("DELETE", "/v1/acl/policy/{name}", Thing(Kind::Acl, Write)),
    ("GET", "/v1/acl/roles", Everybody),
    ("PUT", "/v1/acl/role", Thing(Kind::Acl, Write)),
    ("GET", "/v1/acl/role/{id}", Everybody),
    ("PUT", "/v1/acl/role/{id}", Thing(Kind::Acl, Write)),
    ("DELETE", "/v1/acl/role/{id}", Thing(Kind::Acl, Write)),
    ("GET", "/v1/acl/role/name/{name}", Everybody),
];

static BY_ROUTE: LazyLock<HashMap<(&str, &str), Need>> =
    LazyLock::new(|| NEEDS.iter().map(|(method, path, need)| ((*method, *path), *need)).collect());

/// Every route as `METHOD /path`, with whether it is supported.
pub(super) fn routes() -> impl Iterator<Item = (String, bool)> {
    NEEDS.iter().map(|(method, path, need)| (format!("{method} {path}"), !matches!(need, NotBuilt)))
}

fn need_of(method: &Method, path: &str) -> Option<Need> {
    let method = match method.as_str() {
        "POST" => "PUT",
        "HEAD" => "GET",
        other => other,
    };
    [method, "ANY"].iter().find_map(|method| BY_ROUTE.get(&(*method, path))).copied()
}

/// Permission for a request that a server forwards to a node: that of the node's own route.
fn need_on_node(method: &Method, route: &str, names: &[String]) -> Need {
    let (first, last) = (names.first().map_or("", String::as_str), names.last().map_or("", String::as_str));
    let route = match (route.contains("/fs/"), last.split_once('/')) {
        (true, _) => format!("/v1/client/fs/{first}/{{id}}"),
        (false, Some(("check", _))) => "/v1/client/allocation/{id}/check/{service}/{check}".to_owned(),
        (false, _) => format!("/v1/client/allocation/{{id}}/{last}"),
    };
    need_of(method, &route).unwrap_or(Management)
}

/// The permission that one request requires, and the objects it is about.
struct Wanted {
    need: Need,
    /// The path's parameters, decoded as for the handler.
    names: Vec<String>,
    /// The namespace in the query, if any.
    namespace: Option<String>,
    recurses: bool,
    /// The check is for a node, which may still have allocations that the servers have removed.
    is_of_node: bool,
}

impl Wanted {
    /// Returns `None` if there is no such route. The fallback handler then responds.
    async fn of(parts: &mut Parts) -> Option<Self> {
        let path = parts.extensions.get::<MatchedPath>()?.clone();
        let path = path.as_str().strip_prefix(CONSULS).unwrap_or(path.as_str());
        let need = need_of(&parts.method, path).unwrap_or(Management);
        let names = RawPathParams::from_request_parts(parts, &()).await.ok();
        let names: Vec<String> = names.iter().flatten().map(|(_, value)| value.to_owned()).collect();
        let need = if matches!(need, OnNode) { need_on_node(&parts.method, path, &names) } else { need };
        // A task reports its checks where it runs.
        let need = match need {
            OwnCheck if parts.extensions.get::<FromRegion>().is_some() => OfAlloc(AllocLifecycle),
            need => need,
        };
        // Parsed in the same way as by the handler, so that an escaped letter cannot bypass the check.
        let query = Query::<Vec<(String, String)>>::from_request_parts(parts, &()).await;
        let query = query.map(|Query(pairs)| pairs).unwrap_or_default();
        let alloc = query.iter().rfind(|(name, _)| path == ACTION && name == task_actions::ALLOC);
        let names = alloc.map_or(names, |(_, id)| vec![id.clone()]);
        let recurses = query.iter().any(|(name, _)| name == "recurse" || name == "keys");
        let named = query.into_iter().rfind(|(name, _)| name == "namespace").map(|(_, value)| value);
        let namespace = named.filter(|name| !name.is_empty());
        Some(Self { need, names, namespace, recurses, is_of_node: false })
    }

    fn first(&self) -> &str {
        self.names.first().map_or("", String::as_str)
    }

    /// The catalog's name for the service in the path; `None` if a name is invalid.
    fn service_key(&self) -> Option<String> {
        let namespace = NamespaceName::parse(self.namespace.as_deref().unwrap_or_default()).ok()?;
        Some(namespace.key(&Name::try_from(self.first().to_owned()).ok()?))
    }

    /// Whether the request is about an allocation, an evaluation or a deployment, whose namespace is that
    /// of its job.
    fn is_of_a_job(&self) -> bool {
        matches!(self.need, OfAlloc(_) | OfEval(_) | OfDeployment(_) | Exec | OwnCheck)
    }

    /// The job that the object in the path belongs to, if this server knows it.
    fn job<'a>(&self, catalog: &'a Catalog) -> Option<&'a JobId> {
        match self.need {
            OfEval(_) => find_eval(catalog, self.first()).ok().map(|eval| &eval.job_id),
            OfDeployment(_) => find_deployment(catalog, self.first()).ok().map(|deployment| &deployment.job_id),
            _ => self.alloc(catalog).map(|alloc| alloc.job_id()),
        }
    }

    /// The allocation in the path. Other parameters may precede its id.
    fn alloc<'a>(&self, catalog: &'a Catalog) -> Option<&'a Arc<Allocation>> {
        self.names.iter().find_map(|name| find_alloc(catalog, name).ok())
    }

    /// Describes the permission that the caller lacks for the request; `None` if it is allowed.
    fn lacked(&self, catalog: &Catalog, caller: &Caller) -> Option<String> {
        let lacks = |ask: Ask<'_>| (!caller.may(ask)).then(|| ask.to_string());
        let asked = self.namespace.as_deref().unwrap_or(DEFAULT);
        let lacks_in = |namespace: &str, capability| match namespace {
            EVERYWHERE => lacks(Ask::Somewhere { capability }),
            namespace => lacks(Ask::In { namespace, capability }),
        };
        let lacks_of_job = |capability| match self.job(catalog) {
            Some(job) => lacks_in(job.namespace(), capability),
            // The node still has the allocation's files, but the servers no longer know its namespace.
            None if self.is_of_node => lacks(Ask::Management),
            // Only callers who could see the object in the requested namespace learn that it does not exist.
            None => lacks_in(asked, capability),
        };
        match self.need {
            Everybody | NotBuilt => None,
            OwnCheck => {
                let own = caller.task().map(|task| task.alloc_id);
                let is_own = find_alloc(catalog, self.first()).is_ok_and(|alloc| Some(alloc.id) == own);
                if is_own { None } else { lacks_of_job(AllocLifecycle) }
            }
            In(capability) => lacks_in(asked, capability),
            Sent(capability) if self.namespace.is_none() => {
                lacks(Ask::Somewhere { capability }).and_then(|_| lacks_in(DEFAULT, capability))
            }
            Sent(capability) => lacks_in(asked, capability),
            OfAlloc(capability) | OfEval(capability) | OfDeployment(capability) => lacks_of_job(capability),
            Thing(kind, verb) => lacks(Ask::Thing { kind, name: "", verb }),
            Named(kind, verb) => lacks(Ask::Thing { kind, name: self.first(), verb }),
            Any(kind, verb) => lacks(Ask::Any { kind, verb }),
            NodeNamed(verb) => {
                let name = find_node(catalog, self.first()).map_or("", |node| node.name.as_str());
                lacks(Ask::Thing { kind: Kind::Node, name, verb })
            }
            Key(Read) if self.recurses => lacks(Ask::Any { kind: Kind::Key, verb: Read }),
            KeysBelow(verb) if self.recurses => lacks(Ask::Below { kind: Kind::Key, prefix: self.first(), verb }),
            Key(verb) | KeysBelow(verb) => lacks(Ask::Thing { kind: Kind::Key, name: self.first(), verb }),
            OfService(verb) => {
                let Some(key) = self.service_key() else { return lacks(Ask::Management) };
                // Service names are not case-sensitive for Consul's clients.
                let name = if verb == Read { catalog.registered_name(&key) } else { &key };
                lacks(Ask::Service { namespace: asked, name, verb })
            }
            Services => lacks_in(asked, ReadJob).and_then(|_| lacks(Ask::Any { kind: Kind::Service, verb: Read })),
            OfVariable(verb) => lacks(Ask::Variable { namespace: asked, path: self.first(), verb }),
            Exec if self.alloc(catalog).is_some_and(|alloc| is_on_the_node(alloc)) => lacks_of_job(AllocNodeExec),
            Exec => lacks_of_job(AllocExec),
            OnNode | Management => lacks(Ask::Management),
        }
    }
}

/// Whether some task of the allocation runs on the node without isolation.
fn is_on_the_node(alloc: &Allocation) -> bool {
    alloc.task_group().is_some_and(|group| group.tasks.iter().any(|task| matches!(task.driver, TaskDriver::RawExec(_))))
}

/// Checks that the caller may use the job's volumes and, if the job runs a volume plugin, may register
/// plugins.
pub(super) fn check_volumes(options: &Options, job: &Job) -> Result<(), HttpError> {
    asks_for_volumes(job).try_for_each(|ask| options.require(ask))
}

fn asks_for_volumes(job: &Job) -> impl Iterator<Item = Ask<'_>> {
    let in_namespace = |capability| Ask::In { namespace: job.id.namespace(), capability };
    let mounted = job.groups.iter().flat_map(|group| &group.volumes).map(move |volume| match volume.kind {
        VolumeKind::Csi => in_namespace(MountVolume),
        VolumeKind::Host => Ask::Thing {
            kind: Kind::HostVolume,
            name: &volume.source,
            verb: if volume.read_only { Read } else { Write },
        },
    });
    // A plugin gets the volumes of all namespaces, with their secrets.
    let served = job.groups.iter().flat_map(|group| &group.tasks).filter(|task| task.csi.is_some());
    mounted.chain(served.map(move |_| in_namespace(RegisterPlugin)))
}

/// Marks a request that has only the rights of the identity that it shows, even while access control is off.
#[derive(Clone, Copy)]
pub(super) struct AsTask;

/// The token and the required permission of one request, which are checked again while it is in
/// progress.
struct Pass {
    member: Arc<ServerState>,
    secret: Option<String>,
    /// See [`AsTask`].
    as_task: bool,
    wanted: Wanted,
    /// Whether the request is for Consul's API, whose error texts differ from Nomad's.
    is_consuls: bool,
}

/// Middleware that checks the permission for every route.
pub(super) async fn check(State(member): State<Arc<ServerState>>, request: Request, next: Next) -> Response {
    // Boxed, so that thousands of waiting requests do not keep room for its temporary data.
    match Box::pin(let_in(member, request)).await {
        Ok((request, watch)) if offload::has_filter(&request) => Box::pin(run_filtered(request, watch, next)).await,
        Ok((request, None)) => next.run(request).await,
        Ok((request, Some(watch))) => watch.run(request, next).await,
        Err(error) => error.into_response(),
    }
}

/// Runs the handler of an authorized request that has a filter, off the runtime's worker threads.
pub(super) async fn run_filtered(request: Request, watch: Option<Watch>, next: Next) -> Response {
    match watch {
        None => offload::FILTERS.drive(next.run(request)).await,
        Some(watch) => offload::FILTERS.drive(watch.run(request, next)).await,
    }
}

/// What is needed to abort a read when its caller's token changes.
pub(super) struct Watch {
    pass: Arc<Pass>,
    caller: Arc<Caller>,
}

impl Watch {
    pub async fn run(self, request: Request, next: Next) -> Response {
        let until = Revocation::new(Arc::clone(&self.pass).changes(self.caller));
        until.run(request, next).await.unwrap_or_else(|| self.pass.ended().into_response())
    }
}

/// Checks the request and finds its caller.
pub(super) async fn let_in(member: Arc<ServerState>, request: Request) -> Result<(Request, Option<Watch>), HttpError> {
    identifiers::check_path(request.uri().path())?;
    let (mut parts, body) = request.into_parts();
    let secret = http_util::take_token(&mut parts);
    let as_task = parts.extensions.remove::<AsTask>().is_some();
    let is_checked = as_task || member.callers.is_acl_enabled();
    let wanted = if is_checked { Wanted::of(&mut parts).await } else { None };
    let Some(wanted) = wanted else {
        let caller = member.callers.find(&member.snapshot(), None).unwrap_or_else(|_| Arc::new(Caller::anonymous()));
        parts.extensions.insert(caller);
        return Ok((Request::from_parts(parts, body), None));
    };
    let route = parts.extensions.get::<MatchedPath>().map_or("", |route| route.as_str());
    let is_consuls = [CONSULS, "/v1/kv/", "/v1/session/", "/v1/txn"].iter().any(|area| route.starts_with(area));
    let may_end = may_be_broken_off(&parts.method, route);
    let is_for_one_time = route == one_time::CREATE;
    let pass = Arc::new(Pass { member, secret, as_task, wanted, is_consuls });
    let caller = pass.caller().await?;
    if let Some(ForwardedBy(node_id)) = parts.extensions.get() {
        check_origin(&pass.member.snapshot(), &caller, *node_id)?;
    }
    pass.find_job().await?;
    pass.check(&caller)?;
    parts.extensions.insert(Arc::clone(&caller));
    if let Some(secret) = pass.secret.clone().filter(|_| is_for_one_time) {
        parts.extensions.insert(one_time::OwnSecret(secret));
    }
    Ok((Request::from_parts(parts, body), may_end.then_some(Watch { pass, caller })))
}

/// Checks for a node whether the holder of a token may use one of the node's routes.
pub(crate) async fn check_for_node(member: &Arc<ServerState>, asked: pb::CheckRequest) -> pb::CheckReply {
    let pb::CheckRequest { token: secret, method, route, names, address: _, at_a_task } = asked;
    if at_a_task && route.is_empty() {
        return reply(holder(member, secret.as_deref().unwrap_or_default()).await.map(drop));
    }
    let Ok(method) = Method::from_bytes(method.as_bytes()) else {
        return reply(Err(HttpError::bad_request("method: it is none")));
    };
    let as_task = at_a_task && closed_to_nodes(member, &method, &route).is_some();
    if !as_task && !member.callers.is_acl_enabled() {
        return pb::CheckReply::default();
    }
    let need = need_of(&method, &route).unwrap_or(Management);
    // Lists have no parameters in their paths, so a node names the namespace in their place.
    let namespace = names.first().filter(|_| matches!(need, In(_)) && !route.contains('{')).cloned();
    let wanted = Wanted { need, names, namespace, recurses: false, is_of_node: true };
    let pass = Pass { member: Arc::clone(member), secret, as_task, wanted, is_consuls: false };
    reply(match (pass.caller().await, pass.find_job().await) {
        (Ok(caller), Ok(())) => pass.check(&caller),
        (Err(error), _) | (_, Err(error)) => Err(error),
    })
}

fn reply(checked: Result<(), HttpError>) -> pb::CheckReply {
    checked.map_or_else(
        |error| pb::CheckReply { status: error.status().as_u16().into(), refusal: Some(error.text().to_owned()) },
        |()| pb::CheckReply::default(),
    )
}

/// The holder of the token, also while access control is off.
async fn holder(member: &ServerState, secret: &str) -> Result<Arc<Caller>, HttpError> {
    let found = as_of_now(member, |catalog| member.callers.holder(catalog, secret)).await?;
    found.map_err(|bad| refusal(bad, false))
}

/// Refuses a task that asks through another node than its own: somebody there may have stolen its identity.
fn check_origin(catalog: &Catalog, caller: &Caller, through: NodeId) -> Result<(), HttpError> {
    let is_there = |task: &TaskIdentity| catalog.alloc(task.alloc_id).is_some_and(|alloc| alloc.node_id == through);
    match caller.task().is_none_or(is_there) {
        true => Ok(()),
        false => Err(HttpError::forbidden("Permission denied: the task runs on another node, and has to ask there")),
    }
}

/// Repeats a search that fails on a server that lags behind the one that created the token or the task.
async fn as_of_now(
    member: &ServerState,
    find: impl Fn(&Catalog) -> Result<Arc<Caller>, TokenError>,
) -> Result<Result<Arc<Caller>, TokenError>, HttpError> {
    match find(&member.snapshot()) {
        Err(TokenError::Unknown | TokenError::Identity(IdentityError::UnknownKey | IdentityError::AllocTerminal)) => {
            member.read_barrier().await?;
            Ok(find(&member.snapshot()))
        }
        found => Ok(found),
    }
}

fn refusal(bad: TokenError, is_consuls: bool) -> HttpError {
    HttpError::forbidden(match (bad, is_consuls) {
        (TokenError::Unknown, true) => "ACL not found".to_owned(),
        (TokenError::Unknown, false) => "ACL token not found".to_owned(),
        (TokenError::Expired, _) => "ACL token expired".to_owned(),
        (TokenError::Identity(reason), _) => format!("Permission denied: the task's identity is not valid: {reason}"),
    })
}

impl Pass {
    async fn caller(&self) -> Result<Arc<Caller>, HttpError> {
        let found = as_of_now(&self.member, |catalog| self.find(catalog)).await?;
        found.map_err(|bad| refusal(bad, self.is_consuls))
    }

    fn find(&self, catalog: &Catalog) -> Result<Arc<Caller>, TokenError> {
        match &self.secret {
            Some(identity) if self.as_task => self.member.callers.holder(catalog, identity),
            secret => self.member.callers.find(catalog, secret.as_deref()),
        }
    }

    /// Waits until this server is up to date if it does not know the job. Otherwise the permission would be
    /// checked in the namespace that the request names instead of the job's.
    async fn find_job(&self) -> Result<(), HttpError> {
        if self.wanted.is_of_a_job() && self.wanted.job(&self.member.snapshot()).is_none() {
            self.member.read_barrier().await?;
        }
        Ok(())
    }

    fn check(&self, caller: &Caller) -> Result<(), HttpError> {
        match self.wanted.lacked(&self.member.snapshot(), caller) {
            None => Ok(()),
            Some(lacked) => Err(denied(caller, &lacked)),
        }
    }

    /// Resolves when the token's permissions have changed, or it has expired or was deleted.
    async fn changes(self: Arc<Self>, caller: Arc<Caller>) {
        // A task's identity ends with its allocation, and with the key that signed it.
        let of_task = caller.task().map(|task| [Topic::Row(task.alloc_id.0), Topic::Table(Table::Cluster)]);
        let topics = of_task.into_iter().flatten().chain([Topic::Table(Table::Access)]);
        let waiter = self.member.watches.subscribe(topics.collect());
        while self.find(&self.member.snapshot()).is_ok_and(|now| now == caller) {
            // Expiry changes nothing in the catalog, so it needs a timeout.
            let _ = tokio::time::timeout(caller.expires_in(), waiter.changed()).await;
        }
    }

    fn ended(&self) -> HttpError {
        match self.find(&self.member.snapshot()) {
            Err(bad) => refusal(bad, self.is_consuls),
            Ok(caller) => self.check(&caller).err().unwrap_or_else(|| {
                HttpError::internal("what the token may do has changed while this was waited for; ask again")
            }),
        }
    }
}

/// The error for a missing permission. Clients check for its first two words.
pub(super) fn denied(caller: &Caller, lacked: &str) -> HttpError {
    HttpError::forbidden(match &caller.principal {
        Principal::Token(token) => {
            format!("Permission denied: token with AccessorID '{}' lacks permission {lacked}", token.accessor)
        }
        Principal::Task(TaskIdentity { task: TaskScope { namespace, job, task, .. }, .. }) => format!(
            "Permission denied: task {task:?} of job {job:?} lacks permission {lacked}; a policy can give it: \
             `meshctl -namespace {namespace} acl policy apply -job {job}`"
        ),
        _ => format!(
            "Permission denied: this needs {lacked}, and no token was shown; show one (`meshctl -token`, MESHCTL_TOKEN or the \
             header X-Nomad-Token), or run `meshctl` as root on a server"
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Finds routes in the source code, so that every new one, here or in the agent, needs an entry in
    /// `NEEDS`.
    #[test]
    fn every_route_says_what_it_needs() {
        const METHODS: [(&str, &str); 6] = [
            ("get(", "GET"),
            ("put(", "PUT"),
            ("post(", "POST"),
            ("write(", "PUT"),
            ("delete(", "DELETE"),
            ("any(", "ANY"),
        ];
        let sources = [
            include_str!("mod.rs"),
            include_str!("consul/mod.rs"),
            include_str!("../../../../node-agent/agent/src/http/mod.rs"),
            include_str!("../../../../node-agent/agent/src/http/client.rs"),
            include_str!("../../../../node-agent/agent/src/http/consul/mod.rs"),
            include_str!("../../../../node-agent/agent/src/http/consul/services.rs"),
        ];
        let mut count = 0;
        for route in sources.iter().flat_map(|source| source.split(".route(").skip(1)) {
            let route = route.split("\n        .").flat_map(|part| part.split("\n}")).next().expect("the route alone");
            let (path, handlers) = route.split_once("\",").expect("a path and its handlers");
            let path = path.trim().trim_start_matches('"');
            let is_call = |at: usize| {
                !handlers[..at].ends_with(|letter: char| letter.is_alphanumeric() || letter == '_' || letter == ':')
            };
            for (call, method) in METHODS {
                if let Some((at, _)) = handlers.match_indices(call).find(|(at, _)| is_call(*at)) {
                    let method = Method::from_bytes(method.as_bytes()).expect("a method");
                    let need = need_of(&method, path);
                    assert!(need.is_some(), "NEEDS says nothing of {method} {path}");
                    let is_built = !handlers[at + call.len()..].starts_with("not_built");
                    assert_eq!(is_built, !matches!(need, Some(NotBuilt)), "{method} {path}");
                    count += 1;
                }
            }
        }
        assert!(count > 150, "only {count} were found");
    }

    #[test]
    fn what_nodes_answer_without_asking_needs_nothing() {
        for route in http_util::OPEN_AGENT_ROUTES {
            let needs: Vec<Need> =
                [Method::GET, Method::PUT, Method::DELETE].iter().filter_map(|method| need_of(method, route)).collect();
            assert!(matches!(needs.as_slice(), [Everybody]), "{route}: {needs:?}");
        }
    }

    #[test]
    fn a_job_that_serves_volumes_needs_a_right_of_its_own() {
        let file = |block: &str| {
            let task = format!("task \"t\" {{\ndriver = \"exec\"\nconfig {{ command = \"/bin/csi\" }}\n{block}\n}}");
            format!("job \"storage\" {{\ngroup \"g\" {{\n{task}\n}}\n}}")
        };
        let check = |block: &str, asks: &[Ask<'_>]| {
            let job = jobspec::parse_hcl_with("job", &file(block), &jobspec::Inputs::default()).expect("a job").job;
            assert_eq!(asks_for_volumes(&job).collect::<Vec<_>>(), asks);
        };
        check("", &[]);
        let serve = Ask::In { namespace: DEFAULT, capability: RegisterPlugin };
        check("csi_plugin {\nid = \"ebs\"\ntype = \"controller\"\n}", &[serve]);
    }

    #[test]
    fn what_servers_have_forgotten_nodes_show_to_management_alone() {
        let lacked = |is_of_node| {
            let names = vec![model::AllocId::from_random(1).to_string()];
            let need = OfAlloc(ReadLogs);
            let wanted = Wanted { need, names, namespace: None, recurses: false, is_of_node };
            wanted.lacked(&Catalog::default(), &Caller::anonymous())
        };
        assert_eq!(lacked(true).as_deref(), Some("'management'"));
        assert_eq!(lacked(false).as_deref(), Some("'read-logs' in namespace \"default\""));
    }

    #[test]
    fn knowing_an_allocations_id_does_not_allow_updating_its_checks() {
        let names = vec![model::AllocId::from_random(1).to_string()];
        let wanted = Wanted { need: OwnCheck, names, namespace: None, recurses: false, is_of_node: false };
        let lacked = wanted.lacked(&Catalog::default(), &Caller::anonymous());
        assert_eq!(lacked.as_deref(), Some("'alloc-lifecycle' in namespace \"default\""));
    }

    #[test]
    fn what_is_passed_on_to_a_node_needs_what_the_node_asks_for() {
        let need = |method: &Method, route: &str, names: &[&str]| {
            let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
            format!("{:?}", need_on_node(method, route, &names))
        };
        let (allocation, files) = ("/v1/client/allocation/{id}/{*rest}", "/v1/client/fs/{verb}/{id}");
        assert_eq!(need(&Method::POST, allocation, &["a1", "restart"]), "OfAlloc(AllocLifecycle)");
        assert_eq!(need(&Method::GET, allocation, &["a1", "exec"]), "Exec");
        assert_eq!(need(&Method::PUT, allocation, &["a1", "check/web/alive"]), "OwnCheck");
        assert_eq!(need(&Method::PUT, allocation, &["a1", "{*rest}"]), "OnNode");
        assert_eq!(need(&Method::GET, allocation, &["a1", "else"]), "Management");
        assert_eq!(need(&Method::GET, files, &["logs", "a1"]), "OfAlloc(ReadLogs)");
        assert_eq!(need(&Method::GET, files, &["cat", "a1"]), "OfAlloc(ReadFs)");
    }
}
