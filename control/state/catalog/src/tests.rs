//! Tests the rules of every command, and what holds for all: replay equals restore, nothing panics, and
//! refused commands change nothing.

mod acl;
mod addresses;
mod adoption;
mod attribution;
mod ca;
mod cas;
mod eval_deletion;
mod feed;
mod fixtures;
mod host_volumes;
mod intentions;
mod job_forms;
mod mesh;
mod namespaces;
mod node_admission;
mod node_history;
mod node_modes;
mod properties;
mod regions;
mod replication;
mod restores;
mod route_owners;
mod stops;
mod store;
mod tags;
mod verbatim;
mod volumes;

use crate::Catalog;
use crate::features::{FIRST_RELEASE, INITIAL};
use cluster_state::{
    CertificateAuthority, Command, Deployment, EvalStatus, Evaluation, JobIndices, JoinToken, Plan, PlannedStop,
    Refusal, Retention, SigningKey, SigningKeyChange, Table,
};
use fixtures::*;
use model::{
    AddressMode, AllocDeployment, AllocId, AllocUpdate, Allocation, ByName, CheckState, ClientStatus, Dependency,
    DeploymentId, DesiredStatus, Epoch, Health, HostNetwork, Index, InstanceNetwork, Job, JobId, JobKind, JobSource,
    Lifecycle, LifecycleHook, Network, NetworkMode, Node, NodeResources, NodeStatus, Parameterized, PayloadRule,
    Periodic, PortRequest, Role, Service, TaskEvent, TaskExit, TaskPhase, TaskState, Timestamp,
};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

#[test]
fn bootstrap_comes_first_and_only_once() {
    let mut catalog = Log::default();
    assert_eq!(catalog.refused(Command::UpsertEvals(Vec::new())), Refusal::NotBootstrapped);
    for (alloc, vip) in
        [("10.64.0.0/30", "10.43.0.0/16"), ("fd00::/48", "10.43.0.0/16"), ("10.0.0.0/8", "10.43.0.0/16")]
    {
        let refusal = catalog.refused(bootstrap(alloc, vip));
        assert!(matches!(refusal, Refusal::RangeInvalid { .. }), "{alloc} {vip}: {refusal}");
    }
    catalog.must(bootstrap("10.64.0.0/11", "10.43.0.0/16"));
    assert_eq!(catalog.refused(bootstrap("10.64.0.0/11", "10.43.0.0/16")), Refusal::AlreadyBootstrapped);
    assert!(catalog.state.cluster().authority().is_some());
}

#[test]
fn an_old_index_is_refused() {
    let mut catalog = Catalog::default();
    let envelope = at(1, bootstrap("10.64.0.0/11", "10.43.0.0/16"));
    catalog.apply(Index(5), &envelope).unwrap();
    assert_eq!(catalog.apply(Index(5), &envelope), Err(Refusal::OldIndex { applied: Index(5) }));
}

#[test]
fn feature_levels_grow_and_bound_commands() {
    let mut log = Log::ready().at_initial_level();
    let mut envelope = at(1, Command::UpsertEvals(Vec::new()));
    envelope.feature_level = FIRST_RELEASE;
    let refusal = Refusal::FeatureLevelTooLow { cluster: INITIAL, needed: FIRST_RELEASE };
    assert_eq!(log.state.clone().apply(Index(100), &envelope), Err(refusal));
    log.raise_level();
    assert!(log.state.clone().apply(Index(100), &envelope).is_ok());
    assert!(matches!(log.refused(Command::SetFeatureLevel { level: INITIAL }), Refusal::FeatureLevelLowered { .. }));
}

#[test]
fn tokens_are_spent_expire_and_have_a_role() {
    let mut log = Log::ready();
    let token = |n: u8, uses_left, expires| JoinToken {
        digest: [n; 32],
        role: Role::Agent,
        uses_left,
        expires_at: Timestamp::from_secs(expires),
        last_user: None,
    };
    let using =
        |n: u8, role, name: &str| Command::UseToken { digest: [n; 32], role, name: name.to_owned(), user: None };
    log.must(Command::CreateToken(token(1, 2, 1000)));
    log.must(Command::CreateToken(token(2, 1, 50)));
    assert_eq!(log.refused(Command::CreateToken(token(1, 9, 0))), Refusal::TokenExists);
    assert_eq!(log.refused(using(9, Role::Agent, "n1")), Refusal::TokenUnknown);
    assert_eq!(log.refused(using(1, Role::Server, "n1")), Refusal::TokenRole { requested: Role::Server });
    assert!(matches!(log.refused(using(1, Role::Agent, "no spaces")), Refusal::NameInvalid { .. }));
    log.must(Command::RegisterNode(Box::new(node(7, "n7"))));
    assert_eq!(log.refused(using(1, Role::Agent, "n7")), Refusal::NameTaken { name: "n7".to_owned() });
    log.must(using(1, Role::Agent, "n1"));
    log.must(using(1, Role::Agent, "n2"));
    assert_eq!(log.refused(using(1, Role::Agent, "n3")), Refusal::TokenSpent);
    log.now = 50;
    assert_eq!(log.refused(using(2, Role::Agent, "n3")), Refusal::TokenExpired);
}

#[test]
fn a_revoked_token_admits_nobody_and_a_revoked_node_stays_revoked() {
    let mut log = Log::ready();
    let role = model::Role::Agent;
    let expires_at = Timestamp::from_secs(99);
    let token = cluster_state::JoinToken { digest: [1; 32], role, uses_left: 1, expires_at, last_user: None };
    let marker = cluster_state::JoinToken { digest: [2; 32], expires_at: Timestamp::NEVER, ..token.clone() };
    log.must(Command::CreateToken(token.clone()));
    log.must(Command::CreateToken(marker));
    assert_eq!(log.state.cluster().usable_join_tokens(Timestamp::from_secs(98)).collect::<Vec<_>>(), [&token]);
    assert_eq!(log.state.cluster().usable_join_tokens(expires_at).count(), 0);

    log.must(Command::RevokeToken { digest: [1; 32] });
    let join = Command::UseToken { digest: [1; 32], role, name: "n1".to_owned(), user: None };
    assert_eq!(log.refused(join), Refusal::TokenUnknown);
    assert_eq!(log.refused(Command::RevokeToken { digest: [2; 32] }), Refusal::TokenUnknown);
}

#[test]
fn only_the_last_user_may_reuse_a_spent_token() {
    let mut log = Log::ready();
    let digest = [1; 32];
    let role = Role::Agent;
    let token = JoinToken { digest, role, uses_left: 1, expires_at: Timestamp::NEVER, last_user: None };
    log.must(Command::CreateToken(token));
    let using = |user| Command::UseToken { digest, role, name: "n1".to_owned(), user };
    log.must(using(Some([2; 32])));
    log.must(using(Some([2; 32])));
    for other in [Some([3; 32]), None] {
        assert_eq!(log.refused(using(other)), Refusal::TokenSpent);
    }
}

#[test]
fn nodes_keep_their_block_and_need_a_newer_epoch() {
    let mut log = Log::ready();
    log.must(Command::RegisterNode(Box::new(node(1, "n1"))));
    log.must(Command::RegisterNode(Box::new(node(2, "n2"))));
    let block = |log: &Log, n| log.state.nodes().get(node_id(n)).unwrap().blocks[0].to_string();
    assert_eq!((block(&log, 1), block(&log, 2)), ("10.64.0.0/26".to_owned(), "10.64.0.64/26".to_owned()));
    let refusal = Refusal::EpochNotNewer { known: Epoch(1), got: Epoch(1) };
    assert_eq!(log.refused(Command::RegisterNode(Box::new(node(1, "n1")))), refusal);
    log.must(Command::RegisterNode(Box::new(Node { epoch: Epoch(2), ..node(1, "n1") })));
    assert_eq!(block(&log, 1), "10.64.0.0/26");
    let refusal = Refusal::EpochStale { known: Epoch(2), got: Epoch(1) };
    assert_eq!(log.refused(status(1, 1, NodeStatus::Down)), refusal);
    log.must(status(1, 2, NodeStatus::Suspect));
    assert_eq!(log.state.nodes().get(node_id(1)).unwrap().status, NodeStatus::Suspect);
}

#[test]
fn a_name_is_free_again_once_its_node_is_down() {
    let mut log = Log::ready();
    log.must(Command::RegisterNode(Box::new(node(1, "n1"))));
    assert!(matches!(log.refused(Command::RegisterNode(Box::new(node(2, "n1")))), Refusal::NameTaken { .. }));
    log.must(status(1, 1, NodeStatus::Down));
    log.must(Command::RegisterNode(Box::new(node(2, "n1"))));
    assert!(matches!(log.refused(status(1, 1, NodeStatus::Ready)), Refusal::NameTaken { .. }));
    let again = Node { epoch: Epoch(2), ..node(1, "n1") };
    assert!(matches!(log.refused(Command::RegisterNode(Box::new(again))), Refusal::NameTaken { .. }));
}

#[test]
fn a_name_resolves_to_a_down_node_only_if_no_live_node_has_it() {
    let mut log = Log::ready();
    for id in [1, 2, 3] {
        log.must(Command::RegisterNode(Box::new(node(id, "n1"))));
        assert_eq!(log.state.nodes().named("n1").unwrap().id, node_id(id));
        assert_eq!(log.state.nodes().iter_named().map(|node| node.id).collect::<Vec<_>>(), [node_id(id)]);
        log.must(status(id, 1, NodeStatus::Down));
    }
    assert!(log.state.nodes().named("n1").is_some() && log.state.nodes().named("n2").is_none());
}

#[test]
fn an_address_is_free_again_once_its_node_is_down() {
    let mut log = Log::ready();
    let at_the_same = |epoch| Node { epoch: Epoch(epoch), address: node(1, "n1").address, ..node(2, "n2") };
    let taken = Refusal::AddressTaken { address: node(1, "n1").address };
    log.must(Command::RegisterNode(Box::new(node(1, "n1"))));
    assert_eq!(log.refused(Command::RegisterNode(Box::new(at_the_same(1)))), taken);
    log.must(Command::RegisterNode(Box::new(node(2, "n2"))));
    assert_eq!(log.refused(Command::RegisterNode(Box::new(at_the_same(2)))), taken);
    log.must(status(1, 1, NodeStatus::Suspect));
    assert_eq!(log.refused(Command::RegisterNode(Box::new(at_the_same(2)))), taken);
    log.must(status(1, 1, NodeStatus::Down));
    log.must(Command::RegisterNode(Box::new(at_the_same(2))));
    assert_eq!(log.refused(status(1, 1, NodeStatus::Ready)), taken);
}

#[test]
fn a_new_node_gets_the_lowest_block_that_nobody_holds() {
    let mut log = Log::ready();
    let register = |log: &mut Log, n: u128| {
        log.must(Command::RegisterNode(Box::new(node(n, &format!("n{n}")))));
        log.state.nodes().get(node_id(n)).unwrap().blocks[0].to_string()
    };
    (1..=3).for_each(|n| drop(register(&mut log, n)));
    log.must(status(2, 1, NodeStatus::Down));
    log.now += 24 * 3600;
    let garbage = log.state.garbage(Timestamp::from_secs(log.now), Retention::DEFAULT, 10);
    log.must(Command::CollectGarbage(Box::new(garbage)));
    // A server that got its state from a snapshot makes the same decisions.
    log.state = Catalog::from_image(log.state.image());
    assert_eq!((register(&mut log, 4).as_str(), register(&mut log, 5).as_str()), ("10.64.0.64/26", "10.64.0.192/26"));
}

