//! The list of allocations: all, or those of a job, node, deployment or evaluation.

use super::query::{Column, ListQuery, Listed, Search};
use super::respond;
use acl::Capability;
use api_core::request::AppState;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError};
use axum::extract::State;
use cluster_state::Table;
use model::alloc::resources::demand_of;
use model::{Allocation, DeploymentId, DesiredStatus, EvalId, NodeId};
use serde::Serialize;
use std::str::FromStr;
use std::sync::Arc;

pub(crate) async fn list(State(state): AppState, options: QueryOptions) -> ApiResult {
    let query = ListQuery::parse(&options)?;
    let node: Option<NodeId> = full_id(&options, "node")?;
    let deployment: Option<DeploymentId> = full_id(&options, "deployment")?;
    let evaluation: Option<EvalId> = full_id(&options, "evaluation")?;
    let job = options.get("job");

    let catalog = options.wait_for_tables(&state, &[Table::Allocs]).await?;
    let scope = options.namespace_scope(&catalog, Capability::ReadJob)?;
    let is_listed = |alloc: &&Arc<Allocation>| {
        node.is_none_or(|id| alloc.node_id == id)
            && deployment.is_none_or(|id| alloc.deployment.as_ref().is_some_and(|own| own.id == id))
            && evaluation.is_none_or(|id| alloc.eval_id == id)
            && job.is_none_or(|name| alloc.job_id().name() == name)
            && scope.contains(alloc.job_id().namespace())
    };

    let allocs = catalog.allocs().iter().filter(is_listed).cloned().collect();
    let index = catalog.table_index(Table::Allocs);
    respond(&state, &options, index, move || query.select(allocs, |alloc: &Arc<Allocation>| Row::new(alloc))).await
}

fn full_id<Id: FromStr>(options: &QueryOptions, name: &str) -> Result<Option<Id>, HttpError> {
    let invalid = |text| HttpError::bad_request(format!("invalid {name} `{text}`: expected a full ID"));
    options.get(name).map(|text| text.parse().map_err(|_| invalid(text))).transpose()
}

impl Listed for Arc<Allocation> {
    const COLUMNS: &'static [(&'static str, Column<Self>)] = &[
        ("created", |alloc| ("", u128::from(alloc.created_at_index.0) << 32 | u128::from(alloc.slot))),
        ("id", |alloc| ("", alloc.id.0.as_u128())),
        ("namespace", |alloc| (alloc.job_id().namespace(), 0)),
        ("job", |alloc| (alloc.job_id().name(), 0)),
        ("group", |alloc| (&alloc.group, alloc.slot.into())),
        ("node", |alloc| (&alloc.node_name, 0)),
        ("status", |alloc| (alloc.client.as_str(), 0)),
        ("version", |alloc| ("", alloc.job.version.into())),
        ("restarts", |alloc| ("", restarts(alloc).into())),
        ("cpu", |alloc| ("", demand_of(alloc).cpu_mhz.into())),
        ("memory", |alloc| ("", demand_of(alloc).memory_mb.into())),
    ];

    fn status(&self) -> &'static str {
        self.client.as_str()
    }

    fn matches(&self, search: &Search) -> bool {
        [self.job_id().name(), &self.group, &self.node_name].into_iter().any(|name| search.is_in(name))
            || search.begins(self.id.0)
    }
}

fn restarts(alloc: &Allocation) -> u64 {
    alloc.task_states.values().map(|task| u64::from(task.restarts)).sum()
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Row {
    #[serde(rename = "ID")]
    id: String,
    namespace: String,
    #[serde(rename = "JobID")]
    job_id: String,
    group: String,
    index: u32,
    #[serde(rename = "NodeID")]
    node_id: String,
    node_name: String,
    status: &'static str,
    stopping: bool,
    canary: bool,
    /// The verdict of its deployment, if there is one.
    healthy: Option<bool>,
    version: u64,
    restarts: u64,
    cpu_shares: u64,
    #[serde(rename = "MemoryMB")]
    memory_mb: u64,
    create_time: u64,
}

impl Row {
    fn new(alloc: &Allocation) -> Self {
        let demand = demand_of(alloc);
        Self {
            id: alloc.id.to_string(),
            namespace: alloc.job_id().namespace().to_owned(),
            job_id: alloc.job_id().name().to_owned(),
            group: alloc.group.clone(),
            index: alloc.slot,
            node_id: alloc.node_id.to_string(),
            node_name: alloc.node_name.clone(),
            status: alloc.client.as_str(),
            stopping: alloc.desired == DesiredStatus::Stop && !alloc.client.is_terminal(),
            canary: alloc.is_canary(),
            healthy: alloc.deployment.as_ref().and_then(|deployment| deployment.healthy),
            version: alloc.job.version,
            restarts: restarts(alloc),
            cpu_shares: demand.cpu_mhz,
            memory_mb: demand.memory_mb,
            create_time: alloc.created_at.0,
        }
    }
}
