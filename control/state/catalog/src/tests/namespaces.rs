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
