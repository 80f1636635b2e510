//! Allocations: list, read, checks and stop.

use super::answer::{Answer, HttpError, json, matching, show, show_row};
use super::options::Options;
use super::prefix;
use crate::raft::replica::ServerState;
use crate::state::evals;
use acl::Capability;
use axum::extract::{Path, State};
use catalog::Catalog;
use http_util::Filter;
use model::{AllocId, Allocation, Check, CheckState, Command, DesiredStatus, EvalTrigger, Health, Service, Table};
use serde_json::{Map, Value, json as json_value};
use std::sync::Arc;

type Shared = State<Arc<ServerState>>;

pub(super) async fn list(State(member): Shared, mut options: Options) -> Answer {
    let filter = options.filter.take();
    show(&member, &options, &[Table::Allocs], |catalog| {
        let reach = options.reach(catalog, Capability::ReadJob)?;
        let wanted =
            |alloc: &&Arc<Allocation>| reach.has(alloc.job_id().namespace()) && options.admits(&alloc.id.to_string());
        let mut allocs: Vec<_> = catalog.allocs().filter(wanted).collect();
        allocs.sort_by_key(|alloc| alloc.created_at_index);
        let chosen = chosen(catalog, filter.as_ref(), &allocs)?;
        Ok(chosen.into_iter().map(|alloc| stub(catalog, alloc)).collect::<Vec<_>>())
    })
    .await
}

/// The allocations that the filter selects. As in Nomad, it may refer to fields that lists do not show. Only then are
/// whole allocations looked at: each has its job, which takes long to write.
fn chosen<'a>(
    catalog: &Catalog,
    filter: Option<&Filter>,
    allocs: &[&'a Arc<Allocation>],
) -> Result<Vec<&'a Arc<Allocation>>, HttpError> {
    let by_stub = matching(filter, allocs.iter().copied(), |alloc| stub(catalog, alloc));
    by_stub.or_else(|_| matching(filter, allocs.iter().copied(), |alloc| whole(catalog, alloc)))
}

pub(super) async fn read(State(member): Shared, Path(id): Path<String>, options: Options) -> Answer {
    show_row(&member, &options, &id, find_alloc, followed).await
}

/// The checks by id, as in Nomad. `Health` contains the exact state, which Nomad's three status
/// words cannot express.
pub(super) async fn checks(State(member): Shared, Path(id): Path<String>, options: Options) -> Answer {
    show_row(&member, &options, &id, find_alloc, |_, alloc| checks_of(alloc)).await
}

/// Stops an allocation. The scheduler then places another one.
pub(super) async fn stop(State(member): Shared, Path(id): Path<String>, options: Options) -> Answer {
    member.read_barrier().await?;
    let (command, eval_id) = {
        let catalog = member.snapshot();
        let alloc = find_alloc(&catalog, &id)?;
        let eval = evals::for_job(&alloc.job, EvalTrigger::AllocStop);
        let eval_id = eval.id.to_string();
        (Command::StopAllocs { alloc_ids: vec![alloc.id], evals: vec![eval] }, eval_id)
    };
    let index = member.propose(command).await?.index;
    Ok(json(&member, &options, index, &json_value!({ "EvalID": eval_id, "Index": index.0 })))
}

fn checks_of(alloc: &Allocation) -> Value {
    let mut found = Map::new();
    let Some(group) = alloc.task_group() else { return Value::Object(found) };
    let of_group = group.services.iter().map(|service| ("", service));
    let of_tasks =
        group.tasks.iter().flat_map(|task| task.services.iter().map(|service| (task.name.as_str(), service)));
    for (task, service) in of_group.chain(of_tasks) {
        for check in &service.checks {
            let id = check.id(&service.name);
            found.insert(id.clone(), check_json(alloc, task, service, check, alloc.checks.get(&id)));
        }
    }
    Value::Object(found)
}

