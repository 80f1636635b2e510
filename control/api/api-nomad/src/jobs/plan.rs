//! Dry run of a job: what registering it would change.

use crate::errors::rejected;
use crate::evaluations::{add_context, with_job_fields};
use crate::jobs::validate_job;
use acl::Capability;
use api_core::request::body::{RequestBody, read_body};
use api_core::request::params::QueryOptions;
use api_core::request::{AppState, offload};
use api_core::response::{ApiResult, HttpError, json_response};
use axum::extract::{Path, State};
use catalog::Catalog;
use cluster_state::{Command, Envelope, EvalStatus, EvalTrigger, Evaluation, Plan, Table, features};
use model::{Index, Job};
use nomad_api::DiffType;
use ordered::{CollectMap, SharedSort};
use scheduler::GroupChanges;
use server::clock::{self, ClockReading};
use server::state::evals;
use std::collections::BTreeMap;

/// Registers the job on a clone of the state and plans it there, with the same code as a real registration.
pub(crate) async fn plan(
    State(state): AppState,
    Path(id): Path<String>,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    let request: nomad_api::JobPlanRequest = read_body(&body)?;
    let mut job = validate_job(&state, &options, request.job, Capability::PlanJob).await?;
    if job.id.name() != id {
        return Err(HttpError::bad_request("Job ID does not match name"));
    }
    super::permissions::authorize_volumes(&options, &job)?;

    // Complete the job and check its gateways, as a registration does.
    state.read_barrier().await?;
    let catalog = state.snapshot();
    let with_diff = request.diff || options.is_true("diff");
    crate::namespaces::apply_defaults(&catalog, &options, &mut job);
    let warnings = crate::operator::scheduler::apply_cluster_settings(&catalog, &mut job);
    super::gateways::entries(&catalog, &job)?;
    if request.preserve_counts {
        crate::jobs::scaling::keep_counts(&catalog, &mut job);
    }

    // The scheduler's cost depends on the job, so the dry run happens off the async workers.
    let time = state.time();
    let seed = clock::random_seed();
    let include =
        Include { diff: with_diff, scores: options.is_true("scores"), is_compatible: options.compatibility_mode };
    let planned = offload::DRY_RUNS
        .run(move || dry_run(catalog, &job, include, time, seed))
        .await?
        .map_err(|error| rejected(&options, error))?;
    let response = nomad_api::JobPlanResponse { warnings, ..planned };
    Ok(json_response(&state, &options, state.snapshot().table_index(Table::Jobs), &response))
}

/// Optional parts of a dry run's result.
#[derive(Clone, Copy)]
struct Include {
    diff: bool,
    scores: bool,
    /// Whether to use Nomad's descriptions and its form of diffs.
    is_compatible: bool,
}

fn dry_run(
    mut catalog: Catalog,
    job: &Job,
    include: Include,
    time: ClockReading,
    seed: u64,
) -> Result<nomad_api::JobPlanResponse, HttpError> {
    // Note the job as it is now. A stopped job is compared like one that does not exist.
    let before = catalog.jobs().get(&job.id).filter(|job| !job.stopped).cloned();
    let modified = catalog.jobs().indices(&job.id).map_or(0, |indices| indices.job_modified.0);

    // Register the job in this copy of the catalog, and let the scheduler plan its evaluation.
    let eval = evals::for_job(job, EvalTrigger::JobRegister);
    let command = Command::RegisterJob { job: Box::new(job.clone()), eval: eval.clone(), enforce_index: None };
    let envelope = Envelope { proposed_at: time.now, feature_level: features::INITIAL, command };
    let rejection = catalog.apply(Index(catalog.index().0 + 1), &envelope).err();
    rejection.map_or(Ok(()), |error| Err(HttpError::bad_request(error.to_string())))?;
    let (plan, changes) = server::scheduling::explain(&catalog, &eval, time, seed);
    let failures = plan.failures.iter().map(|(group, failure)| {
        let mut metric = failure.into();
        add_context(&catalog, job, group, &mut metric);
        (group.clone(), metric)
    });

    // The catalog may have kept counts set by scaling.
    let after = catalog.jobs().get(&job.id).map_or(job, |job| job.as_ref());
    let diff = include.diff.then(|| {
        let old_job = before.as_ref().map(|before| nomad_api::Job::from(before.as_ref()));
        let mut diff = nomad_api::diff_jobs(old_job.as_ref(), &nomad_api::Job::from(after));
        if include.is_compatible {
            flatten_maps(&mut diff);
        }
        annotate(diff, &changes, |group, task| {
            before.as_ref().is_some_and(|before| scheduler::keeps_task(before, after, group, task))
        })
    });

    Ok(nomad_api::JobPlanResponse {
        annotations: nomad_api::PlanAnnotations {
            desired_tg_updates: changes.iter().map(desired_updates).collect_map(),
            preempted_allocs: preempted(&catalog, &plan),
        },
        failed_tg_allocs: (!plan.failures.is_empty()).then(|| failures.collect_map()),
        diff,
        node_scores: include.scores.then(|| api_core::views::cluster::node_scores(&catalog, job)),
        created_evals: created_evals(&catalog, &eval, &plan, include.is_compatible),
        job_modify_index: modified,
        index: modified,
        next_periodic_launch: server::scheduling::next_launch(job, time.now).and_then(nomad_api::rfc3339),
        ..Default::default()
    })
}