#[test]
fn the_late_end_of_a_cancelled_drain_leaves_its_node_eligible() {
    let mut log = Log::running();
    let node_id = node_id(1);
    let eligibility = model::Eligibility::Ineligible;
    log.must(Command::SetNodeDrain { node_id, drain: None, eligibility, meta: BTreeMap::new(), evals: Vec::new() });
    assert_eq!(log.state.nodes().get(node_id).unwrap().eligibility, model::Eligibility::Eligible);
}

#[test]
fn deployments_record_the_indices_of_their_job() {
    for (level, records) in [(INITIAL, false), (FIRST_RELEASE, true)] {
        let mut log = Log::ready();
        log.state.feature_level = level;
        log.register(job("web", 1));
        let web = log.state.jobs().get(&job_id("web")).unwrap().clone();
        let indices = log.state.jobs().indices(&job_id("web"));
        let eval = log.new_eval("web");
        log.must(Command::UpsertEvals(vec![eval.clone()]));
        let deployment = Deployment::begin(DeploymentId::from_random(1), &web, BTreeMap::new(), Timestamp(1));
        let plan = Plan { deployment: Some(deployment), ..plan_of(&eval, Vec::new(), Vec::new()) };
        log.must(Command::ApplyPlan { plan: Box::new(plan), follow_up: None });
        let recorded = log.state.deployments().iter().next().expect("it has begun").job_indices;
        assert_eq!(Some(recorded), indices.map(|known| if records { known } else { JobIndices::default() }));
    }
}

#[test]
fn only_specification_changes_create_versions() {
    let mut log = Log::ready();
    let version = |log: &Log| log.state.jobs().get(&JobId::in_default("web")).map(|job| (job.version, job.stopped));
    log.register(job("web", 1));
    log.register(job("web", 1));
    assert_eq!(version(&log), Some((0, false)));
    log.deregister("web", false);
    assert_eq!(version(&log), Some((0, true)));
    log.register(job("web", 1));
    assert_eq!(version(&log), Some((1, false)), "a stopped job gets a new version");
    (2..10).for_each(|count| log.register(job("web", count)));
    assert_eq!(version(&log), Some((9, false)));
    let kept = |log: &Log| -> Vec<u64> {
        log.state.jobs().versions(&JobId::in_default("web")).iter().map(|job| job.version).collect()
    };
    assert_eq!(kept(&log), [9, 8, 7, 6, 5, 4]);
    log.must(Command::MarkStable { job_id: JobId::in_default("web"), version: 9, stable: true });
    (10..20).for_each(|count| log.register(job("web", count)));
    assert_eq!(kept(&log), [19, 18, 17, 16, 15, 9], "the stable version is kept for reverts");
}

#[test]
fn versions_keep_the_files_that_they_were_submitted_as() {
    let mut log = Log::ready();
    let id = JobId::in_default("web");
    let submitted = |count: u32, text: &str| {
        let source = model::JobSource { text: text.to_owned(), ..Default::default() };
        Job { source: Some(Arc::new(source)), ..job("web", count) }
    };
    let kept = |log: &Log| -> Vec<Option<String>> {
        let versions = log.state.jobs().versions(&id).iter();
        versions.map(|job| log.state.jobs().source(&id, job.version).map(|source| source.text.clone())).collect()
    };
    let text = |text: &str| Some(text.to_owned());
    log.register(submitted(1, "a"));
    log.register(submitted(1, "a, with a comment"));
    assert_eq!(kept(&log), [text("a, with a comment")]);
    assert!(log.state.jobs().get(&id).is_some_and(|job| job.source.is_none()), "allocations do without it");
    log.register(submitted(2, "b"));
    log.register(job("web", 3));
    let eval = log.new_eval("web");
    log.must(Command::RestartJob { job_id: id.clone(), eval });
    assert_eq!(kept(&log), [None, None, text("b"), text("a, with a comment")]);
    log.register(submitted(4, "c"));
    let eval = log.new_eval("web");
    log.must(Command::RestartJob { job_id: id.clone(), eval });
    assert_eq!(kept(&log)[..2], [text("c"), text("c")], "a restart changes nothing in the file");
    assert_eq!(Catalog::from_image(log.state.image()).image(), log.state.image());
    (5..20).for_each(|count| log.register(job("web", count)));
    assert_eq!(log.state.image().jobs[0].sources.len(), 0, "they go with their versions");
    let large = submitted(1, &"x".repeat(model::JobSource::BYTES_MAX + 1));
    let eval = log.new_eval("web");
    let refused = log.refused(Command::RegisterJob { job: Box::new(large), eval, enforce_index: None });
    assert!(matches!(refused, Refusal::JobInvalid { .. }), "{refused:?}");
}

#[test]
fn jobs_that_violate_model_invariants_are_rejected() {
    let mut log = Log::ready();
    let mut twice = job("web", 1);
    twice.groups.push(twice.groups[0].clone());
    let mut taskless = job("web", 1);
    taskless.groups[0].tasks.clear();
    let mut nowhere = job("web", 1);
    nowhere.datacenters.clear();
    for job in [twice, taskless, nowhere, job("web", 50_001), job("", 1)] {
        let eval = eval(1, job.id.name());
        let refusal = log.refused(Command::RegisterJob { job: Box::new(job), eval, enforce_index: None });
        assert!(matches!(refusal, Refusal::JobInvalid { .. }), "{refusal}");
    }
    let other = Command::RegisterJob { job: Box::new(job("web", 1)), eval: eval(1, "db"), enforce_index: None };
    assert!(matches!(log.refused(other), Refusal::EvalMismatch { .. }));
    assert!(log.state.jobs().get(&JobId::in_default("web")).is_none());
}

#[test]
fn a_purged_job_is_removed_once_its_allocations_end() {
    let mut log = Log::running();
    log.deregister("web", true);
    assert!(log.state.jobs().get(&JobId::in_default("web")).is_some());
    log.report(1, ClientStatus::Complete);
    assert!(log.state.jobs().get(&JobId::in_default("web")).is_none());
    assert_eq!((log.state.allocs().iter().count(), log.state.allocs().of_node(node_id(1)).count()), (0, 0));
    assert!(log.state.routing().services.is_empty());
    // The job's evaluations are kept for a while, so that clients waiting for the stop see it complete.
    assert!(log.state.evals().iter().count() > 0);
    log.now += 3601;
    log.register(job("other", 0));
    log.deregister("other", true);
    assert!(log.state.evals().of_job(&JobId::in_default("web")).all(|eval| eval.status == EvalStatus::Pending));
}

#[test]
fn the_second_of_two_plans_for_the_same_capacity_is_dropped() {
    let mut log = Log::ready();
    log.must(Command::RegisterNode(Box::new(node(1, "n1"))));
    log.register(job("web", 20));
    log.register(job("db", 20));
    let web: Vec<Allocation> = (0..20).map(|n| placement(&log, "web", n, u128::from(n))).collect();
    let db: Vec<Allocation> = (0..20).map(|n| placement(&log, "db", n, 100 + u128::from(n))).collect();
    let web_dropped = log.apply_plan("web", web, Vec::new());
    let db_dropped = log.apply_plan("db", db, Vec::new());
    // 4000 MHz are enough for 20 allocations of 200 MHz.
    assert_eq!((web_dropped.len(), db_dropped.len()), (0, 20));
    let eval = log.state.evals().of_job(&JobId::in_default("db")).find(|eval| eval.status == EvalStatus::Pending);
    assert!(eval.is_some(), "an evaluation whose plan was dropped must be retried");
}

#[test]
fn placements_that_no_longer_hold_are_dropped() {
    let mut log = Log::running();
    log.register(job("web", 2));
    let port = |n: u16| vec![model::AllocatedPort { label: "http".to_owned(), host_port: n, to: n, address: None }];
    let same_slot = placement(&log, "web", 0, 10);
    let beyond = placement(&log, "web", 2, 11);
    let port_taken = Allocation { ports: port(20_001), ..placement(&log, "web", 1, 12) };
    let unknown_node = Allocation { node_id: node_id(9), ..placement(&log, "web", 1, 13) };
    let old_version = Allocation {
        job: std::sync::Arc::new(model::Job { version: 7, ..model::Job::clone(&same_slot.job) }),
        ..placement(&log, "web", 1, 14)
    };
    let fine = placement(&log, "web", 1, 15);
    let requested = vec![same_slot, beyond, port_taken, unknown_node, old_version, fine];
    let dropped = log.apply_plan("web", requested, Vec::new());
    assert_eq!(dropped, [10, 11, 12, 13, 14].map(alloc_id));
    assert_eq!(log.state.allocs().get(alloc_id(15)).unwrap().created_at_index, log.state.index());
}

#[test]
fn nothing_is_placed_on_a_node_that_is_not_ready() {
    for bad in [NodeStatus::Suspect, NodeStatus::Down] {
        let mut log = Log::ready();
        log.must(Command::RegisterNode(Box::new(node(1, "n1"))));
        log.register(job("web", 1));
        log.must(status(1, 1, bad));
        let requested = vec![placement(&log, "web", 0, 1)];
        assert_eq!(log.apply_plan("web", requested, Vec::new()), [alloc_id(1)]);
    }
}

#[test]
fn only_a_down_node_has_its_allocations_declared_lost() {
    let mut log = Log::running();
    let lost =
        || vec![PlannedStop { alloc_id: alloc_id(1), reason: "down".to_owned(), client: Some(ClientStatus::Lost) }];
    assert_eq!(log.apply_plan("web", Vec::new(), lost()), [alloc_id(1)]);
    log.must(status(1, 1, NodeStatus::Down));
    assert_eq!(
        log.state.allocs().get(alloc_id(1)).unwrap().client,
        ClientStatus::Running,
        "the plan marks it, not the status"
    );
    assert_eq!(log.apply_plan("web", Vec::new(), lost()), []);
    assert_eq!(log.state.allocs().get(alloc_id(1)).unwrap().client, ClientStatus::Lost);
}

#[test]
fn only_the_oldest_and_newest_evaluations_stay_pending() {
    let mut log = Log::running();
    let evals: Vec<Evaluation> = (0..4).map(|_| log.new_eval("web")).collect();
    for eval in &evals {
        log.must(Command::UpsertEvals(vec![eval.clone()]));
    }
    let status = |log: &Log, at: usize| log.state.evals().get(evals[at].id).unwrap().status;
    use EvalStatus::{Canceled, Complete, Pending};
    assert_eq!([0, 1, 2, 3].map(|at| status(&log, at)), [Pending, Canceled, Canceled, Pending]);
    // The plan for the oldest evaluation is based on a state before the newest one, and covers only
    // evaluations in that state.
    let seen = log.state.evals().get(evals[3].id).unwrap().created_at_index;
    let plan = Plan { snapshot_index: Index(seen.0 - 1), ..plan_of(&evals[0], Vec::new(), Vec::new()) };
    log.must(Command::ApplyPlan { plan: Box::new(plan), follow_up: None });
    assert_eq!([0, 3].map(|at| status(&log, at)), [Complete, Pending]);
    let late = Box::new(plan_of(&evals[1], Vec::new(), Vec::new()));
    let refusal = log.refused(Command::ApplyPlan { plan: late, follow_up: None });
    assert_eq!(refusal, Refusal::EvalNotPending { id: evals[1].id, status: Canceled });
    let newer = log.new_eval("web");
    log.must(Command::UpsertEvals(vec![newer.clone()]));
    let plan = Box::new(plan_of(&newer, Vec::new(), Vec::new()));
    log.must(Command::ApplyPlan { plan, follow_up: None });
    assert_eq!(status(&log, 3), Canceled);
}

