//! Restores while allocations run: of a cluster's own earlier state, and of a lost cluster into a new one.

use super::fixtures::*;
use super::{child_of, heir, periodic, placement, plan_of, restore};
use cluster_state::{
    CaChange, Command, Deployment, DeploymentGroup, DeploymentUpdate, JoinToken, Plan, SigningKey, SigningKeyChange,
};
use model::{
    AllocatedPort, Allocation, ClientStatus, DeploymentId, DeploymentStatus, DesiredStatus, Index, Job, JobKind, Role,
    Timestamp, UpdatePolicy,
};

fn state(log: &Log, n: u128) -> Option<(DesiredStatus, ClientStatus)> {
    log.state.allocs().get(alloc_id(n)).map(|alloc| (alloc.desired, alloc.client))
}

/// Stops allocation 1 and starts allocation 2 in its slot.
fn replace(log: &mut Log) {
    log.must(Command::StopAllocs { alloc_ids: vec![alloc_id(1)], evals: Vec::new() });
    log.report(1, ClientStatus::Complete);
    let ports = vec![AllocatedPort { label: "http".to_owned(), host_port: 20_002, to: 8080, address: None }];
    let next = vec![Allocation { ports, ..placement(log, "web", 0, 2) }];
    assert_eq!(log.apply_plan("web", next, Vec::new()), []);
    log.report(2, ClientStatus::Running);
}

/// Begins a deployment of the newest version of `web`.
fn deploy(log: &mut Log, id: DeploymentId, canaries: u32) {
    let policy = UpdatePolicy { auto_revert: true, ..Default::default() };
    let group = DeploymentGroup::new(&policy, 1, canaries, Timestamp::NEVER);
    let web = log.state.jobs().get(&job_id("web")).unwrap();
    let deployment = Some(Deployment::begin(id, web, [("main".to_owned(), group)].into(), Timestamp::NEVER));
    let eval = log.new_eval("web");
    log.must(Command::UpsertEvals(vec![eval.clone()]));
    let plan = Box::new(Plan { deployment, ..plan_of(&eval, Vec::new(), Vec::new()) });
    log.must(Command::ApplyPlan { plan, follow_up: None });
}

fn end_deployment(log: &mut Log, id: DeploymentId, status: DeploymentStatus) {
    let update = DeploymentUpdate { status: Some(status), ..DeploymentUpdate::of(id) };
    let eval = log.new_eval("web");
    log.must(Command::UpdateDeployment { update, eval });
}

#[test]
fn a_restored_deployment_that_has_failed_since_stays_failed() {
    let mut log = Log::running();
    let id = DeploymentId::from_random(1);
    deploy(&mut log, id, 1);
    let snapshot = restore(&log);
    end_deployment(&mut log, id, DeploymentStatus::Failed);
    log.must(snapshot);
    assert_eq!(log.state.deployments().get(id).unwrap().status, DeploymentStatus::Failed);
}

#[test]
fn a_restored_deployment_that_has_succeeded_and_was_collected_needs_no_promotion() {
    let mut log = Log::running();
    let id = DeploymentId::from_random(1);
    deploy(&mut log, id, 1);
    let snapshot = restore(&log);
    end_deployment(&mut log, id, DeploymentStatus::Successful);
    log.register(job("web", 2));
    deploy(&mut log, DeploymentId::from_random(2), 0);
    log.now += 24 * 3600;
    let garbage = log.state.garbage(Timestamp::from_secs(log.now), cluster_state::Retention::DEFAULT, 10);
    log.must(Command::CollectGarbage(Box::new(garbage)));
    assert!(log.state.deployments().get(id).is_none());

    log.must(snapshot);
    assert!(log.state.deployments().get(id).unwrap().groups["main"].promoted);
}

#[test]
fn a_restored_deployment_reverts_no_version_that_may_have_succeeded() {
    let mut log = Log::running();
    let id = DeploymentId::from_random(1);
    deploy(&mut log, id, 0);
    let snapshot = restore(&log);

    end_deployment(&mut log, id, DeploymentStatus::Successful);
    log.must(snapshot.clone());
    assert_eq!(log.state.deployments().get(id).unwrap().status, DeploymentStatus::Successful);
    assert!(log.state.jobs().get(&job_id("web")).unwrap().stable);

    let mut heir = heir();
    heir.must(snapshot);
    let resumed = heir.state.deployments().get(id).unwrap();
    assert!(resumed.is_active() && !resumed.groups["main"].auto_revert);
}

#[test]
fn a_replacement_keeps_running_and_its_predecessor_stays_ended() {
    let mut log = Log::running();
    let snapshot = restore(&log);
    replace(&mut log);
    log.must(snapshot);
    assert_eq!(state(&log, 1), Some((DesiredStatus::Stop, ClientStatus::Complete)));
    assert_eq!(state(&log, 2), Some((DesiredStatus::Run, ClientStatus::Running)));
    let instances: Vec<_> = log.state.services().instances().map(|instance| instance.alloc_id).collect();
    assert_eq!(instances, [alloc_id(2)]);
}