/// The evaluations that would follow the plan: one that waits for capacity, and one for what is delayed.
fn created_evals(catalog: &Catalog, eval: &Evaluation, plan: &Plan, is_compatible: bool) -> Vec<nomad_api::Evaluation> {
    let blocked = (!plan.failures.is_empty()).then(|| {
        nomad_api::Evaluation::blocked(&Evaluation {
            status: EvalStatus::Blocked,
            status_description: "waits for capacity".to_owned(),
            failures: plan.failures.clone(),
            ..eval.clone()
        })
    });
    let delayed = plan.follow_up_at.map(|wait_until| {
        let next = evals::new_eval(eval.job_id.clone(), eval.priority, eval.trigger);
        nomad_api::Evaluation::from(&Evaluation { wait_until, previous: Some(eval.id), ..next })
    });
    blocked.into_iter().chain(delayed).map(|created| with_job_fields(catalog, eval, created, is_compatible)).collect()
}

/// Nomad shows the entries of `Meta` and `Env` as fields such as `Meta[key]`.
pub(super) fn flatten_maps(diff: &mut nomad_api::JobDiff) {
    move_maps_to_fields(&mut diff.objects, &mut diff.fields);
    for group in &mut diff.task_groups {
        move_maps_to_fields(&mut group.objects, &mut group.fields);
        for task in &mut group.tasks {
            move_maps_to_fields(&mut task.objects, &mut task.fields);
        }
    }
}

fn move_maps_to_fields(objects: &mut Vec<nomad_api::ObjectDiff>, fields: &mut Vec<nomad_api::FieldDiff>) {
    for map in objects.extract_if(.., |object| ["Meta", "Env"].contains(&object.name.as_str())) {
        for field in map.fields {
            fields.push(nomad_api::FieldDiff { name: format!("{}[{}]", map.name, field.name), ..field });
        }
    }
    fields.shared_sort_by(|a, b| a.name.cmp(&b.name));
}

/// The allocations of other jobs that would be preempted.
fn preempted(catalog: &Catalog, plan: &Plan) -> Vec<nomad_api::AllocationListStub> {
    let stopped = plan.stops.iter().filter_map(|stop| catalog.allocs().get(stop.alloc_id));
    stopped.filter(|alloc| *alloc.job_id() != plan.job_id).map(|alloc| alloc.as_ref().into()).collect()
}

fn desired_updates((group, changes): (&String, &GroupChanges)) -> (String, nomad_api::DesiredUpdates) {
    let GroupChanges { ignore, place, migrate, stop, in_place, destructive, canary, preemptions } = *changes;
    let updates = nomad_api::DesiredUpdates {
        ignore,
        place,
        migrate,
        stop,
        in_place_update: in_place,
        destructive_update: destructive,
        canary,
        preemptions,
    };
    (group.clone(), updates)
}

/// Adds the annotations that Nomad's clients print next to groups and tasks. `keeps` tells whether
/// a task could keep running.
fn annotate(
    mut diff: nomad_api::JobDiff,
    changes: &BTreeMap<String, GroupChanges>,
    keeps: impl Fn(&str, &str) -> bool,
) -> nomad_api::JobDiff {
    for group in &mut diff.task_groups {
        for task in group.tasks.iter_mut().filter(|task| task.kind != DiffType::None) {
            let forced = match group.kind {
                DiffType::Added => "forces create",
                DiffType::Deleted => "forces destroy",
                _ if keeps(&group.name, &task.name) => "forces in-place update",
                _ => "forces create/destroy update",
            };
            task.annotations.push(forced.to_owned());
        }

        if let Some(count) = group.fields.iter_mut().find(|field| field.name == "Count") {
            let [old, new] = [&count.old, &count.new].map(|text| text.parse::<u64>().unwrap_or(0));
            count
                .annotations
                .extend((old != new).then(|| if new > old { "forces create" } else { "forces destroy" }.to_owned()));
        }

        // Add the scheduler's counts for the group, under the names that Nomad's clients print.
        let Some(changes) = changes.get(&group.name) else { continue };
        let counted = [
            ("ignore", changes.ignore),
            ("create", changes.place),
            ("destroy", changes.stop),
            ("migrate", changes.migrate),
            ("in-place update", changes.in_place),
            ("create/destroy update", changes.destructive),
            ("canary", changes.canary),
        ];
        let non_zero = counted.into_iter().filter(|(_, count)| *count > 0);
        group.updates = non_zero.map(|(action, count)| (action.to_owned(), u64::from(count))).collect_map();
    }
    diff
}
