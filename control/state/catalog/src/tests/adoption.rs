//! A new cluster takes over from nodes what is newer than the lost cluster's snapshot.

use super::fixtures::*;
use super::{heir, placement, plan_of, restore};
use cluster_state::{CaChange, Command, Deployment, DeploymentGroup, Evaluation, Plan, RecoveryHold};
use model::{
    AllocUpdate, AllocatedPort, Allocation, ClientStatus, DeploymentId, DesiredStatus, Epoch, EvalId, Job, JobKind,
    Node, NodeRecords, NodeStatus, RoutingSnapshot, Timestamp,
};
use std::net::IpAddr;

/// Runs allocation `n` of the job on a node.
fn run(log: &mut Log, name: &str, slot: u32, n: u128, node: u128) {
    let ports = vec![AllocatedPort { label: "http".to_owned(), host_port: 20_000 + n as u16, to: 8080, address: None }];
    let alloc = Allocation { ports, node_id: node_id(node), ..placement(log, name, slot, n) };
    assert_eq!(log.apply_plan(name, vec![alloc], Vec::new()), []);
    let address = log.state.nodes().get(node_id(node)).unwrap().blocks[0].hosts().nth(n as usize + 8);
    let update = AllocUpdate { address, ..log.update_of(alloc_id(n), ClientStatus::Running) };
    assert_eq!(log.update(node, vec![update]), []);
}

fn stop(log: &mut Log, n: u128) {
    log.must(Command::StopAllocs { alloc_ids: vec![alloc_id(n)], evals: Vec::new() });
    log.report(n, ClientStatus::Complete);
}

fn records(lost: &Log, node: u128) -> NodeRecords {
    let live = lost.state.allocs().of_node(node_id(node)).filter(|alloc| alloc.is_live());
    NodeRecords { allocs: live.map(|alloc| Allocation::clone(alloc)).collect(), routing: Some(lost.state.routing()) }
}

/// What the handshake does. It is repeated in part, as after a lost connection.
fn join(heir: &mut Log, records: &NodeRecords, n: u128) {
    for _ in 0..2 {
        if let Some(adoption) = heir.state.adoption_from(node_id(n), records) {
            heir.must(Command::Adopt { adoption: Box::new(adoption), evals: Vec::new() });
        }
    }
    heir.must(Command::RegisterNode(Box::new(Node { epoch: Epoch(2), ..node(n, &format!("n{n}")) })));
}

fn recovered(snapshot: Command) -> Log {
    let mut heir = heir();
    heir.now = 100;
    heir.must(snapshot);
    heir
}

/// Each service's virtual address, and where its instances are.
fn reachable(routing: &RoutingSnapshot) -> Vec<(String, IpAddr, Vec<IpAddr>)> {
    let addresses = |service: &model::RoutedService| service.instances.iter().map(|one| one.address).collect();
    routing.services.values().map(|service| (service.name.clone(), service.vip, addresses(service))).collect()
}

fn live(log: &Log) -> Vec<(model::AllocId, u64, DesiredStatus)> {
    let live = log.state.allocs().iter().filter(|alloc| alloc.is_live());
    live.map(|alloc| (alloc.id, alloc.job.version, alloc.desired)).collect()
}

/// After the snapshot, two nodes and two jobs are added, and `web` gets a new version on another node.
fn changed_cluster() -> (Log, Command) {
    let mut lost = Log::running();
    let snapshot = restore(&lost);
    lost.must(Command::RegisterNode(Box::new(node(2, "n2"))));
    lost.must(Command::RegisterNode(Box::new(node(3, "n3"))));
    lost.register(Job { priority: 60, ..job("web", 1) });
    stop(&mut lost, 1);
    run(&mut lost, "web", 0, 2, 2);
    lost.register(job("api", 2));
    lost.register(job("cache", 1));
    run(&mut lost, "api", 0, 3, 1);
    run(&mut lost, "api", 1, 4, 3);
    run(&mut lost, "cache", 0, 5, 3);
    (lost, snapshot)
}

#[test]
fn in_every_order_of_joining_all_services_stay_where_they_are() {
    let (lost, snapshot) = changed_cluster();
    let before = lost.state.routing();
    for order in [[1, 2, 3], [1, 3, 2], [2, 1, 3], [2, 3, 1], [3, 1, 2], [3, 2, 1]] {
        let mut heir = recovered(snapshot.clone());
        let mut seen = before.clone();
        for n in order {
            join(&mut heir, &records(&lost, n), n);
            let mut routing = heir.state.routing();
            routing.keep_awaited_from(&seen, node_id(order[0]));
            assert_eq!(reachable(&routing), reachable(&before), "{order:?}, after n{n}");
            seen = routing;
        }
        assert_eq!(reachable(&heir.state.routing()), reachable(&before), "{order:?}");
        assert_eq!(live(&heir), live(&lost), "{order:?}");
        let blocks = |log: &Log| log.state.nodes().iter().map(|node| node.blocks.clone()).collect::<Vec<_>>();
        assert_eq!(blocks(&heir), blocks(&lost), "{order:?}");
    }
}

