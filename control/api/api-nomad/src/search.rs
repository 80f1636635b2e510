//! Search and completion: finds objects whose id begins with a text or whose name contains it.
//! Results include only what the caller may see.

use crate::errors::{invalid, rejected};
use crate::jobs::scaling::{Policy, all_policies};
use acl::{Capability, Kind, Permission, Verb};
use api_core::request::AppState;
use api_core::request::body::{RequestBody, read_body};
use api_core::request::id_prefix::IdPrefix;
use api_core::request::params::{ALL_NAMESPACES, QueryOptions, max_index};
use api_core::response::{ApiResult, HttpError, WithQueryMeta};
use axum::extract::State;
use catalog::Catalog;
use cluster_state::{EvalStatus, Table, Variable};
use model::{ConfigValue, Job, Task, TaskDriver, namespace};
use ordered::CollectMap;
use serde::Deserialize;
use serde_json::{Value, json};
use server::ServerState;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Maximum number of results per kind, as in Nomad.
const PREFIX_RESULTS_MAX: usize = 20;

/// The kinds that can be searched by prefix, under the names that clients use.
const KINDS: [&str; 13] = [
    "allocs",
    "deployment",
    "evals",
    "host_volumes",
    "jobs",
    "namespaces",
    "node_pools",
    "nodes",
    "plugins",
    "quotas",
    "scaling_policy",
    "vars",
    "volumes",
];
/// The kinds among them that have only an id and no name.
const NAMELESS: [&str; 5] = ["deployment", "evals", "host_volumes", "scaling_policy", "volumes"];
const TABLES: [Table; 7] =
    [Table::Jobs, Table::Allocs, Table::Evals, Table::Deployments, Table::Nodes, Table::Variables, Table::Cluster];

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct PrefixRequest {
    prefix: String,
    context: String,
}

pub(crate) async fn by_prefix(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    let PrefixRequest { prefix, context } = read_body(&body)?;
    let kinds = parse_context(&context, &KINDS).map_err(|error| rejected(&options, error))?;
    let catalog = options.wait_for_tables(&state, &[]).await?;
    let visible = VisibleCatalog { catalog: &catalog, options: &options };

    let mut matches = BTreeMap::new();
    let mut truncations = BTreeMap::new();
    for kind in kinds {
        // One result more than the limit shows whether the list is truncated.
        let mut ids: Vec<String> = visible.ids_with_prefix(kind, &prefix).take(PREFIX_RESULTS_MAX + 1).collect();
        truncations.insert(kind, ids.len() > PREFIX_RESULTS_MAX);
        ids.truncate(PREFIX_RESULTS_MAX);
        matches.insert(kind, ids);
    }
    Ok(respond(&state, &options, &catalog, json!(matches), truncations))
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct FuzzyRequest {
    text: String,
    context: String,
}

pub(crate) async fn fuzzy(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    let FuzzyRequest { text, context } = read_body(&body)?;
    let limits = state.config().search;
    let length = text.chars().count();
    if length < limits.term_length_min {
        return Err(invalid(
            &options,
            format!("fuzzy search query must be at least {} characters, got {length}", limits.term_length_min),
        ));
    }
    let kinds = parse_context(&context, &KINDS).map_err(|error| rejected(&options, error))?;

    let catalog = options.wait_for_tables(&state, &[]).await?;
    let visible = VisibleCatalog { catalog: &catalog, options: &options };
    let mut found =
        FuzzyMatches { text: text.to_lowercase(), results_max: limits.results_max, by_kind: BTreeMap::new() };

    // Programs written for meshctl do not expect these kinds unless they name them.
    let is_searched = |kind: &&'static str| {
        options.compatibility_mode || *kind == context || !["namespaces", "quotas", "vars"].contains(kind)
    };
    let kinds: Vec<&str> = kinds.into_iter().filter(is_searched).collect();
    for &kind in &kinds {
        if !NAMELESS.contains(&kind) {
            visible.offer(kind, &mut found);
            continue;
        }
        // A kind without names is searched by id prefix, and all of its matches rank alike.
        if options.compatibility_mode {
            found.by_kind.entry(kind).or_default();
        }
        for id in visible.ids_with_prefix(kind, &text).take(limits.results_max + 1) {
            found.add(kind, (0, 0), id, Vec::new());
        }
    }

    // Every kind that was searched gets an entry in `Truncations`, even one without matches.
    let (matches, mut truncations) = found.into_response();
    for kind in kinds {
        truncations.entry(kind).or_default();
    }
    Ok(respond(&state, &options, &catalog, matches, truncations))
}

