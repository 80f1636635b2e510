//! Explains placement: how well every node suits a job's groups, and which allocations would be
//! better placed elsewhere.

use api_core::lookup::find_job;
use api_core::request::AppState;
use api_core::request::identifiers::Name;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError, json_response};
use api_core::views::cluster::node_scores;
use axum::extract::{Path, State};
use catalog::Catalog;
use cluster_state::Command;
use nomad_api::replies;
use scheduler::Move;
use server::scheduling::rebalance as moves;

/// Default number of moves in a response, unless `max` is set.
const MOVES_MAX: usize = 100;

/// For each group, all nodes from best to worst, with the parts of the score or all reasons against the node.
pub(crate) async fn scores(State(state): AppState, Path(id): Path<Name>, options: QueryOptions) -> ApiResult {
    let catalog = state.snapshot();
    let job = find_job(&catalog, &options, &id)?;
    Ok(json_response(&state, &options, catalog.index(), &node_scores(&catalog, job)))
}

/// The moves that a rebalance would make now, largest gain first.
pub(crate) async fn rebalance(State(state): AppState, options: QueryOptions) -> ApiResult {
    let catalog = state.snapshot();
    let best = moves::best_moves(catalog.clone(), max_moves(&options)?).await;
    let rows: Vec<_> = best.iter().filter_map(|planned| to_move(&catalog, planned)).collect();
    Ok(json_response(&state, &options, catalog.index(), &rows))
}

/// Rebalances now, regardless of the cluster's settings.
pub(crate) async fn rebalance_now(State(state): AppState, options: QueryOptions) -> ApiResult {
    state.read_barrier().await?;
    let catalog = state.snapshot();
    let best = moves::best_moves(catalog.clone(), max_moves(&options)?).await;
    let evals = moves::evals(&catalog, &best);
    let eval_ids: Vec<String> = evals.iter().map(|eval| eval.id.to_string()).collect();
    let index =
        if evals.is_empty() { catalog.index() } else { state.propose(Command::UpsertEvals(evals)).await?.index };
    let rows: Vec<_> = best.iter().filter_map(|planned| to_move(&catalog, planned)).collect();
    Ok(json_response(&state, &options, index, &replies::RebalanceResponse { moves: rows, eval_ids, index: index.0 }))
}

fn max_moves(options: &QueryOptions) -> Result<usize, HttpError> {
    let number = options.get("max").map(str::parse).transpose();
    let number = number.map_err(|_| HttpError::bad_request("invalid max: expected a non-negative integer"))?;
    Ok(number.unwrap_or(MOVES_MAX))
}

fn to_move(catalog: &Catalog, planned: &Move) -> Option<replies::RebalanceMove> {
    let alloc = catalog.allocs().get(planned.alloc)?;
    Some(replies::RebalanceMove {
        alloc_id: planned.alloc.to_string(),
        name: alloc.name(),
        from_node_id: planned.from.to_string(),
        from_node_name: alloc.node_name.clone(),
        to_node_id: planned.to.to_string(),
        to_node_name: catalog.nodes().get(planned.to)?.name.clone(),
        score: planned.current_score,
        score_there: planned.new_score,
    })
}
