//! Deployments: list, read, promote, pause, resume, fail, and set the health of allocations.

use super::allocs::stub;
use super::answer::{Answer, HttpError, json, show, show_row};
use super::body::Whole;
use super::identifiers::Name;
use super::jobs::show_of;
use super::options::Options;
use super::prefix::find;
use crate::raft::replica::ServerState;
use crate::state::evals::new_eval;
use acl::Capability;
use axum::extract::{Path, State};
use catalog::Catalog;
use http_util::read_body;
use model::{AllocId, Command, Deployment, DeploymentId, DeploymentStatus, DeploymentUpdate, EvalTrigger, Table};
use std::sync::Arc;

type Shared = State<Arc<ServerState>>;

pub(super) async fn list(State(member): Shared, options: Options) -> Answer {
    show(&member, &options, &[Table::Deployments], |catalog| {
        let reach = options.reach(catalog, Capability::ReadJob)?;
        let listed = catalog.deployments().filter(|deployment| {
            reach.has(deployment.job_id.namespace()) && options.admits(&deployment.id.to_string())
        });
        Ok(newest_first(listed.map(AsRef::as_ref)))
    })
    .await
}

pub(super) async fn read(State(member): Shared, Path(id): Path<String>, options: Options) -> Answer {
    show_row(&member, &options, &id, find_deployment, |_, deployment| nomad_api::Deployment::from(deployment)).await
}

pub(super) async fn allocations(State(member): Shared, Path(id): Path<String>, options: Options) -> Answer {
    show(&member, &options, &[Table::Deployments, Table::Allocs], |catalog| {
        let deployment = find_deployment(catalog, &id)?;
        let allocs = catalog.allocs_of_job(&deployment.job_id).filter(|alloc| alloc.health_in(deployment.id).is_some());
        Ok(allocs.map(|alloc| stub(catalog, alloc)).collect::<Vec<_>>())
    })
    .await
}

pub(super) async fn of_job(State(member): Shared, Path(id): Path<Name>, options: Options) -> Answer {
    show_of(&member, &options, &id, &[Table::Deployments], |catalog| {
        let job_id = options.job_id(&id);
        let of_job = catalog.deployments_of_job(&job_id);
        Ok(newest_first(of_job.map(AsRef::as_ref)))
    })
    .await
}

/// The newest deployment of a job; `null` if there is none, as in Nomad.
pub(super) async fn latest_of_job(State(member): Shared, Path(id): Path<Name>, options: Options) -> Answer {
    show_of(&member, &options, &id, &[Table::Deployments], |catalog| {
        Ok(catalog.latest_deployment(&options.job_id(&id)).map(|latest| nomad_api::Deployment::from(latest.as_ref())))
    })
    .await
}

pub(super) async fn promote(State(member): Shared, Path(id): Path<String>, options: Options, body: Whole) -> Answer {
    let request: nomad_api::DeploymentPromoteRequest = read_body(&body)?;
    let groups = request.groups.unwrap_or_default();
    change(&member, &options, &id, "promote", |_, deployment, update| {
        update.promote = match request.all {
            true => waiting_groups(deployment),
            false => groups,
        };
        match update.promote.is_empty() {
            true => Err(HttpError::bad_request("no canaries to promote")),
            false => Ok(()),
        }
    })
    .await
}

fn waiting_groups(deployment: &Deployment) -> Vec<String> {
    let waiting = deployment.groups.iter().filter(|(_, group)| group.awaits_promotion());
    waiting.map(|(name, _)| name.clone()).collect()
}

pub(super) async fn pause(State(member): Shared, Path(id): Path<String>, options: Options, body: Whole) -> Answer {
    let request: nomad_api::DeploymentPauseRequest = read_body(&body)?;
    let (verb, status, text) = match request.pause {
        true => ("pause", DeploymentStatus::Paused, "Deployment is paused"),
        false => ("resume", DeploymentStatus::Running, "Deployment is running"),
    };
    change(&member, &options, &id, verb, |_, _, update| {
        update.status = Some(status);
        update.status_description = text.to_owned();
        Ok(())
    })
    .await
}

