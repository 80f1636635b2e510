//! A job's status and the counts of its allocations, as Nomad's API and the metrics report them.

use catalog::Catalog;
use cluster_state::{Deployment, EvalStatus, Table};
use model::{Allocation, ClientStatus, DesiredStatus, Job, JobId};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The tables that determine a job's status and counts.
pub const JOB_TABLES: [Table; 3] = [Table::Jobs, Table::Allocs, Table::Evals];

/// The status of a job: "running" while it has allocations that should run, "pending" while it waits for placements,
/// and "dead" otherwise. As in Nomad, tasks of a dead job may still be stopping.
pub fn status(catalog: &Catalog, job: &Job) -> &'static str {
    let is_waiting = |status| matches!(status, EvalStatus::Pending | EvalStatus::Blocked);
    if catalog.allocs().of_job(&job.id).any(|alloc| alloc.is_live() && alloc.desired == DesiredStatus::Run) {
        "running"
    } else if job.stopped {
        "dead"
    } else if job.is_template() {
        // A periodic or parameterized job has no allocations itself, and counts as running until it is stopped.
        "running"
    } else if catalog.evals().of_job(&job.id).any(|eval| is_waiting(eval.status)) || waits_for_regions(catalog, job) {
        "pending"
    } else if job.groups.iter().any(|group| group.count == 0 && group.scales_itself()) {
        // The job is at zero, and starts again by itself.
        "running"
    } else {
        "dead"
    }
}

fn waits_for_regions(catalog: &Catalog, job: &Job) -> bool {
    let is_pending = |latest: &Arc<Deployment>| latest.status == model::DeploymentStatus::Pending;
    job.multiregion.is_some() && catalog.deployments().latest(&job.id).is_some_and(is_pending)
}

pub fn job_summary(catalog: &Catalog, job: &Job) -> nomad_api::JobSummary {
    // Every group is listed, even one without allocations.
    let mut groups: BTreeMap<String, nomad_api::TaskGroupSummary> =
        job.groups.iter().map(|group| (group.name.clone(), Default::default())).collect();
    for alloc in catalog.allocs().of_job(&job.id) {
        count(groups.entry(alloc.group.clone()).or_default(), alloc);
    }

    // Allocations that wait for capacity have no records yet. The evaluation that changed last has their number.
    let newest = catalog.evals().of_job(&job.id).max_by_key(|eval| eval.modified_at_index);
    for (group, queued) in newest.into_iter().flat_map(|eval| &eval.queued) {
        groups.entry(group.clone()).or_default().queued = *queued;
    }

    let indices = catalog.jobs().indices(&job.id);
    nomad_api::JobSummary {
        job_id: job.id.name().to_owned(),
        namespace: job.id.namespace().to_owned(),
        summary: groups,
        children: children(catalog, &job.id),
        create_index: indices.map_or(0, |indices| indices.created.0),
        modify_index: indices.map_or(0, |indices| indices.modified.0),
        next_periodic_launch: None,
    }
}

fn count(summary: &mut nomad_api::TaskGroupSummary, alloc: &Allocation) {
    match alloc.client {
        ClientStatus::Pending if alloc.desired == DesiredStatus::Run => summary.starting += 1,
        ClientStatus::Pending => {}
        ClientStatus::Running => summary.running += 1,
        ClientStatus::Complete => summary.complete += 1,
        ClientStatus::Failed => summary.failed += 1,
        ClientStatus::Lost => summary.lost += 1,
    }
}

/// The numbers of pending, running and dead children of a periodic or parameterized job.
fn children(catalog: &Catalog, id: &JobId) -> nomad_api::JobChildrenSummary {
    let mut summary = nomad_api::JobChildrenSummary::default();
    for child in catalog.jobs().children(id) {
        let is_running = catalog.allocs().of_job(&child.id).any(|alloc| alloc.is_live());
        match (is_running, catalog.is_job_finished(child)) {
            (true, _) => summary.running += 1,
            (false, true) => summary.dead += 1,
            (false, false) => summary.pending += 1,
        }
    }
    summary
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_state::CatalogImage;
    use model::TaskGroup;
    use server::state::fixtures::{alloc, job_record, node};

    #[test]
    fn a_stopped_job_is_dead_while_its_tasks_still_stop() {
        let job = Arc::new(Job { groups: vec![TaskGroup::named("g")], stopped: true, ..Job::named("web") });
        let status_when = |desired| {
            let catalog = Catalog::from_image(CatalogImage {
                jobs: vec![Arc::new(job_record(vec![Arc::clone(&job)]))],
                allocs: vec![Arc::new(Allocation { desired, ..alloc(1, &job, &node(1)) })],
                ..CatalogImage::default()
            });
            status(&catalog, &job)
        };
        assert_eq!([DesiredStatus::Run, DesiredStatus::Stop].map(status_when), ["running", "dead"]);
    }
}
