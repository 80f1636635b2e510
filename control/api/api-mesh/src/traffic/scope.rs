//! What a request for traffic metrics is about, and the series and deployments that belong to that.

use super::access::{Access, job_permission, node_permission, service_permission};
use api_core::request::identifiers::{Name, service_key_of};
use api_core::request::params::{ALL_NAMESPACES, QueryOptions};
use api_core::response::HttpError;
use catalog::Catalog;
use cluster_state::Deployment;
use model::{AllocId, JobId, NodeId, TaskGroup, Timestamp, namespace};
use ordered::SharedSort;
use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;
use std::sync::Arc;
use traffic::api::DeploymentMark;
use traffic::{SeriesKey, View};

const MARKS_MAX: usize = 100;
const PEER_KINDS: [&str; 5] = ["ingress", "node", "outside", "other", "hidden"];

/// Services are named by their keys.
#[derive(Debug)]
pub(super) enum Scope {
    Cluster,
    Service(String),
    Route {
        route: String,
        service: Option<String>,
    },
    Edge {
        caller: String,
        service: String,
    },
    Instance {
        service: String,
        alloc: AllocId,
    },
    /// Calls that find no instance count for every job that declares the service.
    Job {
        id: JobId,
        services: BTreeSet<String>,
    },
    Alloc(AllocId),
    Node(NodeId),
}

/// A scope, as far as the caller may read it.
pub(super) struct Selection<'a> {
    scope: &'a Scope,
    access: &'a Access,
    /// The namespaces of which the caller may read every service, and so the stored sum.
    whole_namespaces: BTreeSet<&'a str>,
}

impl Scope {
    /// Fails if the caller may not read what the request names.
    pub fn from_request(options: &QueryOptions, catalog: &Catalog) -> Result<Self, HttpError> {
        options.check_namespace(catalog)?;

        let service = name(options, "service")?.map(|name| options.key(&name));
        if let Some(key) = &service {
            options.require(service_permission(key))?;
        }

        let route = options.get("route").map(str::to_owned);
        let caller = options.get("caller").map(str::to_owned);
        let alloc = id::<AllocId>(options, "alloc")?;
        let node = id::<NodeId>(options, "node")?;
        let job = name(options, "job")?;
        match (service, route, caller, alloc, job, node) {
            (None, None, None, None, None, None) => Ok(Self::Cluster),
            (Some(service), None, None, None, None, None) => Ok(Self::Service(service)),
            (service, Some(route), None, None, None, None) => Ok(Self::Route { route, service }),
            (Some(service), None, Some(caller), None, None, None) => Self::edge(caller, service),
            (Some(service), None, None, Some(alloc), None, None) => Ok(Self::Instance { service, alloc }),
            (None, None, None, Some(id), None, None) => {
                if let Some(alloc) = catalog.allocs().get(id) {
                    options.require(job_permission(alloc.job_id().namespace()))?;
                }
                Ok(Self::Alloc(id))
            }
            (None, None, None, None, Some(job), None) => {
                options.require(job_permission(options.namespace()))?;
                Ok(Self::job(options.job_id(&job), catalog))
            }
            (None, None, None, None, None, Some(id)) => {
                let node = catalog.nodes().get(id).ok_or_else(|| HttpError::not_found("node not found"))?;
                options.require(node_permission(&node.name))?;
                Ok(Self::Node(id))
            }
            _ => Err(HttpError::bad_request(
                "invalid scope: expected one of service, route, job, alloc and node, or service with one of route, \
                 caller and alloc",
            )),
        }
    }

    fn edge(caller: String, service: String) -> Result<Self, HttpError> {
        if PEER_KINDS.contains(&caller.as_str()) || matches!(caller.split_once(':'), Some(("service" | "job", _))) {
            return Ok(Self::Edge { caller, service });
        }
        let kinds = PEER_KINDS.join(", ");
        Err(HttpError::bad_request(format!(
            "invalid caller `{caller}`: expected service:NAME, job:NAME or one of {kinds}"
        )))
    }

    fn job(id: JobId, catalog: &Catalog) -> Self {
        let declared =
            catalog.jobs().get(&id).into_iter().flat_map(|job| &job.groups).flat_map(TaskGroup::all_services);
        let services = declared.map(|service| service_key_of(&id, service)).collect();
        Self::Job { id, services }
    }

    /// Whether a path or an instance is in the scope, and readable. A scope matches only the families that have its
    /// labels.
    pub fn contains(&self, key: &SeriesKey, access: &Access) -> bool {
        match key {
            SeriesKey::Path(path) => match self {
                Self::Cluster => access.lists_service(&path.service),
                Self::Service(service) => *path.service == **service,
                Self::Route { route, service } => {
                    path.route.as_deref() == Some(route)
                        && service.as_deref().is_none_or(|service| *service == *path.service)
                        && access.lists_service(&path.service)
                }
                Self::Edge { caller, service } => {
                    *path.service == **service && access.caller(&path.caller).id == *caller
                }
                _ => false,
            },
            SeriesKey::Instance { service: own, alloc: own_alloc, job } => match self {
                Self::Cluster => access.lists_service(own),
                Self::Service(service) => **own == **service,
                Self::Instance { service, alloc } => *own_alloc == Some(*alloc) && **own == **service,
                Self::Job { id, services } => {
                    let found_none = own_alloc.is_none() && job.is_none() && services.contains(&**own);
                    (job.as_ref() == Some(id) || found_none) && access.service(own)
                }
                Self::Alloc(alloc) => *own_alloc == Some(*alloc) && access.service(own),
                _ => false,
            },
            _ => false,
        }
    }
}

