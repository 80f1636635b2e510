//! Lists of services, routes, instances, edges, jobs, allocations, nodes or other regions with their current traffic.

use super::access::Access;
use super::scope::Scope;
use api_core::request::params::QueryOptions;
use api_core::response::HttpError;
use catalog::Catalog;
use model::{AllocId, JobId, NodeId, namespace};
use ordered::SharedSort;
use std::sync::Arc;
use std::time::Duration;
use traffic::api::{Direction, Peer, Top, TopRow, TrafficMetrics};
use traffic::{Caller, Family, OTHER, SeriesKey, View};

#[derive(Clone, Copy)]
enum GroupBy {
    Service,
    Route,
    Instance,
    Edge,
    Job,
    Alloc,
    Node,
    Region,
}

const GROUPS: [(&str, GroupBy); 8] = [
    ("service", GroupBy::Service),
    ("route", GroupBy::Route),
    ("instance", GroupBy::Instance),
    ("edge", GroupBy::Edge),
    ("job", GroupBy::Job),
    ("alloc", GroupBy::Alloc),
    ("node", GroupBy::Node),
    ("region", GroupBy::Region),
];

type SortKey = fn(&TrafficMetrics) -> f64;

const SORT_KEYS: [(&str, SortKey); 4] = [
    ("rate", |metrics| metrics.rate),
    ("errors", |metrics| metrics.error_rate),
    ("p99", |metrics| metrics.p99_ms.unwrap_or_default()),
    ("bytes", |metrics| metrics.bytes_in_rate + metrics.bytes_out_rate),
];

pub(super) struct TopQuery {
    by: GroupBy,
    sort_key: SortKey,
    scope: Scope,
}

/// What a row is about.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct Labels {
    service: Option<Arc<str>>,
    route: Option<Arc<str>>,
    caller: Option<Peer>,
    job: Option<JobId>,
    /// `Some(None)` for folded instances.
    alloc: Option<Option<AllocId>>,
    node: Option<NodeId>,
    region: Option<(Arc<str>, Direction)>,
}

impl GroupBy {
    fn family(self) -> Family {
        match self {
            Self::Service | Self::Route | Self::Edge | Self::Region => Family::Paths,
            Self::Instance | Self::Job | Self::Alloc => Family::Instances,
            Self::Node => Family::Nodes,
        }
    }
}

impl TopQuery {
    pub fn from_request(options: &QueryOptions, scope: Scope) -> Result<Self, HttpError> {
        let (name, by) = choice(options, "by", &GROUPS)?;
        let (_, sort_key) = choice(options, "sort", &SORT_KEYS)?;

        // A scope can filter only the series that have its labels.
        let (is_possible, filters) = match (by.family(), &scope) {
            (_, Scope::Cluster) => (true, ""),
            (Family::Paths, scope) => (
                matches!(scope, Scope::Service(_) | Scope::Route { .. } | Scope::Edge { .. }),
                "only service, route and caller",
            ),
            (Family::Instances, scope) => (
                matches!(scope, Scope::Service(_) | Scope::Job { .. } | Scope::Instance { .. } | Scope::Alloc(_)),
                "only service, job and alloc",
            ),
            _ => (false, "no filter"),
        };
        if !is_possible {
            return Err(HttpError::bad_request(format!("invalid scope: a list by {name} takes {filters}")));
        }
        Ok(Self { by, sort_key, scope })
    }

    pub fn run(&self, view: &View, catalog: &Catalog, access: &Access, window: Duration, limit: usize) -> Top {
        let is_listed = |key: &SeriesKey| match key {
            SeriesKey::Node(id) => catalog.nodes().get(*id).is_some_and(|node| access.node(node)),
            _ => self.scope.contains(key, access),
        };
        let groups = view.group(self.by.family(), window, |key| is_listed(key).then(|| self.labels(key, access))?);

        let mut rows: Vec<_> = groups.into_iter().map(|(labels, total)| (labels, total.metrics())).collect();
        rows.shared_sort_by(|(_, one), (_, other)| (self.sort_key)(other).total_cmp(&(self.sort_key)(one)));
        let omitted = rows.len().saturating_sub(limit);
        let rows = rows.into_iter().take(limit).map(|(labels, traffic)| labels.into_row(traffic)).collect();
        Top { window_seconds: window.as_secs(), rows, omitted }
    }

    /// `None` if the series belongs to no row, as traffic to a virtual address belongs to no route.
    fn labels(&self, key: &SeriesKey, access: &Access) -> Option<Labels> {
        let of_service = |service: &Arc<str>| Labels { service: Some(Arc::clone(service)), ..Labels::default() };
        Some(match (self.by, key) {
            (GroupBy::Service, SeriesKey::Path(path)) => of_service(&path.service),
            (GroupBy::Route, SeriesKey::Path(path)) => {
                Labels { route: Some(path.route.clone()?), ..of_service(&path.service) }
            }
            (GroupBy::Edge, SeriesKey::Path(path)) => {
                Labels { caller: Some(access.caller(&path.caller)), ..of_service(&path.service) }
            }
            (GroupBy::Instance, SeriesKey::Instance { service, alloc, job }) if alloc.is_some() || job.is_some() => {
                Labels { alloc: Some(*alloc), job: job.clone(), ..of_service(service) }
            }
            (GroupBy::Job, SeriesKey::Instance { job, .. }) => Labels { job: Some(job.clone()?), ..Labels::default() },
            (GroupBy::Alloc, SeriesKey::Instance { alloc, job, .. }) => {
                Labels { alloc: Some(*alloc), job: Some(job.clone()?), ..Labels::default() }
            }
            (GroupBy::Node, SeriesKey::Node(id)) => Labels { node: Some(*id), ..Labels::default() },
            (GroupBy::Region, SeriesKey::Path(path)) => {
                let region = match &path.caller {
                    Caller::Region(name) => (Arc::clone(name), Direction::In),
                    _ => (path.region.clone()?, Direction::Out),
                };
                Labels { region: Some(region), ..Labels::default() }
            }
            _ => return None,
        })
    }
}

impl Labels {
    fn into_row(self, traffic: TrafficMetrics) -> TopRow {
        let (namespace, service) = self.service.as_deref().map(namespace::split).unzip();
        TopRow {
            namespace: namespace.or(self.job.as_ref().map(JobId::namespace)).map(str::to_owned),
            service: service.map(str::to_owned),
            route: self.route.as_deref().map(str::to_owned),
            caller: self.caller,
            job_id: self.job.as_ref().map(|job| job.name().to_owned()),
            alloc_id: self.alloc.map(|alloc| alloc.map_or_else(|| OTHER.to_owned(), |id| id.to_string())),
            node_id: self.node.map(|id| id.to_string()),
            region: self.region.as_ref().map(|(name, _)| name.to_string()),
            direction: self.region.map(|(_, direction)| direction),
            traffic,
        }
    }
}

/// The choice that a parameter names; the first one by default.
fn choice<T: Copy>(
    options: &QueryOptions,
    parameter: &str,
    choices: &[(&'static str, T)],
) -> Result<(&'static str, T), HttpError> {
    let text = options.get(parameter);
    choices.iter().find(|(name, _)| text.is_none_or(|text| text == *name)).copied().ok_or_else(|| {
        let names = choices.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ");
        HttpError::bad_request(format!("invalid {parameter} `{}`: expected one of {names}", text.unwrap_or_default()))
    })
}