#[test]
fn the_newest_evaluation_inherits_requests_of_canceled_ones() {
    for (level, passes) in [(INITIAL, false), (FIRST_RELEASE, true)] {
        let mut log = Log::running();
        log.state.feature_level = level;
        let in_progress = log.new_eval("web");
        let retries = Evaluation { force_reschedule: true, ..log.new_eval("web") };
        let moves = Evaluation { rebalance_allocs: vec![alloc_id(1)], ..log.new_eval("web") };
        let newest = log.new_eval("web");
        let id = newest.id;
        for eval in [in_progress, retries, moves, newest] {
            log.must(Command::UpsertEvals(vec![eval]));
        }
        let newest = log.state.evals().get(id).unwrap();
        assert_eq!((newest.force_reschedule, newest.rebalance_allocs.contains(&alloc_id(1))), (passes, passes));
    }
}

#[test]
fn place_job_applies_its_plan_unless_the_job_changed() {
    let mut log = Log::ready();
    log.must(Command::RegisterNode(Box::new(node(1, "n1"))));
    let seen = log.state.index();
    let mut place = |count: u32, id: u128| {
        let mut next = log.clone();
        next.register(job("web", count));
        let eval = log.new_eval("web");
        let placed = placement(&next, "web", 0, id);
        let plan = Box::new(Plan { snapshot_index: seen, ..plan_of(&eval, vec![placed], Vec::new()) });
        let job = Box::new(job("web", count));
        let id = eval.id;
        let dropped = log.must(Command::PlaceJob { job, eval, enforce_index: None, plan }).dropped;
        (dropped, log.state.evals().get(id).unwrap().status)
    };
    assert_eq!(place(1, 1), (Vec::new(), EvalStatus::Complete));
    assert_eq!(place(2, 2), (vec![alloc_id(2)], EvalStatus::Pending));
    let job = log.state.jobs().get(&JobId::in_default("web")).unwrap();
    assert_eq!((job.version, log.state.allocs().iter().count()), (1, 1));
}

#[test]
fn place_job_leaves_its_evaluation_pending_if_the_plan_has_missed_another() {
    let mut log = Log::ready();
    log.must(Command::SetFeatureLevel { level: cluster_state::FEATURE_LEVEL });
    log.register(job("web", 2));
    let seen = log.state.index();
    let missed = log.new_eval("web");
    log.must(Command::UpsertEvals(vec![missed]));

    let eval = log.new_eval("web");
    let id = eval.id;
    let plan = Box::new(Plan { snapshot_index: seen, ..plan_of(&eval, Vec::new(), Vec::new()) });
    log.must(Command::PlaceJob { job: Box::new(job("web", 1)), eval, enforce_index: None, plan });
    assert_eq!(log.state.evals().get(id).unwrap().status, EvalStatus::Pending);
}

/// A job with its blocked evaluation, and the index of the last state in which that was not blocked.
fn waiting_for_capacity() -> (Log, cluster_state::Evaluation, model::Index) {
    let mut log = Log::ready();
    log.must(Command::SetFeatureLevel { level: cluster_state::FEATURE_LEVEL });
    log.register(job("web", 2));
    let blocked = log.new_eval("web");
    log.must(Command::UpsertEvals(vec![blocked.clone()]));
    let old_view = log.state.index();

    let failures = [("g".to_owned(), Default::default())].into();
    let plan = Plan { snapshot_index: old_view, failures, ..plan_of(&blocked, Vec::new(), Vec::new()) };
    log.must(Command::ApplyPlan { plan: Box::new(plan), follow_up: None });
    (log, blocked, old_view)
}

#[test]
fn an_empty_plan_from_an_older_view_ends_no_wait_for_capacity() {
    let (mut log, blocked, old_view) = waiting_for_capacity();
    let empty = log.new_eval("web");
    log.must(Command::UpsertEvals(vec![empty.clone()]));
    let plan = Plan { snapshot_index: old_view, ..plan_of(&empty, Vec::new(), Vec::new()) };
    log.must(Command::ApplyPlan { plan: Box::new(plan), follow_up: None });
    let status = |id| log.state.evals().get(id).unwrap().status;
    assert_eq!([blocked.id, empty.id].map(status), [EvalStatus::Blocked, EvalStatus::Pending]);

    // The first such plan for the waiting evaluation wakes it, and the second must not complete it.
    for _ in 0..2 {
        let plan = Plan { snapshot_index: old_view, ..plan_of(&blocked, Vec::new(), Vec::new()) };
        log.must(Command::ApplyPlan { plan: Box::new(plan), follow_up: None });
        assert_eq!(log.state.evals().get(blocked.id).unwrap().status, EvalStatus::Pending);
    }

    // Nor may such a plan for another evaluation cancel it.
    let plan = Plan { snapshot_index: old_view, ..plan_of(&empty, Vec::new(), Vec::new()) };
    log.must(Command::ApplyPlan { plan: Box::new(plan), follow_up: None });
    assert_eq!(log.state.evals().get(blocked.id).unwrap().status, EvalStatus::Pending);
}

#[test]
fn an_empty_plan_that_has_missed_a_stop_completes_no_evaluation() {
    let mut log = Log::running();
    let empty = log.new_eval("web");
    let stopping = log.new_eval("web");
    log.must(Command::UpsertEvals(vec![stopping.clone()]));
    let stop = cluster_state::PlannedStop { alloc_id: alloc_id(1), reason: "moved".to_owned(), client: None };
    let stop = Plan { snapshot_index: log.state.index(), ..plan_of(&stopping, Vec::new(), vec![stop]) };
    log.must(Command::UpsertEvals(vec![Evaluation {
        trigger: cluster_state::EvalTrigger::AllocUpdate,
        ..empty.clone()
    }]));
    let plan = Plan { snapshot_index: log.state.index(), ..plan_of(&empty, Vec::new(), Vec::new()) };

    log.must(Command::ApplyPlan { plan: Box::new(stop), follow_up: None });
    log.must(Command::ApplyPlan { plan: Box::new(plan), follow_up: None });
    assert_eq!(log.state.evals().get(empty.id).unwrap().status, EvalStatus::Pending);
}

#[test]
fn a_resubmission_with_an_older_view_ends_no_wait_for_capacity() {
    let (mut log, _, old_view) = waiting_for_capacity();
    let eval = log.new_eval("web");
    let plan = Box::new(Plan { snapshot_index: old_view, ..plan_of(&eval, Vec::new(), Vec::new()) });
    log.must(Command::PlaceJob { job: Box::new(job("web", 2)), eval: eval.clone(), enforce_index: None, plan });
    assert_eq!(log.state.evals().get(eval.id).unwrap().status, EvalStatus::Pending);
}

#[test]
fn a_plan_stops_no_instance_if_another_has_failed_since_its_view() {
    let mut log = Log::ready();
    log.must(Command::RegisterNode(Box::new(node(1, "n1"))));
    log.register(job("web", 2));
    let ports = |host_port| vec![model::AllocatedPort { label: "http".to_owned(), host_port, to: 8080, address: None }];
    let placed = [0, 1].map(|slot| Allocation {
        ports: ports(20_001 + slot as u16),
        ..placement(&log, "web", slot, 1 + u128::from(slot))
    });
    log.apply_plan("web", placed.into(), Vec::new());
    log.report(1, ClientStatus::Running);
    log.report(2, ClientStatus::Running);
    let eval = log.new_eval("web");
    log.must(Command::UpsertEvals(vec![eval.clone()]));
    let old_view = log.state.index();

    log.report(1, ClientStatus::Failed);
    let stop = cluster_state::PlannedStop { alloc_id: alloc_id(2), reason: "scaled down".to_owned(), client: None };
    let plan = Plan { snapshot_index: old_view, ..plan_of(&eval, Vec::new(), vec![stop]) };
    let applied = log.must(Command::ApplyPlan { plan: Box::new(plan), follow_up: None });
    assert_eq!(applied.dropped, [alloc_id(2)]);
}

#[test]
fn a_plan_replaces_no_allocation_as_lost_whose_node_is_back() {
    let mut log = Log::ready();
    log.must(Command::SetFeatureLevel { level: cluster_state::FEATURE_LEVEL });
    log.must(Command::RegisterNode(Box::new(node(1, "n1"))));
    log.register(job("web", 2));
    let ports = |host_port| vec![model::AllocatedPort { label: "http".to_owned(), host_port, to: 8080, address: None }];
    let first = Allocation { ports: ports(20_001), ..placement(&log, "web", 0, 1) };
    log.apply_plan("web", vec![first], Vec::new());
    log.report(1, ClientStatus::Running);
    let eval = log.new_eval("web");
    log.must(Command::UpsertEvals(vec![eval.clone()]));

    let lost = cluster_state::PlannedStop {
        alloc_id: alloc_id(1),
        reason: "lost".to_owned(),
        client: Some(ClientStatus::Lost),
    };
    let second = Allocation { ports: ports(20_002), ..placement(&log, "web", 1, 2) };
    let plan = Plan { snapshot_index: log.state.index(), ..plan_of(&eval, vec![second.clone()], vec![lost.clone()]) };
    let applied = log.must(Command::ApplyPlan { plan: Box::new(plan), follow_up: None });
    assert_eq!(applied.dropped, [alloc_id(1), alloc_id(2)]);

    // Nor does it update another allocation in its stead.
    log.apply_plan("web", vec![second], Vec::new());
    let eval = log.new_eval("web");
    log.must(Command::UpsertEvals(vec![eval.clone()]));
    let stops = plan_of(&eval, Vec::new(), vec![lost]);
    let plan = Plan { snapshot_index: log.state.index(), in_place: vec![alloc_id(2)], ..stops };
    let applied = log.must(Command::ApplyPlan { plan: Box::new(plan), follow_up: None });
    assert_eq!(applied.dropped, [alloc_id(1), alloc_id(2)]);
}

#[test]
fn a_plan_for_an_older_job_version_has_no_effect() {
    let mut log = Log::ready();
    log.must(Command::RegisterNode(Box::new(node(1, "n1"))));
    log.register(job("web", 2));
    let old_view = log.state.index();
    let placed = placement(&log, "web", 0, 1);
    log.register(job("web", 1));
    let eval = log.new_eval("web");
    log.must(Command::UpsertEvals(vec![eval.clone()]));
    let plan = Plan { snapshot_index: old_view, ..plan_of(&eval, vec![placed], Vec::new()) };
    let applied = log.must(Command::ApplyPlan { plan: Box::new(plan), follow_up: None });
    assert_eq!((applied.dropped, log.state.allocs().iter().count()), (vec![alloc_id(1)], 0));
    assert_eq!(log.state.evals().get(eval.id).unwrap().status, EvalStatus::Pending);
}

#[test]
fn a_node_gets_a_further_block_before_its_addresses_run_out() {
    let mut log = Log::ready();
    let room = NodeResources { cpu_mhz: 1 << 20, memory_mb: 1 << 20, disk_mb: 1 << 20 };
    log.must(Command::RegisterNode(Box::new(Node { resources: room, ..node(1, "n1") })));
    log.must(Command::RegisterNode(Box::new(node(2, "n2"))));
    log.register(job("web", 200));
    let blocks = |log: &Log| {
        log.state.nodes().get(node_id(1)).unwrap().blocks.iter().map(ToString::to_string).collect::<Vec<_>>()
    };
    let place = |log: &mut Log, slots: std::ops::Range<u32>| {
        let placed = slots.map(|slot| placement(log, "web", slot, 1 + u128::from(slot))).collect();
        log.apply_plan("web", placed, Vec::new()).len()
    };
    assert_eq!((place(&mut log, 0..45), blocks(&log)), (0, vec!["10.64.0.0/26".to_owned()]));
    let routed = log.state.routing_generation();
    assert_eq!(place(&mut log, 45..61), 0);
    assert_eq!(blocks(&log), ["10.64.0.0/26", "10.64.0.128/26"]);
    assert!(log.state.routing_generation() > routed, "routing includes the new block");
    assert_eq!(place(&mut log, 61..200), 139 - 62, "as many as there are addresses");
    assert_eq!(blocks(&log).len(), 3);
    log.must(Command::RegisterNode(Box::new(Node { epoch: Epoch(2), resources: room, ..node(1, "n1") })));
    assert_eq!(blocks(&log).len(), 3, "it keeps them");
}

