//! Advances deployments, drains and restarts, and evaluates system jobs for new nodes. These commands become due because
//! time has passed or a node has reported something; they are derived from a snapshot and the time.

use catalog::Catalog;
use cluster_state::{Command, Deployment, EvalTrigger, Evaluation};
use model::job::DEFAULT_PRIORITY;
use model::{Eligibility, Node};
use server_core::clock::{ClockReading, WallClock};
use server_core::raft::Replica;
use server_core::state::evals::{self, new_eval};
use server_storage::volume_moves::has_volumes_to_move;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often deployments are checked.
const TICK: Duration = Duration::from_millis(500);
/// A check takes long in a large cluster. The pause after it is this many times as long.
const PAUSE_FACTOR: u32 = 9;

/// Maximum number of evaluations in a command, which so stays far below its size limit however many jobs there are.
const EVALS_MAX: usize = 4096;

/// Advances deployments and drains by the steps that become due over time or after an earlier step.
pub(super) async fn run(replica: Arc<Replica>, clock: Arc<WallClock>) {
    loop {
        // The check visits every node and job, so it runs on a blocking thread.
        let catalog = replica.snapshot();
        let began = Instant::now();
        let time = clock.read();
        let steps = tokio::task::spawn_blocking(move || commands(&catalog, time)).await;
        let pause = TICK.max(began.elapsed() * PAUSE_FACTOR);
        let Ok(steps) = steps else { return };

        for command in steps {
            if !is_current(&replica.snapshot(), &command) {
                continue;
            }
            if let Err(error) = replica.propose(command).await {
                tracing::info!(%error, "failed to advance a deployment or drain; will retry");
            }
        }
        tokio::time::sleep(pause).await;
    }
}

fn commands(catalog: &Catalog, time: ClockReading) -> Vec<Command> {
    // Any server may plan, and none plans for an earlier time than this. One whose clock is a little behind
    // would otherwise find that a drain's deadline has not come, and nobody would ask again.
    let eval = |(job, trigger)| Evaluation { wait_until: time.now, ..evals::for_job(job, trigger) };
    let evals: Vec<Evaluation> = broker::due_jobs(catalog, time.now, time.ahead).map(eval).collect();

    let mut commands = Vec::new();
    for deployment in catalog.deployments().iter() {
        if let Some(step) = deployment_step(catalog, deployment, time) {
            commands.push(step);
        }
    }
    for node in catalog.nodes().iter() {
        if let Some(end) = end_of_drain(catalog, node)
            && !waits_for_disks(catalog, node, time)
        {
            commands.push(end);
        }
    }
    for chunk in evals.chunks(EVALS_MAX) {
        commands.push(Command::UpsertEvals(chunk.to_vec()));
    }
    commands
}

/// Whether the state still requires the command. An operator may have changed or ended a drain
/// since the command was made.
fn is_current(catalog: &Catalog, command: &Command) -> bool {
    let Command::SetNodeDrain { node_id, .. } = command else { return true };
    catalog.nodes().get(*node_id).is_some_and(|node| end_of_drain(catalog, node).is_some())
}

fn deployment_step(catalog: &Catalog, deployment: &Deployment, time: ClockReading) -> Option<Command> {
    if !deployment.is_active() {
        return None;
    }
    let versions = catalog.jobs().versions(&deployment.job_id);
    let node = |id| catalog.nodes().get(id).map(AsRef::as_ref);
    let update = time.ahead.adjust_update(deployment, time.now, |now| {
        let allocs = catalog.allocs().of_job(&deployment.job_id).map(AsRef::as_ref);
        scheduler::watch_deployment(deployment, versions, allocs, node, now)
    });
    if update.changes_nothing() {
        return None;
    }
    let priority = versions.first().map_or(DEFAULT_PRIORITY, |job| job.priority);
    let eval = new_eval(deployment.job_id.clone(), priority, EvalTrigger::DeploymentWatcher);
    Some(Command::UpdateDeployment { update, eval })
}

/// Ends a drain when nothing that it moves is left. The node stays ineligible.
fn end_of_drain(catalog: &Catalog, node: &Node) -> Option<Command> {
    let drain = node.drain?;
    let left = catalog.allocs().of_node(node.id).any(|alloc| alloc.is_live() && drain.moves(alloc));
    (!left).then_some(Command::SetNodeDrain {
        node_id: node.id,
        drain: None,
        eligibility: Eligibility::Ineligible,
        meta: Default::default(),
        evals: Vec::new(),
    })
}

