//! Scheduler configuration and node pools under Nomad's routes.

use super::answer::{Answer, HttpError, json, show};
use super::body::Whole;
use super::options::Options;
use super::store::cas;
use crate::raft::replica::{ProposeError, ServerState, api_index};
use acl::{Ask, Capability, Kind, Verb};
use axum::extract::{Path, State};
use axum::http::StatusCode;
use catalog::Catalog;
use http_util::read_body;
use model::{Algorithm, Command, Index, Job, NodePool, PoolChange, Rebalance, Refusal, SchedulerSettings, Table};
use serde::Deserialize;
use serde_json::{Value, json as json_value};
use std::collections::BTreeMap;
use std::sync::Arc;

type Shared = State<Arc<ServerState>>;

pub(super) async fn settings(State(member): Shared, options: Options) -> Answer {
    show(&member, &options, &[Table::Cluster], |catalog| {
        let index = api_index(catalog.table_index(Table::Cluster));
        let settings = shown(catalog.scheduler_settings());
        Ok(json_value!({ "SchedulerConfig": settings, "Index": index, "KnownLeader": true, "LastContact": 0 }))
    })
    .await
}

/// New settings. Omitted fields keep their values.
#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", deny_unknown_fields, default)]
struct Body {
    scheduler_algorithm: Option<String>,
    preemption_config: Option<PreemptionBody>,
    memory_oversubscription_enabled: Option<bool>,
    reject_job_registration: Option<bool>,
    pause_eval_broker: Option<bool>,
    /// Nomad's clients always send this; refused unless it is 0.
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

pub(super) async fn set(State(member): Shared, options: Options, body: Whole) -> Answer {
    let body: Body = read_body(&body)?;
    let cas = cas(&options)?;
    let command = |catalog: &Catalog| {
        let known = catalog.scheduler_settings();
        Ok(Command::SetScheduler { settings: merged(*known, &body)?, cas: cas.or(Some(known.modified_at_index)) })
    };
    let (updated, index) = change_settings(&member, command, cas.is_none()).await?;
    Ok(json(&member, &options, index, &json_value!({ "Updated": updated, "Index": index.0 })))
}

/// Changes some fields of settings. `command` sets all of them, as of a given state and only if they are still the same.
/// If others have changed them meanwhile, this begins again with their changes, unless `merges` is false. Returns
/// whether the settings were changed, and their index.
pub(super) async fn change_settings(
    member: &ServerState,
    command: impl Fn(&Catalog) -> Result<Command, HttpError>,
    merges: bool,
) -> Result<(bool, Index), HttpError> {
    loop {
        member.read_barrier().await?;
        let command = command(&member.snapshot())?;
        match member.propose(command).await {
            Ok(applied) => return Ok((true, applied.index)),
            Err(ProposeError::Refused(Refusal::CasMismatch { .. })) if merges => {}
            Err(ProposeError::Refused(Refusal::CasMismatch { current, .. })) => return Ok((false, current)),
            Err(error) => return Err(error.into()),
        }
    }
}

fn merged(mut settings: SchedulerSettings, body: &Body) -> Result<SchedulerSettings, HttpError> {
    if body.node_limit_for_feasibility_checks != 0 {
        return Err(HttpError::not_implemented("NodeLimitForFeasibilityChecks is not built yet; leave it out"));
    }
    if let Some(text) = body.scheduler_algorithm.as_ref().filter(|text| !text.is_empty()) {
        settings.algorithm = algorithm(text)?;
    }
    if let Some(text) = &body.rebalance {
        let unknown = || HttpError::bad_request(format!("Rebalance: {text:?} is none of off, suggest, automatic"));
        settings.rebalance = Rebalance::parse(text).ok_or_else(unknown)?;
    }
    if body.rebalance_at_once == Some(0) {
        return Err(HttpError::bad_request("RebalanceAtOnce: must be at least 1; Rebalance \"off\" moves nothing"));
    }
    let asked = body.preemption_config.as_ref();
    let set = |field: &mut bool, value: Option<bool>| *field = value.unwrap_or(*field);
    set(&mut settings.preemption.system, asked.and_then(|asked| asked.system_scheduler_enabled));
    set(&mut settings.preemption.sysbatch, asked.and_then(|asked| asked.sysbatch_scheduler_enabled));
    set(&mut settings.preemption.batch, asked.and_then(|asked| asked.batch_scheduler_enabled));
    set(&mut settings.preemption.service, asked.and_then(|asked| asked.service_scheduler_enabled));
    set(&mut settings.memory_oversubscription, body.memory_oversubscription_enabled);
    set(&mut settings.rejects_jobs, body.reject_job_registration);
    set(&mut settings.is_paused, body.pause_eval_broker);
    settings.rebalance_at_once = body.rebalance_at_once.unwrap_or(settings.rebalance_at_once);
    Ok(settings)
}

fn algorithm(text: &str) -> Result<Algorithm, HttpError> {
    let unknown = || HttpError::bad_request(format!("SchedulerAlgorithm: {text:?} is none of binpack, spread"));
    Algorithm::parse(text).ok_or_else(unknown)
}

fn shown(settings: &SchedulerSettings) -> Value {
    json_value!({
        "SchedulerAlgorithm": settings.algorithm.as_str(),
        "PreemptionConfig": {
            "SystemSchedulerEnabled": settings.preemption.system,
            "SysBatchSchedulerEnabled": settings.preemption.sysbatch,
            "BatchSchedulerEnabled": settings.preemption.batch,
            "ServiceSchedulerEnabled": settings.preemption.service,
        },
        "MemoryOversubscriptionEnabled": settings.memory_oversubscription,
        "RejectJobRegistration": settings.rejects_jobs,
        "PauseEvalBroker": settings.is_paused,
        "Rebalance": settings.rebalance.as_str(),
        "RebalanceAtOnce": settings.rebalance_at_once,
        "CreateIndex": settings.modified_at_index.0,
        "ModifyIndex": settings.modified_at_index.0,
    })
}

/// Checks that the cluster's settings permit job registrations.
pub(super) fn check_accepts_jobs(catalog: &Catalog) -> Result<(), HttpError> {
    match catalog.scheduler_settings().rejects_jobs {
        false => Ok(()),
        true => Err(HttpError::new(
            StatusCode::FORBIDDEN,
            "job registration, dispatch, and scale are rejected by the scheduler configuration; an operator can take \
             them up again with `meshctl operator scheduler set-config -reject-job-registration=false`",
        )),
    }
}

/// Adapts the job to the cluster's settings. Returns warnings about these changes and about
/// anything that keeps the job waiting.
pub(super) fn as_allowed(catalog: &Catalog, job: &mut Job) -> String {
    let warnings = [in_unknown_pool(catalog, job), without_more_memory(catalog, job)];
    warnings.into_iter().flatten().collect::<Vec<_>>().join("\n")
}

/// Warns if no node is in the job's pool. This is no error, because a pool that was scaled down has
/// no nodes either.
fn in_unknown_pool(catalog: &Catalog, job: &Job) -> Option<String> {
    let pool = &job.node_pool;
    let is_known = catalog.nodes().any(|node| node.pool == *pool) || catalog.pools().contains_key(pool.as_str());
    (!is_known).then(|| {
        format!("No node is in pool {pool:?}: the job waits for one; `meshctl node pool list` shows the pools")
    })
}

fn without_more_memory(catalog: &Catalog, job: &mut Job) -> Option<String> {
    if catalog.scheduler_settings().memory_oversubscription {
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
            "Memory oversubscription is off in this cluster: memory_max of {} was taken out; register the job again once \
             it is on",
            capped.join(", ")
        )
    })
}