fn parse_context(context: &str, known: &'static [&'static str]) -> Result<Vec<&'static str>, HttpError> {
    match context {
        "all" | "" => Ok(known.to_vec()),
        one => match known.iter().find(|kind| **kind == one) {
            Some(kind) => Ok(vec![kind]),
            None => Err(HttpError::bad_request(format!(
                "context must be one of [{}] or 'all' for all contexts; got {one:?}",
                known.join(" ")
            ))),
        },
    }
}

fn respond(
    state: &ServerState,
    options: &QueryOptions,
    catalog: &Catalog,
    matches: Value,
    truncations: BTreeMap<&str, bool>,
) -> axum::response::Response {
    let index = max_index(catalog, &TABLES);
    let body = WithQueryMeta::new(state, options, index, json!({ "Matches": matches, "Truncations": truncations }));
    api_core::response::json_response(state, options, index, &body)
}

/// The catalog, restricted to what the caller may see.
struct VisibleCatalog<'a> {
    catalog: &'a Catalog,
    options: &'a QueryOptions,
}

impl<'a> VisibleCatalog<'a> {
    fn may(&self, namespace: &str, capability: Capability) -> bool {
        let requested = self.options.namespace();
        (requested == ALL_NAMESPACES || requested == namespace)
            && self.options.may(Permission::Namespace { namespace, capability })
    }

    fn can_read(&self, kind: Kind, name: &str) -> bool {
        self.options.may(Permission::Resource { kind, name, verb: Verb::Read })
    }

    fn can_list(&self, Variable { namespace, path, .. }: &Variable) -> bool {
        let requested = self.options.namespace();
        (requested == ALL_NAMESPACES || requested == namespace)
            && self.options.may(Permission::Variable { namespace, path, verb: Verb::List })
    }

