//! The claims that tie instances to the volumes with their data.

use acl::{Capability, Permission};
use api_core::request::AppState;
use api_core::request::id_prefix::find;
use api_core::request::identifiers::Name;
use api_core::request::params::{ALL_NAMESPACES, QueryOptions};
use api_core::response::{ApiResult, blocking_query, json_response};
use axum::extract::{Path, State};
use catalog::Catalog;
use cluster_state::{Command, EvalTrigger, StickyClaim, Table};
use model::JobId;
use model::job::data::IMAGE_VOLUMES;
use model::node::volume_backup::schedule_attribute;
use nomad_api::VolumeClaim;
use serde_json::json;
use server::state::evals;
use std::sync::Arc;

pub(crate) async fn list(State(state): AppState, options: QueryOptions) -> ApiResult {
    blocking_query(&state, &options, &[Table::Volumes], |catalog| {
        let scope = options.namespace_scope(catalog, Capability::ReadHostVolume)?;
        let has =
            |parameter, value: &str| options.get(parameter).is_none_or(|wanted| wanted.is_empty() || wanted == value);
        let is_listed = |claim: &VolumeClaim| {
            scope.contains(&claim.namespace)
                && options.matches_prefix(&claim.id)
                && has("claim_id", &claim.id)
                && has("job_id", &claim.job_id)
                && has("task_group", &claim.task_group_name)
                && has("volume_name", &claim.volume_name)
        };
        let claims = catalog.volumes().sticky_claims().map(|claim| describe(catalog, claim));
        let job = options.get("job_id").filter(|_| options.get("system") == Some("true"));
        let job = job.map(|job| Name::try_from(job.to_owned())).transpose()?;
        let claims = claims.chain(job.into_iter().flat_map(|job| of_system_job(catalog, &options.job_id(&job))));
        Ok(claims.filter(is_listed).collect::<Vec<_>>())
    })
    .await
}

pub(crate) async fn delete(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    state.read_barrier().await?;
    let catalog = state.snapshot();
    let claims = || {
        catalog.volumes().sticky_claims().filter(|claim| {
            let namespace = claim.job_id.namespace();
            [ALL_NAMESPACES, namespace].contains(&options.namespace())
                && options.may(Permission::Namespace { namespace, capability: Capability::DeleteHostVolume })
        })
    };
    let claim: &Arc<StickyClaim> =
        find(&id, "claim", |id| claims().find(|claim| claim.id == id), claims(), |claim| claim.id)?;

    // A periodic or parameterized job holds the claim for its launches, so those may be waiting for it.
    let waiting = catalog.jobs().get(&claim.job_id).into_iter().chain(catalog.jobs().children(&claim.job_id));
    let evals = waiting.filter(|job| !job.is_template()).map(|job| evals::for_job(job, EvalTrigger::NodeUpdate));
    let index = state.propose(Command::ReleaseStickyClaim { id: claim.id, evals: evals.collect() }).await?.index;
    Ok(json_response(&state, &options, index, &json!({ "Index": index.0 })))
}

pub(super) fn describe(catalog: &Catalog, claim: &StickyClaim) -> VolumeClaim {
    VolumeClaim { backup_schedule: backup_schedule(catalog, claim).unwrap_or_default(), ..VolumeClaim::from(claim) }
}

/// The allocations of a system job belong to their nodes, and need no claims. These entries, without IDs, show their data.
fn of_system_job(catalog: &Catalog, job: &JobId) -> Vec<VolumeClaim> {
    let mut entries = Vec::new();
    for alloc in catalog.allocs().of_job(job).filter(|alloc| alloc.job.kind.is_system() && alloc.is_live()) {
        let mut volumes = alloc.task_group().map(|group| group.written_data(alloc.slot)).unwrap_or_default();
        volumes.extend(alloc.has_written_image_volumes().then(|| IMAGE_VOLUMES.to_owned()));
        for volume in volumes {
            let claim = StickyClaim {
                id: Default::default(),
                job_id: job.clone(),
                group: alloc.group.clone(),
                slot: alloc.slot,
                volume_id: catalog.volumes().host_volume_named(alloc.node_id, &volume).map(|known| known.id),
                volume,
                node_id: alloc.node_id,
                node_name: alloc.node_name.clone(),
                alloc_id: alloc.id,
                created_at_index: alloc.created_at_index,
                share: String::new(),
            };
            entries.push(VolumeClaim { id: String::new(), ..describe(catalog, &claim) });
        }
    }
    entries
}

fn backup_schedule(catalog: &Catalog, claim: &StickyClaim) -> Option<String> {
    match claim.volume_id {
        Some(id) => Some(catalog.volumes().host_volume(id)?.spec.backup.as_ref()?.schedule.clone()),
        None => catalog.nodes().get(claim.node_id)?.attributes.get(&schedule_attribute(&claim.volume)).cloned(),
    }
}
