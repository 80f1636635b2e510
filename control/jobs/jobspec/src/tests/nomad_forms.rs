//! Less common forms that Nomad accepts, and what they mean.

use super::{around, problems, valid_job};
use crate::Inputs;
use model::{CheckKind, ScaledResource, ServiceProvider, TaskDriver};
use serde_json::json;

/// As [`around`]; semicolons stand for line breaks.
fn file(group: &str, task: &str) -> String {
    around(group, task).replace(';', "\n")
}

fn docker(group: &str, task: &str, config: &str) -> String {
    file(group, task)
        .replace("\"exec\"", "\"docker\"")
        .replace("command = \"x\" ", &format!("\nimage = \"x\"\n{config}\n"))
}

#[test]
fn empty_values_count_as_unset() {
    let group = r#"network {;mode = "";hostname = "";};service {;name = "";port = "";provider = "";address_mode = "";};consul {;namespace = "";}"#;
    let task = r#"kill_signal = "";lifecycle {};dispatch_payload {}"#;
    let config = "logging = []\nport_map = {}\nauth {}";
    assert_eq!(valid_job(&docker(group, task, config)), valid_job(&docker("network {};service {}", "", "")));
}

#[test]
fn a_key_that_may_only_have_its_default_is_evaluated() {
    let with =
        |value: &str| format!("locals {{ space = \"{value}\" }}\n{}", file("consul { namespace = local.space }", ""));
    valid_job(&with("default"));
    assert_eq!(problems(&with("other")), ["4:10: key `namespace` is not supported yet"]);
}

#[test]
fn shared_values_are_resolved_where_the_servers_need_them() {
    let group = r#"meta {;port = "http";v = "data";};network {;port "http" {};};volume "data" { source = "s" }"#;
    let task = r#"env {;KIND = "HTTP";SIZE = 64;};volume_mount {;volume = "${NOMAD_META_v}";destination = "./d";};service {
        name = "db-${NOMAD_ALLOC_INDEX}";port = "${NOMAD_META_port}";provider = "consul"
        check {;type = "${KIND}";path = "${NOMAD_META_p}";interval = "1s";timeout = "1s";};}"#;
    let job = valid_job(&docker(group, task, "shm_size = \"${SIZE}\""));
    let task = &job.groups[0].tasks[0];
    let service = &job.groups[0].tasks[0].services[0];
    assert_eq!((service.name.as_str(), service.port_label.as_deref()), ("db-${NOMAD_ALLOC_INDEX}", Some("http")));
    assert_eq!(
        (&service.checks[0].kind, service.provider),
        (&CheckKind::http("${NOMAD_META_p}"), Some(ServiceProvider::Consul))
    );
    assert_eq!([&task.volume_mounts[0].volume, &task.volume_mounts[0].destination], ["data", "/d"]);
    assert!(matches!(&task.driver, TaskDriver::Plugin(config) if config.integer("shm_size") == Some(64)));
}

#[test]
fn a_numeric_port_on_the_host_reserves_nothing() {
    let job = valid_job(&file(r#"service {;name = "s";port = "7000";}"#, ""));
    assert_eq!((job.groups[0].ports(), job.groups[0].unreserved_port("7000")), (&[][..], Some(7000)));
}

#[test]
fn ports_of_a_task_join_those_of_its_group() {
    let task = r#"env { P = 8080 };resources {;network {;port "web" {};port "db" {};};}"#;
    let job = valid_job(&docker(r#"network {;port "db" {};}"#, task, "port_map = { web = \"${P}\", spare = 1 }"));
    let ports: Vec<_> = job.groups[0].ports().iter().map(|port| (port.label.as_str(), port.to)).collect();
    assert_eq!(ports, [("db", None), ("web", Some(8080)), ("t_db", None)]);
}

#[test]
fn a_task_has_scaling_policies_and_any_restart_policy() {
    let task =
        r#"scaling "cpu" {};scaling "mem" {;max = 9;policy { a = 1 };};restart {;attempts = 30;interval = "1s";}"#;
    let job = valid_job(&file("", task));
    let scaling: Vec<_> =
        job.groups[0].tasks[0].scaling.iter().map(|one| (one.resource, one.max, one.policy.as_str())).collect();
    assert_eq!(scaling, [(ScaledResource::Cpu, None, "{}"), (ScaledResource::Memory, Some(9), r#"{"a":1}"#)]);
    assert_eq!(
        problems(&file("", "scaling \"disk\" {}")),
        ["5:1: `scaling` of a task requires the label \"cpu\" or \"mem\""]
    );
}

#[test]
fn an_artifact_that_cannot_work_is_refused() {
    let found = problems(&file("", r#"artifact { source = "hg::https://example.com/a?token=secret" }"#));
    assert!(found[0].starts_with("5:21: invalid artifact source") && !found[0].contains("secret"), "{found:?}");
}

#[test]
fn conversion_to_json_keeps_what_is_written_and_validates_nothing() {
    let text =
        r#"job "a" {;priority = "500";task "t" {;driver = "lxc";config { m = { a = 1 } };kill_timeout = "1s";};}"#;
    let job = crate::parse_to_json("f", &text.replace(';', "\n"), &Inputs::default()).expect("converts");
    let task = json!({ "Name": "t", "Driver": "lxc", "Config": { "m": [{ "a": 1 }] }, "KillTimeout": 1_000_000_000 });
    assert_eq!(
        json!(job),
        json!({ "ID": "a", "Name": "a", "Priority": 500, "TaskGroups": [{ "Name": "t", "Tasks": [task] }] })
    );
}
