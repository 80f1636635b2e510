//! One region's part in the submission of a multiregion job.

use crate::errors::{invalid, refused};
use crate::jobs::{Registration, gateways, prepare_job, propose_job, read_registration};
use api_core::request::params::QueryOptions;
use api_core::response::HttpError;
use cluster_state::{Command, Envelope, EvalTrigger, JobRecord};
use model::{Job, Multiregion, RegionalRollout, RolloutPhase};
use nomad_api::{JobRegisterRequest, JobRegisterResponse, RolloutCheck, RolloutStep};
use server::ServerState;
use server::clock;
use server::raft::ProposeError;
use server::state::evals;

/// Far beyond any real job, and far enough from overflowing.
const VERSION_MAX: u64 = u32::MAX as u64;

/// This region's copy of a submitted job. Other jobs stay as they are.
pub(in crate::jobs) fn localize(state: &ServerState, job: Job) -> Result<Job, HttpError> {
    if job.multiregion.is_none() {
        return Ok(job);
    }
    job.for_region(state.region()).ok_or_else(|| {
        let own = state.region();
        HttpError::bad_request(format!("the multiregion job does not name region `{own}`; ask one of its regions"))
    })
}

/// Registers the job on a clone of the state, with the same code as a real registration.
pub(in crate::jobs) async fn check(
    state: &ServerState,
    options: &QueryOptions,
    request: JobRegisterRequest,
) -> Result<RolloutCheck, HttpError> {
    // Make the checks that a registration makes before it proposes the job.
    let Registration { mut job, enforce_index, .. } = read_registration(state, options, request).await?;
    state.read_barrier().await?;
    prepare_job(state, options, &mut job)?;
    gateways::entries(&state.snapshot(), &job)?;
    check_links(state, options, &job)?;

    // Apply the command to a clone of the catalog. It is not proposed, so the feature level has to be checked here.
    let catalog = state.snapshot();
    let id = job.id.clone();
    let eval = evals::for_job(&job, EvalTrigger::JobRegister);
    let command = Command::RegisterJob { job: Box::new(job), eval, enforce_index };
    let cluster = catalog.feature_level();
    let needed = command.feature_level();
    if cluster < needed {
        return Err(ProposeError::FeatureLevel { cluster, needed }.into());
    }
    let envelope = Envelope { proposed_at: clock::now(), feature_level: needed, command };
    let (after, outcome) = catalog.applied(catalog.index().next(), &envelope);
    outcome.map_err(|refusal| refused(options, ProposeError::Refused(refusal)))?;

    // The job is unchanged if it got no new version. Its rollout can then be kept, unless that has failed or has
    // skipped a region.
    let before: Option<&JobRecord> = catalog.jobs().record(&id).map(AsRef::as_ref);
    let unchanged =
        before.filter(|before| after.jobs().get(&id).is_some_and(|job| job.version == before.newest().version));
    let rollout = unchanged.and_then(|stored| stored.regional.rollout.as_ref());
    let rollout = rollout.filter(|rollout| !rollout.phase.has_failed() && rollout.skipped.is_empty());
    Ok(RolloutCheck {
        unchanged_rollout: rollout.map(|rollout| rollout.id.to_string()).unwrap_or_default(),
        next_version: before.map_or(0, |stored| stored.newest().version + 1),
        job_modify_index: before.map_or(0, |stored| stored.job_modified_at_index.0),
    })
}

pub(in crate::jobs) async fn register(
    state: &ServerState,
    options: &QueryOptions,
    request: JobRegisterRequest,
    step: RolloutStep,
) -> Result<JobRegisterResponse, HttpError> {
    let id = step.id.parse().map_err(|_| HttpError::bad_request("invalid Rollout.ID: expected 16 hex digits"))?;
    let mut registration = read_registration(state, options, request).await?;
    let block = registration.job.multiregion.as_deref_mut();
    let block = block.ok_or_else(|| HttpError::bad_request("Rollout is only valid with a multiregion job"))?;
    if step.version > VERSION_MAX || !step.skipped.iter().all(|name| block.region(name).is_some()) {
        return Err(HttpError::bad_request("invalid Rollout: the version is too high, or it skips an unknown region"));
    }

    let skipped = step.skipped.into_iter().collect();
    block.rollout = Some(RegionalRollout { id, version: step.version, skipped, phase: RolloutPhase::Pending });
    propose_job(state, options, registration).await
}

/// Each region asks each other one about the job.
fn check_links(state: &ServerState, options: &QueryOptions, job: &Job) -> Result<(), HttpError> {
    let Some(Multiregion { regions, .. }) = job.multiregion.as_deref() else { return Ok(()) };
    let catalog = state.snapshot();
    let mut names = regions.iter().map(|region| region.name.as_str());
    let Some(name) = names.find(|name| *name != state.region() && catalog.regions().link_to(name).is_none()) else {
        return Ok(());
    };
    Err(invalid(options, format!("no link to region `{name}`; link all regions of the job with each other")))
}
