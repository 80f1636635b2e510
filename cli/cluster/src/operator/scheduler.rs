//! `meshctl operator scheduler`: the cluster's scheduler configuration, and rebalancing.

use anyhow::{Result, ensure};
use clap::{Args, Subcommand};
use cli_base::client::Endpoint;
use cli_base::output::{Reply, key_values, short_id, table};
use nomad_api::replies::{
    RebalanceMove, SchedulerConfiguration, SchedulerConfigurationResponse, SchedulerSetConfigurationResponse,
};
use serde::Deserialize;
use serde_json::json;

const CONFIGURATION: &str = "/v1/operator/scheduler/configuration";

#[derive(Subcommand)]
pub enum Command {
    /// Show the configuration
    GetConfig {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Update the configuration; fields without a flag keep their values
    SetConfig(Box<Settings>),
    /// Show which allocations would fit better on other nodes, or move them
    Rebalance {
        /// Migrate the allocations instead of only listing them
        #[arg(long)]
        run: bool,
        /// The maximum number to move
        #[arg(long, default_value_t = 20)]
        max: u32,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

#[derive(Args)]
pub struct Settings {
    /// `binpack` fills one node after the other, `spread` distributes the load evenly
    #[arg(long)]
    scheduler_algorithm: Option<String>,
    /// Let tasks use more memory than they reserve, up to their memory_max
    #[arg(long)]
    memory_oversubscription: Option<bool>,
    /// Reject job registration, dispatch and scaling
    #[arg(long)]
    reject_job_registration: Option<bool>,
    /// Pause the scheduler: evaluations wait, and nothing is placed or replaced
    #[arg(long)]
    pause_eval_broker: Option<bool>,
    /// Let service jobs preempt allocations of lower priority
    #[arg(long)]
    preempt_service_scheduler: Option<bool>,
    /// Let batch jobs preempt allocations of lower priority
    #[arg(long)]
    preempt_batch_scheduler: Option<bool>,
    /// Let system jobs preempt allocations of lower priority
    #[arg(long)]
    preempt_system_scheduler: Option<bool>,
    /// Let sysbatch jobs preempt allocations of lower priority
    #[arg(long)]
    preempt_sysbatch_scheduler: Option<bool>,
    /// Rebalancing after nodes join: `off`, `suggest` to log the moves on the leader, or `automatic`
    #[arg(long)]
    rebalance: Option<String>,
    /// How many allocations a rebalance moves at once
    #[arg(long)]
    rebalance_at_once: Option<u32>,
    /// Update only if the configuration has this modify index
    #[arg(long)]
    check_index: Option<u64>,
}

/// A [`nomad_api::replies::RebalanceResponse`] whose moves are left as the server sent them.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct StartedMoves {
    moves: Reply<Vec<RebalanceMove>>,
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<()> {
    match command {
        Command::GetConfig { json } => {
            let reply: Reply<SchedulerConfigurationResponse> = endpoint.get(CONFIGURATION)?;
            reply.print(json, |reply| describe(&reply.scheduler_config))
        }
        Command::SetConfig(settings) => set(endpoint, &settings),
        Command::Rebalance { run, max, json } => {
            let path = format!("/v1/mesh/rebalance?max={max}");
            let moves =
                if run { endpoint.put::<StartedMoves>(&path, &json!({}))?.moves } else { endpoint.get(&path)? };
            moves.print(json, |moves| move_table(&moves, run))
        }
    }
}

fn set(endpoint: &Endpoint, settings: &Settings) -> Result<()> {
    let body = json!({
        "SchedulerAlgorithm": settings.scheduler_algorithm,
        "MemoryOversubscriptionEnabled": settings.memory_oversubscription,
        "RejectJobRegistration": settings.reject_job_registration,
        "PauseEvalBroker": settings.pause_eval_broker,
        "PreemptionConfig": {
            "ServiceSchedulerEnabled": settings.preempt_service_scheduler,
            "BatchSchedulerEnabled": settings.preempt_batch_scheduler,
            "SystemSchedulerEnabled": settings.preempt_system_scheduler,
            "SysBatchSchedulerEnabled": settings.preempt_sysbatch_scheduler,
        },
        "Rebalance": settings.rebalance,
        "RebalanceAtOnce": settings.rebalance_at_once,
    });
    let query = settings.check_index.map(|index| format!("?cas={index}")).unwrap_or_default();
    let reply: SchedulerSetConfigurationResponse = endpoint.put(&format!("{CONFIGURATION}{query}"), &body)?;
    ensure!(
        reply.updated,
        "the configuration changed after that index; check it with `meshctl operator scheduler get-config`"
    );
    println!("Scheduler configuration updated!");
    Ok(())
}

fn describe(configuration: &SchedulerConfiguration) -> String {
    let preemption = &configuration.preemption_config;
    key_values(&fields![
        "Scheduler Algorithm" => configuration.scheduler_algorithm,
        "Memory Oversubscription" => configuration.memory_oversubscription_enabled,
        "Reject Job Registration" => configuration.reject_job_registration,
        "Pause Eval Broker" => configuration.pause_eval_broker,
        "Preemption System Scheduler" => preemption.system_scheduler_enabled,
        "Preemption Service Scheduler" => preemption.service_scheduler_enabled,
        "Preemption Batch Scheduler" => preemption.batch_scheduler_enabled,
        "Preemption SysBatch Scheduler" => preemption.sys_batch_scheduler_enabled,
        "Rebalance" => configuration.rebalance,
        "Rebalance At Once" => configuration.rebalance_at_once,
        "Modify Index" => configuration.modify_index,
    ])
}

fn move_table(moves: &[RebalanceMove], is_started: bool) -> String {
    if moves.is_empty() {
        return "No allocations need to move".to_owned();
    }
    let rows = moves.iter().map(|step| {
        let [before, after] = [step.score, step.score_there].map(|score| format!("{score:.2}"));
        cells![short_id(&step.alloc_id), step.name, step.from_node_name, step.to_node_name, before, after]
    });
    let moves = table(["ID", "Name", "From", "To", "Score", "New Score"], rows);
    if is_started {
        format!("Migrating:\n{moves}")
    } else {
        format!("{moves}\n\nNothing was moved; add -run to move them")
    }
}
