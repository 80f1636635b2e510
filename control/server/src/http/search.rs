//! Search and completion: finds objects whose id begins with a text or whose name contains it.
//! Results include only what the caller may see.

use super::answer::{Answer, HttpError, newest};
use super::body::Whole;
use super::options::{EVERYWHERE, Options};
use super::prefix::IdPrefix;
use super::scaling::{Policy, policies_of};
use crate::raft::replica::ServerState;
use acl::{Ask, Capability, Kind, Verb};
use axum::extract::State;
use catalog::Catalog;
use http_util::read_body;
use model::{ConfigValue, Job, Table, Task, TaskDriver, Variable, namespace};
use serde::Deserialize;
use serde_json::{Value, json as json_value};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

type Shared = State<Arc<ServerState>>;

/// Maximum number of results per kind, as in Nomad.
const BY_PREFIX_MAX: usize = 20;
const BY_PART_MAX: usize = 100;
const PART_LETTERS_MIN: usize = 2;

/// The kinds that can be searched by prefix, under the names that clients use.
const KINDS: [&str; 12] = [
    "allocs",
    "deployment",
    "evals",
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
const NAMELESS: [&str; 4] = ["deployment", "evals", "scaling_policy", "volumes"];
const TABLES: [Table; 7] =
    [Table::Jobs, Table::Allocs, Table::Evals, Table::Deployments, Table::Nodes, Table::Variables, Table::Cluster];

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct PrefixRequest {
    prefix: String,
    context: String,
}

pub(super) async fn by_prefix(State(member): Shared, options: Options, body: Whole) -> Answer {
    let PrefixRequest { prefix, context } = read_body(&body)?;
    let kinds = kinds_of(&context, &KINDS)?;
    let catalog = options.settle(&member, &[]).await?;
    let seen = Seen { catalog: &catalog, options: &options };
    let (mut matches, mut truncations) = (BTreeMap::new(), BTreeMap::new());
    for kind in kinds {
        let mut ids: Vec<String> = seen.beginning_with(kind, &prefix).take(BY_PREFIX_MAX + 1).collect();
        truncations.insert(kind, ids.len() > BY_PREFIX_MAX);
        ids.truncate(BY_PREFIX_MAX);
        matches.insert(kind, ids);
    }
    Ok(answer(&member, &options, &catalog, json_value!(matches), truncations))
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct PartRequest {
    text: String,
    context: String,
}

pub(super) async fn by_part(State(member): Shared, options: Options, body: Whole) -> Answer {
    let PartRequest { text, context } = read_body(&body)?;
    if text.chars().count() < PART_LETTERS_MIN {
        return Err(HttpError::bad_request(format!("Text: write at least {PART_LETTERS_MIN} letters of it")));
    }
    let kinds = kinds_of(&context, &["allocs", "jobs", "node_pools", "nodes", "plugins"])?;
    let catalog = options.settle(&member, &[]).await?;
    let seen = Seen { catalog: &catalog, options: &options };
    let mut found = Found { text: text.to_lowercase(), by_kind: BTreeMap::new() };
    kinds.iter().for_each(|kind| seen.offer(kind, &mut found));
    if context == "all" {
        for kind in NAMELESS {
            seen.beginning_with(kind, &text)
                .take(BY_PART_MAX + 1)
                .for_each(|id| found.add(kind, (0, 0), id, Vec::new()));
        }
    }
    let (matches, truncations) = found.into_answer();
    Ok(answer(&member, &options, &catalog, matches, truncations))
}

fn kinds_of(context: &str, known: &'static [&'static str]) -> Result<Vec<&'static str>, HttpError> {
    match context {
        "all" | "" => Ok(known.to_vec()),
        one => match known.iter().find(|kind| **kind == one) {
            Some(kind) => Ok(vec![kind]),
            None => Err(HttpError::bad_request(format!("Context: `{one}` is none of all, {}", known.join(", ")))),
        },
    }
}

fn answer(
    member: &ServerState,
    options: &Options,
    catalog: &Catalog,
    matches: Value,
    truncations: BTreeMap<&str, bool>,
) -> axum::response::Response {
    let index = newest(catalog, &TABLES);
    let body = json_value!({
        "Matches": matches,
        "Truncations": truncations,
        "Index": index.0,
        "KnownLeader": member.leader().is_some(),
        "LastContact": 0,
    });
    super::answer::json(member, options, index, &body)
}