#[test]
fn a_node_that_was_full_before_the_level_gets_its_further_block_with_it() {
    let mut log = Log::ready().at_initial_level();
    let room = NodeResources { cpu_mhz: 1 << 20, memory_mb: 1 << 20, disk_mb: 1 << 20 };
    log.must(Command::RegisterNode(Box::new(Node { resources: room, ..node(1, "n1") })));
    log.register(job("web", 61));
    let placed = (0..61).map(|slot| placement(&log, "web", slot, 1 + u128::from(slot))).collect();
    assert_eq!(log.apply_plan("web", placed, Vec::new()), []);
    let blocks = |log: &Log| log.state.nodes().get(node_id(1)).unwrap().blocks.len();
    assert_eq!(blocks(&log), 1);
    log.raise_level();
    assert_eq!(blocks(&log), 2);
}

#[test]
fn half_of_the_blocks_are_reserved_for_new_nodes() {
    let mut log = Log::default();
    log.must(bootstrap("10.64.0.0/24", "10.43.0.0/16"));
    let room = NodeResources { cpu_mhz: 1 << 20, memory_mb: 1 << 20, disk_mb: 1 << 20 };
    log.must(Command::RegisterNode(Box::new(Node { resources: room, ..node(1, "n1") })));
    log.must(Command::RegisterNode(Box::new(node(2, "n2"))));
    log.register(job("web", 61));
    let placed = (0..61).map(|slot| placement(&log, "web", slot, 1 + u128::from(slot))).collect();
    assert_eq!(log.apply_plan("web", placed, Vec::new()), []);
    assert_eq!(log.state.nodes().get(node_id(1)).unwrap().blocks.len(), 1);
    log.must(Command::RegisterNode(Box::new(node(3, "n3"))));
}

#[test]
fn a_split_plan_completes_its_evaluation_with_the_last_part() {
    let mut log = Log::ready();
    log.must(Command::RegisterNode(Box::new(node(1, "n1"))));
    log.register(job("web", 2));
    let eval = log.new_eval("web");
    log.must(Command::UpsertEvals(vec![eval.clone()]));
    for (slot, is_partial, status) in [(0, true, EvalStatus::Pending), (1, false, EvalStatus::Complete)] {
        let placed = placement(&log, "web", slot, 1 + u128::from(slot));
        let plan = Plan { is_partial, ..plan_of(&eval, vec![placed], Vec::new()) };
        log.must(Command::ApplyPlan { plan: Box::new(plan), follow_up: None });
        assert_eq!(log.state.evals().get(eval.id).unwrap().status, status);
    }
    assert_eq!(log.state.allocs().iter().count(), 2);
}

#[test]
fn delayed_evaluations_stay_beside_immediate_ones() {
    let mut log = Log::running();
    let delayed = Evaluation { wait_until: Timestamp::from_secs(500), ..log.new_eval("web") };
    let newer_delayed = Evaluation { wait_until: Timestamp::from_secs(600), ..log.new_eval("web") };
    let immediate = log.new_eval("web");
    let ids = [delayed.id, newer_delayed.id, immediate.id];
    log.must(Command::UpsertEvals(vec![delayed, newer_delayed, immediate]));
    let statuses = ids.map(|id| log.state.evals().get(id).unwrap().status);
    assert_eq!(statuses, [EvalStatus::Canceled, EvalStatus::Pending, EvalStatus::Pending]);
}

#[test]
fn a_blocked_evaluation_accepts_a_plan_when_capacity_is_free() {
    let mut log = Log::running();
    let eval = log.new_eval("web");
    log.must(Command::UpsertEvals(vec![eval.clone()]));
    let mut plan = plan_of(&eval, Vec::new(), Vec::new());
    plan.failures.insert("main".to_owned(), cluster_state::PlacementFailure::default());
    plan.queued.insert("main".to_owned(), 3);
    log.must(Command::ApplyPlan { plan: Box::new(plan), follow_up: None });
    let blocked = log.state.evals().get(eval.id).unwrap().clone();
    assert_eq!((blocked.status, blocked.queued["main"]), (EvalStatus::Blocked, 3));
    log.must(Command::RegisterNode(Box::new(node(2, "n2"))));
    assert_eq!(log.state.evals().get(eval.id).unwrap().status, EvalStatus::Blocked, "the leader's broker wakes it");
    log.must(Command::ApplyPlan { plan: Box::new(plan_of(&eval, Vec::new(), Vec::new())), follow_up: None });
    assert_eq!(log.state.evals().get(eval.id).unwrap().status, EvalStatus::Complete);
}

#[test]
fn reports_need_the_newest_epoch_and_their_own_allocations() {
    let mut log = Log::running();
    log.must(Command::RegisterNode(Box::new(node(2, "n2"))));
    let stale = Command::UpdateAllocs { node_id: node_id(1), epoch: Epoch(0), updates: Vec::new(), evals: Vec::new() };
    assert!(matches!(log.refused(stale), Refusal::EpochStale { .. }));
    let of_another = update(&log, 1, ClientStatus::Failed);
    let unknown = AllocUpdate { alloc_id: alloc_id(77), ..of_another.clone() };
    assert_eq!(log.update(2, vec![of_another, unknown]), [alloc_id(1), alloc_id(77)]);
    assert_eq!(log.state.allocs().get(alloc_id(1)).unwrap().client, ClientStatus::Running);
}

#[test]
fn a_terminal_status_is_final() {
    let mut log = Log::running();
    log.report(1, ClientStatus::Failed);
    let running = update(&log, 1, ClientStatus::Running);
    assert_eq!(log.update(1, vec![running]), [alloc_id(1)]);
    assert_eq!(log.state.allocs().get(alloc_id(1)).unwrap().client, ClientStatus::Failed);
}

#[test]
fn cni_addresses_must_be_outside_the_overlay() {
    let log = Log::running();
    let mut alloc = Allocation::clone(log.state.allocs().get(alloc_id(1)).unwrap());
    let node = node(1, "n1");
    let network = model::Network::of(model::NetworkMode::Cni, Vec::new());
    Arc::make_mut(&mut alloc.job).groups[0].network = Some(network);
    let may_have = |address: [u8; 4]| log.state.is_valid_alloc_address(&alloc, &node, address.into());
    assert_eq!([[10, 9, 0, 2], [127, 0, 0, 1], [224, 0, 0, 1]].map(may_have), [true, false, false]);
}

#[test]
fn reports_are_limited_to_what_the_job_declares() {
    let mut log = Log::running();
    let mut report = update(&log, 1, ClientStatus::Running);
    report.address = Some(IpAddr::from([8, 8, 8, 8]));
    report.task_states =
        report.task_states.into_iter().chain([("stranger".to_owned(), TaskState::default())]).collect();
    report.client_description = "é".repeat(5000);
    let stranger = CheckState { health: Health::Passing, output: String::new(), changed_at: Timestamp::NEVER };
    report.checks = report.checks.into_iter().chain([("stranger/check".to_owned(), stranger)]).collect();
    log.update(1, vec![report]);
    let alloc = log.state.allocs().get(alloc_id(1)).unwrap();
    assert_eq!(alloc.address, Some(IpAddr::from([10, 64, 0, 5])), "an address outside the node's blocks is not taken");
    assert_eq!((alloc.task_states.len(), alloc.checks.len()), (1, 1));
    assert_eq!(alloc.client_description.len(), 4096);
}

#[test]
fn task_exit_details_are_stored() {
    let mut log = Log::running().at_initial_level();
    let exit = TaskExit { code: 42, signal: 0, out_of_memory: false };
    let kept = |log: &mut Log| {
        let at = Timestamp(1);
        let kind = "Terminated".to_owned();
        let message = "Exit Code: 42".to_owned();
        let mut report = update(log, 1, ClientStatus::Running);
        let state = report.task_states.get_mut("main").unwrap();
        state.push_event(TaskEvent { at, kind, message, exit: Some(exit) });
        log.update(1, vec![report]);
        log.state.allocs().get(alloc_id(1)).unwrap().task_states["main"].events[0].exit
    };
    assert_eq!(kept(&mut log), None, "not stored at the initial level");
    log.raise_level();
    assert_eq!(kept(&mut log), Some(exit));
}

#[test]
fn an_instance_lives_while_its_task_runs() {
    let mut log = Log::running();
    let health = |log: &Log| {
        log.state.services().instances().map(|instance| (instance.health, instance.draining)).collect::<Vec<_>>()
    };
    assert_eq!(health(&log), [(Health::Passing, false)]);
    let instance = log.state.services().instances().next().unwrap().clone();
    assert_eq!((instance.address, instance.port), (IpAddr::from([10, 64, 0, 5]), 8080));
    assert_eq!((instance.vip_port, instance.network), (Some(8080), InstanceNetwork::Bridge));
    // A check that has not reported yet counts as failing.
    let unchecked = AllocUpdate { checks: ByName::default(), ..update(&log, 1, ClientStatus::Running) };
    log.update(1, vec![unchecked]);
    assert_eq!(health(&log), [(Health::Critical, false)]);
    assert_eq!(log.state.routing_generation().0, log.state.index().0, "a changed health is a new generation");
    // Before the task restarts, its open connections get time to finish.
    let mut leaving = update(&log, 1, ClientStatus::Running);
    leaving.task_states.get_mut("main").unwrap().leaving = true;
    log.update(1, vec![leaving]);
    assert_eq!(health(&log), [(Health::Passing, true)]);
    // A restarting task has no reachable instance.
    let mut restarting = update(&log, 1, ClientStatus::Running);
    restarting.task_states.get_mut("main").unwrap().phase = TaskPhase::Pending;
    log.update(1, vec![restarting]);
    assert_eq!(health(&log), []);
    log.report(1, ClientStatus::Running);
    // A suspect node keeps its instances, a node that is down has none.
    log.must(status(1, 1, NodeStatus::Suspect));
    assert_eq!(health(&log), [(Health::Passing, false)]);
    log.must(status(1, 1, NodeStatus::Down));
    assert_eq!(health(&log), []);
    log.must(Command::RegisterNode(Box::new(Node { epoch: Epoch(2), ..node(1, "n1") })));
    assert_eq!(health(&log), [(Health::Passing, false)]);
    // An allocation that is about to stop keeps its connections, but gets no new ones.
    let stop = vec![PlannedStop { alloc_id: alloc_id(1), reason: "stop".to_owned(), client: None }];
    log.apply_plan("web", Vec::new(), stop);
    assert_eq!(log.state.allocs().get(alloc_id(1)).unwrap().desired, DesiredStatus::Stop);
    assert_eq!(health(&log), [(Health::Passing, true)]);
}

#[test]
fn a_groups_service_does_not_wait_for_tasks_that_end_or_come_later() {
    let hook = |name: &str, hook, sidecar| {
        let mut task = job("x", 1).groups[0].tasks[0].clone();
        task.name = name.to_owned();
        task.lifecycle = Some(Lifecycle { hook, sidecar });
        task
    };
    let mut web = job("web", 1);
    web.groups[0].tasks.extend([
        hook("prepare", LifecycleHook::Prestart, false),
        hook("proxy", LifecycleHook::Prestart, true),
        hook("clean", LifecycleHook::Poststop, false),
    ]);
    let mut log = Log::running_job(web);
    let report = |log: &mut Log, phases: [(&str, TaskPhase); 4]| {
        let mut report = update(log, 1, ClientStatus::Running);
        report.task_states =
            phases.map(|(task, phase)| (task.to_owned(), TaskState { phase, ..TaskState::default() })).into();
        log.update(1, vec![report]);
        log.state.services().instances().count()
    };
    let dead = TaskPhase::Dead;
    let running = TaskPhase::Running;
    let pending = TaskPhase::Pending;
    assert_eq!(report(&mut log, [("main", running), ("prepare", dead), ("proxy", running), ("clean", pending)]), 1);
    assert_eq!(report(&mut log, [("main", running), ("prepare", dead), ("proxy", dead), ("clean", pending)]), 0);
}