pub(super) async fn pools(State(member): Shared, options: Options) -> Answer {
    show(&member, &options, &[Table::Cluster, Table::Nodes], |catalog| {
        let pools = catalog.pools().into_values().filter(|pool| {
            let ask = Ask::Thing { kind: Kind::NodePool, name: &pool.name, verb: Verb::Read };
            options.admits(&pool.name) && options.may(ask)
        });
        Ok(pools.map(|pool| shown_pool(&pool)).collect::<Vec<_>>())
    })
    .await
}

pub(super) async fn pool(State(member): Shared, Path(name): Path<String>, options: Options) -> Answer {
    show(&member, &options, &[Table::Cluster, Table::Nodes], |catalog| Ok(shown_pool(&find(catalog, &name)?))).await
}

pub(super) async fn nodes_of_pool(State(member): Shared, Path(name): Path<String>, mut options: Options) -> Answer {
    let filter = options.filter.take();
    show(&member, &options, &[Table::Cluster, Table::Nodes], |catalog| {
        find(catalog, &name)?;
        let nodes = catalog.nodes().filter(|node| name == NodePool::ALL || node.pool == name);
        super::nodes::node_stubs(catalog, &options, filter.as_ref(), nodes)
    })
    .await
}

pub(super) async fn jobs_of_pool(State(member): Shared, Path(name): Path<String>, mut options: Options) -> Answer {
    let filter = options.filter.take();
    show(&member, &options, &super::jobs::JOB_TABLES, |catalog| {
        find(catalog, &name)?;
        let may_read =
            |job: &Job| options.may(Ask::In { namespace: job.id.namespace(), capability: Capability::ReadJob });
        let jobs = catalog.jobs().filter(|job| job.node_pool == name && may_read(job));
        super::jobs::stubs(catalog, &options, filter.as_ref(), jobs)
    })
    .await
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", deny_unknown_fields, default)]
struct PoolBody {
    name: String,
    description: String,
    meta: Option<BTreeMap<String, String>>,
    scheduler_configuration: Option<PoolSettings>,
    /// Nomad's clients always send this; refused unless it is empty.
    #[serde(rename = "NodeIdentityTTL")]
    node_identity_ttl: String,
    #[serde(rename = "CreateIndex")]
    _created: Option<u64>,
    #[serde(rename = "ModifyIndex")]
    _modified: Option<u64>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", deny_unknown_fields, default)]
struct PoolSettings {
    scheduler_algorithm: Option<String>,
}

pub(super) async fn set_pool(State(member): Shared, options: Options, body: Whole) -> Answer {
    let body: PoolBody = read_body(&body)?;
    if !body.node_identity_ttl.is_empty() {
        return Err(HttpError::not_implemented("NodeIdentityTTL is not built yet; leave it out"));
    }
    options.require(Ask::Thing { kind: Kind::NodePool, name: &body.name, verb: Verb::Write })?;
    let named = body.scheduler_configuration.and_then(|settings| settings.scheduler_algorithm);
    let pool = NodePool {
        name: body.name,
        description: body.description,
        meta: body.meta.unwrap_or_default(),
        algorithm: named.filter(|text| !text.is_empty()).map(|text| algorithm(&text)).transpose()?,
        ..NodePool::default()
    };
    let index = member.propose(Command::ChangePool(PoolChange::Set(pool)).with_cas(cas(&options)?)).await?.index;
    Ok(json(&member, &options, index, &Value::Null))
}

pub(super) async fn delete_pool(State(member): Shared, Path(name): Path<String>, options: Options) -> Answer {
    member.read_barrier().await?;
    find(&member.snapshot(), &name)?;
    let index = member.propose(Command::ChangePool(PoolChange::Delete { name }).with_cas(cas(&options)?)).await?.index;
    Ok(json(&member, &options, index, &Value::Null))
}

fn find(catalog: &Catalog, name: &str) -> Result<NodePool, HttpError> {
    catalog.pools().remove(name).ok_or_else(|| HttpError::not_found("node pool not found"))
}

pub(super) fn shown_pool(pool: &NodePool) -> Value {
    let settings = pool.algorithm.map(|algorithm| json_value!({ "SchedulerAlgorithm": algorithm.as_str() }));
    json_value!({
        "Name": pool.name,
        "Description": pool.description,
        "Meta": pool.meta,
        "SchedulerConfiguration": settings,
        "CreateIndex": pool.created_at_index.0,
        "ModifyIndex": pool.modified_at_index.0,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::CatalogImage;

    #[test]
    fn who_names_a_pool_without_nodes_is_told() {
        let gpu = model::Node { pool: "gpu".to_owned(), ..crate::state::fixtures::node(1) };
        let catalog = Catalog::from_image(CatalogImage { nodes: vec![Arc::new(gpu)], ..CatalogImage::default() });
        let warned = |pool: &str| as_allowed(&catalog, &mut Job { node_pool: pool.to_owned(), ..Job::named("web") });
        assert_eq!(["gpu", "default", "all"].map(warned), ["", "", ""]);
        assert!(warned("gpus").contains("\"gpus\""));
    }
}
