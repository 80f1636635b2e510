//! Jobs with the state of their allocations, as Nomad's UI lists them.

use crate::jobs::to_job;
use acl::Capability;
use api_core::request::AppState;
use api_core::request::body::RequestBody;
use api_core::request::identifiers::{InvalidIdentifier, Name, NamespaceName};
use api_core::request::params::{ALL_NAMESPACES, QueryOptions};
use api_core::response::{ApiResult, HttpError, apply_filter, blocking_query};
use api_core::views::jobs::{JOB_TABLES, status};
use axum::extract::State;
use catalog::Catalog;
use cluster_state::{Deployment, Table};
use http_util::read_body;
use model::{Allocation, Job, JobId};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// The body of a request for certain jobs. Without a body, all jobs are listed.
#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct StatusesRequest {
    jobs: Vec<JobRef>,
    include_children: bool,
}

#[derive(Deserialize)]
struct JobRef {
    #[serde(alias = "ID")]
    id: Name,
    #[serde(alias = "Namespace", default)]
    namespace: String,
}

pub(crate) async fn list(State(state): AppState, mut options: QueryOptions, body: RequestBody) -> ApiResult {
    let StatusesRequest { jobs, include_children } =
        if body.is_empty() { StatusesRequest::default() } else { read_body(&body)? };
    // Jobs that the body names are listed even if they are children.
    let with_children = include_children || options.is_true("include_children") || !jobs.is_empty();
    let requested: BTreeSet<JobId> = jobs.into_iter().map(|job| to_job_id(&options, job)).collect::<Result<_, _>>()?;
    // Take the filter, so that it is applied to whole jobs and not to the rendered rows.
    let filter = options.filter.take();

    let [first, second, third] = JOB_TABLES;
    blocking_query(&state, &options, &[first, second, third, Table::Deployments], |catalog| {
        let scope = options.namespace_scope(catalog, Capability::ReadJob)?;
        let jobs = catalog
            .jobs()
            .iter()
            .filter(|job| scope.contains(job.id.namespace()) && options.matches_prefix(job.id.name()))
            .filter(|job| requested.is_empty() || requested.contains(&job.id))
            .filter(|job| with_children || job.parent.is_none());
        let jobs = apply_filter(filter.as_ref(), jobs, |job| to_job(catalog, job))?;
        Ok::<_, HttpError>(jobs.into_iter().map(|job| job_status(catalog, job)).collect::<Vec<_>>())
    })
    .await
}

fn to_job_id(options: &QueryOptions, JobRef { id, namespace }: JobRef) -> Result<JobId, InvalidIdentifier> {
    if namespace.is_empty() && options.namespace() != ALL_NAMESPACES {
        return Ok(options.job_id(&id));
    }
    Ok(NamespaceName::parse(&namespace)?.job_id(&id))
}

fn job_status(catalog: &Catalog, job: &Job) -> Value {
    let indices = catalog.jobs().indices(&job.id);
    let allocs: Vec<Value> = catalog.allocs().of_job(&job.id).map(|alloc| alloc_status(alloc)).collect();
    let children = job.is_template().then(|| {
        let statuses = catalog.jobs().children(&job.id).map(|child| status(catalog, child));
        statuses.collect::<Vec<_>>()
    });
    let deployment = catalog.deployments().latest(&job.id);
    json!({
        "ID": job.id.name(),
        "Namespace": job.id.namespace(),
        "Name": job.name,
        "Type": job.kind.as_str(),
        "Status": status(catalog, job),
        "Stop": job.stopped,
        "NodePool": job.node_pool,
        "Datacenters": job.datacenters,
        "Priority": job.priority,
        "Version": job.version,
        "SubmitTime": job.submitted_at.0,
        "CreateIndex": indices.map_or(0, |indices| indices.created.0),
        "ModifyIndex": indices.map_or(0, |indices| indices.modified.0),
        "ParentID": job.parent.as_ref().map_or("", JobId::name),
        "GroupCountSum": job.groups.iter().map(|group| u64::from(group.count)).sum::<u64>(),
        "Allocs": allocs,
        "ChildStatuses": children,
        "LatestDeployment": deployment.map(|deployment| deployment_status(deployment)),
    })
}

fn alloc_status(alloc: &Allocation) -> Value {
    let deployment = alloc.deployment.as_ref();
    json!({
        "ID": alloc.id.to_string(),
        "Group": alloc.group,
        "ClientStatus": alloc.client.as_str(),
        "NodeID": alloc.node_id.to_string(),
        "JobVersion": alloc.job.version,
        "DeploymentStatus": {
            "Canary": alloc.is_canary(),
            "Healthy": deployment.and_then(|deployment| deployment.healthy),
        },
    })
}

fn deployment_status(deployment: &Deployment) -> Value {
    json!({
        "ID": deployment.id.to_string(),
        "IsActive": deployment.is_active(),
        "JobVersion": deployment.job_version,
        "Status": deployment.status.as_str(),
        "StatusDescription": deployment.status_description,
        "AllAutoPromote": deployment.groups.values().all(|group| group.auto_promote),
        "RequiresPromotion": deployment.awaits_promotion(),
    })
}