fn check_json(alloc: &Allocation, task: &str, service: &Service, check: &Check, state: Option<&CheckState>) -> Value {
    let status = match state.map(|state| state.health) {
        None => "pending",
        Some(Health::Passing) => "success",
        Some(Health::Warning | Health::Critical) => "failure",
    };
    json_value!({
        "ID": check.id(&service.name),
        "Check": check.name,
        "Group": alloc.name(),
        "Mode": "healthiness",
        "Service": service.name,
        "Task": task,
        "Status": status,
        "Health": state.map_or("pending", |state| state.health.as_str()),
        "Output": state.map_or("", |state| state.output.as_str()),
        "Timestamp": state.map_or(0, |state| state.changed_at.0 / 1_000_000_000),
    })
}

/// An allocation with the newest that has taken its place. Until it is to stop, others are only tried beside it.
fn followed(catalog: &Catalog, alloc: &Allocation) -> nomad_api::Allocation {
    let is_over = !alloc.is_live() || alloc.desired != DesiredStatus::Run;
    let next = catalog.allocs_of_job(alloc.job_id()).filter(|other| is_over && other.previous == Some(alloc.id));
    let next = next.max_by_key(|next| next.created_at_index);
    let next_allocation = next.map(|next| next.id.to_string()).unwrap_or_default();
    nomad_api::Allocation { next_allocation, ..whole(catalog, alloc) }
}

/// An allocation with the address of its node.
pub(super) fn whole(catalog: &Catalog, alloc: &Allocation) -> nomad_api::Allocation {
    let job = super::jobs::shown_job(catalog, &alloc.job);
    let shown = nomad_api::Allocation { job: Some(job), ..nomad_api::Allocation::from(alloc) };
    match catalog.node(alloc.node_id) {
        Some(node) => shown.on(node.address),
        None => shown,
    }
}

/// An allocation as shown in lists, with the address of its node.
pub(super) fn stub(catalog: &Catalog, alloc: &Allocation) -> nomad_api::AllocationListStub {
    let shown = nomad_api::AllocationListStub::from(alloc);
    match catalog.node(alloc.node_id) {
        Some(node) => shown.on(node.address),
        None => shown,
    }
}

pub(super) fn find_alloc<'a>(catalog: &'a Catalog, id: &str) -> Result<&'a Arc<Allocation>, HttpError> {
    prefix::find(id, "alloc", |id| catalog.alloc(AllocId(id)), catalog.allocs(), |alloc| alloc.id.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::fixtures::{alloc, node};
    use model::{CatalogImage, ClientStatus, Job, JobKind, TaskGroup};

    #[test]
    fn a_replaced_allocation_leads_to_the_one_in_its_place() {
        let job = Arc::new(Job { groups: vec![TaskGroup::named("g")], ..Job::named("web") });
        let old = Allocation { client: ClientStatus::Failed, ..alloc(1, &job, &node(1)) };
        let new = Allocation { previous: Some(old.id), ..alloc(2, &job, &node(1)) };
        let allocs = vec![Arc::new(old.clone()), Arc::new(new.clone())];
        let catalog = Catalog::from_image(CatalogImage { allocs, ..CatalogImage::default() });
        let next = |alloc: &Allocation| followed(&catalog, alloc).next_allocation;
        assert_eq!((next(&old), next(&new)), (new.id.to_string(), String::new()));
    }

    #[test]
    fn a_filter_may_refer_to_fields_that_the_list_does_not_show() {
        let allocs = [JobKind::Service, JobKind::Batch].into_iter().zip(1..).map(|(kind, id)| {
            let job = Arc::new(Job { kind, groups: vec![TaskGroup::named("g")], ..Job::named("web") });
            Arc::new(alloc(id, &job, &node(1)))
        });
        let allocs: Vec<_> = allocs.collect();
        let count = |text: &str| {
            let filter = Filter::parse(text).expect("a filter");
            let all: Vec<_> = allocs.iter().collect();
            chosen(&Catalog::default(), Some(&filter), &all).map(|chosen| chosen.len())
        };
        assert_eq!(count("Job.Type == batch"), Ok(1));
        assert_eq!(count("JobType == batch"), Ok(1));
        assert_eq!(count("DeploymentID is empty"), Ok(2));
        assert!(count("Nothing == batch").is_err());
    }
}