#[test]
fn a_poststart_sidecar_that_has_crashed_drains_nothing() {
    let mut web = job("web", 1);
    let lifecycle = Some(model::Lifecycle { hook: model::LifecycleHook::Poststart, sidecar: true });
    let shipper = model::Task { name: "shipper".to_owned(), lifecycle, ..web.groups[0].tasks[0].clone() };
    web.groups[0].tasks.push(shipper);
    let mut log = Log::running_job(web);
    log.state.feature_level = 13;
    let mut report = update(&log, 1, ClientStatus::Running);
    let states = [TaskPhase::Running, TaskPhase::Pending].map(|phase| TaskState {
        phase,
        started_at: Timestamp(1),
        ..TaskState::default()
    });
    report.task_states = ["main", "shipper"].map(str::to_owned).into_iter().zip(states).collect();
    log.update(1, vec![report]);
    assert!(log.state.services().instances().next().unwrap().draining);
    log.must(Command::SetFeatureLevel { level: crate::features::INDEPENDENT_SIDECARS });
    assert!(!log.state.services().instances().next().unwrap().draining);
}

#[test]
fn a_group_service_keeps_its_connections_while_one_task_restarts() {
    let mut web = job("web", 1);
    let shipper = model::Task { name: "shipper".to_owned(), ..web.groups[0].tasks[0].clone() };
    web.groups[0].tasks.push(shipper);
    let mut log = Log::running_job(web).at_initial_level();
    let report = |log: &mut Log, started_at, phases: [TaskPhase; 2]| {
        let mut report = update(log, 1, ClientStatus::Running);
        let states = phases.map(|phase| TaskState { phase, started_at, ..TaskState::default() });
        report.task_states = ["main", "shipper"].map(str::to_owned).into_iter().zip(states).collect();
        log.update(1, vec![report]);
        log.state.services().instances().map(|instance| instance.draining).collect::<Vec<_>>()
    };
    let dead = TaskPhase::Dead;
    let running = TaskPhase::Running;
    let pending = TaskPhase::Pending;
    let began = Timestamp(1);
    assert_eq!(report(&mut log, began, [running, pending]), [false; 0], "deregistered at the initial level");
    log.raise_level();
    assert_eq!(report(&mut log, Timestamp::NEVER, [running, pending]), [false; 0], "it has not begun yet");
    assert_eq!(report(&mut log, began, [running, running]), [false]);
    assert_eq!(report(&mut log, began, [running, pending]), [true]);
    assert_eq!(report(&mut log, began, [pending, running]), [true]);
    assert_eq!(report(&mut log, began, [pending, pending]), [false; 0]);
    assert_eq!(report(&mut log, began, [running, dead]), [false; 0]);
}

#[test]
fn declared_ports_are_routed_without_instances() {
    let mut log = Log::ready();
    let mut routing = crate::Routing::default();
    let mut dns = job("dns", 1);
    dns.groups[0].services[0].tags = vec!["urlprefix-:53 proto=udp".to_owned()];
    for (vip_port, expected) in [(None, 8080), (Some("53"), 53), (Some("any"), model::EVERY_PORT)] {
        dns.groups[0].services[0].meta.extend(vip_port.map(|port| ("vip_port".to_owned(), port.to_owned())));
        log.register(dns.clone());
        assert_eq!(log.state.routing_generation().0, log.state.index().0);
        routing.update(&log.state);
        let declared = model::VipPort { port: expected, accepts_udp: true };
        assert_eq!(routing.state().services["dns"].ports, [declared]);
    }
}

#[test]
fn a_udp_instance_is_marked_until_its_socket_is_bound() {
    for (tag, is_marked) in [("urlprefix-:53 proto=udp", true), ("urlprefix-/", false)] {
        let mut web = job("web", 1);
        web.groups[0].services[0].tags = vec![tag.to_owned()];
        let mut log = Log::running_job(web);
        log.must(Command::SetFeatureLevel { level: cluster_state::FEATURE_LEVEL });
        for (awaited_port, expected) in [(Some(8080), is_marked), (None, false)] {
            let mut update = log.update_of(alloc_id(1), ClientStatus::Running);
            update.task_states.get_mut("main").unwrap().change_findings(|found| found.awaited_port = awaited_port);
            assert_eq!(log.update(1, vec![update]), []);
            assert_eq!(
                log.state.services().instances_of("web").next().unwrap().balancing.is_unbound,
                expected,
                "{tag}"
            );
        }
    }
}

#[test]
fn an_instance_accepts_udp_once_its_node_has_seen_such_a_socket() {
    let mut log = Log::running();
    for (udp_port, expected) in [(8081, false), (8080, true)] {
        let mut update = log.update_of(alloc_id(1), ClientStatus::Running);
        update.task_states.get_mut("main").unwrap().change_findings(|found| found.udp_ports = vec![udp_port]);
        assert_eq!(log.update(1, vec![update]), []);
        assert_eq!(route_tags::edge::accepts_udp(log.state.services().instances_of("web").next().unwrap()), expected);
    }
}

#[test]
fn a_canary_is_not_placed_after_its_deployment_has_ended() {
    let mut log = Log::running_job(job("web", 1));
    let mut changed = job("web", 1);
    changed.meta.insert("build".to_owned(), "2".to_owned());
    log.register(changed);
    let part =
        AllocDeployment { id: DeploymentId::from_random(1), healthy: None, changed_at: Timestamp(1), canary: true };
    let canary = Allocation { deployment: Some(part), ..placement(&log, "web", 0, 10) };
    assert_eq!(log.apply_plan("web", vec![canary], Vec::new()), [alloc_id(10)]);
}

#[test]
fn canaries_have_tags_and_meta_of_their_own() {
    let mut web = job("web", 1);
    let service = &mut web.groups[0].services[0];
    service.tags = vec!["stable".to_owned()];
    service.canary_tags = Some(vec!["canary".to_owned()]);
    service.canary_meta = BTreeMap::from([("vip_port".to_owned(), "8443".to_owned())]);
    let mut log = Log::running_job(web);
    let seen = |log: &Log| log.state.services().instances().map(|i| (i.tags.clone(), i.vip_port)).collect::<Vec<_>>();
    assert_eq!(seen(&log), [(vec!["stable".to_owned()], Some(8080))]);
    let mut image = log.state.image();
    let part =
        AllocDeployment { id: DeploymentId::from_random(1), healthy: None, changed_at: Timestamp(1), canary: true };
    for alloc in image.allocs.iter_mut().map(Arc::make_mut) {
        alloc.deployment = Some(part.clone());
    }
    log.state = Catalog::from_image(image);
    assert_eq!(seen(&log), [(vec!["canary".to_owned()], Some(8443))]);
}

#[test]
fn address_mode_host_advertises_the_node_but_routes_to_the_allocation() {
    let mut web = job("web", 1);
    web.groups[0].services[0].address_mode = AddressMode::Host;
    let log = Log::running_job(web);
    let instance = log.state.services().instances().next().expect("runs");
    let alloc = log.state.allocs().iter().next().expect("is there");
    let node = log.state.nodes().get(alloc.node_id).expect("is there");
    assert_eq!((Some(instance.address), instance.port), (alloc.address, 8080));
    assert_eq!(instance.advertised_addr(), SocketAddr::new(node.address, alloc.ports[0].host_port));
}

#[test]
fn an_explicit_address_is_advertised_if_it_resolves_on_the_node() {
    let advertised = |address: &str, key: &str| {
        let mut web = job("web", 1);
        web.groups[0].services[0].address = Some(address.to_owned());
        let mut image = Log::running_job(web).state.image();
        for node in image.nodes.iter_mut().map(Arc::make_mut) {
            node.attributes.insert(key.to_owned(), "203.0.113.7".to_owned());
        }
        let state = Catalog::from_image(image);
        let instance = state.services().instances().next().expect("runs");
        let alloc = state.allocs().iter().next().expect("is there");
        let at = instance.advertised_addr();
        assert_eq!((Some(instance.address), instance.port), (alloc.address, 8080), "traffic goes to the allocation");
        (at.ip().to_string(), at.port() == alloc.ports[0].host_port)
    };
    let public = "${attr.unique.platform.aws.public-ipv4}";
    assert_eq!(advertised("192.0.2.1", "other"), ("192.0.2.1".to_owned(), true));
    assert_eq!(advertised(public, "unique.platform.aws.public-ipv4"), ("203.0.113.7".to_owned(), true));
    assert!(!advertised(public, "other").1, "as without an address");
}

#[test]
fn tagged_addresses_default_to_the_service_port() {
    let mut web = job("web", 1);
    let chosen = [("wan", "192.0.2.1"), ("dns", "${node.unique.name}:53"), ("gone", "${attr.none}")];
    web.groups[0].services[0].tagged_addresses = chosen.map(|(name, text)| (name.to_owned(), text.to_owned())).into();
    let log = Log::running_job(web);
    let instance = log.state.services().instances().next().expect("runs");
    let tagged = log.state.tagged_addresses(instance).into_iter();
    let tagged: Vec<_> = tagged.map(|(name, at)| (name, at.address, at.port)).collect();
    let expect = |name: &str, address: &str, port| (name.to_owned(), address.to_owned(), port);
    assert_eq!(tagged, [expect("dns", &instance.node_name, 53), expect("wan", "192.0.2.1", 8080)]);
}

#[test]
fn tags_and_meta_are_interpolated_per_allocation() {
    let mut web = job("web", 1);
    web.meta.insert("host".to_owned(), "shop.example".to_owned());
    let service = &mut web.groups[0].services[0];
    service.tags =
        ["urlprefix-${NOMAD_META_host}/", "${NOMAD_ALLOC_INDEX}-${meta.rack}", "${NOPE}", "${NOMAD_PORT_main_http}"]
            .map(str::to_owned)
            .into();
    service.meta.insert("node".to_owned(), "on ${node.unique.name}".to_owned());
    let mut log = Log::running_job(web);
    let instance = log.state.services().instances().next().expect("runs").clone();
    assert_eq!(instance.tags, ["urlprefix-shop.example/", "0-${meta.rack}", "${NOPE}", "8080"]);
    assert_eq!(instance.meta["node"], format!("on {}", instance.node_name));
    let mut image = log.state.image();
    for node in image.nodes.iter_mut().map(Arc::make_mut) {
        node.meta.insert("rack".to_owned(), "r7".to_owned());
    }
    log.state = Catalog::from_image(image);
    assert_eq!(log.state.services().instances().next().expect("runs").tags[1], "0-r7");
}

#[test]
fn the_routing_generation_moves_only_when_routing_does() {
    let mut log = Log::running();
    let before = log.state.routing();
    assert_eq!(before.services.len(), 1);
    let mut event = update(&log, 1, ClientStatus::Running);
    event.client_description = "only the report changed".to_owned();
    log.update(1, vec![event]);
    log.register(job("db", 1));
    assert_eq!(log.state.table_index(Table::Jobs), log.state.index());
    let with_db = log.state.routing();
    assert!(with_db.generation > before.generation, "a newly declared service has a VIP to publish");
    log.must(Command::UpsertEvals(vec![eval(900, "db")]));
    assert_eq!(log.state.routing(), with_db);
    log.must(status(1, 1, NodeStatus::Suspect));
    assert_eq!(log.state.routing().generation.0, log.state.index().0);
}