/// The catalog, restricted to what the caller may see.
struct Seen<'a> {
    catalog: &'a Catalog,
    options: &'a Options,
}

impl<'a> Seen<'a> {
    fn may(&self, namespace: &str, capability: Capability) -> bool {
        let asked = self.options.namespace();
        (asked == EVERYWHERE || asked == namespace) && self.options.may(Ask::In { namespace, capability })
    }

    fn may_see(&self, kind: Kind, name: &str) -> bool {
        self.options.may(Ask::Thing { kind, name, verb: Verb::Read })
    }

    fn lists(&self, Variable { namespace, path, .. }: &Variable) -> bool {
        let asked = self.options.namespace();
        (asked == EVERYWHERE || asked == namespace)
            && self.options.may(Ask::Variable { namespace, path, verb: Verb::List })
    }

    fn jobs(&self) -> impl Iterator<Item = &'a Arc<Job>> {
        self.catalog.jobs().filter(|job| self.may(job.id.namespace(), Capability::ListJobs))
    }

    fn plugins(&self) -> BTreeSet<&'a str> {
        let may = self.options.may(Ask::Thing { kind: Kind::Plugin, name: "", verb: Verb::List });
        let nodes = self.catalog.nodes().filter(|_| may);
        nodes.flat_map(|node| node.inventory.plugins.keys()).map(String::as_str).collect()
    }

    fn beginning_with(&'a self, kind: &str, prefix: &'a str) -> Box<dyn Iterator<Item = String> + 'a> {
        let id = IdPrefix::parse(prefix);
        let begins = move |uuid| id.is_some_and(|id| id.begins(uuid));
        let may_read = |job: &model::JobId| self.may(job.namespace(), Capability::ReadJob);
        let catalog = self.catalog;
        match kind {
            "allocs" => {
                let allocs = catalog.allocs().filter(move |alloc| begins(alloc.id.0) && may_read(alloc.job_id()));
                Box::new(allocs.map(|alloc| alloc.id.to_string()))
            }
            "evals" => {
                let evals = catalog.evals().filter(move |eval| begins(eval.id.0) && may_read(&eval.job_id));
                Box::new(evals.map(|eval| eval.id.to_string()))
            }
            "deployment" => {
                let deployments = catalog.deployments();
                let found = deployments.filter(move |found| begins(found.id.0) && may_read(&found.job_id));
                Box::new(found.map(|deployment| deployment.id.to_string()))
            }
            "nodes" => {
                let nodes = catalog.nodes();
                let found = nodes.filter(move |node| begins(node.id.0) && self.may_see(Kind::Node, &node.name));
                Box::new(found.map(|node| node.id.to_string()))
            }
            "scaling_policy" => {
                let may_read = |policy: &Policy<'_>| self.may(policy.job.id.namespace(), Capability::ReadScaling);
                let ids = policies_of(catalog).filter(may_read).map(|policy| policy.id());
                Box::new(ids.filter(move |id| id.starts_with(prefix)))
            }
            "namespaces" => {
                let may_see = |name: &str| self.options.may(Ask::Inside { namespace: name });
                let found = catalog.namespaces().into_iter().map(|one| one.name.clone());
                Box::new(found.filter(move |name| name.starts_with(prefix) && may_see(name)))
            }
            "vars" => {
                let found =
                    catalog.variables().filter(move |found| found.path.starts_with(prefix) && self.lists(found));
                Box::new(found.map(|variable| variable.path.clone()))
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
                let volumes = self.catalog.volumes().map(|volume| namespace::split(&volume.id));
                let seen = volumes.filter(|(namespace, _)| self.may(namespace, Capability::ListVolumes));
                seen.map(|(_, id)| id).collect()
            }
            "quotas" => {
                let quotas = self.catalog.quotas().map(|quota| quota.name.as_str());
                quotas.filter(|name| self.may_see(Kind::Quota, name)).collect()
            }
            "node_pools" => {
                let pools = self.catalog.pools().into_keys();
                pools.filter(|pool| self.may_see(Kind::NodePool, pool)).collect()
            }
            _ => BTreeSet::new(),
        }
    }

    /// Offers all named objects of a kind, with the scope in which clients find them.
    fn offer(&self, kind: &str, found: &mut Found) {
        match kind {
            "jobs" => self.jobs().for_each(|job| offer_job(job, found)),
            "allocs" => {
                for alloc in self.catalog.allocs() {
                    let namespace = alloc.job_id().namespace();
                    if self.may(namespace, Capability::ReadJob) {
                        found.offer("allocs", &alloc.name(), &[namespace, &alloc.id.to_string()]);
                    }
                }
            }
            "nodes" => {
                for node in self.catalog.nodes().filter(|node| self.may_see(Kind::Node, &node.name)) {
                    found.offer("nodes", &node.name, &[&node.id.to_string()]);
                }
            }
            "node_pools" => self.names(kind).into_iter().for_each(|pool| found.offer("node_pools", pool, &[pool])),
            _ => self.names(kind).into_iter().for_each(|name| found.offer("plugins", name, &[])),
        }
    }
}

