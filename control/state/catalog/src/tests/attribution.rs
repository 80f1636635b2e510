//! Tests of the records of who changed jobs, deployments, drains and variables.

use super::fixtures::*;
use super::plan_of;
use crate::Catalog;
use crate::features;
use cluster_state::job::history::JobChange;
use cluster_state::store::variable_history::{VERSIONS_BYTES_MAX, VERSIONS_MAX};
use cluster_state::{Command, Deployment, DeploymentUpdate, Plan, VariableChange};
use model::{Actor, DeploymentId, DeploymentStatus, Drain, Eligibility, Timestamp};
use std::collections::BTreeMap;
use std::sync::Arc;

fn by(name: &str, command: Command) -> Command {
    command.attributed_to(Some(Arc::new(Actor::region(name))))
}

fn name(author: Option<&Arc<Actor>>) -> &str {
    author.map_or("-", |author| &author.name)
}

fn submit(log: &mut Log, author: &str, count: u32) {
    let job = Box::new(job("web", count));
    let eval = log.new_eval("web");
    log.must(by(author, Command::RegisterJob { job, eval, enforce_index: None }));
}

fn lines<'a>(changes: impl IntoIterator<Item = &'a JobChange>) -> Vec<String> {
    let line = |one: &JobChange| format!("{} {} {}", one.version, one.action.as_str(), name(one.author.as_ref()));
    changes.into_iter().map(line).collect()
}

#[test]
fn a_job_records_who_changed_it_and_what_the_servers_did_by_themselves() {
    let mut log = Log::ready();
    let web = job_id("web");
    let id = DeploymentId::from_random(1);
    submit(&mut log, "ann", 1);
    submit(&mut log, "bob", 1);
    log.must(by("ann", Command::MarkStable { job_id: web.clone(), version: 0, stable: true }));
    submit(&mut log, "bob", 2);
    let eval = log.new_eval("web");
    log.must(Command::UpsertEvals(vec![eval.clone()]));
    let deployment = Deployment::begin(id, log.state.jobs().get(&web).unwrap(), BTreeMap::new(), Timestamp(1));
    let plan = Plan { deployment: Some(deployment), ..plan_of(&eval, Vec::new(), Vec::new()) };
    log.must(Command::ApplyPlan { plan: Box::new(plan), follow_up: None });
    let update = |log: &mut Log, status, revert| Command::UpdateDeployment {
        update: DeploymentUpdate { status, revert, ..DeploymentUpdate::of(id) },
        eval: log.new_eval("web"),
    };
    let commands = [
        update(&mut log, None, false),
        by("cy", update(&mut log, Some(DeploymentStatus::Paused), false)),
        by("di", update(&mut log, Some(DeploymentStatus::Running), false)),
        update(&mut log, Some(DeploymentStatus::Failed), true),
        by("ed", Command::DeregisterJob { job_id: web.clone(), purge: false, eval: log.new_eval("web") }),
        by("flo", Command::DeregisterJob { job_id: web.clone(), purge: false, eval: log.new_eval("web") }),
    ];
    for command in commands {
        log.must(command);
    }
    let of_deployment = ["1 submitted bob", "1 paused cy", "1 resumed di", "1 failed -"];
    let all = [&["0 submitted ann", "0 marked stable ann"][..], &of_deployment, &["2 auto-reverted -", "2 stopped ed"]];
    assert_eq!(lines(Catalog::from_image(log.state.image()).jobs().changes(&web)), all.concat());
    assert_eq!(lines(log.state.jobs().deployment_changes(log.state.deployments().get(id).unwrap())), of_deployment);
}

#[test]
fn old_changes_are_dropped_but_not_who_created_a_retained_version() {
    let mut log = Log::ready();
    submit(&mut log, "ann", 1);
    for turn in 0..100 {
        log.must(by("bob", Command::MarkStable { job_id: job_id("web"), version: 0, stable: turn % 2 == 0 }));
    }
    let changes = lines(log.state.jobs().changes(&job_id("web")));
    assert_eq!((changes.len(), changes[0].as_str()), (JobChange::KEPT_MAX + 1, "0 submitted ann"));
}

#[test]
fn a_drain_records_who_started_it_and_who_ended_it() {
    let mut log = Log::ready();
    log.must(Command::RegisterNode(Box::new(node(1, "n1"))));
    let set = |is_draining: bool| Command::SetNodeDrain {
        node_id: node_id(1),
        drain: is_draining.then_some(Drain {
            started_at: Timestamp(1),
            deadline: Timestamp::NEVER,
            ignore_system: false,
        }),
        eligibility: Eligibility::Eligible,
        meta: BTreeMap::new(),
        evals: Vec::new(),
    };
    let steps = [
        (by("ann", set(true)), ("ann", "-")),
        (by("bob", set(false)), ("ann", "bob")),
        (by("cy", set(false)), ("ann", "bob")),
        (by("di", set(true)), ("di", "-")),
        (set(false), ("di", "-")),
    ];
    for (command, expected) in steps {
        log.must(command);
        let authors = &log.state.nodes().get(node_id(1)).unwrap().last_drain.as_ref().unwrap().authors;
        assert_eq!((name(authors.started_by.as_ref()), name(authors.updated_by.as_ref())), expected);
    }
}

#[test]
fn a_variable_keeps_a_bounded_history_until_it_is_purged() {
    let set = |log: &mut Log, path: &str, sealed: Vec<u8>| {
        let namespace = "default".to_owned();
        let cas = None;
        let lock = None;
        log.must(by(
            "ann",
            Command::ChangeVariable(VariableChange::Set { namespace, path: path.to_owned(), sealed, cas, lock }),
        ));
        log.state.store().variable("default", path).unwrap().history.clone()
    };
    let mut log = Log::ready();
    let history = (0..20).map(|byte| set(&mut log, "app", vec![byte])).reduce(|_, last| last).unwrap();
    assert_eq!((history.version, history.earlier.len(), name(history.author.as_ref())), (19, VERSIONS_MAX, "ann"));
    assert_eq!((history.earlier[0].version, history.earlier[0].sealed.as_slice()), (18, [18].as_slice()));
    let history = (0..6).map(|_| set(&mut log, "app", vec![0; 64 << 10])).reduce(|_, last| last).unwrap();
    assert_eq!(history.earlier.len(), VERSIONS_BYTES_MAX / (64 << 10));

    let namespace = "default".to_owned();
    let path = "app".to_owned();
    log.must(Command::ChangeVariable(VariableChange::Delete { namespace, path, cas: None }));
    assert!(set(&mut log, "app", vec![1]).earlier.is_empty());
    set(&mut log, "meshctl/managed/web", vec![1]);
    assert!(set(&mut log, "meshctl/managed/web", vec![2]).earlier.is_empty(), "old private keys are not kept");
    log.state.feature_level = features::ATTRIBUTION - 1;
    assert_eq!(set(&mut log, "app", vec![2]), Default::default(), "older servers must derive the same state");
}
