//! `meshctl operator scheduler`: the scheduler's settings for the whole cluster.

use crate::client::Endpoint;
use crate::output::json::{list, print_json, text};
use crate::output::table::{columns, key_values, row, short_id};
use anyhow::{Result, ensure};
use clap::{Args, Subcommand};
use model::ScorePart;
use serde_json::{Value, json};

const CONFIGURATION: &str = "/v1/operator/scheduler/configuration";

#[derive(Subcommand)]
pub enum Command {
    /// Show the settings
    GetConfig {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Change settings; whatever is not given stays as it is
    SetConfig(Box<Settings>),
    /// Show which allocations would fit better on other nodes, or move them
    Rebalance {
        /// Move them, instead of only showing them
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
    /// Refuse to register, dispatch and scale jobs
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
    /// After nodes have joined: `off`, `suggest` moves in the leader's log, or `automatic` to make them
    #[arg(long)]
    rebalance: Option<String>,
    /// How many allocations a rebalance moves at once
    #[arg(long)]
    rebalance_at_once: Option<u32>,
    /// Change nothing unless the settings last changed at this index
    #[arg(long)]
    check_index: Option<u64>,
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<()> {
    match command {
        Command::GetConfig { json } => {
            let answer: Value = endpoint.get(CONFIGURATION)?;
            if json {
                print_json(&answer)
            } else {
                println!("{}", described(&answer["SchedulerConfig"]))
            }
            Ok(())
        }
        Command::SetConfig(settings) => set(endpoint, &settings),
        Command::Rebalance { run, max, json } => {
            let path = format!("/v1/mesh/rebalance?max={max}");
            let moves = match run {
                true => endpoint.put::<Value>(&path, &json!({}))?["Moves"].take(),
                false => endpoint.get(&path)?,
            };
            if json {
                print_json(&moves)
            } else {
                println!("{}", move_table(&moves, run))
            }
            Ok(())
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
    let answer: Value = endpoint.put(&format!("{CONFIGURATION}{query}"), &body)?;
    ensure!(
        answer["Updated"] == true,
        "the settings changed in between; look at them again with `meshctl operator scheduler get-config`"
    );
    println!("Scheduler configuration updated!");
    Ok(())
}

fn described(settings: &Value) -> String {
    let preemption = &settings["PreemptionConfig"];
    key_values(&[
        ("Scheduler Algorithm", text(settings, "SchedulerAlgorithm")),
        ("Memory Oversubscription", text(settings, "MemoryOversubscriptionEnabled")),
        ("Reject Job Registration", text(settings, "RejectJobRegistration")),
        ("Pause Eval Broker", text(settings, "PauseEvalBroker")),
        ("Preemption System Scheduler", text(preemption, "SystemSchedulerEnabled")),
        ("Preemption Service Scheduler", text(preemption, "ServiceSchedulerEnabled")),
        ("Preemption Batch Scheduler", text(preemption, "BatchSchedulerEnabled")),
        ("Preemption SysBatch Scheduler", text(preemption, "SysBatchSchedulerEnabled")),
        ("Rebalance", text(settings, "Rebalance")),
        ("Rebalance At Once", text(settings, "RebalanceAtOnce")),
        ("Modify Index", text(settings, "ModifyIndex")),
    ])
}

/// How well every node suits a group, best first: the parts of its score, or everything that rules it out.
pub fn score_table(nodes: &Value) -> String {
    let known = ScorePart::ALL.map(ScorePart::as_str).into_iter().chain(["final"]);
    let seen = |part: &&str| *part == "final" || list(nodes).iter().any(|node| !node["Scores"][part].is_null());
    let parts: Vec<&str> = known.filter(seen).collect();
    let mut rows = vec![[vec!["Node".to_owned()], parts.iter().map(|part| (*part).to_owned()).collect()].concat()];
    let reasons = |node: &Value| {
        let reasons = list(&node["ConstraintsFiltered"]).iter().chain(list(&node["DimensionsExhausted"]));
        reasons.filter_map(Value::as_str).collect::<Vec<_>>().join("; ")
    };
    if list(nodes).iter().any(|node| !reasons(node).is_empty()) {
        rows[0].push("Against it".to_owned());
    }
    for node in list(nodes) {
        let score = |part: &&str| {
            let value = if *part == "final" { &node["NormScore"] } else { &node["Scores"][part] };
            value.as_f64().map_or_else(|| "-".to_owned(), |score| format!("{score:.3}"))
        };
        rows.push([vec![text(node, "NodeName")], parts.iter().map(score).collect(), vec![reasons(node)]].concat());
    }
    columns(&rows)
}

fn move_table(moves: &Value, done: bool) -> String {
    let mut rows = vec![row(["ID", "Name", "From", "To", "Score", "Score There"])];
    for step in list(moves) {
        let score = |field: &str| format!("{:.2}", step[field].as_f64().unwrap_or_default());
        let [name, from, to] = ["Name", "FromNodeName", "ToNodeName"].map(|field| text(step, field));
        rows.push(vec![short_id(&text(step, "AllocID")), name, from, to, score("Score"), score("ScoreThere")]);
    }
    match (rows.len(), done) {
        (1, _) => "Everything is where it suits best".to_owned(),
        (_, true) => format!("On their way:\n{}", columns(&rows)),
        (_, false) => format!("{}\n\nNothing was moved; -run moves them", columns(&rows)),
    }
}