pub(super) async fn fail(State(member): Shared, Path(id): Path<String>, options: Options) -> Answer {
    change(&member, &options, &id, "fail", |_, _, update| {
        update.status = Some(DeploymentStatus::Failed);
        update.status_description = "Deployment marked as failed".to_owned();
        Ok(())
    })
    .await
}

pub(super) async fn set_health(State(member): Shared, Path(id): Path<String>, options: Options, body: Whole) -> Answer {
    let request: nomad_api::DeploymentHealthRequest = read_body(&body)?;
    let healthy = alloc_ids(request.healthy_allocation_ids)?;
    let unhealthy = alloc_ids(request.unhealthy_allocation_ids)?;
    change(&member, &options, &id, "set health of allocations for", |catalog, deployment, update| {
        judge(catalog, deployment, update, healthy, unhealthy)
    })
    .await
}

/// Records a user's verdict on the health of allocations. An unhealthy one fails the deployment
/// immediately; otherwise its checks might soon report it as healthy again.
fn judge(
    catalog: &Catalog,
    deployment: &Deployment,
    update: &mut DeploymentUpdate,
    healthy: Vec<AllocId>,
    unhealthy: Vec<AllocId>,
) -> Result<(), HttpError> {
    let takes_part = |id: &AllocId| catalog.alloc(*id).is_some_and(|alloc| alloc.health_in(deployment.id).is_some());
    if let Some(stranger) = healthy.iter().chain(&unhealthy).find(|id| !takes_part(id)) {
        return Err(HttpError::bad_request(format!("alloc {stranger} is not part of deployment {}", deployment.id)));
    }
    if !unhealthy.is_empty() {
        update.status = Some(DeploymentStatus::Failed);
        update.status_description = scheduler::UNHEALTHY.to_owned();
    }
    (update.healthy, update.unhealthy) = (healthy, unhealthy);
    Ok(())
}

fn alloc_ids(ids: Option<Vec<String>>) -> Result<Vec<AllocId>, HttpError> {
    let read = |id: String| id.parse().map_err(|_| HttpError::bad_request(format!("`{id}` is not an allocation's id")));
    ids.unwrap_or_default().into_iter().map(read).collect()
}

/// Changes a deployment. Clients compare the error for one that has ended word by word.
async fn change(
    member: &ServerState,
    options: &Options,
    id: &str,
    verb: &str,
    fill: impl FnOnce(&Catalog, &Deployment, &mut DeploymentUpdate) -> Result<(), HttpError>,
) -> Answer {
    member.read_barrier().await?;
    let (command, eval_id, reverted_job_version) = {
        let catalog = member.snapshot();
        let deployment = find_deployment(&catalog, id)?;
        let (update, reverted) = step(&catalog, deployment, verb, fill)?;
        let priority = catalog.job(&deployment.job_id).map_or(model::validation::DEFAULT_PRIORITY, |job| job.priority);
        let eval = new_eval(deployment.job_id.clone(), priority, EvalTrigger::DeploymentWatcher);
        let eval_id = eval.id.to_string();
        (Command::UpdateDeployment { update, eval }, eval_id, reverted)
    };
    let index = member.propose(command).await?.index;
    let answer = nomad_api::DeploymentUpdateResponse {
        eval_id,
        eval_create_index: index.0,
        deployment_modify_index: index.0,
        reverted_job_version,
    };
    Ok(json(member, options, index, &answer))
}

