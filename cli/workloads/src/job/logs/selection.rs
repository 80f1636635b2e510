//! Which logs of a job are meant.

use anyhow::{Result, ensure};
use cli_base::output::short_id;
use ordered::{CollectMap, SharedSort};
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Job {
    task_groups: Vec<Group>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Group {
    name: String,
    tasks: Vec<Task>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Task {
    name: String,
}

#[derive(Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Alloc {
    #[serde(rename = "ID")]
    pub id: String,
    #[serde(rename = "NodeID")]
    node_id: String,
    /// `JOB.GROUP[INDEX]`
    name: String,
    task_group: String,
    job_type: String,
    client_status: String,
    create_index: u64,
    /// Empty until the node has reported.
    task_states: Option<BTreeMap<String, IgnoredAny>>,
}

/// One stream of one task.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Log {
    pub alloc_id: String,
    pub node_id: String,
    /// `GROUP[INDEX]`
    slot: String,
    pub task: String,
    pub stream: &'static str,
}

#[derive(Clone)]
pub(super) struct Filter {
    pub group: Option<String>,
    pub task: Option<String>,
    pub streams: &'static [&'static str],
}

impl Alloc {
    pub fn has_ended(&self) -> bool {
        matches!(self.client_status.as_str(), "complete" | "failed" | "lost")
    }
}

impl Filter {
    /// Refuses names that the job does not have, for which nothing would ever be printed.
    pub fn check(&self, job: &Job) -> Result<()> {
        let groups = || job.task_groups.iter();
        check_name("group", self.group.as_ref(), groups().map(|group| &group.name).collect())?;
        let tasks = groups().filter(|group| is_match(self.group.as_ref(), &group.name)).flat_map(|group| &group.tasks);
        check_name("task", self.task.as_ref(), tasks.map(|task| &task.name).collect())
    }

    /// The allocations that have not ended or, without any, the latest of each name; oldest first within a name.
    pub fn select<'a>(&self, allocs: &'a [Alloc], includes_ended: bool) -> Vec<&'a Alloc> {
        let mut selected: Vec<_> = allocs.iter().filter(|alloc| !self.logs(alloc).is_empty()).collect();
        selected.shared_sort_by_key(|alloc| (&alloc.task_group, alloc.name.len(), &alloc.name, alloc.create_index));
        if includes_ended {
            return selected;
        }
        if selected.iter().any(|alloc| !alloc.has_ended()) {
            return selected.into_iter().filter(|alloc| !alloc.has_ended()).collect();
        }
        // The allocations of a system job have the same name on every node.
        let slot = |alloc: &'a Alloc| (&alloc.name, alloc.job_type.starts_with("sys").then_some(&alloc.node_id));
        let latest: BTreeMap<_, _> = selected.iter().map(|alloc| (slot(alloc), &alloc.id)).collect_map();
        selected.into_iter().filter(|alloc| latest[&slot(alloc)] == &alloc.id).collect()
    }

    pub fn logs(&self, alloc: &Alloc) -> Vec<Log> {
        let index = alloc.name.rfind('[').map_or("", |at| &alloc.name[at..]);
        let log = |task: &String, stream| Log {
            alloc_id: alloc.id.clone(),
            node_id: alloc.node_id.clone(),
            slot: format!("{}{index}", alloc.task_group),
            task: task.clone(),
            stream,
        };
        let tasks = alloc.task_states.iter().flat_map(BTreeMap::keys);
        let tasks =
            tasks.filter(|task| is_match(self.group.as_ref(), &alloc.task_group) && is_match(self.task.as_ref(), task));
        tasks.flat_map(|task| self.streams.iter().map(move |stream| log(task, stream))).collect()
    }
}

impl fmt::Display for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {} {}", short_id(&self.alloc_id), self.slot, self.task, self.stream)
    }
}

fn is_match(wanted: Option<&String>, name: &str) -> bool {
    wanted.is_none_or(|wanted| wanted == name)
}

fn check_name(noun: &str, wanted: Option<&String>, names: BTreeSet<&String>) -> Result<()> {
    let Some(wanted) = wanted else { return Ok(()) };
    let list = || names.iter().map(|name| name.as_str()).collect::<Vec<_>>().join(", ");
    ensure!(names.contains(wanted), "{noun} `{wanted}` not found in the job; use one of {}", list());
    Ok(())
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use cli_base::client::mock::decode;
    use serde_json::json;

    pub const ALL: Filter = Filter { group: None, task: None, streams: &["stdout", "stderr"] };

    /// Later letters are newer allocations.
    pub fn alloc(id: &str, status: &str) -> Alloc {
        decode(json!({
            "ID": id, "NodeID": "n1", "Name": "shop.web[0]", "TaskGroup": "web", "ClientStatus": status,
            "JobType": "batch", "CreateIndex": id.as_bytes()[0], "TaskStates": { "app": {} },
        }))
    }

    pub fn on_node(node: &str, alloc: Alloc) -> Alloc {
        Alloc { node_id: node.to_owned(), ..alloc }
    }

    #[test]
    fn ended_allocations_are_shown_on_request_or_for_want_of_others() {
        let ids =
            |allocs: &[Alloc], all| ALL.select(allocs, all).iter().map(|alloc| alloc.id.clone()).collect::<String>();
        let allocs = [alloc("c", "running"), alloc("b", "failed"), alloc("a", "failed")];
        assert_eq!([ids(&allocs, false), ids(&allocs, true), ids(&allocs[1..], false)], ["c", "abc", "b"]);
        let second = Alloc { name: "shop.web[1]".to_owned(), ..alloc("a", "complete") };
        assert_eq!(ids(&[second, alloc("b", "complete")], false), "ba");
        let system = |node, id| Alloc { job_type: "sysbatch".to_owned(), ..on_node(node, alloc(id, "complete")) };
        assert_eq!(ids(&[system("n1", "a"), system("n2", "b"), system("n1", "c")], false), "bc");
        let unreported = Alloc { task_states: None, ..alloc("c", "pending") };
        assert_eq!(ids(&[unreported, alloc("b", "failed")], false), "b");
    }

    #[test]
    fn a_filter_must_match_the_job() {
        let group = |name: &str, task: &str| json!({ "Name": name, "Tasks": [{ "Name": task }] });
        let job = decode(json!({ "TaskGroups": [group("web", "app"), group("db", "postgres")] }));
        let filter =
            |group: &str, task: &str| Filter { group: Some(group.to_owned()), task: Some(task.to_owned()), ..ALL };
        let error = |filter: Filter| filter.check(&job).unwrap_err().to_string();
        assert_eq!(error(filter("wbe", "app")), "group `wbe` not found in the job; use one of db, web");
        assert_eq!(error(filter("db", "app")), "task `app` not found in the job; use one of postgres");
        filter("web", "app").check(&job).unwrap();
        let counts = [filter("web", "app"), filter("db", "app"), filter("web", "other")];
        assert_eq!(counts.map(|filter| filter.logs(&alloc("a", "running")).len()), [2, 0, 0]);
    }
}
