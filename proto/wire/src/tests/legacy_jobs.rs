//! Jobs of clusters whose tasks had ports of their own, as `nomad job inspect` prints them.

use super::nomad_json::read;
use model::{NetworkMode, TaskDriver, TaskGroup};
use serde_json::{Value, json};

fn task(name: &str, config: Value, network: Value) -> Value {
    let resources = json!({ "CPU": 100, "MemoryMB": 64, "DiskMB": 300, "IOPS": 0, "Networks": network });
    json!({ "Name": name, "Driver": "docker", "Config": config, "Resources": resources })
}

fn group(tasks: &[Value]) -> TaskGroup {
    read(json!({ "ID": "a", "TaskGroups": [{ "Name": "g", "Tasks": tasks }] })).expect("is valid").groups.remove(0)
}

fn texts(group: &TaskGroup, task: usize, key: &str) -> String {
    match &group.tasks[task].driver {
        TaskDriver::Plugin(config) => config.texts(key).join(" "),
        _ => panic!("not a container"),
    }
}

#[test]
fn ports_of_tasks_become_the_groups_as_in_files() {
    let network = json!([{
        "Device": "", "CIDR": "", "IP": "", "MBits": 10, "DynamicPorts": [{ "Label": "http", "Value": 0 }], "ReservedPorts": null,
    }]);
    let first = json!({ "image": "a", "force_pull": "true", "port_map": [{ "http": 80 }] });
    let second =
        json!({ "image": "a", "port_map": { "http": "${NOMAD_PORT_http}" }, "args": ["-p", "${NOMAD_PORT_http}"] });
    let group = group(&[task("a", first, network.clone()), task("b", second, network)]);
    let ports: Vec<_> = group.ports().iter().map(|port| (port.label.as_str(), port.to)).collect();
    assert_eq!(ports, [("http", Some(80)), ("b_http", None)]);
    assert_eq!([texts(&group, 0, "ports"), texts(&group, 1, "ports")], ["http", "b_http"]);
    assert_eq!(texts(&group, 1, "args"), "-p ${NOMAD_PORT_b_http}");
    assert_eq!(group.tasks[1].env["NOMAD_PORT_http"], "${NOMAD_PORT_b_http}");
}

#[test]
fn a_port_map_that_leads_to_no_port_is_refused() {
    let network = json!([{ "DynamicPorts": [{ "Label": "http" }] }]);
    for (map, reason) in [
        (
            json!({ "http": "8O80" }),
            "invalid port \"8O80\" for \"http\": expected a number, or a reference to one in the task's env or meta",
        ),
        (json!([443]), "must be a map of port labels to numbers"),
    ] {
        let task = task("a", json!({ "image": "a", "port_map": map }), network.clone());
        let problems = read(json!({ "ID": "a", "TaskGroups": [{ "Name": "g", "Tasks": [task] }] })).expect_err(reason);
        assert_eq!(problems, [format!("Job.TaskGroups[0].Tasks[0].Config.port_map: {reason}")]);
    }
}

#[test]
fn containers_whose_services_are_at_their_own_address_have_one() {
    let mut task = task("a", json!({ "image": "a" }), json!(null));
    task["Services"] = json!([{ "Name": "x", "PortLabel": "8080", "AddressMode": "driver" }]);
    assert_eq!(group(&[task.clone()]).network_mode(), NetworkMode::Bridge);
    task["Services"][0]["AddressMode"] = json!("auto");
    let on_the_node = group(&[task]);
    assert_eq!((on_the_node.network_mode(), on_the_node.unreserved_port("8080")), (NetworkMode::Host, Some(8080)));
}