impl<'a> Selection<'a> {
    pub fn new(scope: &'a Scope, access: &'a Access, view: &'a View) -> Self {
        let mut is_whole: BTreeMap<&str, bool> = BTreeMap::new();
        if matches!(scope, Scope::Cluster) {
            for key in view.keys() {
                if let SeriesKey::Path(path) = key {
                    *is_whole.entry(namespace::split(&path.service).0).or_insert(true) &= scope.contains(key, access);
                }
            }
        }
        let whole_namespaces = is_whole.into_iter().filter_map(|(name, is_whole)| is_whole.then_some(name)).collect();
        Self { scope, access, whole_namespaces }
    }

    /// Whether the series is part of the scope's traffic. Each call is in one such series.
    pub fn is_traffic(&self, key: &SeriesKey) -> bool {
        let is_in_whole = || key.namespace().is_some_and(|name| self.whole_namespaces.contains(name));
        match (self.scope, key) {
            // A namespace that is wholly readable is counted by its stored sum, and any other by its readable paths.
            (Scope::Cluster, SeriesKey::Namespace(_)) => is_in_whole(),
            (Scope::Cluster, SeriesKey::Path(_)) if is_in_whole() => false,
            // An instance's calls are already counted in the paths of its service.
            (Scope::Cluster | Scope::Service(_), SeriesKey::Instance { .. }) => false,
            (Scope::Node(id), SeriesKey::Node(own)) => id == own,
            _ => self.scope.contains(key, self.access),
        }
    }

    /// Whether the series is part of the scope's resource usage. That of the whole cluster is its nodes', and that of
    /// any part of it its allocations'.
    pub fn is_usage(&self, key: &SeriesKey) -> bool {
        match (self.scope, key) {
            (Scope::Cluster, SeriesKey::Node(_)) => self.access.covers_all_nodes(),
            (Scope::Cluster, SeriesKey::Alloc { job, .. }) => {
                !self.access.covers_all_nodes()
                    && self.access.covers(job.namespace())
                    && self.access.jobs(job.namespace())
            }
            (Scope::Job { id, .. }, SeriesKey::Alloc { job, .. }) => id == job,
            (Scope::Alloc(id), SeriesKey::Alloc { alloc, job }) => id == alloc && self.access.jobs(job.namespace()),
            (Scope::Node(id), SeriesKey::Node(own)) => id == own,
            _ => false,
        }
    }

    /// The newest deployments that began since then, in the order of time.
    pub fn deployments(&self, catalog: &Catalog, view: &View, since: Timestamp) -> Vec<DeploymentMark> {
        let jobs = self.jobs(catalog, view);
        let is_marked = |deployment: &&Arc<Deployment>| {
            let job = &deployment.job_id;
            let namespace = deployment.job_id.namespace();
            deployment.created_at >= since
                && jobs.as_ref().map_or_else(|| self.access.covers(namespace), |jobs| jobs.contains(job))
                && self.access.jobs(namespace)
        };

        let mut deployments: Vec<_> = catalog.deployments().iter().filter(is_marked).collect();
        deployments.shared_sort_by_key(|deployment| deployment.created_at);
        deployments[deployments.len().saturating_sub(MARKS_MAX)..]
            .iter()
            .map(|deployment| to_mark(deployment))
            .collect()
    }

    /// The jobs behind the scope; `None` for all.
    fn jobs<'c>(&'c self, catalog: &'c Catalog, view: &'c View) -> Option<BTreeSet<&'c JobId>> {
        let services: BTreeSet<&str> = match self.scope {
            Scope::Cluster => return None,
            Scope::Job { id, .. } => return Some([id].into()),
            Scope::Node(id) => return Some(catalog.allocs().of_node(*id).map(|alloc| alloc.job_id()).collect()),
            Scope::Alloc(alloc) | Scope::Instance { alloc, .. } => {
                return Some(catalog.allocs().get(*alloc).map(|alloc| alloc.job_id()).into_iter().collect());
            }
            Scope::Service(service) | Scope::Edge { service, .. } => [service.as_str()].into(),
            Scope::Route { .. } => {
                let service = |key: &'c SeriesKey| match key {
                    SeriesKey::Path(path) if self.is_traffic(key) => Some(&*path.service),
                    _ => None,
                };
                view.keys().filter_map(service).collect()
            }
        };

        // A service that a deployment has broken may have no instances left.
        let former = view.keys().filter_map(|key| match key {
            SeriesKey::Instance { service, job, .. } if services.contains(&**service) => job.as_ref(),
            _ => None,
        });
        let instances = services.iter().flat_map(|service| catalog.services().instances_of(service));
        Some(instances.map(|instance| &instance.job_id).chain(former).collect())
    }
}

fn to_mark(deployment: &Deployment) -> DeploymentMark {
    DeploymentMark {
        id: deployment.id.to_string(),
        namespace: deployment.job_id.namespace().to_owned(),
        job_id: deployment.job_id.name().to_owned(),
        job_version: deployment.job_version,
        status: deployment.status.as_str().to_owned(),
        time: deployment.created_at.since(Timestamp::NEVER).as_secs(),
    }
}

/// A name within the requested namespace.
fn name(options: &QueryOptions, parameter: &str) -> Result<Option<Name>, HttpError> {
    let Some(text) = options.get(parameter) else { return Ok(None) };
    if options.namespace() == ALL_NAMESPACES {
        return Err(HttpError::bad_request(format!(
            "invalid namespace `*`: name the namespace of {parameter} `{text}`"
        )));
    }
    Ok(Some(Name::try_from(text.to_owned())?))
}

fn id<T: FromStr>(options: &QueryOptions, parameter: &str) -> Result<Option<T>, HttpError> {
    let invalid = |text| HttpError::bad_request(format!("invalid {parameter} `{text}`: expected a full id"));
    options.get(parameter).map(|text| text.parse().map_err(|_| invalid(text))).transpose()
}
