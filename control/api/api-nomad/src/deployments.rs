//! Deployments: list, read, promote, pause, resume, unblock, fail, and set the health of allocations.

use crate::allocations::to_alloc_stubs;
use crate::errors::{check_same_id, invalid, or_none, refused, rejected};
use crate::jobs::blocking_query_job;
use acl::Capability;
use api_core::lookup::find_deployment;
use api_core::request::AppState;
use api_core::request::body::{RequestBody, read_body};
use api_core::request::identifiers::Name;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError, blocking_list, blocking_query, blocking_query_record, json_response};
use axum::extract::{Path, State};
use catalog::Catalog;
use cluster_state::{Command, Deployment, DeploymentUpdate, EvalTrigger, Table};
use model::job::DEFAULT_PRIORITY;
use model::{AllocId, DeploymentStatus};
use ordered::SharedSort;
use server::ServerState;
use server::state::evals::new_eval;

pub(crate) async fn list(State(state): AppState, options: QueryOptions) -> ApiResult {
    blocking_list(&state, &options, &[Table::Deployments], |catalog| {
        let scope = options.namespace_scope(catalog, Capability::ReadJob)?;
        let listed = catalog.deployments().iter().filter(|deployment| {
            scope.contains(deployment.job_id.namespace()) && options.matches_prefix(&deployment.id.to_string())
        });
        let mut listed = newest_first(catalog, &options, listed.map(AsRef::as_ref));
        // In compatibility mode, this list begins with the oldest deployment.
        if options.compatibility_mode {
            listed.reverse();
        }
        Ok(listed)
    })
    .await
}

pub(crate) async fn read(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    blocking_query_record(&state, &options, &id, find_deployment, |catalog, deployment| {
        to_deployment(catalog, deployment, options.compatibility_mode)
    })
    .await
}

pub(crate) async fn allocations(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    blocking_query(&state, &options, &[Table::Deployments, Table::Allocs], |catalog| {
        let Some(deployment) = or_none(&options, find_deployment(catalog, &id))? else { return Ok(Vec::new()) };
        let allocs =
            catalog.allocs().of_job(&deployment.job_id).filter(|alloc| alloc.health_in(deployment.id).is_some());
        Ok(to_alloc_stubs(catalog, &options, allocs))
    })
    .await
}

pub(crate) async fn list_by_job(State(state): AppState, Path(id): Path<Name>, options: QueryOptions) -> ApiResult {
    blocking_query_job(&state, &options, &id, &[Table::Deployments], |catalog| {
        let job_id = options.job_id(&id);
        Ok(newest_first(catalog, &options, catalog.deployments().of_job(&job_id).map(AsRef::as_ref)))
    })
    .await
}

/// The newest deployment of a job; `null` if there is none, as in Nomad.
pub(crate) async fn latest_by_job(State(state): AppState, Path(id): Path<Name>, options: QueryOptions) -> ApiResult {
    blocking_query_job(&state, &options, &id, &[Table::Deployments], |catalog| {
        let latest = catalog.deployments().latest(&options.job_id(&id));
        Ok(latest.map(|latest| to_deployment(catalog, latest, options.compatibility_mode)))
    })
    .await
}

pub(crate) async fn promote(
    State(state): AppState,
    Path(id): Path<String>,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    let request: nomad_api::DeploymentPromoteRequest = read_request(&options, &id, &body)?;
    let groups = request.groups.unwrap_or_default();
    update_deployment(&state, &options, &id, "promote", |_, deployment, update| {
        update.promote = if request.all { groups_awaiting_promotion(deployment) } else { groups };
        if update.promote.is_empty() { Err(HttpError::bad_request("no canaries to promote")) } else { Ok(()) }
    })
    .await
}

#[derive(Default, serde::Deserialize)]
#[serde(default)]
struct Addressed {
    #[serde(rename = "DeploymentID")]
    id: String,
}

/// Reads a body that may repeat the deployment's id.
fn read_request<T: serde::de::DeserializeOwned>(options: &QueryOptions, id: &str, body: &[u8]) -> Result<T, HttpError> {
    check_same_id(options, id, &read_body::<Addressed>(body)?.id, "Deployment ID does not match")?;
    read_body(body)
}

fn groups_awaiting_promotion(deployment: &Deployment) -> Vec<String> {
    let awaiting = deployment.groups.iter().filter(|(_, group)| group.awaits_promotion());
    awaiting.map(|(name, _)| name.clone()).collect()
}

