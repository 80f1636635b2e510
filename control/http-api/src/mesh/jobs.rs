//! Restarts a job by replacing its allocations, as an update would.

use crate::nomad::jobs::find;
use crate::nomad::jobs::operations::propose_with_eval;
use crate::request::AppState;
use crate::request::identifiers::Name;
use crate::request::params::QueryOptions;
use crate::response::ApiResult;
use axum::extract::{Path, State};
use model::{Command, EvalTrigger};
use server::state::evals;

pub(crate) async fn restart(State(state): AppState, Path(id): Path<Name>, options: QueryOptions) -> ApiResult {
    state.read_barrier().await?;
    let job = find(&state.snapshot(), &options, &id)?.clone();
    let eval = evals::for_job(&job, EvalTrigger::JobRegister);
    let eval_id = eval.id.to_string();
    propose_with_eval(&state, &options, Command::RestartJob { job_id: job.id.clone(), eval }, eval_id).await
}