#[test]
fn routing_includes_allocations_while_intentions_are_enforced() {
    let mut log = Log::running();
    let mut routing = crate::Routing::default();
    let mut advertised = |log: &Log| -> Vec<(String, Vec<u16>)> {
        routing.update(&log.state);
        assert_eq!(*routing.state(), log.state.routing(), "incremental and full routing agree");
        let allocs = routing.state().allocs.values();
        allocs.map(|one| (one.services.join(","), one.guarded.iter().map(|one| one.port).collect())).collect()
    };
    assert_eq!(advertised(&log), []);
    let mut db = job("db", 1);
    db.groups[0].services[0].meta.insert("mesh.intentions".to_owned(), "enforce".to_owned());
    log.register(db);
    let port = model::AllocatedPort { label: "http".to_owned(), host_port: 20_002, to: 8080, address: None };
    let placed = Allocation { ports: vec![port], ..placement(&log, "db", 0, 2) };
    log.apply_plan("db", vec![placed], Vec::new());
    // Its tasks do not run yet.
    log.update(1, vec![update(&log, 2, ClientStatus::Pending)]);
    assert_eq!(log.state.routing_generation().0, log.state.index().0);
    assert_eq!(advertised(&log), [("web".to_owned(), vec![]), ("db".to_owned(), vec![8080])]);
    log.report(2, ClientStatus::Complete);
    assert_eq!(log.state.routing_generation().0, log.state.index().0);
    assert_eq!(advertised(&log), []);
}

#[test]
fn a_check_moves_the_index_of_health_and_not_the_routing() {
    let mut log = Log::running();
    let before = log.state.clone();
    let routing = log.state.routing_generation();
    let mut report = update(&log, 1, ClientStatus::Running);
    report.checks.iter_mut().for_each(|(_, check)| check.output = "slow".to_owned());
    log.update(1, vec![report]);
    assert_eq!(
        (log.state.services().health_index("web"), log.state.services().checks_index()),
        (log.state.index(), log.state.index())
    );
    assert_eq!(log.state.services().health_changed_since(before.services()).collect::<Vec<_>>(), ["web"]);
    assert_eq!(
        (log.state.routing_generation(), log.state.image().tables.len()),
        (routing, before.image().tables.len())
    );
    assert!(log.state.services().modify_index("web") < log.state.index());
    // A server that starts from a snapshot does not know earlier changes.
    let begun = Catalog::from_image(log.state.image());
    assert_eq!(begun.services().health_index("web"), log.state.index());

    let before = log.state.clone();
    let meta = BTreeMap::from([("rack".to_owned(), "2".to_owned())]);
    log.must(Command::RegisterNode(Box::new(Node { epoch: Epoch(2), meta, ..node(1, "n1") })));
    assert_eq!(log.state.services().health_changed_since(before.services()).collect::<Vec<_>>(), ["web"]);
}

#[test]
fn the_vip_port_follows_the_contract() {
    let cases = [
        (Some("443"), Some(8080), Some(80), Some(443)),
        (Some("none"), Some(8080), Some(80), Some(8080)),
        (None, None, Some(80), Some(80)),
        (None, None, None, None),
    ];
    for (meta, to, static_port, expected) in cases {
        let mut job = job("web", 1);
        let group = &mut job.groups[0];
        let ports = vec![PortRequest { label: "http".to_owned(), static_port, to, host_network: None }];
        group.network = Some(Network::of(NetworkMode::Host, ports));
        group.services[0].meta.extend(meta.map(|port| ("vip_port".to_owned(), port.to_owned())));
        let log = Log::running_job(job);
        let instance = log.state.services().instances().next().unwrap();
        assert_eq!(instance.vip_port, expected, "{meta:?} {to:?} {static_port:?}");
        assert_eq!((instance.address, instance.port), (node(1, "n1").address, 20_001));
    }
}

#[test]
fn a_port_of_a_host_network_is_at_the_networks_address() {
    let public = IpAddr::from([203, 0, 113, 7]);
    let network = HostNetwork { interface: "eth1".to_owned(), address: public, ports: model::NodePorts::default() };
    let mut n1 = node(1, "n1");
    n1.inventory.networks.insert("public".to_owned(), network);
    for (mode, expected) in [
        (NetworkMode::Host, (public, 443, InstanceNetwork::External, None)),
        (
            NetworkMode::Bridge,
            (
                [10, 64, 0, 5].into(),
                8443,
                InstanceNetwork::Bridge,
                Some(model::Advertised::Address((public, 443).into())),
            ),
        ),
    ] {
        let mut log = Log::ready().at_initial_level();
        log.must(Command::RegisterNode(Box::new(n1.clone())));
        assert_eq!(
            log.state.nodes().get(node_id(1)).unwrap().inventory,
            Default::default(),
            "not stored at the initial level"
        );
        log.raise_level();
        log.must(Command::RegisterNode(Box::new(Node { epoch: Epoch(2), ..n1.clone() })));
        let mut job = job("web", 1);
        let host_network = Some("public".to_owned());
        let port = PortRequest { label: "http".to_owned(), static_port: Some(443), to: Some(8443), host_network };
        job.groups[0].network = Some(Network::of(mode, vec![port]));
        job.groups[0].services[0].address_mode = AddressMode::Host;
        log.register(job);
        let port = |address| model::AllocatedPort { label: "http".to_owned(), host_port: 443, to: 8443, address };
        let at = |address, id| Allocation { ports: vec![port(address)], ..placement(&log, "web", 0, id) };
        let requested = vec![at(None, 1), at(Some([203, 0, 113, 8].into()), 2), at(Some(public), 3)];
        assert_eq!(
            log.apply_plan("web", requested, Vec::new()),
            [1, 2].map(alloc_id),
            "the network has another address"
        );
        log.report(3, ClientStatus::Running);
        let found = log.state.services().instances().next().unwrap();
        assert_eq!((found.address, found.port, found.network, found.advertised_addr.clone()), expected);
    }
}

#[test]
fn a_service_keeps_its_address() {
    let mut log = Log::running();
    let vip = log.state.services().vip("web").unwrap();
    assert_eq!(vip, IpAddr::from([10, 43, 0, 1]));
    log.register(job("db", 1));
    assert_eq!(log.state.services().vip("db"), Some(IpAddr::from([10, 43, 0, 2])));
    log.report(1, ClientStatus::Complete);
    log.deregister("web", true);
    log.register(job("cache", 1));
    log.register(job("web", 1));
    assert_eq!(log.state.services().vip("web"), Some(vip));
}

#[test]
fn a_recovered_state_has_a_newer_generation_than_agents_saw() {
    let mut log = Log::running();
    let known = log.state.routing();
    let later = Index(1 << 32);
    log.state.advance_indexes_to(later);
    let mut state = Catalog::from_image(log.state.image());
    assert_eq!((state.index(), state.routing_generation().0), (later, later.0));
    assert_eq!((state.routing().services, state.table_index(Table::Jobs)), (known.services, later));
    assert_eq!(state.store().kv_prefix_index("config/"), later);
    assert!(
        state
            .apply(Index(later.0 + 1), &at(11, Command::SetFeatureLevel { level: cluster_state::FEATURE_LEVEL }))
            .is_ok()
    );
}

#[test]
fn a_restore_does_not_reassign_newer_vips() {
    let mut log = Log::running();
    let image = Box::new(log.state.image());
    log.register(job("late", 1));
    let assigned = log.state.services().vip("late");
    log.must(Command::RestoreCatalog { image, evals: Vec::new() });
    log.register(job("new", 1));
    assert!(assigned.is_some() && log.state.services().vip("new") != assigned);
    log.register(job("late", 1));
    assert_eq!(log.state.services().vip("late"), assigned);
}

/// A catalog into which snapshots of other clusters can be restored.
fn heir() -> Log {
    let mut log = Log::default();
    let authority = CertificateAuthority { certificate_der: vec![7], sealed_key: vec![2] };
    let alloc_range = "10.64.0.0/11".parse().unwrap();
    let vip_range = "10.43.0.0/16".parse().unwrap();
    log.must(Command::Bootstrap { authority, alloc_range, vip_range });
    log
}

fn restore(from: &Log) -> Command {
    Command::RestoreCatalog { image: Box::new(from.state.image()), evals: Vec::new() }
}

fn node_state(log: &Log, n: u128) -> (NodeStatus, bool) {
    (log.state.nodes().get(node_id(n)).unwrap().status, log.state.nodes().is_awaiting_rejoin(node_id(n)))
}

#[test]
fn allocations_survive_a_restore_into_a_new_cluster() {
    let mut lost = Log::running();
    let mut heir = heir();
    lost.must(Command::RegisterNode(Box::new(node(2, "n2"))));
    lost.must(status(2, 1, NodeStatus::Down));
    heir.must(restore(&lost));
    assert_eq!(node_state(&heir, 1), (NodeStatus::Suspect, true));
    assert_eq!(node_state(&heir, 2), (NodeStatus::Down, false), "it was down before");
    let instances = |log: &Log| log.state.services().instances().map(|instance| instance.alloc_id).collect::<Vec<_>>();
    assert!(!instances(&heir).is_empty() && instances(&heir) == instances(&lost));
    heir.must(Command::RegisterNode(Box::new(Node { epoch: Epoch(2), ..node(1, "n1") })));
    assert_eq!(node_state(&heir, 1), (NodeStatus::Ready, false));
    let blocks = |log: &Log| log.state.nodes().get(node_id(1)).unwrap().blocks.clone();
    assert_eq!(blocks(&heir), blocks(&lost));
}

#[test]
fn restored_nodes_that_cannot_rejoin_are_not_awaited() {
    let mut lost = Log::ready();
    let mut heir = heir();
    let mut same = Log::ready();
    ["n1", "n2"]
        .into_iter()
        .zip(1..)
        .for_each(|(name, n)| drop(lost.must(Command::RegisterNode(Box::new(node(n, name))))));
    heir.must(Command::RegisterNode(Box::new(node(3, "n2"))));
    heir.must(restore(&lost));
    assert_eq!(node_state(&heir, 2), (NodeStatus::Down, false), "another node has its name");
    same.must(restore(&lost));
    assert_eq!(node_state(&same, 1), (NodeStatus::Down, false), "its own cluster has collected it");
}

#[test]
fn a_full_vip_range_reclaims_unused_vips() {
    let mut log = Log::default();
    log.must(bootstrap("10.64.0.0/11", "10.43.0.0/30"));
    log.register(job("one", 0));
    log.register(job("two", 0));
    let full = Command::RegisterJob { job: Box::new(job("three", 0)), eval: eval(50, "three"), enforce_index: None };
    assert!(matches!(log.refused(full), Refusal::AddressesExhausted { .. }));
    log.deregister("one", true);
    log.register(job("three", 0));
    assert_eq!(log.state.services().vip("three"), Some(IpAddr::from([10, 43, 0, 1])));
    assert_eq!(log.state.services().vip("one"), None);
}

#[test]
fn a_full_vip_range_keeps_the_vips_of_the_registering_job() {
    let mut log = Log::default();
    log.must(bootstrap("10.64.0.0/11", "10.43.0.0/30"));
    log.register(job("one", 0));
    log.register(job("two", 0));
    log.deregister("one", true);
    log.deregister("two", true);
    let mut both = job("three", 0);
    let one = Service { name: "one".to_owned(), ..both.groups[0].services[0].clone() };
    both.groups[0].services.push(one);
    log.register(both);
    let vips = ["one", "two", "three"].map(|name| log.state.services().vip(name));
    assert_eq!(vips, [Some([10, 43, 0, 1].into()), None, Some([10, 43, 0, 2].into())]);
}