#[test]
fn a_version_that_only_a_node_knows_waits_for_a_user() {
    let (lost, snapshot) = changed_cluster();
    let mut heir = recovered(snapshot);
    let hold = |log: &Log, name| log.state.recovery_hold(&job_id(name));
    join(&mut heir, &records(&lost, 1), 1);
    assert_eq!(hold(&heir, "web"), Some(RecoveryHold::AwaitsNodes), "its allocation may have moved");
    assert_eq!(hold(&heir, "api"), Some(RecoveryHold::AwaitsUser));

    heir.register(job("api", 2));
    assert_eq!(hold(&heir, "api"), Some(RecoveryHold::AwaitsNodes));
    join(&mut heir, &records(&lost, 2), 2);
    join(&mut heir, &records(&lost, 3), 3);
    assert_eq!((hold(&heir, "api"), hold(&heir, "web")), (None, Some(RecoveryHold::AwaitsUser)));
    assert_eq!(live(&heir), live(&lost));
}

#[test]
fn a_deployment_of_an_adopted_version_counts_the_allocations_that_run_it() {
    let (lost, snapshot) = changed_cluster();
    let mut heir = recovered(snapshot);
    join(&mut heir, &records(&lost, 1), 1);
    let group = DeploymentGroup::new(&Default::default(), 2, 0, Timestamp::NEVER);
    let api = heir.state.jobs().get(&job_id("api")).unwrap();
    let id = DeploymentId::from_random(1);
    let deployment = Some(Deployment::begin(id, api, [("main".to_owned(), group)].into(), Timestamp::NEVER));
    // The lost cluster's evaluations have the first ids.
    let eval = Evaluation { id: EvalId::from_random(1), ..heir.new_eval("api") };
    heir.must(Command::UpsertEvals(vec![eval.clone()]));
    let plan = Box::new(Plan { deployment, ..plan_of(&eval, Vec::new(), Vec::new()) });
    heir.must(Command::ApplyPlan { plan, follow_up: None });
    assert_eq!(heir.state.deployments().get(id).unwrap().groups["main"].placed, 1);
}

#[test]
fn the_claim_on_an_images_volume_follows_the_instance_that_runs() {
    let write = |log: &mut Log, n| {
        let mut update = log.update_of(alloc_id(n), ClientStatus::Running);
        let mut state = model::TaskState::default();
        state.change_findings(|findings| findings.has_written_image_volumes = true);
        let task = log.state.allocs().get(alloc_id(n)).unwrap().task_group().unwrap().tasks[0].name.clone();
        update.task_states = [(task, state)].into();
        assert_eq!(log.update(1, vec![update]), []);
    };
    let claimed = |log: &Log| log.state.volumes().sticky_claims().map(|claim| claim.alloc_id).collect::<Vec<_>>();
    let mut lost = Log::running();
    let mut heir = heir();
    for log in [&mut lost, &mut heir] {
        log.must(Command::SetFeatureLevel { level: cluster_state::FEATURE_LEVEL });
    }
    write(&mut lost, 1);
    assert_eq!(claimed(&lost), [alloc_id(1)]);
    let snapshot = restore(&lost);
    stop(&mut lost, 1);
    run(&mut lost, "web", 0, 2, 1);
    write(&mut lost, 2);

    heir.must(snapshot);
    join(&mut heir, &records(&lost, 1), 1);
    assert_eq!(claimed(&heir), [alloc_id(2)]);
}

#[test]
fn batch_work_whose_result_is_lost_waits_for_a_user() {
    let mut lost = Log::running_job(Job { kind: JobKind::Batch, ..job("web", 1) });
    let snapshot = restore(&lost);
    lost.report(1, ClientStatus::Complete);
    let mut heir = recovered(snapshot);
    join(&mut heir, &records(&lost, 1), 1);
    assert_eq!(live(&heir), []);
    assert_eq!(heir.state.recovery_hold(&job_id("web")), Some(RecoveryHold::AwaitsUser));
}

