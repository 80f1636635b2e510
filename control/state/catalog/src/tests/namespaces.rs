//! Tests that namespaces are isolated from each other.

use super::fixtures::*;
use crate::Catalog;
use cluster_state::{AllowDenyList, Command, ExternalChange, Namespace, NamespaceChange, Refusal, VariableChange};
use model::{
    AllocatedPort, Allocation, ClientStatus, ConfigValue, ExternalService, Job, JobId, Plugin, PluginConfig, TaskDriver,
};

fn cluster() -> Log {
    let mut log = Log::ready();
    log.must(Command::RegisterNode(Box::new(node(1, "n1"))));
    log.must(set(Namespace::named("dev")));
    log
}

pub(super) fn set(namespace: Namespace) -> Command {
    Command::ChangeNamespace(NamespaceChange::Set(Box::new(namespace)))
}

fn delete(name: &str) -> Command {
    Command::ChangeNamespace(NamespaceChange::Delete { name: name.to_owned() })
}

fn job_in(namespace: &str, name: &str) -> Job {
    Job { id: JobId::new(namespace, name), ..job(name, 1) }
}

fn registration(job: Job) -> Command {
    let eval = eval(1 << 70, &job.id.to_string());
    Command::RegisterJob { job: Box::new(job), eval, enforce_index: None }
}

fn reason(refusal: Refusal) -> String {
    refusal.to_string()
}

#[test]
fn the_same_name_in_two_namespaces_is_two_jobs_with_services_of_their_own() {
    let mut log = cluster();
    for (number, name) in [(1_u16, "web"), (2, "web@dev")] {
        log.register(job_in(job_id(name).namespace(), "web"));
        let ports =
            vec![AllocatedPort { label: "http".to_owned(), host_port: 20_000 + number, to: 8080, address: None }];
        let alloc = Allocation { ports, ..log.placement(name, 0, alloc_id(number.into())) };
        assert_eq!(log.apply_plan(name, vec![alloc], Vec::new()), []);
        log.report(number.into(), ClientStatus::Running);
    }
    let allocs = |log: &Log, name| log.state.allocs().of_job(&job_id(name)).count();
    let instances = |log: &Log, name| log.state.services().instances_of(name).count();
    assert_eq!((allocs(&log, "web"), allocs(&log, "web@dev")), (1, 1));
    assert_eq!((instances(&log, "web"), instances(&log, "web@dev")), (1, 1));
    assert_ne!(log.state.services().vip("web"), log.state.services().vip("web@dev"));
    log.deregister("web@dev", false);
    assert!(
        log.state.jobs().get(&job_id("web@dev")).unwrap().stopped
            && !log.state.jobs().get(&job_id("web")).unwrap().stopped
    );
    assert_eq!(Catalog::from_image(log.state.image()).image(), log.state.image());
}

#[test]
fn a_namespace_must_exist_while_it_has_jobs() {
    let mut log = cluster();
    assert!(reason(log.refused(registration(job_in("prod", "web")))).contains("meshctl namespace apply prod"));
    log.register(job_in("dev", "web"));
    assert!(reason(log.refused(delete("dev"))).contains("meshctl job stop -namespace dev web"));
    log.deregister("web@dev", false);
    assert!(reason(log.refused(delete("dev"))).contains("web"), "its evaluations are open");
    let dev = job_id("web@dev");
    let ended = log.state.evals().of_job(&dev).map(|eval| cluster_state::Evaluation::clone(eval));
    let ended =
        ended.map(|eval| cluster_state::Evaluation { status: cluster_state::EvalStatus::Complete, ..eval }).collect();
    log.must(Command::UpsertEvals(ended));
    let variable = |sealed: Option<Vec<u8>>| {
        let namespace = "dev".to_owned();
        let path = "app/db".to_owned();
        Command::ChangeVariable(match sealed {
            Some(sealed) => VariableChange::Set { namespace, path, sealed, cas: None, lock: None },
            None => VariableChange::Delete { namespace, path, cas: None },
        })
    };
    log.must(variable(Some(vec![1])));
    assert!(reason(log.refused(delete("dev"))).contains("app/db"));
    log.must(variable(None));
    let external = ExternalService {
        service: "db@dev".to_owned(),
        address: [192, 0, 2, 7].into(),
        port: 5432,
        vip_port: 5432,
        ..fixtures::external_service()
    };
    let id = external.id();
    log.must(Command::ChangeExternal(ExternalChange::Register(external)));
    assert!(reason(log.refused(delete("dev"))).contains("service \"db\""));
    log.must(Command::ChangeExternal(ExternalChange::Deregister { id }));
    log.must(delete("dev"));
    assert!(log.state.jobs().get(&dev).is_none() && log.state.evals().of_job(&dev).next().is_none());
    assert!(reason(log.refused(variable(Some(vec![1])))).contains("not found"));
    for (name, why) in [("default", "cannot be deleted"), ("dev", "namespace not found")] {
        assert!(reason(log.refused(delete(name))).contains(why), "{name}");
    }
}

