//! The list of jobs, with their states.

use super::query::{Column, ListQuery, Listed, Search};
use super::respond;
use acl::{Capability, Permission};
use api_core::request::AppState;
use api_core::request::params::{QueryOptions, max_index};
use api_core::response::ApiResult;
use api_core::views::jobs::JOB_TABLES;
use axum::extract::State;
use job_health::{JobHealth, JobState, job_health};
use model::Job;
use serde::Serialize;
use server::clock;
use std::sync::Arc;

/// The runs of a periodic or parameterized job may be hundreds, so only a search lists them.
pub(crate) async fn list(State(state): AppState, options: QueryOptions) -> ApiResult {
    let query = ListQuery::parse(&options)?;
    let catalog = options.wait_for_tables(&state, &JOB_TABLES).await?;
    let scope = options.namespace_scope(&catalog, Capability::ListJobs)?;

    // The cause of a failure is shown only for jobs that the caller may read, and not merely list.
    let with_children = options.get("search").is_some();
    let mut jobs = Vec::new();
    for job in catalog.jobs().iter() {
        let namespace = job.id.namespace();
        if (with_children || job.parent.is_none()) && scope.contains(namespace) {
            let may_read = options.may(Permission::Namespace { namespace, capability: Capability::ReadJob });
            jobs.push((Arc::clone(job), may_read));
        }
    }

    // The list is counted and sorted by state, so every job is assessed, and not only those of the page.
    let index = max_index(&catalog, &JOB_TABLES);
    let now = clock::now();
    let view = state.traffic().view();
    let list = move || {
        let recent = crate::health::recent_requests(&view, |_| true);
        let mut assessed = Vec::with_capacity(jobs.len());
        for (job, may_read) in jobs {
            let JobHealth { state, desired, healthy, causes } = job_health(&catalog, &job, &recent, now);
            let cause = causes.first().filter(|_| may_read).map(|cause| cause.message.clone()).unwrap_or_default();
            assessed.push(Assessed { job, state, desired, healthy, cause });
        }
        query.select(assessed, Row::new)
    };
    respond(&state, &options, index, list).await
}

struct Assessed {
    job: Arc<Job>,
    state: JobState,
    desired: u32,
    healthy: u32,
    /// Empty for callers who may only list the job.
    cause: String,
}

impl Listed for Assessed {
    const COLUMNS: &'static [(&'static str, Column<Self>)] = &[
        ("id", |one| (one.job.id.name(), 0)),
        ("namespace", |one| (one.job.id.namespace(), 0)),
        ("type", |one| (kind(&one.job), 0)),
        ("status", |one| ("", worst_first(one.state))),
        ("healthy", |one| ("", one.healthy.into())),
        ("submitted", |one| ("", one.job.submitted_at.0.into())),
    ];

    fn status(&self) -> &'static str {
        self.state.as_str()
    }

    fn matches(&self, search: &Search) -> bool {
        search.is_in(self.job.id.name()) || search.is_in(&self.job.name)
    }
}

fn worst_first(state: JobState) -> u128 {
    match state {
        JobState::Failed => 0,
        JobState::Degraded => 1,
        JobState::AwaitingPromotion => 2,
        JobState::Deploying => 3,
        JobState::Healthy => 4,
        JobState::Complete => 5,
        JobState::Stopped => 6,
    }
}

fn kind(job: &Job) -> &'static str {
    match (&job.periodic, &job.parameterized) {
        (Some(_), _) => "periodic",
        (_, Some(_)) => "parameterized",
        _ => job.kind.as_str(),
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Row {
    #[serde(rename = "ID")]
    id: String,
    namespace: String,
    #[serde(rename = "Type")]
    kind: &'static str,
    status: &'static str,
    cause: String,
    healthy: u32,
    desired: u32,
    submit_time: u64,
}

impl Row {
    fn new(Assessed { job, state, desired, healthy, cause }: &Assessed) -> Self {
        Self {
            id: job.id.name().to_owned(),
            namespace: job.id.namespace().to_owned(),
            kind: kind(job),
            status: state.as_str(),
            cause: cause.clone(),
            healthy: *healthy,
            desired: *desired,
            submit_time: job.submitted_at.0,
        }
    }
}