fn offer_job(job: &Job, found: &mut Found) {
    let (namespace, id) = (job.id.namespace(), job.id.name());
    found.offer("jobs", &job.name, &[namespace, id]);
    for group in &job.groups {
        found.offer("groups", &group.name, &[namespace, id]);
        for service in &group.services {
            found.offer("services", &service.name, &[namespace, id, &group.name]);
        }
        for task in &group.tasks {
            let place = [namespace, id, &group.name, &task.name];
            found.offer("tasks", &task.name, &place[..3]);
            if let Some((kind, name)) = runs(task) {
                found.offer(kind, name, &place);
            }
        }
    }
}

/// The command, image or class that a task runs.
fn runs(task: &Task) -> Option<(&'static str, &str)> {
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
type Closeness = (usize, usize);

struct Found {
    /// The text to find, in lower case.
    text: String,
    /// The closest ones, which come first: one more than the limit, to tell whether there are more.
    by_kind: BTreeMap<&'static str, Vec<(Closeness, Value)>>,
}

impl Found {
    fn offer(&mut self, kind: &'static str, name: &str, scope: &[&str]) {
        if let Some(at) = name.to_lowercase().find(&self.text) {
            self.add(kind, (at, name.len()), name.to_owned(), scope.iter().map(|part| (*part).to_owned()).collect());
        }
    }

    fn add(&mut self, kind: &'static str, closeness: Closeness, id: String, scope: Vec<String>) {
        let found = self.by_kind.entry(kind).or_default();
        let place = found.partition_point(|(known, _)| *known <= closeness);
        if place <= BY_PART_MAX {
            let hit =
                if scope.is_empty() { json_value!({ "ID": id }) } else { json_value!({ "ID": id, "Scope": scope }) };
            found.insert(place, (closeness, hit));
            found.truncate(BY_PART_MAX + 1);
        }
    }

    fn into_answer(self) -> (Value, BTreeMap<&'static str, bool>) {
        let truncations = self.by_kind.iter().map(|(kind, found)| (*kind, found.len() > BY_PART_MAX)).collect();
        let shown = |found: Vec<(Closeness, Value)>| found.into_iter().take(BY_PART_MAX).map(|(_, hit)| hit).collect();
        let matches: BTreeMap<_, Vec<Value>> =
            self.by_kind.into_iter().map(|(kind, found)| (kind, shown(found))).collect();
        (json_value!(matches), truncations)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_closest_names_are_found_however_many_contain_the_text() {
        let mut found = Found { text: "web".to_owned(), by_kind: BTreeMap::new() };
        let names =
            (0..BY_PART_MAX).map(|number| format!("a-web-{number}")).chain(["web-2".to_owned(), "web".to_owned()]);
        names.for_each(|name| found.offer("jobs", &name, &[]));
        let (matches, truncations) = found.into_answer();
        let ids: Vec<&Value> = matches["jobs"].as_array().unwrap().iter().map(|hit| &hit["ID"]).collect();
        assert_eq!(
            (ids.len(), &ids[..3]),
            (BY_PART_MAX, &[&json_value!("web"), &json_value!("web-2"), &json_value!("a-web-0")][..])
        );
        assert!(truncations["jobs"]);
    }
}