#[test]
fn service_lookup_ignores_case_but_prefers_an_exact_match() {
    let mut web = job("web", 1);
    web.groups[0].services[0].name = "Web".to_owned();
    let mut log = Log::running_job(web);
    assert_eq!(
        ["web", "Web", "db"].map(|name| log.state.services().registered_name(name).to_owned()),
        ["Web", "Web", "db"]
    );
    log.report(1, ClientStatus::Complete);
    assert_eq!(
        log.state.services().registered_name("web"),
        "Web",
        "blocking queries see that it has no instances left"
    );
}

#[test]
fn history_stays_bounded() {
    let mut log = Log::running();
    for n in 0..400 {
        let id = 1000 + n;
        let live = log.state.allocs().iter().find(|alloc| alloc.is_live()).map(|alloc| alloc.id);
        live.into_iter().for_each(|id| log.report_id(id, ClientStatus::Failed));
        let next = vec![placement(&log, "web", 0, id)];
        assert_eq!(log.apply_plan("web", next, Vec::new()), []);
    }
    assert!(log.state.allocs().iter().count() <= 200, "{}", log.state.allocs().iter().count());
    assert!(log.state.evals().iter().count() <= 80, "{}", log.state.evals().iter().count());
    let of_node = log.state.allocs().of_node(node_id(1)).count();
    assert_eq!(of_node, log.state.allocs().iter().count());
}

fn plan_of(eval: &Evaluation, placements: Vec<Allocation>, stops: Vec<PlannedStop>) -> Plan {
    Plan {
        eval_id: eval.id,
        job_id: eval.job_id.clone(),
        // As if the plan were made from the newest state.
        snapshot_index: Index(u64::MAX),
        is_partial: false,
        preemption_evals: Vec::new(),
        stops,
        placements,
        in_place: Vec::new(),
        preparations: Vec::new(),
        restarts: Vec::new(),
        failures: BTreeMap::new(),
        queued: BTreeMap::new(),
        deployment: None,
        follow_up_at: None,
    }
}

fn update(log: &Log, id: u128, client: ClientStatus) -> AllocUpdate {
    log.update_of(alloc_id(id), client)
}

#[test]
fn a_signing_key_is_unused_once_its_allocations_have_ended() {
    let mut log = Log::running();
    let add = |id: &str, replaced: Option<&str>| {
        let key = SigningKey {
            id: id.to_owned(),
            modulus: vec![1],
            sealed_key: vec![2],
            created_at: Timestamp::NEVER,
            created_at_index: Index(0),
        };
        Command::ChangeSigningKeys(SigningKeyChange::Add { key, replaced: replaced.map(str::to_owned) })
    };
    let remove = |id: &str| Command::ChangeSigningKeys(SigningKeyChange::Remove { ids: vec![id.to_owned()] });
    log.must(add("a", None));
    log.refused(add("b", None));
    log.must(add("b", Some("a")));
    log.register(job("web", 2));
    let second = placement(&log, "web", 1, 2);
    log.apply_plan("web", vec![second], Vec::new());
    assert_eq!(log.state.unused_signing_keys(), Vec::<String>::new());
    log.report(1, ClientStatus::Complete);
    assert_eq!(log.state.unused_signing_keys(), ["a"]);
    log.refused(remove("b"));
    log.must(remove("a"));
    let restored = Catalog::from_image(log.state.image());
    assert_eq!(restored.cluster().signing_keys().iter().map(|key| key.id.as_str()).collect::<Vec<_>>(), ["b"]);
}

fn placement(log: &Log, job: &str, slot: u32, id: u128) -> Allocation {
    log.placement(job, slot, alloc_id(id))
}

impl Log {
    fn apply_plan(&mut self, job: &str, placements: Vec<Allocation>, stops: Vec<PlannedStop>) -> Vec<AllocId> {
        let eval = self.new_eval(job);
        self.must(Command::UpsertEvals(vec![eval.clone()]));
        let plan = Box::new(plan_of(&eval, placements, stops));
        self.must(Command::ApplyPlan { plan, follow_up: None }).dropped
    }

    /// One node with one running, healthy allocation of the job.
    fn running_job(job: model::Job) -> Self {
        let mut log = Self::ready();
        log.must(Command::RegisterNode(Box::new(node(1, "n1"))));
        log.register(job);
        let ports = vec![model::AllocatedPort { label: "http".to_owned(), host_port: 20_001, to: 8080, address: None }];
        let first = Allocation { ports, ..placement(&log, "web", 0, 1) };
        assert_eq!(log.apply_plan("web", vec![first], Vec::new()), []);
        log.report(1, ClientStatus::Running);
        log
    }

    fn running() -> Self {
        Self::running_job(job("web", 1))
    }

    fn report(&mut self, id: u128, client: ClientStatus) {
        self.report_id(alloc_id(id), client);
    }

    fn report_id(&mut self, id: AllocId, client: ClientStatus) {
        let update = self.update_of(id, client);
        assert_eq!(self.update(1, vec![update]), []);
    }

    fn update(&mut self, node: u128, updates: Vec<AllocUpdate>) -> Vec<AllocId> {
        let epoch = self.state.nodes().get(node_id(node)).unwrap().epoch;
        self.must(Command::UpdateAllocs { node_id: node_id(node), epoch, updates, evals: Vec::new() }).dropped
    }
}

/// The job that a dispatch of `parent` creates.
fn child_of(parent: &str, id: &str, token: &str) -> Job {
    let parent = Some(JobId::in_default(parent));
    Job { parent, dispatch_token: token.to_owned(), kind: JobKind::Batch, ..job(id, 1) }
}

fn parameterized(id: &str) -> Job {
    let none = Default::default;
    let rule = Parameterized { payload: PayloadRule::Optional, meta_required: none(), meta_optional: none() };
    Job { parameterized: Some(rule), kind: JobKind::Batch, ..job(id, 1) }
}

fn periodic(id: &str) -> Job {
    let crons = vec!["* * * * *".to_owned()];
    let time_zone = "UTC".to_owned();
    let rule = Periodic { enabled: true, crons, prohibit_overlap: true, time_zone };
    Job { periodic: Some(rule), kind: JobKind::Batch, ..job(id, 1) }
}

#[test]
fn a_dispatch_makes_a_job_once_per_token() {
    let mut log = Log::ready();
    log.register(parameterized("etl"));
    assert_eq!(log.state.evals().iter().count(), 0, "nothing of a template is placed");
    let dispatch = |log: &mut Log, id: &str, token: &str| Command::DispatchJob {
        child: Box::new(child_of("etl", id, token)),
        eval: log.new_eval(id),
    };
    let jobs = |log: &Log| {
        log.state.jobs().children(&JobId::in_default("etl")).map(|job| job.id.name().to_owned()).collect::<Vec<_>>()
    };
    for (id, token) in [("etl/1", "a"), ("etl/2", "a"), ("etl/3", ""), ("etl/4", "")] {
        let command = dispatch(&mut log, id, token);
        log.must(command);
    }
    assert_eq!(jobs(&log), ["etl/1", "etl/3", "etl/4"]);
    assert_eq!(log.state.evals().iter().filter(|eval| eval.status == EvalStatus::Pending).count(), 3);
    let refused = dispatch(&mut log, "etl/3", "new");
    assert!(matches!(log.refused(refused), Refusal::JobInvalid { .. }));
    log.deregister("etl", false);
    let late = dispatch(&mut log, "etl/5", "");
    assert!(matches!(log.refused(late), Refusal::JobInvalid { .. }));
    log.register(job("web", 1));
    let eval = log.new_eval("web/1");
    let not_one = Command::DispatchJob { child: Box::new(child_of("web", "web/1", "")), eval };
    assert!(matches!(log.refused(not_one), Refusal::JobInvalid { .. }));
}

#[test]
fn a_periodic_job_is_launched_once_for_each_time() {
    let mut log = Log::ready();
    log.now = 120;
    log.register(periodic("cron"));
    let launch = |log: &mut Log, secs: u64, child: bool| Command::LaunchPeriodic {
        parent: JobId::in_default("cron"),
        launch: Timestamp::from_secs(secs),
        child: child.then(|| Box::new(child_of("cron", &format!("cron/periodic-{secs}"), ""))),
        eval: log.new_eval(&format!("cron/periodic-{secs}")),
    };
    for (secs, child) in [(60, true), (60, true), (120, false), (90, true)] {
        let command = launch(&mut log, secs, child);
        log.must(command);
    }
    let (_, launched_for) = log.state.jobs().periodic().next().unwrap();
    assert_eq!(launched_for, Timestamp::from_secs(120));
    assert_eq!(log.state.jobs().children(&JobId::in_default("cron")).count(), 2);
    let changed = Command::RegisterJob { job: Box::new(job("cron", 1)), eval: eval(9, "cron"), enforce_index: None };
    assert!(matches!(log.refused(changed), Refusal::JobInvalid { .. }));
    log.deregister("cron", false);
    assert_eq!(log.state.jobs().periodic().count(), 0);
}

#[test]
fn the_newest_run_of_a_periodic_job_and_its_last_success_outlast_the_retention() {
    let mut log = Log::running();
    log.register(periodic("cron"));
    let parent = JobId::in_default("cron");
    let results = [ClientStatus::Complete, ClientStatus::Complete, ClientStatus::Failed, ClientStatus::Failed];
    for (number, result) in (1..).zip(results) {
        log.now += 60;
        let id = format!("cron/periodic-{number}");
        let launch = Timestamp::from_secs(log.now);
        let child = Some(Box::new(Job { submitted_at: launch, ..child_of("cron", &id, "") }));
        let eval = log.new_eval(&id);
        log.must(Command::LaunchPeriodic { parent: parent.clone(), launch, child, eval });
        let placed = placement(&log, &id, 0, 50 + number);
        log.apply_plan(&id, vec![placed], Vec::new());
        log.report(50 + number, result);
        let mut ended =
            log.state.evals().of_job(&JobId::in_default(&id)).map(|eval| Evaluation::clone(eval)).collect::<Vec<_>>();
        ended.iter_mut().for_each(|eval| eval.status = EvalStatus::Complete);
        log.must(Command::UpsertEvals(ended));
    }
    assert_eq!(log.state.last_success(&parent).unwrap().0.name(), "cron/periodic-2");

    let collected = |retention| log.state.garbage(Timestamp::from_secs(log.now + 100 * 3600), retention, 10).jobs;
    assert_eq!(collected(Retention::DEFAULT), ["cron/periodic-1", "cron/periodic-3"].map(JobId::in_default));
    assert_eq!(collected(Retention::NONE).len(), 4, "an operator asks for all of it");
}

#[test]
fn a_restart_is_a_new_version_that_job_files_do_not_undo() {
    let mut log = Log::running();
    let eval = log.new_eval("web");
    log.must(Command::RestartJob { job_id: JobId::in_default("web"), eval });
    let newest = |log: &Log| Job::clone(log.state.jobs().get(&JobId::in_default("web")).unwrap());
    assert_eq!((newest(&log).version, newest(&log).restarts), (1, 1));
    let as_before = Job { restarts: 0, ..newest(&log) };
    log.register(as_before);
    assert_eq!((newest(&log).version, newest(&log).restarts), (1, 1));
    let mark = |version| Command::MarkStable { job_id: JobId::in_default("web"), version, stable: true };
    log.must(mark(0));
    assert_eq!(log.state.jobs().versions(&JobId::in_default("web")).iter().filter(|job| job.stable).count(), 1);
    assert!(matches!(log.refused(mark(7)), Refusal::JobInvalid { .. }));
    let lower = plan_of(&log.new_eval("web"), Vec::new(), Vec::new());
    assert!(matches!(
        log.refused(Command::ApplyPlan { plan: Box::new(lower), follow_up: None }),
        Refusal::EvalUnknown { .. }
    ));
}