#[test]
fn what_a_user_has_submitted_since_the_recovery_is_not_overwritten() {
    let (lost, snapshot) = changed_cluster();
    let mut heir = recovered(snapshot);
    heir.register(Job { priority: 70, ..job("web", 1) });
    join(&mut heir, &records(&lost, 2), 2);
    assert_eq!(heir.state.jobs().get(&job_id("web")).unwrap().priority, 70);
    assert!(heir.state.allocs().get(alloc_id(2)).is_none());
    let events = &heir.state.nodes().get(node_id(2)).unwrap().events;
    assert!(events.iter().any(|event| event.message.contains("web.main[0] stops")), "{events:?}");
}

#[test]
fn a_node_that_was_given_up_still_brings_its_work() {
    let (lost, snapshot) = changed_cluster();
    let mut heir = recovered(snapshot);
    let reason = model::node::NO_LONGER_AWAITED.to_owned();
    let node_id = node_id(1);
    let epoch = Epoch(1);
    let status = NodeStatus::Down;
    heir.must(Command::SetNodeStatusWithReason { node_id, epoch, status, reason, evals: Vec::new() });
    join(&mut heir, &records(&lost, 1), 1);
    assert_eq!(live(&heir), [(alloc_id(3), 0, DesiredStatus::Run)]);
}

#[test]
fn a_node_is_believed_only_once_and_only_while_the_lost_cluster_is_trusted() {
    let (lost, snapshot) = changed_cluster();
    let has_api = |log: &Log| log.state.jobs().get(&job_id("api")).is_some();

    let mut heir = recovered(snapshot.clone());
    let adoption = Box::new(heir.state.adoption_from(node_id(1), &records(&lost, 1)).unwrap());
    heir.must(Command::RegisterNode(Box::new(Node { epoch: Epoch(2), ..node(1, "n1") })));
    heir.must(Command::Adopt { adoption, evals: Vec::new() });
    assert!(!has_api(&heir));

    let mut heir = recovered(snapshot.clone());
    heir.must(Command::ChangeCa(CaChange::RetirePredecessor));
    join(&mut heir, &records(&lost, 1), 1);
    assert!(!has_api(&heir));

    let mut heir = recovered(snapshot);
    let mut of_another_cluster = records(&lost, 3);
    of_another_cluster.routing.as_mut().unwrap().ipv6_prefix = None;
    join(&mut heir, &of_another_cluster, 3);
    assert!(!has_api(&heir));
}

#[test]
fn a_stale_server_that_is_recovered_takes_over_what_it_has_missed() {
    let (lost, _) = changed_cluster();
    let mut stale = Log::running();
    // It has run for a while before a node showed that it is stale.
    while stale.state.index() < lost.state.allocs().get(alloc_id(3)).unwrap().created_at_index {
        stale.must(Command::UpsertEvals(Vec::new()));
    }
    stale.state.recover_at(model::Index(1000), Timestamp::from_secs(100));
    for n in 1..=3 {
        assert!(stale.state.wants_records_of(node_id(n)));
        join(&mut stale, &records(&lost, n), n);
    }
    assert_eq!(reachable(&stale.state.routing()), reachable(&lost.state.routing()));
    assert_eq!(live(&stale), live(&lost));
}

#[test]
fn a_job_that_was_submitted_again_after_its_stop_keeps_running() {
    for purge in [false, true] {
        let mut lost = Log::running();
        lost.deregister("web", purge);
        let snapshot = restore(&lost);
        lost.report(1, ClientStatus::Complete);
        let web = job("web", 1);
        lost.register(Job { submitted_at: Timestamp(web.submitted_at.0 + 1), ..web.clone() });
        run(&mut lost, "web", 0, 2, 1);

        let mut heir = recovered(snapshot);
        join(&mut heir, &records(&lost, 1), 1);
        assert_eq!(live(&heir), live(&lost));
        let record = heir.state.jobs().record(&web.id).unwrap();
        assert!(!record.purge && !record.newest().stopped, "purge: {purge}");
    }
}

#[test]
fn a_drain_that_lost_servers_may_have_canceled_forces_nothing() {
    let mut lost = Log::running();
    let drain = model::Drain { started_at: Timestamp(1), deadline: Timestamp::from_secs(50), ignore_system: false };
    lost.must(Command::SetNodeDrain {
        node_id: node_id(1),
        drain: Some(drain),
        eligibility: model::Eligibility::Ineligible,
        meta: Default::default(),
        evals: Vec::new(),
    });
    let restored = recovered(restore(&lost));
    lost.state.recover_at(model::Index(1000), Timestamp::from_secs(100));
    for log in [restored, lost] {
        assert_eq!(log.state.nodes().get(node_id(1)).unwrap().drain.unwrap().deadline, Timestamp::NEVER);
    }
}
