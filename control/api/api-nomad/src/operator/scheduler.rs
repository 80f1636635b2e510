//! The scheduler configuration, and its effect on jobs that are registered.

use super::exposure;
use api_core::operator::update_settings;
use api_core::request::AppState;
use api_core::request::body::RequestBody;
use api_core::request::params::{QueryOptions, cas};
use api_core::response::{ApiResult, HttpError, blocking_query, json_response};
use axum::extract::State;
use axum::http::StatusCode;
use catalog::Catalog;
use cluster_state::{Algorithm, Command, Rebalance, SchedulerSettings, Table};
use http_util::read_body;
use model::Job;
use nomad_api::replies;
use serde::Deserialize;
use server::raft::api_index;

pub(crate) async fn settings(State(state): AppState, options: QueryOptions) -> ApiResult {
    blocking_query(&state, &options, &[Table::Cluster], |catalog| {
        let index = api_index(catalog.table_index(Table::Cluster));
        let settings = to_configuration(catalog.cluster().scheduler_settings());
        Ok(replies::SchedulerConfigurationResponse {
            scheduler_config: settings,
            index,
            known_leader: true,
            last_contact: 0,
            next_token: String::new(),
        })
    })
    .await
}

/// New settings. Omitted fields keep their values.
#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", deny_unknown_fields, default)]
struct ConfigurationRequest {
    scheduler_algorithm: Option<String>,
    preemption_config: Option<PreemptionBody>,
    memory_oversubscription_enabled: Option<bool>,
    reject_job_registration: Option<bool>,
    pause_eval_broker: Option<bool>,
    /// Nomad's clients always send this; rejected unless it is 0.
    node_limit_for_feasibility_checks: u64,
    /// Extensions to Nomad's API.
    rebalance: Option<String>,
    rebalance_at_once: Option<u32>,
    /// Sent back by clients that read the configuration before.
    #[serde(rename = "CreateIndex")]
    _created: Option<u64>,
    #[serde(rename = "ModifyIndex")]
    _modified: Option<u64>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", deny_unknown_fields, default)]
struct PreemptionBody {
    system_scheduler_enabled: Option<bool>,
    #[serde(rename = "SysBatchSchedulerEnabled")]
    sysbatch_scheduler_enabled: Option<bool>,
    batch_scheduler_enabled: Option<bool>,
    service_scheduler_enabled: Option<bool>,
}

pub(crate) async fn set(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    let body: ConfigurationRequest = read_body(&body)?;
    let cas = cas(&options)?;

    // Even without `?cas` the write is conditional, so that the merge does not undo a concurrent change.
    let command = |catalog: &Catalog| {
        let current = catalog.cluster().scheduler_settings();
        Ok(Command::SetScheduler { settings: merge(*current, &body)?, cas: cas.or(Some(current.modified_at_index)) })
    };
    let (updated, index) = update_settings(&state, command, cas.is_none()).await?;
    Ok(json_response(&state, &options, index, &replies::SchedulerSetConfigurationResponse { updated, index: index.0 }))
}

fn merge(mut settings: SchedulerSettings, body: &ConfigurationRequest) -> Result<SchedulerSettings, HttpError> {
    if body.node_limit_for_feasibility_checks != 0 {
        return Err(HttpError::not_implemented("NodeLimitForFeasibilityChecks is not supported yet; remove it"));
    }
    if let Some(text) = body.scheduler_algorithm.as_ref().filter(|text| !text.is_empty()) {
        settings.algorithm = parse_algorithm(text)?;
    }
    if let Some(text) = &body.rebalance {
        let unknown =
            || HttpError::bad_request(format!("invalid Rebalance {text:?}: expected off, suggest or automatic"));
        settings.rebalance = Rebalance::parse(text).ok_or_else(unknown)?;
    }
    if body.rebalance_at_once == Some(0) {
        return Err(HttpError::bad_request(
            "invalid RebalanceAtOnce: must be at least 1; to disable rebalancing, set Rebalance to \"off\"",
        ));
    }

    let set = |field: &mut bool, value: Option<bool>| *field = value.unwrap_or(*field);
    if let Some(preemption) = &body.preemption_config {
        set(&mut settings.preemption.system, preemption.system_scheduler_enabled);
        set(&mut settings.preemption.sysbatch, preemption.sysbatch_scheduler_enabled);
        set(&mut settings.preemption.batch, preemption.batch_scheduler_enabled);
        set(&mut settings.preemption.service, preemption.service_scheduler_enabled);
    }
    set(&mut settings.memory_oversubscription, body.memory_oversubscription_enabled);
    set(&mut settings.rejects_jobs, body.reject_job_registration);
    set(&mut settings.is_paused, body.pause_eval_broker);
    settings.rebalance_at_once = body.rebalance_at_once.unwrap_or(settings.rebalance_at_once);
    Ok(settings)
}

pub(crate) fn parse_algorithm(text: &str) -> Result<Algorithm, HttpError> {
    let unknown = || {
        HttpError::bad_request(format!(
            "invalid scheduler algorithm: {text}; set SchedulerAlgorithm to binpack or spread"
        ))
    };
    Algorithm::parse(text).ok_or_else(unknown)
}

fn to_configuration(settings: &SchedulerSettings) -> replies::SchedulerConfiguration {
    replies::SchedulerConfiguration {
        scheduler_algorithm: settings.algorithm.as_str().to_owned(),
        preemption_config: replies::PreemptionConfig {
            system_scheduler_enabled: settings.preemption.system,
            sys_batch_scheduler_enabled: settings.preemption.sysbatch,
            batch_scheduler_enabled: settings.preemption.batch,
            service_scheduler_enabled: settings.preemption.service,
        },
        memory_oversubscription_enabled: settings.memory_oversubscription,
        reject_job_registration: settings.rejects_jobs,
        pause_eval_broker: settings.is_paused,
        rebalance: settings.rebalance.as_str().to_owned(),
        rebalance_at_once: settings.rebalance_at_once,
        create_index: settings.modified_at_index.0,
        modify_index: settings.modified_at_index.0,
    }
}

/// Checks that the cluster's settings permit job registrations.
pub(crate) fn check_accepts_jobs(catalog: &Catalog) -> Result<(), HttpError> {
    if catalog.cluster().scheduler_settings().rejects_jobs {
        Err(HttpError::new(
            StatusCode::FORBIDDEN,
            "job registration, dispatch, and scale are rejected by the scheduler configuration; to allow them, \
             run `meshctl operator scheduler set-config -reject-job-registration=false`",
        ))
    } else {
        Ok(())
    }
}

/// Adapts the job to the cluster's settings. Returns warnings about these changes and about anything that will block
/// the job.
pub(crate) fn apply_cluster_settings(catalog: &Catalog, job: &mut Job) -> String {
    let warnings = [unknown_pool_warning(catalog, job), strip_memory_max(catalog, job)];
    let routes = catalog.route_refusals(job).into_iter().map(|refusal| {
        format!("A route tag has no effect: {refusal}. Choose another host or port, or ask an operator")
    });
    let taken = catalog.hosts_taken_by(job).into_iter().map(|(host, loser)| {
        format!("Requests for {host} will go to this job, instead of the routes without a host of namespace `{loser}`")
    });
    warnings
        .into_iter()
        .flatten()
        .chain(routes)
        .chain(taken)
        .chain(exposure::firewall_warnings(catalog, job))
        .chain(exposure::guard_warnings(job))
        .chain(exposure::misspelled_settings(job))
        .collect::<Vec<_>>()
        .join("\n")
}

/// Warns if no node is in the job's pool. This is no error, because a pool that was scaled down has
/// no nodes either.
fn unknown_pool_warning(catalog: &Catalog, job: &Job) -> Option<String> {
    let pool = &job.node_pool;
    let is_known = catalog.nodes().iter().any(|node| node.pool == *pool) || catalog.pools().contains_key(pool.as_str());
    (!is_known).then(|| {
        format!(
            "Node pool {pool:?} has no nodes, so the job is blocked until one joins; `meshctl node pool list` shows \
         the pools"
        )
    })
}

fn strip_memory_max(catalog: &Catalog, job: &mut Job) -> Option<String> {
    if catalog.cluster().scheduler_settings().memory_oversubscription {
        return None;
    }
    let tasks = job.groups.iter_mut().flat_map(|group| group.tasks.iter_mut().map(|task| (&group.name, task)));
    let capped = tasks.filter(|(_, task)| task.resources.memory_max_mb > 0).map(|(group, task)| {
        task.resources.memory_max_mb = 0;
        format!("{group}/{}", task.name)
    });
    let capped: Vec<String> = capped.collect();
    (!capped.is_empty()).then(|| {
        format!(
            "Memory oversubscription is disabled in this cluster: memory_max of {} was removed; register the \
             job again after enabling it",
            capped.join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_state::CatalogImage;
    use std::sync::Arc;

    #[test]
    fn job_in_a_pool_without_nodes_gets_a_warning() {
        let gpu = model::Node { pool: "gpu".to_owned(), ..server::state::fixtures::node(1) };
        let catalog = Catalog::from_image(CatalogImage { nodes: vec![Arc::new(gpu)], ..CatalogImage::default() });
        let warned =
            |pool: &str| apply_cluster_settings(&catalog, &mut Job { node_pool: pool.to_owned(), ..Job::named("web") });
        assert_eq!(["gpu", "default", "all"].map(warned), ["", "", ""]);
        assert!(warned("gpus").contains("\"gpus\""));
    }
}
