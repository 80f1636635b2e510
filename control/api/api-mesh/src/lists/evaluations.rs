//! The list of evaluations. A blocked one is one row, under the ID that Nomad's routes give to its blocked part.

use super::query::{Column, ListQuery, Listed, Search};
use super::respond;
use acl::Capability;
use api_core::request::AppState;
use api_core::request::params::QueryOptions;
use api_core::response::ApiResult;
use axum::extract::State;
use cluster_state::{EvalStatus, Evaluation, Table};
use model::EvalId;
use serde::Serialize;
use std::sync::Arc;

pub(crate) async fn list(State(state): AppState, options: QueryOptions) -> ApiResult {
    let query = ListQuery::parse(&options)?;
    let job = options.get("job");

    let catalog = options.wait_for_tables(&state, &[Table::Evals]).await?;
    let scope = options.namespace_scope(&catalog, Capability::ReadJob)?;
    let is_listed = |eval: &&Arc<Evaluation>| {
        job.is_none_or(|name| eval.job_id.name() == name) && scope.contains(eval.job_id.namespace())
    };

    let evals = catalog.evals().iter().filter(is_listed).cloned().collect();
    let index = catalog.table_index(Table::Evals);
    respond(&state, &options, index, move || query.select(evals, |eval: &Arc<Evaluation>| Row::new(eval))).await
}

impl Listed for Arc<Evaluation> {
    const COLUMNS: &'static [(&'static str, Column<Self>)] = &[
        ("created", |eval| ("", eval.created_at_index.0.into())),
        ("id", |eval| ("", shown_id(eval).0.as_u128())),
        ("namespace", |eval| (eval.job_id.namespace(), 0)),
        ("job", |eval| (eval.job_id.name(), 0)),
        ("status", |eval| (eval.status.as_str(), 0)),
        ("trigger", |eval| (eval.trigger.as_str(), 0)),
        ("priority", |eval| ("", eval.priority.into())),
        ("unplaced", |eval| ("", unplaced(eval).into())),
    ];

    fn status(&self) -> &'static str {
        self.status.as_str()
    }

    fn matches(&self, search: &Search) -> bool {
        search.is_in(self.job_id.name())
            || search.is_in(self.trigger.as_str())
            || [self.id, shown_id(self)].iter().any(|id| search.begins(id.0))
    }
}

fn shown_id(eval: &Evaluation) -> EvalId {
    if eval.status == EvalStatus::Blocked { nomad_api::blocked_eval_id(eval.id) } else { eval.id }
}

fn unplaced(eval: &Evaluation) -> u64 {
    eval.failures.values().map(|failure| 1 + u64::from(failure.coalesced)).sum()
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Row {
    #[serde(rename = "ID")]
    id: String,
    namespace: String,
    #[serde(rename = "JobID")]
    job_id: String,
    status: &'static str,
    triggered_by: &'static str,
    priority: u8,
    unplaced: u64,
    create_time: u64,
}

impl Row {
    fn new(eval: &Evaluation) -> Self {
        Self {
            id: shown_id(eval).to_string(),
            namespace: eval.job_id.namespace().to_owned(),
            job_id: eval.job_id.name().to_owned(),
            status: eval.status.as_str(),
            triggered_by: eval.trigger.as_str(),
            priority: eval.priority,
            unplaced: unplaced(eval),
            create_time: eval.created_at.0,
        }
    }
}
