//! Explains placement: how well every node suits a job's groups, and which allocations would be
//! better placed elsewhere.

use super::answer::{Answer, HttpError, json};
use super::identifiers::Name;
use super::jobs::find;
use super::options::Options;
use crate::raft::replica::ServerState;
use crate::scheduling::{rebalance as moves, state_of};
use axum::extract::{Path, State};
use catalog::Catalog;
use model::Command;
use scheduler::{ClusterView, Move, NodeExplanation};
use serde_json::{Value, json as json_value};
use std::sync::Arc;

type Shared = State<Arc<ServerState>>;

/// Default number of moves in a response, unless `max` is set.
const MOVES_MAX: usize = 100;

/// For each group, all nodes from best to worst, with the parts of the score or all reasons against the node.
pub(super) async fn scores(State(member): Shared, Path(id): Path<Name>, options: Options) -> Answer {
    let catalog = member.snapshot();
    let job = find(&catalog, &options, &id)?;
    Ok(json(&member, &options, catalog.index(), &scores_of(&catalog, job)))
}

pub(super) fn scores_of(catalog: &Catalog, job: &model::Job) -> Value {
    let state = state_of(catalog);
    let allocs = catalog.allocs_of_job(&job.id).map(AsRef::as_ref).collect();
    let settings = catalog.scheduler_settings_of(&job.node_pool);
    let view = ClusterView { settings, ..ClusterView::new(&state, catalog.job_versions(&job.id), allocs, None) };
    let of_group = |group: &model::TaskGroup| {
        let verdicts = scheduler::explain_nodes(&view, job, group, 0);
        (group.name.clone(), Value::Array(verdicts.iter().map(shown).collect()))
    };
    Value::Object(job.groups.iter().map(of_group).collect())
}

/// The moves that a rebalance would make now, largest gain first.
pub(super) async fn rebalance(State(member): Shared, options: Options) -> Answer {
    let catalog = member.snapshot();
    let found = moves::best_moves(catalog.clone(), most(&options)?).await;
    let rows: Vec<Value> = found.iter().filter_map(|step| shown_move(&catalog, step)).collect();
    Ok(json(&member, &options, catalog.index(), &rows))
}

/// Rebalances now, regardless of the cluster's settings.
pub(super) async fn rebalance_now(State(member): Shared, options: Options) -> Answer {
    member.read_barrier().await?;
    let catalog = member.snapshot();
    let found = moves::best_moves(catalog.clone(), most(&options)?).await;
    let evals = moves::evals(&catalog, &found);
    let eval_ids: Vec<String> = evals.iter().map(|eval| eval.id.to_string()).collect();
    let index = match evals.is_empty() {
        true => catalog.index(),
        false => member.propose(Command::UpsertEvals(evals)).await?.index,
    };
    let rows: Vec<Value> = found.iter().filter_map(|step| shown_move(&catalog, step)).collect();
    Ok(json(&member, &options, index, &json_value!({ "Moves": rows, "EvalIDs": eval_ids, "Index": index.0 })))
}

fn most(options: &Options) -> Result<usize, HttpError> {
    let number = options.get("max").map(str::parse).transpose();
    let number = number.map_err(|_| HttpError::bad_request("max: write a number, for example 10"))?;
    Ok(number.unwrap_or(MOVES_MAX))
}

fn shown(verdict: &NodeExplanation) -> Value {
    let parts: serde_json::Map<String, Value> =
        verdict.score_parts.iter().map(|(part, score)| (part.as_str().to_owned(), (*score).into())).collect();
    json_value!({
        "NodeID": verdict.node.to_string(),
        "NodeName": verdict.node_name,
        "Scores": parts,
        "NormScore": verdict.score,
        "ConstraintsFiltered": verdict.filtered,
        "DimensionsExhausted": verdict.exhausted,
    })
}

fn shown_move(catalog: &Catalog, step: &Move) -> Option<Value> {
    let alloc = catalog.alloc(step.alloc)?;
    Some(json_value!({
        "AllocID": step.alloc.to_string(),
        "Name": alloc.name(),
        "FromNodeID": step.from.to_string(),
        "FromNodeName": alloc.node_name,
        "ToNodeID": step.to.to_string(),
        "ToNodeName": catalog.node(step.to)?.name,
        "Score": step.current_score,
        "ScoreThere": step.new_score,
    }))
}