#[test]
fn namespace_restrictions_reject_jobs() {
    let mut log = cluster();
    let denied = |name: &str| AllowDenyList { denied: [name.to_owned()].into(), ..AllowDenyList::default() };
    let dev = || Namespace::named("dev");
    let pool = |pool: &str| Job { node_pool: pool.to_owned(), ..job_in("dev", "web") };
    for (namespace, job, why) in [
        (Namespace { drivers: denied("exec"), ..dev() }, pool("default"), "driver exec of task \"main\""),
        (Namespace { network_modes: denied("bridge"), ..dev() }, pool("default"), "network mode \"bridge\""),
        (Namespace { pools: denied("gp*"), ..dev() }, pool("gpu"), "node pool \"gpu\""),
    ] {
        log.must(set(namespace));
        assert!(reason(log.refused(registration(job))).contains(why), "{why}");
    }
    log.must(set(Namespace { pools: denied("*"), ..dev() }));
    log.must(registration(pool("default")));
    for (name, why) in [("a b", "letters"), ("Dev", "letter case"), (&"a".repeat(64), "63")] {
        assert!(reason(log.refused(set(Namespace::named(name)))).contains(why), "{name}");
    }
}

#[test]
fn container_host_networking_follows_namespace_restrictions() {
    let mut log = cluster();
    let network_modes = AllowDenyList { denied: ["host".to_owned()].into(), ..AllowDenyList::default() };
    log.must(set(Namespace { network_modes, ..Namespace::named("dev") }));
    let container = |mode: &str| {
        let config = [("network_mode".to_owned(), ConfigValue::Text(mode.to_owned()))].into();
        let mut job = job_in("dev", "web");
        job.groups[0].tasks[0].driver = TaskDriver::Plugin(PluginConfig { driver: Plugin::Docker, config });
        registration(job)
    };
    for mode in ["host", "${meta.network}"] {
        assert!(reason(log.refused(container(mode))).contains(&format!("network_mode {mode:?}")), "{mode}");
    }
    log.must(container("bridge"));
}

fn raise(log: &mut Log, level: u32) {
    log.must(Command::SetFeatureLevel { level });
}

fn of_previous_release() -> Log {
    let mut log = Log::ready().at_initial_level();
    raise(&mut log, cluster_state::features::BASELINE);
    log
}

fn allow_from(log: &Log, name: &str) -> Vec<String> {
    log.state.namespaces().get(name).unwrap().allowed_callers().to_vec()
}

#[test]
fn a_new_namespace_is_closed_until_it_lists_a_caller() {
    let mut log = Log::ready();
    log.must(Command::RegisterNode(Box::new(node(1, "n1"))));
    let mut routing = crate::Routing::default();
    routing.update(&log.state);
    assert!(!routing.state().mesh.policy.restrictions.apply, "a cluster with only `default` notices nothing");

    log.must(set(Namespace::named("dev")));
    assert!(log.state.routing_generation() > routing.state().generation);
    assert!(log.state.separates("web@dev", "db") && log.state.separates("web", "db@dev"));
    log.must(set(Namespace { allow_from: Some(vec!["default".to_owned()]), ..Namespace::named("dev") }));
    log.must(set(Namespace::named("dev")));
    assert!(log.state.separates("web@dev", "db") && !log.state.separates("web", "db@dev"), "the list is kept");

    routing.update(&log.state);
    assert_eq!(Vec::from_iter(routing.state().mesh.policy.restrictions.closed.keys()), ["default"]);
    assert_eq!(Catalog::from_image(log.state.image()).routing(), *routing.state());
    let mistyped = Namespace { allow_from: Some(vec!["a b".to_owned()]), ..Namespace::named("dev") };
    assert!(reason(log.refused(set(mistyped))).contains("invalid allow_from"));
}

#[test]
fn namespaces_from_before_the_upgrade_go_on_calling_each_other() {
    let mut old = of_previous_release();
    old.must(set(Namespace::named("dev")));
    assert!(!old.state.separates("web@dev", "db"));
    let image = old.state.image();

    let mut restored = Log::ready();
    restored.must(Command::RestoreCatalog { image: Box::new(image), evals: Vec::new() });
    raise(&mut old, cluster_state::FEATURE_LEVEL);
    for mut log in [old, restored] {
        assert_eq!([allow_from(&log, "default"), allow_from(&log, "dev")], [["dev"], ["default"]]);
        assert!(!log.state.restrictions().apply);
        log.must(set(Namespace::named("staging")));
        assert!(log.state.separates("web@staging", "db") && !log.state.separates("web@dev", "db"));
    }
}

#[test]
fn a_denial_that_had_no_effect_is_audited_after_the_upgrade() {
    let mut log = of_previous_release();
    log.register(job("db", 1));
    log.register(job("api", 1));
    let deny = |destination: &str| {
        Command::ChangeIntention(cluster_state::IntentionChange::Set(cluster_state::Intention {
            source: "web".to_owned(),
            destination: destination.to_owned(),
            allow: false,
            description: String::new(),
            details: None,
            created_at_index: Default::default(),
            modified_at_index: Default::default(),
        }))
    };
    log.must(deny("db"));
    raise(&mut log, cluster_state::FEATURE_LEVEL);
    log.must(deny("api"));
    let mesh = log.state.routing().mesh;
    let is_refused = |service| mesh.refusal(&["web"], service, model::Visibility::Namespace).is_some();
    assert_eq!(["db", "api"].map(is_refused), [false, true]);
}