    fn jobs(&self) -> impl Iterator<Item = &'a Arc<Job>> {
        self.catalog.jobs().iter().filter(|job| self.may(job.id.namespace(), Capability::ListJobs))
    }

    fn plugins(&self) -> BTreeSet<&'a str> {
        let may = self.options.may(Permission::Resource { kind: Kind::Plugin, name: "", verb: Verb::List });
        let nodes = self.catalog.nodes().iter().filter(|_| may);
        nodes.flat_map(|node| node.inventory.plugins.keys()).map(String::as_str).collect()
    }

    fn ids_with_prefix(&'a self, kind: &str, prefix: &'a str) -> Box<dyn Iterator<Item = String> + 'a> {
        let id = IdPrefix::parse(prefix);
        let matches = move |uuid| id.is_some_and(|id| id.matches(uuid));
        let may_read = |job: &model::JobId| self.may(job.namespace(), Capability::ReadJob);
        let catalog = self.catalog;
        match kind {
            "allocs" => {
                let allocs =
                    catalog.allocs().iter().filter(move |alloc| matches(alloc.id.0) && may_read(alloc.job_id()));
                Box::new(allocs.map(|alloc| alloc.id.to_string()))
            }
            "evals" => {
                // Clients see a blocked evaluation as two, and may search for either id.
                let ids = catalog.evals().iter().flat_map(|eval| {
                    let blocked = (eval.status == EvalStatus::Blocked).then(|| nomad_api::blocked_eval_id(eval.id));
                    [eval.id].into_iter().chain(blocked).map(move |id| (id, eval))
                });
                Box::new(
                    ids.filter(move |(id, eval)| matches(id.0) && may_read(&eval.job_id)).map(|(id, _)| id.to_string()),
                )
            }
            "deployment" => {
                let deployments = catalog.deployments().iter();
                let found = deployments.filter(move |found| matches(found.id.0) && may_read(&found.job_id));
                Box::new(found.map(|deployment| deployment.id.to_string()))
            }
            "nodes" => {
                let nodes = catalog.nodes().iter().filter(|node| node.runs_tasks());
                let found = nodes.filter(move |node| matches(node.id.0) && self.can_read(Kind::Node, &node.name));
                Box::new(found.map(|node| node.id.to_string()))
            }
            "scaling_policy" => {
                let may_read = |policy: &Policy<'_>| self.may(policy.job.id.namespace(), Capability::ReadScaling);
                let ids = all_policies(catalog).filter(may_read).map(|policy| policy.id());
                Box::new(ids.filter(move |id| id.starts_with(prefix)))
            }
            "namespaces" => {
                let can_read = |name: &str| self.options.may(Permission::NamespaceAccess { namespace: name });
                let found = catalog.namespaces().all().into_iter().map(|one| one.name.clone());
                Box::new(found.filter(move |name| name.starts_with(prefix) && can_read(name)))
            }
            "vars" => {
                let found = catalog
                    .store()
                    .variables()
                    .filter(move |found| found.path.starts_with(prefix) && self.can_list(found));
                Box::new(found.map(|variable| variable.path.clone()))
            }
            "host_volumes" => {
                let volumes = catalog.volumes().host_volumes();
                let visible = volumes.filter(move |volume| self.may(&volume.namespace, Capability::ReadHostVolume));
                Box::new(visible.map(|volume| volume.id.to_string()).filter(move |id| id.starts_with(prefix)))
            }
            named => {
                let names = self.names(named).into_iter();
                Box::new(names.filter(move |name| name.starts_with(prefix)).map(str::to_owned))
            }
        }
    }

    fn names(&self, kind: &str) -> BTreeSet<&'a str> {
        match kind {
            "jobs" => self.jobs().map(|job| job.id.name()).collect(),
            "plugins" => self.plugins(),
            "volumes" => {
                let volumes = self.catalog.volumes().csi_volumes().map(|volume| namespace::split(&volume.id));
                let visible = volumes.filter(|(namespace, _)| self.may(namespace, Capability::ListVolumes));
                visible.map(|(_, id)| id).collect()
            }
            "quotas" => {
                let quotas = self.catalog.namespaces().quotas().map(|quota| quota.name.as_str());
                quotas.filter(|name| self.can_read(Kind::Quota, name)).collect()
            }
            "node_pools" => {
                let pools = self.catalog.pools().into_keys();
                pools.filter(|pool| self.can_read(Kind::NodePool, pool)).collect()
            }
            _ => BTreeSet::new(),
        }
    }

    /// Offers all named objects of a kind, with the scope in which clients find them.
    fn offer(&'a self, kind: &'static str, found: &mut FuzzyMatches) {
        match kind {
            "jobs" => {
                for job in self.jobs() {
                    offer_job(job, found);
                }
            }
            "allocs" => {
                for alloc in self.catalog.allocs().iter() {
                    let namespace = alloc.job_id().namespace();
                    if self.may(namespace, Capability::ReadJob) {
                        found.offer("allocs", &alloc.name(), &[namespace, &alloc.id.to_string()]);
                    }
                }
            }
            "nodes" => {
                for node in self.catalog.nodes().iter() {
                    if node.runs_tasks() && self.can_read(Kind::Node, &node.name) {
                        found.offer("nodes", &node.name, &[&node.id.to_string()]);
                    }
                }
            }
            "node_pools" => {
                for pool in self.names(kind) {
                    found.offer("node_pools", pool, &[pool]);
                }
            }
            "vars" => {
                for variable in self.catalog.store().variables().filter(|variable| self.can_list(variable)) {
                    found.offer(kind, &variable.path, &[&variable.namespace, &variable.path]);
                }
            }
            _ => {
                for name in self.ids_with_prefix(kind, "") {
                    found.offer(kind, &name, &[]);
                }
            }
        }
    }
}