#[test]
fn an_allocation_of_a_later_version_is_stopped_and_holds_its_resources_until_it_ends() {
    let mut log = Log::running();
    let snapshot = restore(&log);
    log.register(Job { priority: 60, ..job("web", 1) });
    replace(&mut log);
    log.must(snapshot);
    assert_eq!(state(&log, 2), Some((DesiredStatus::Stop, ClientStatus::Running)));
    assert_eq!(log.state.allocs().of_node(node_id(1)).filter(|alloc| alloc.is_live()).count(), 1);
}

#[test]
fn batch_work_that_has_completed_since_the_snapshot_stays_completed() {
    let mut log = Log::running_job(Job { kind: JobKind::Batch, ..job("web", 1) });
    let snapshot = restore(&log);
    log.report(1, ClientStatus::Complete);
    log.must(snapshot);
    assert!(log.state.allocs().get(alloc_id(1)).unwrap().has_completed());
}

#[test]
fn a_batch_slot_is_not_filled_while_its_allocation_is_stopping() {
    let mut log = Log::running_job(Job { kind: JobKind::Batch, ..job("web", 1) });
    log.must(Command::StopAllocs { alloc_ids: vec![alloc_id(1)], evals: Vec::new() });
    let early = vec![placement(&log, "web", 0, 2)];
    assert_eq!(log.apply_plan("web", early, Vec::new()), [alloc_id(2)]);
    replace(&mut log);
}

fn launched_until(log: &Log) -> Timestamp {
    log.state.jobs().periodic().next().unwrap().1
}

#[test]
fn a_periodic_job_keeps_the_launches_since_the_snapshot() {
    let mut log = Log::ready();
    log.register(periodic("cron"));
    let snapshot = restore(&log);
    log.now = 130;
    let child = Some(Box::new(child_of("cron", "cron/periodic-120", "")));
    let eval = log.new_eval("cron/periodic-120");
    log.must(Command::LaunchPeriodic { parent: job_id("cron"), launch: Timestamp::from_secs(120), child, eval });
    log.must(snapshot.clone());
    assert_eq!(launched_until(&log), Timestamp::from_secs(120));
    assert_eq!(log.state.jobs().children(&job_id("cron")).count(), 1);
    assert_eq!(log.state.evals().of_job(&job_id("cron/periodic-120")).count(), 1, "it has yet to be placed");

    // Another cluster cannot know what was launched, so it launches nothing that was due before.
    let mut heir = heir();
    heir.now = 500;
    heir.must(snapshot);
    assert_eq!(launched_until(&heir), Timestamp::from_secs(500));
}

#[test]
fn batch_work_that_has_ended_and_is_gone_comes_back_stopped() {
    let mut log = Log::running_job(Job { kind: JobKind::Batch, ..job("web", 1) });
    let snapshot = restore(&log);
    log.report(1, ClientStatus::Complete);
    log.deregister("web", true);
    for restores in 1..=2 {
        log.must(snapshot.clone());
        assert!(log.state.jobs().get(&job_id("web")).unwrap().stopped, "after {restores} restores");
    }

    // The same holds if its name has been used for other work since.
    log.deregister("web", true);
    log.register(Job { kind: JobKind::Batch, priority: 60, ..job("web", 1) });
    log.must(snapshot);
    assert!(log.state.jobs().get(&job_id("web")).unwrap().stopped);
}

#[test]
fn a_new_cluster_succeeds_the_lost_one_once() {
    let mut lost = Log::running();
    let revocation =
        JoinToken { digest: [7; 32], role: Role::Agent, uses_left: 1, expires_at: Timestamp::NEVER, last_user: None };
    let token = JoinToken { digest: [8; 32], expires_at: Timestamp::from_secs(9999), ..revocation.clone() };
    lost.must(Command::CreateToken(revocation));
    lost.must(Command::CreateToken(token));
    let key = SigningKey {
        id: "old".to_owned(),
        modulus: Vec::new(),
        sealed_key: Vec::new(),
        created_at: Timestamp::NEVER,
        created_at_index: Index(0),
    };
    lost.must(Command::ChangeSigningKeys(SigningKeyChange::Add { key: key.clone(), replaced: None }));

    let mut heir = heir();
    let key = SigningKey { id: "new".to_owned(), ..key };
    heir.must(Command::ChangeSigningKeys(SigningKeyChange::Add { key, replaced: None }));
    heir.must(restore(&lost));
    let old_ca = lost.state.cluster().authority().unwrap();
    let cluster = heir.state.cluster();
    assert_eq!(cluster.first_certificate_der(), lost.state.cluster().first_certificate_der());
    assert!(cluster.service_authorities().any(|ca| ca == old_ca) && cluster.authorities().all(|ca| ca != old_ca));
    assert!(cluster.join_token(&[7; 32]).is_some() && cluster.join_token(&[8; 32]).is_none());
    assert_eq!((cluster.signing_keys().len(), heir.state.unused_signing_keys().len()), (2, 0));

    heir.must(Command::ChangeCa(CaChange::RetirePredecessor));
    heir.must(restore(&lost));
    assert_eq!(heir.state.cluster().inherited_authorities(), []);
    assert_eq!(heir.state.cluster().first_certificate_der(), lost.state.cluster().first_certificate_der());
}

#[test]
fn a_cluster_with_nodes_of_its_own_trusts_no_other() {
    let mut other = heir();
    other.must(Command::RegisterNode(Box::new(node(3, "n3"))));
    other.must(restore(&Log::running()));
    assert_eq!(other.state.cluster().ca_state().predecessor, None);
}