pub(crate) async fn pause(
    State(state): AppState,
    Path(id): Path<String>,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    let request: nomad_api::DeploymentPauseRequest = read_request(&options, &id, &body)?;
    let (verb, status) =
        if request.pause { ("pause", DeploymentStatus::Paused) } else { ("resume", DeploymentStatus::Running) };
    update_deployment(&state, &options, &id, verb, |_, deployment, update| {
        // Resuming a pending deployment starts it without waiting for other regions.
        let is_possible = matches!(deployment.status, DeploymentStatus::Running | DeploymentStatus::Paused)
            || (deployment.status == DeploymentStatus::Pending && !request.pause);
        if !is_possible {
            let current = deployment.status.as_str();
            return Err(HttpError::bad_request(format!(
                "can't {verb} {current} deployment: it waits for other regions"
            )));
        }
        update.set_status(status);
        Ok(())
    })
    .await
}

/// Marks a deployment that waits for other regions as successful, in this region.
pub(crate) async fn unblock(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    update_deployment(&state, &options, &id, "unblock", |_, deployment, update| {
        if !matches!(deployment.status, DeploymentStatus::Blocked | DeploymentStatus::Unblocking) {
            return Err(HttpError::bad_request(format!(
                "can't unblock {} deployment; `meshctl deployment resume` starts one that is pending or paused",
                deployment.status.as_str()
            )));
        }
        update.set_status(DeploymentStatus::Successful);
        Ok(())
    })
    .await
}

pub(crate) async fn fail(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    update_deployment(&state, &options, &id, "fail", |_, _, update| {
        update.set_status(DeploymentStatus::Failed);
        Ok(())
    })
    .await
}

pub(crate) async fn set_health(
    State(state): AppState,
    Path(id): Path<String>,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    let request: nomad_api::DeploymentHealthRequest = read_request(&options, &id, &body)?;
    let healthy = alloc_ids(request.healthy_allocation_ids)?;
    let unhealthy = alloc_ids(request.unhealthy_allocation_ids)?;
    if options.compatibility_mode && healthy.is_empty() && unhealthy.is_empty() {
        return Err(invalid(&options, "must specify at least one healthy/unhealthy allocation ID"));
    }
    update_deployment(&state, &options, &id, "set health of allocations for", |catalog, deployment, update| {
        apply_health(catalog, deployment, update, healthy, unhealthy)
    })
    .await
}

/// Sets the health of allocations. An unhealthy one fails the deployment immediately; otherwise its checks might soon
/// report it as healthy again.
fn apply_health(
    catalog: &Catalog,
    deployment: &Deployment,
    update: &mut DeploymentUpdate,
    healthy: Vec<AllocId>,
    unhealthy: Vec<AllocId>,
) -> Result<(), HttpError> {
    for id in healthy.iter().chain(&unhealthy) {
        let prefix = match catalog.allocs().get(*id) {
            Some(alloc) if alloc.health_in(deployment.id).is_some() => continue,
            Some(_) => String::new(),
            None => format!("unknown alloc \"{id}\": "),
        };
        let text = format!("{prefix}alloc {id} is not part of deployment {}", deployment.id);
        return Err(HttpError::bad_request(text));
    }
    if !unhealthy.is_empty() {
        update.status = Some(DeploymentStatus::Failed);
        update.status_description = scheduler::UNHEALTHY.to_owned();
    }
    update.healthy = healthy;
    update.unhealthy = unhealthy;
    Ok(())
}

fn alloc_ids(ids: Option<Vec<String>>) -> Result<Vec<AllocId>, HttpError> {
    let read = |id: String| id.parse().map_err(|_| HttpError::bad_request(format!("invalid allocation id `{id}`")));
    ids.unwrap_or_default().into_iter().map(read).collect()
}