/// The machine may be switched off once its drain has ended, so other nodes have until the deadline to copy its disks
/// and volumes.
fn waits_for_disks(catalog: &Catalog, node: &Node, time: ClockReading) -> bool {
    node.status.is_reachable()
        && node.drain.is_some_and(|drain| !time.ahead.is_due(&drain, time.now))
        && (catalog.allocs().of_node(node.id).any(|alloc| catalog.has_disk_to_migrate(alloc))
            || has_volumes_to_move(catalog, node))
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_state::{CatalogImage, DeploymentGroup, EvalStatus};
    use model::{
        AllocDeployment, Allocation, DeploymentId, Drain, Index, Job, JobKind, TaskGroup, Timestamp, UpdatePolicy,
    };
    use scheduler::ClockJump;
    use server_core::state::fixtures::job_record;
    use server_core::state::fixtures::{alloc, node};

    fn at(now: Timestamp) -> ClockReading {
        ClockReading { now, ahead: ClockJump::default() }
    }

    #[test]
    fn a_clock_jump_does_not_fail_a_deployment() {
        let policy = UpdatePolicy::default();
        let group = TaskGroup { update: Some(policy), ..TaskGroup::named("g") };
        let job = Arc::new(Job { groups: vec![group], ..Job::named("web") });
        let began = Timestamp::from_secs(1000);
        let part =
            AllocDeployment { id: DeploymentId::from_random(1), healthy: None, changed_at: began, canary: false };
        let group = DeploymentGroup { placed: 1, ..DeploymentGroup::new(&policy, 1, 0, began) };
        let begun = Deployment::begin(part.id, &job, [("g".to_owned(), group)].into(), began);
        let deployment = Deployment { created_at_index: Index(5), ..begun };
        let started = Allocation { deployment: Some(part), ..alloc(1, &job, &node(1)) };
        let catalog = Catalog::from_image(CatalogImage {
            nodes: vec![Arc::new(node(1))],
            jobs: vec![Arc::new(job_record(vec![Arc::clone(&job)]))],
            allocs: vec![Arc::new(started)],
            deployments: vec![Arc::new(deployment)],
            ..CatalogImage::default()
        });
        let hour = Duration::from_secs(3600);
        let late = began.plus(hour);
        let after_jump =
            |until| ClockReading { now: late, ahead: ClockJump { by: hour, from: Timestamp::NEVER, until } };
        assert_eq!(commands(&catalog, after_jump(late)), []);
        // Neither a correct clock nor one that jumped before the deployment began extends the deadline.
        for time in [at(late), after_jump(began)] {
            let steps = commands(&catalog, time);
            assert!(matches!(&steps[..], [Command::UpdateDeployment { .. }]), "{steps:?}");
        }
    }

    /// Whether a job on node 1 gets a new evaluation at that time, if its last plan was made from the state at
    /// index `seen` and took effect at index 9.
    fn is_evaluated(time: ClockReading, kind: JobKind, seen: u64, nodes: Vec<Node>) -> bool {
        let job = Arc::new(Job { kind, groups: vec![TaskGroup::named("g")], ..Job::named("web") });
        let planned = Evaluation {
            status: EvalStatus::Complete,
            snapshot_index: Index(seen),
            created_at: Timestamp(100),
            modified_at: Timestamp(200),
            modified_at_index: Index(9),
            ..new_eval(job.id.clone(), 50, EvalTrigger::JobRegister)
        };
        let running = alloc(1, &job, &node(1));
        let catalog = Catalog::from_image(CatalogImage {
            nodes: nodes.into_iter().map(Arc::new).collect(),
            jobs: vec![Arc::new(job_record(vec![Arc::clone(&job)]))],
            allocs: vec![Arc::new(running)],
            evals: vec![Arc::new(planned)],
            ..CatalogImage::default()
        });
        !commands(&catalog, time).is_empty()
    }

    #[test]
    fn however_many_jobs_a_drain_moves_each_command_is_small() {
        let drain = Drain { started_at: Timestamp(1), deadline: Timestamp(2), ignore_system: false };
        let node = Node { drain: Some(drain), ..node(1) };
        let job =
            |number| Arc::new(Job { groups: vec![TaskGroup::named("g")], ..Job::named(&format!("job-{number}")) });
        let jobs: Vec<Arc<Job>> = (0..=EVALS_MAX).map(job).collect();
        let allocs = (1..).zip(&jobs).map(|(number, job)| Arc::new(alloc(number, job, &node)));
        let catalog = Catalog::from_image(CatalogImage {
            allocs: allocs.collect(),
            jobs: jobs.iter().map(|job| Arc::new(job_record(vec![Arc::clone(job)]))).collect(),
            nodes: vec![Arc::new(node.clone())],
            ..CatalogImage::default()
        });
        let sizes = commands(&catalog, at(Timestamp(3))).into_iter().map(|command| match command {
            Command::UpsertEvals(evals) => evals.len(),
            other => panic!("{other:?}"),
        });
        assert_eq!(sizes.collect::<Vec<_>>(), [EVALS_MAX, 1]);
    }

    #[test]
    fn a_change_during_planning_triggers_another_evaluation() {
        let joined_at = |seen, index| {
            let joined = Node { modified_at_index: Index(index), ..node(2) };
            is_evaluated(at(Timestamp(300)), JobKind::System, seen, vec![node(1), joined])
        };
        assert_eq!([4, 7, 10].map(|index| joined_at(5, index)), [false, true, true]);
        assert!(joined_at(1_000_000, 10), "the plan was made in a cluster whose state was restored here");
    }

    #[test]
    fn a_system_job_is_evaluated_when_a_node_with_an_empty_slot_closes() {
        let job = Arc::new(Job { kind: JobKind::System, groups: vec![TaskGroup::named("g")], ..Job::named("web") });
        let closed = Node { eligibility: Eligibility::Ineligible, modified_at_index: Index(10), ..node(1) };
        let commands_with = |client| {
            let catalog = Catalog::from_image(CatalogImage {
                nodes: vec![Arc::new(closed.clone())],
                jobs: vec![Arc::new(job_record(vec![Arc::clone(&job)]))],
                allocs: vec![Arc::new(Allocation { client, ..alloc(1, &job, &closed) })],
                ..CatalogImage::default()
            });
            commands(&catalog, at(Timestamp(300))).len()
        };
        assert_eq!([model::ClientStatus::Running, model::ClientStatus::Complete].map(commands_with), [0, 1]);
    }

    #[test]
    fn a_new_node_does_not_rerun_sysbatch_jobs() {
        let joined = || vec![node(1), Node { modified_at_index: Index(10), ..node(2) }];
        let is_looked_at = |kind| is_evaluated(at(Timestamp(300)), kind, 5, joined());
        assert_eq!([JobKind::System, JobKind::Sysbatch].map(is_looked_at), [true, false]);
    }

    #[test]
    fn a_drain_deadline_that_passed_during_planning_is_enforced() {
        let due_at = |time, deadline| {
            let drain = Drain { started_at: Timestamp(1), deadline: Timestamp(deadline), ignore_system: false };
            is_evaluated(time, JobKind::Service, 5, vec![Node { drain: Some(drain), ..node(1) }])
        };
        assert_eq!([50, 150, 250, 350].map(|time| due_at(at(Timestamp(300)), time)), [false, true, true, false]);
        // Also if the clock has jumped since: its 1300 is really 300.
        let ahead = ClockJump { by: Duration::from_nanos(1000), from: Timestamp::NEVER, until: Timestamp(1290) };
        let jumped = ClockReading { now: Timestamp(1300), ahead };
        assert_eq!([250, 350].map(|time| due_at(jumped, time)), [true, false]);
    }

    #[test]
    fn a_drain_ends_when_its_disks_are_copied_or_at_its_deadline() {
        let group = TaskGroup { disk_migrate: true, ..TaskGroup::named("g") };
        let job = Arc::new(Job { groups: vec![group], ..Job::named("web") });
        let drain = Drain { started_at: Timestamp(1), deadline: Timestamp(100), ignore_system: false };
        let old = Allocation { client: model::ClientStatus::Complete, ..alloc(1, &job, &node(1)) };
        let ends = |started_at, now| {
            let new = Allocation {
                slot: old.slot,
                previous: Some(old.id),
                created_at_index: Index(old.created_at_index.0 + 1),
                task_states: [("app".into(), model::TaskState { started_at, ..Default::default() })]
                    .into_iter()
                    .collect(),
                ..alloc(2, &job, &node(2))
            };
            let catalog = Catalog::from_image(CatalogImage {
                nodes: vec![Arc::new(Node { drain: Some(drain), ..node(1) }), Arc::new(node(2))],
                jobs: vec![Arc::new(job_record(vec![Arc::clone(&job)]))],
                allocs: vec![Arc::new(old.clone()), Arc::new(new)],
                ..CatalogImage::default()
            });
            commands(&catalog, at(Timestamp(now))).iter().any(|step| matches!(step, Command::SetNodeDrain { .. }))
        };
        assert!(!ends(Timestamp::NEVER, 50));
        assert!(ends(Timestamp(40), 50));
        assert!(ends(Timestamp::NEVER, 100));
    }

    #[test]
    fn completing_a_drain_does_not_override_a_later_change() {
        let drain = Drain { started_at: Timestamp(1), deadline: Timestamp::NEVER, ignore_system: false };
        let with = |drain| {
            Catalog::from_image(CatalogImage {
                nodes: vec![Arc::new(Node { drain, ..node(1) })],
                ..CatalogImage::default()
            })
        };
        let end = commands(&with(Some(drain)), at(Timestamp(2))).remove(0);
        assert!(is_current(&with(Some(drain)), &end));
        assert!(!is_current(&with(None), &end));
    }
}