fn offer_job(job: &Job, found: &mut FuzzyMatches) {
    let namespace = job.id.namespace();
    let id = job.id.name();
    found.offer("jobs", &job.name, &[namespace, id]);
    for group in &job.groups {
        found.offer("groups", &group.name, &[namespace, id]);
        for service in &group.services {
            found.offer("services", &service.name, &[namespace, id, &group.name]);
        }
        for task in &group.tasks {
            let scope = [namespace, id, &group.name, &task.name];
            found.offer("tasks", &task.name, &scope[..3]);
            if let Some((kind, name)) = executable(task) {
                found.offer(kind, name, &scope);
            }
        }
    }
}

/// The command, image or class that a task runs.
fn executable(task: &Task) -> Option<(&'static str, &str)> {
    match &task.driver {
        TaskDriver::Exec(config) | TaskDriver::RawExec(config) => Some(("commands", &config.command)),
        TaskDriver::Plugin(plugin) => {
            ["image", "class"].iter().zip(["images", "classes"]).find_map(|(key, kind)| match plugin.config.get(*key) {
                Some(ConfigValue::Text(name)) => Some((kind, name.as_str())),
                _ => None,
            })
        }
    }
}

/// How well a name matches: the position of the text in the name, then the name's length.
type Rank = (usize, usize);

struct FuzzyMatches {
    /// The text to find, in lower case.
    text: String,
    results_max: usize,
    /// The best matches first. One more than the limit is kept, to detect truncation.
    by_kind: BTreeMap<&'static str, Vec<(Rank, Value)>>,
}

impl FuzzyMatches {
    fn offer(&mut self, kind: &'static str, name: &str, scope: &[&str]) {
        if let Some(at) = name.to_lowercase().find(&self.text) {
            self.add(kind, (at, name.len()), name.to_owned(), scope.iter().map(|part| (*part).to_owned()).collect());
        }
    }

    fn add(&mut self, kind: &'static str, rank: Rank, id: String, scope: Vec<String>) {
        let found = self.by_kind.entry(kind).or_default();
        let position = found.partition_point(|(known, _)| *known <= rank);
        if position <= self.results_max {
            let hit = if scope.is_empty() { json!({ "ID": id }) } else { json!({ "ID": id, "Scope": scope }) };
            found.insert(position, (rank, hit));
            found.truncate(self.results_max + 1);
        }
    }

    fn into_response(self) -> (Value, BTreeMap<&'static str, bool>) {
        let truncations =
            self.by_kind.iter().map(|(kind, found)| (*kind, found.len() > self.results_max)).collect_map();
        let truncated =
            |found: Vec<(Rank, Value)>| found.into_iter().take(self.results_max).map(|(_, hit)| hit).collect();
        let matches: BTreeMap<_, Vec<Value>> =
            self.by_kind.into_iter().map(|(kind, found)| (kind, truncated(found))).collect_map();
        (json!(matches), truncations)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn best_matches_survive_truncation() {
        let mut found = FuzzyMatches { text: "web".to_owned(), results_max: 100, by_kind: BTreeMap::new() };
        let names = (0..100).map(|number| format!("a-web-{number}")).chain(["web-2".to_owned(), "web".to_owned()]);
        names.for_each(|name| found.offer("jobs", &name, &[]));
        let (matches, truncations) = found.into_response();
        let ids: Vec<&Value> = matches["jobs"].as_array().unwrap().iter().map(|hit| &hit["ID"]).collect();
        assert_eq!((ids.len(), &ids[..3]), (100, &[&json!("web"), &json!("web-2"), &json!("a-web-0")][..]));
        assert!(truncations["jobs"]);
    }
}