/// Updates a deployment. Clients match on the exact text of the error for a terminal deployment.
async fn update_deployment(
    state: &ServerState,
    options: &QueryOptions,
    id: &str,
    verb: &str,
    fill: impl FnOnce(&Catalog, &Deployment, &mut DeploymentUpdate) -> Result<(), HttpError>,
) -> ApiResult {
    state.read_barrier().await?;
    let (command, eval_id, reverted_job_version) = {
        let catalog = state.snapshot();
        let deployment = find_deployment(&catalog, id).map_err(|error| rejected(options, error))?;
        let (update, reverted) =
            build_update(&catalog, deployment, verb, fill).map_err(|error| rejected(options, error))?;
        let priority = catalog.jobs().get(&deployment.job_id).map_or(DEFAULT_PRIORITY, |job| job.priority);
        let eval = new_eval(deployment.job_id.clone(), priority, EvalTrigger::DeploymentWatcher);
        let eval_id = eval.id.to_string();
        (Command::UpdateDeployment { update, eval }, eval_id, reverted)
    };

    let index = state.propose(command).await.map_err(|error| refused(options, error))?.index;
    let response = nomad_api::DeploymentUpdateResponse {
        eval_id,
        eval_create_index: index.0,
        deployment_modify_index: index.0,
        reverted_job_version,
        index: index.0,
    };
    Ok(json_response(state, options, index, &response))
}

/// Builds the update. If it fails the deployment, also returns the job version to which the job reverts.
fn build_update(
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
            scheduler::roll_back(deployment, catalog.jobs().versions(&deployment.job_id), &mut update)
        }
        _ => None,
    };
    Ok((update, reverted))
}

pub(crate) fn to_deployment(catalog: &Catalog, deployment: &Deployment, is_compatible: bool) -> nomad_api::Deployment {
    let mut converted = nomad_api::Deployment::from(deployment);
    converted.changes = catalog.jobs().deployment_changes(deployment).map(Into::into).collect();
    converted.eval_priority =
        catalog.jobs().get(&deployment.job_id).map_or(converted.eval_priority, |job| job.priority);
    if is_compatible {
        converted.describe_as_nomad();
    }
    converted
}

fn newest_first<'a>(
    catalog: &Catalog,
    options: &QueryOptions,
    deployments: impl Iterator<Item = &'a Deployment>,
) -> Vec<nomad_api::Deployment> {
    let mut sorted: Vec<&Deployment> = deployments.collect();
    sorted.shared_sort_by_key(|deployment| std::cmp::Reverse(deployment.creation_order()));
    sorted.into_iter().map(|deployment| to_deployment(catalog, deployment, options.compatibility_mode)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_state::{CatalogImage, DeploymentGroup};
    use model::{AllocDeployment, Allocation, DeploymentId, Job, TaskGroup, Timestamp, UpdatePolicy};
    use server::state::fixtures::{alloc, job_record, node};
    use std::sync::Arc;

    /// Version 1 of a job that reverts to version 0 on failure, with one allocation in the
    /// deployment and one outside.
    fn deployment_fixture() -> (Catalog, Deployment, [AllocId; 2]) {
        let policy = UpdatePolicy { auto_revert: true, ..UpdatePolicy::default() };
        let group = TaskGroup { update: Some(policy), ..TaskGroup::named("g") };
        let stable = Arc::new(Job { groups: vec![group], stable: true, ..Job::named("web") });
        let newest = Arc::new(Job { version: 1, stable: false, priority: 60, ..Job::clone(&stable) });
        let began = Timestamp::from_secs(1000);
        let groups = [("g".to_owned(), DeploymentGroup::new(&policy, 1, 0, began))].into();
        let deployment = Deployment::begin(DeploymentId::from_random(1), &newest, groups, began);
        let member = AllocDeployment { id: deployment.id, healthy: None, changed_at: began, canary: false };
        let allocs = [Some(member), None].into_iter().zip(1..);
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
    fn marking_an_allocation_unhealthy_fails_the_deployment() {
        let (catalog, deployment, [member, unrelated]) = deployment_fixture();
        let set_health = |healthy: &[AllocId], unhealthy: &[AllocId]| {
            build_update(&catalog, &deployment, "set health of allocations for", |catalog, deployment, update| {
                apply_health(catalog, deployment, update, healthy.to_vec(), unhealthy.to_vec())
            })
        };
        let (update, reverted) = set_health(&[], &[member]).unwrap();
        assert_eq!((update.status, update.revert, reverted), (Some(DeploymentStatus::Failed), true, Some(0)));
        assert_eq!(update.status_description, "Failed due to unhealthy allocations - rolling back to job version 0");
        let (update, reverted) = set_health(&[member], &[]).unwrap();
        assert_eq!((update.status, update.healthy, reverted), (None, vec![member], None));
        assert!(set_health(&[], &[unrelated]).is_err());
    }
}