/// Builds the update. If it fails the deployment, also returns the job version to which the job reverts.
fn step(
    catalog: &Catalog,
    deployment: &Deployment,
    verb: &str,
    fill: impl FnOnce(&Catalog, &Deployment, &mut DeploymentUpdate) -> Result<(), HttpError>,
) -> Result<(DeploymentUpdate, Option<u64>), HttpError> {
    if !deployment.is_active() {
        return Err(HttpError::bad_request(format!("can't {verb} terminal deployment")));
    }
    let mut update = DeploymentUpdate::of(deployment.id);
    fill(catalog, deployment, &mut update)?;
    let reverted = match update.status {
        Some(DeploymentStatus::Failed) => {
            scheduler::roll_back(deployment, catalog.job_versions(&deployment.job_id), &mut update)
        }
        _ => None,
    };
    Ok((update, reverted))
}

fn newest_first<'a>(deployments: impl Iterator<Item = &'a Deployment>) -> Vec<nomad_api::Deployment> {
    let mut sorted: Vec<&Deployment> = deployments.collect();
    sorted.sort_by_key(|deployment| std::cmp::Reverse((deployment.created_at_index, deployment.id)));
    sorted.into_iter().map(nomad_api::Deployment::from).collect()
}

pub(super) fn find_deployment<'a>(catalog: &'a Catalog, id: &str) -> Result<&'a Arc<Deployment>, HttpError> {
    let whole = |id| catalog.deployment(DeploymentId(id));
    find(id, "deployment", whole, catalog.deployments(), |deployment| deployment.id.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::fixtures::{alloc, job_record, node};
    use model::{AllocDeployment, Allocation, CatalogImage, DeploymentGroup, Job, TaskGroup, Timestamp, UpdatePolicy};

    /// Version 1 of a job that reverts to version 0 on failure, with one allocation in the
    /// deployment and one outside.
    fn rollout() -> (Catalog, Deployment, [AllocId; 2]) {
        let policy = UpdatePolicy { auto_revert: true, ..UpdatePolicy::default() };
        let group = TaskGroup { update: Some(policy), ..TaskGroup::named("g") };
        let stable = Arc::new(Job { groups: vec![group], stable: true, ..Job::named("web") });
        let newest = Arc::new(Job { version: 1, stable: false, priority: 60, ..Job::clone(&stable) });
        let began = Timestamp::from_secs(1000);
        let groups = [("g".to_owned(), DeploymentGroup::new(&policy, 1, 0, began))].into();
        let deployment = Deployment::begin(DeploymentId::from_random(1), &newest, groups, began);
        let part = AllocDeployment { id: deployment.id, healthy: None, changed_at: began, canary: false };
        let allocs = [Some(part), None].into_iter().zip(1..);
        let allocs = allocs.map(|(deployment, id)| Allocation { deployment, ..alloc(id, &newest, &node(1)) });
        let allocs: Vec<_> = allocs.map(Arc::new).collect();
        let ids = [allocs[0].id, allocs[1].id];
        let catalog = Catalog::from_image(CatalogImage {
            jobs: vec![Arc::new(job_record(vec![newest, stable]))],
            allocs,
            deployments: vec![Arc::new(deployment.clone())],
            ..CatalogImage::default()
        });
        (catalog, deployment, ids)
    }

    #[test]
    fn an_allocation_that_somebody_calls_unhealthy_fails_the_deployment() {
        let (catalog, deployment, [part, stranger]) = rollout();
        let says = |healthy: &[AllocId], unhealthy: &[AllocId]| {
            step(&catalog, &deployment, "set health of allocations for", |catalog, deployment, update| {
                judge(catalog, deployment, update, healthy.to_vec(), unhealthy.to_vec())
            })
        };
        let (update, reverted) = says(&[], &[part]).unwrap();
        assert_eq!((update.status, update.revert, reverted), (Some(DeploymentStatus::Failed), true, Some(0)));
        assert_eq!(update.status_description, "Failed due to unhealthy allocations - rolling back to job version 0");
        let (update, reverted) = says(&[part], &[]).unwrap();
        assert_eq!((update.status, update.healthy, reverted), (None, vec![part], None));
        assert!(says(&[], &[stranger]).is_err());
    }
}