#[test]
fn each_version_keeps_the_file_that_it_was_submitted_as() {
    let mut log = Log::ready();
    let id = JobId::in_default("web");
    let source = |text: &str| Some(Arc::new(JobSource { text: text.to_owned(), ..JobSource::default() }));
    let files = |log: &Log| {
        let versions = log.state.jobs().versions(&id).iter();
        let files = versions.map(|job| log.state.jobs().source(&id, job.version).map(|source| source.text.clone()));
        files.collect::<Option<String>>()
    };
    log.register(Job { source: source("a"), ..job("web", 1) });
    log.register(Job { source: source("b"), ..job("web", 2) });
    let again = log.new_eval("web");
    log.must(Command::RestartJob { job_id: id.clone(), eval: again });
    assert_eq!(files(&log).as_deref(), Some("bba"));
    assert!(log.state.jobs().versions(&id).iter().all(|job| job.source.is_none()), "agents have no use for it");

    // A failed deployment registers an old version again.
    let known = log.state.jobs().record(&id).unwrap();
    let reverted = crate::jobs::versions::reregister(known, &known.versions[2], Index(100), log.state.rules());
    assert_eq!(reverted.sources[&reverted.newest().version].text, "a");

    log.register(job("web", 3));
    assert_eq!(log.state.jobs().source(&id, 3), None, "it was submitted without");
    let source = source(&"a".repeat(JobSource::BYTES_MAX + 1));
    let large = Box::new(Job { source, ..job("web", 4) });
    let refusal = log.refused(Command::RegisterJob { job: large, eval: eval(9, "web"), enforce_index: None });
    assert!(matches!(refusal, Refusal::JobInvalid { .. }));
}

#[test]
fn gc_removes_old_terminal_objects_and_keeps_needed_ones() {
    let mut log = Log::running();
    log.register(Job { kind: JobKind::Batch, ..job("once", 1) });
    let placed = placement(&log, "once", 0, 50);
    log.apply_plan("once", vec![placed], Vec::new());
    log.report(50, ClientStatus::Complete);
    let collect = |log: &mut Log, retention| {
        let garbage = log.state.garbage(Timestamp::from_secs(log.now), retention, 1000);
        log.must(Command::CollectGarbage(Box::new(garbage.clone())));
        garbage
    };
    assert!(collect(&mut log, Retention::DEFAULT).is_empty());
    log.now += 3600;
    let garbage = collect(&mut log, Retention::DEFAULT);
    assert!(!garbage.evals.is_empty() && garbage.jobs.is_empty() && garbage.allocs.is_empty());
    assert!(log.state.jobs().get(&JobId::in_default("once")).is_some(), "batch jobs are retained longer");
    log.now += 4 * 3600;
    assert_eq!(collect(&mut log, Retention::DEFAULT).jobs, [JobId::in_default("once")]);
    assert!(log.state.allocs().get(alloc_id(50)).is_none());
    // The failed allocation is kept: the service still runs, and the last allocation of its slot records
    // how often it failed.
    log.report(1, ClientStatus::Failed);
    log.now += 10 * 24 * 3600;
    assert!(collect(&mut log, Retention::NONE).allocs.is_empty());
    assert!(log.state.allocs().get(alloc_id(1)).is_some() && log.state.jobs().get(&JobId::in_default("web")).is_some());
    // A node that is down is removed once it has no allocations.
    log.must(status(1, 1, NodeStatus::Down));
    assert_eq!(log.state.garbage(Timestamp::from_secs(log.now), Retention::DEFAULT, 10).nodes, []);
    log.now += 24 * 3600;
    assert_eq!(collect(&mut log, Retention::DEFAULT).nodes, [node_id(1)]);
    assert_eq!(log.state.nodes().iter().count(), 0);
}

#[test]
fn system_allocations_are_collected_after_their_node() {
    let mut log = Log::running_job(Job { kind: JobKind::System, ..job("web", 1) });
    log.report(1, ClientStatus::Complete);
    let collect = |log: &mut Log| {
        log.now += 25 * 3600;
        let garbage = log.state.garbage(Timestamp::from_secs(log.now), Retention::DEFAULT, 10);
        log.must(Command::CollectGarbage(Box::new(garbage.clone())));
        (garbage.nodes, garbage.allocs)
    };
    assert_eq!(collect(&mut log), (vec![], vec![]), "it says whether the node gets another");
    log.must(status(1, 1, NodeStatus::Down));
    assert_eq!(collect(&mut log), (vec![node_id(1)], vec![]));
    assert_eq!(collect(&mut log), (vec![], vec![alloc_id(1)]));
    assert_eq!(log.state.allocs().iter().count(), 0);
}

#[test]
fn a_job_that_has_ended_is_kept_while_others_depend_on_it() {
    let mut log = Log::running();
    log.register(Job { kind: JobKind::Batch, ..job("once", 1) });
    let placed = placement(&log, "once", 0, 50);
    log.apply_plan("once", vec![placed], Vec::new());
    log.report(50, ClientStatus::Complete);
    log.register(Job { depends_on: vec![Dependency { job: "once".to_owned(), group: None }], ..job("web", 1) });
    log.now += 5 * 3600;
    let forgotten = |log: &Log| log.state.garbage(Timestamp::from_secs(log.now), Retention::DEFAULT, 10).jobs;
    assert_eq!(forgotten(&log), []);
    log.report(1, ClientStatus::Complete);
    log.deregister("web", true);
    assert_eq!(forgotten(&log), [job_id("once")]);
}

#[test]
fn a_completed_allocation_is_kept_despite_a_newer_replacement() {
    // A long chain of replacements belongs to a job that has changed since.
    for (newest, is_kept) in [(52, true), (90, false)] {
        let mut log = Log::running();

        log.register(Job { kind: JobKind::Batch, ..job("once", 1) });
        log.register(Job { depends_on: vec![Dependency { job: "once".to_owned(), group: None }], ..job("web", 1) });
        let first = placement(&log, "once", 0, 50);
        log.apply_plan("once", vec![first], Vec::new());
        log.report(50, ClientStatus::Complete);
        for id in 51..=newest {
            let next = Allocation { previous: Some(alloc_id(id - 1)), ..placement(&log, "once", 0, id) };
            log.apply_plan("once", vec![next], Vec::new());
            let stop = PlannedStop { alloc_id: alloc_id(id), reason: "not needed".to_owned(), client: None };
            log.apply_plan("once", Vec::new(), vec![stop]);
            log.report(id, ClientStatus::Complete);
        }
        log.now += 25 * 3600;
        let garbage = log.state.garbage(Timestamp::from_secs(log.now), Retention::DEFAULT, 100);
        let forgotten: Vec<AllocId> = if is_kept { Vec::new() } else { (50..newest).map(alloc_id).collect() };
        assert_eq!((garbage.jobs, garbage.allocs), (vec![], forgotten), "newest {newest}");
    }
}

#[test]
fn removals_advance_job_and_node_indexes() {
    let mut log = Log::running();
    log.register(Job { kind: JobKind::Batch, ..job("once", 1) });
    let placed = placement(&log, "once", 0, 50);
    log.apply_plan("once", vec![placed], Vec::new());
    log.report(50, ClientStatus::Complete);
    let removed = |log: &Log| (log.state.removals().of_job(&job_id("web")), log.state.removals().of_node(node_id(1)));
    assert_eq!(removed(&log), (Index(0), Index(0)));
    log.now += 5 * 3600;
    let garbage = log.state.garbage(Timestamp::from_secs(log.now), Retention::DEFAULT, 10);
    assert_eq!(garbage.jobs, [job_id("once")]);
    log.must(Command::CollectGarbage(Box::new(garbage)));
    let now = log.state.index();
    assert_eq!(removed(&log), (now, now), "old evaluations of the job, and an allocation of the node");
    let restored = Catalog::from_image(log.state.image());
    assert_eq!(restored.removals().of_job(&job_id("web")), now);
    log.register(job("other", 0));
    assert_eq!(log.state.job_removed(), now, "a job that comes removes none");
}

#[test]
fn retention_shrinks_when_too_many_objects_are_terminal() {
    let mut log = Log::running();
    for number in 0..3 {
        let name = format!("once{number}");
        log.now += 60;
        log.register(Job { kind: JobKind::Batch, ..job(&name, 1) });
        let placed = placement(&log, &name, 0, 50 + number);
        log.apply_plan(&name, vec![placed], Vec::new());
        log.report(50 + number, ClientStatus::Complete);
    }
    let now = Timestamp::from_secs(log.now);
    let all = Retention::DEFAULT;
    let kept = |jobs, allocs| log.state.capped_retention(now, all, crate::gc::RetainedMax { jobs, allocs });
    assert_eq!(kept(3, 3), all);
    assert_eq!(kept(1, 3), Retention { job: Duration::from_secs(60), ..all });
    let minutes = Duration::from_secs(120);
    assert_eq!(kept(3, 2), Retention { eval: minutes, batch_eval: minutes, ..all });
}

#[test]
fn gc_rechecks_candidates_on_apply() {
    let mut log = Log::running();
    log.deregister("web", false);
    log.report(1, ClientStatus::Complete);
    let eval = log
        .state
        .evals()
        .of_job(&JobId::in_default("web"))
        .find(|eval| eval.status == EvalStatus::Pending)
        .unwrap()
        .clone();
    log.must(Command::ApplyPlan { plan: Box::new(plan_of(&eval, Vec::new(), Vec::new())), follow_up: None });
    log.now += 5 * 3600;
    let garbage = log.state.garbage(Timestamp::from_secs(log.now), Retention::DEFAULT, 10);
    assert_eq!(garbage.jobs.len(), 1);
    log.register(job("web", 2));
    log.must(Command::CollectGarbage(Box::new(garbage)));
    assert!(log.state.jobs().get(&JobId::in_default("web")).is_some());
}

#[test]
fn preemption_requires_a_priority_gap() {
    let mut log = Log::running();
    log.register(Job { priority: 59, ..job("peer", 1) });
    log.register(Job { priority: 60, ..job("boss", 1) });
    let stop = || vec![PlannedStop { alloc_id: alloc_id(1), reason: "preempted".to_owned(), client: None }];
    assert_eq!(log.apply_plan("peer", Vec::new(), stop()), [alloc_id(1)]);
    assert_eq!(log.state.allocs().get(alloc_id(1)).unwrap().desired, DesiredStatus::Run);
    let eval = log.new_eval("boss");
    log.must(Command::UpsertEvals(vec![eval.clone()]));
    let victims = vec![log.new_eval("web")];
    let plan = Plan { preemption_evals: victims.clone(), ..plan_of(&eval, Vec::new(), stop()) };
    assert_eq!(log.must(Command::ApplyPlan { plan: Box::new(plan), follow_up: None }).dropped, []);
    assert_eq!(log.state.allocs().get(alloc_id(1)).unwrap().desired, DesiredStatus::Stop);
    assert_eq!(log.state.evals().get(victims[0].id).unwrap().status, EvalStatus::Pending);
}

#[test]
fn an_explicit_disk_size_is_a_change_only_if_the_stored_job_records_it() {
    for (stored, submitted, version) in [
        (None, Some(true), 0),
        (None, Some(false), 0),
        (Some(true), Some(true), 0),
        (Some(false), Some(true), 1),
        (Some(true), Some(false), 1),
    ] {
        let mut log = Log::ready();
        for disk_explicit in [stored, submitted] {
            let mut web = job("web", 1);
            (web.groups[0].disk_mb, web.groups[0].disk_explicit) = (300, disk_explicit);
            log.register(web);
        }
        assert_eq!(
            log.state.jobs().get(&JobId::in_default("web")).unwrap().version,
            version,
            "{stored:?} {submitted:?}"
        );
    }
}
