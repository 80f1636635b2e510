//! Constructs that public job files for Nomad have, older ones included.

use super::{MINIMAL, around, check, old_task, parse_hcl, tasks, valid_job};
use model::{AddressMode, NetworkMode, TaskDriver, TaskGroup};

fn container(config: &str, more: &str) -> String {
    format!("task \"a\" {{\ndriver = \"docker\"\nconfig {{\nimage = \"a\"\n{config}\n}}\n{more}\n}}")
}

fn texts(group: &TaskGroup, task: usize, key: &str) -> String {
    match &group.tasks[task].driver {
        TaskDriver::Plugin(config) => config.texts(key).join(" "),
        _ => panic!("not a container"),
    }
}

#[test]
fn settings_without_effect_are_accepted() {
    for (group, task) in [
        ("consul {}", "consul {\ncluster = \"default\"\nnamespace = \"default\"\n}"),
        ("service {\naddress = \"${attr.unique.network.ip-address}\"\n}", ""),
        ("service {\naddress = \"\"\n}", ""),
        ("", "template {\ndata = \"a\"\ndestination = \"traefik.toml\"\n}"),
        ("", "artifact {\nsource = \"https://h/a\"\ndestination = \"/opt/a\"\n}"),
    ] {
        valid_job(&around(group, task));
    }
}

#[test]
fn unworkable_settings_are_rejected() {
    let reason =
        "expected an IP address, a host name, or a reference such as `${attr.unique.platform.aws.public-ipv4}`";
    check(
        &around("service {\naddress = \"db example\"\n}", ""),
        &[&format!("4:11: invalid address `db example`: {reason}")],
    );
    let both = "service {\naddress = \"192.0.2.1\"\naddress_mode = \"host\"\n}";
    let reason = "`address` requires address_mode = \"auto\", not \"host\"; remove one of the two";
    check(&around(both, ""), &[&format!("4:11: {reason}")]);
    check(&around("consul {\nnamespace = \"a\"\n}", ""), &["4:1: key `namespace` is not supported yet"]);
    let reason = "is in a directory that is mounted from the host; use a path in local/ instead";
    let template = "template {\ndata = \"a\"\ndestination = \"/etc/a.conf\"\n}";
    check(&around("", template), &[&format!("2:1: group: task `t`: `/etc/a.conf` {reason}")]);
}

#[test]
fn a_service_may_name_its_address() {
    let of = |address: &str| {
        let mut service =
            valid_job(&around(&format!("service {{\naddress = \"{address}\"\n}}"), "")).groups[0].services.remove(0);
        (service.address_mode, service.address.take())
    };
    assert_eq!(of("${attr.unique.network.ip-address}"), (AddressMode::Host, None));
    for address in ["192.0.2.1", "2001:db8::1", "${attr.unique.platform.aws.public-ipv4}"] {
        assert_eq!(of(address), (AddressMode::Auto, Some(address.to_owned())));
    }
}

#[test]
fn variable_validation_rejects_values() {
    let variable = |value: &str| {
        let rule =
            "validation {\ncondition = contains([\"dev\", \"prod\"], var.env)\nerror_message = \"dev or prod\"\n}";
        format!("variable \"env\" {{\ndefault = \"{value}\"\n{rule}\n}}{MINIMAL}")
    };
    valid_job(&variable("dev"));
    check(&variable("test"), &["3:1: invalid value for variable `env`: dev or prod"]);
}

#[test]
fn the_elements_of_a_set_are_their_own_keys() {
    let of = |each: &str| {
        let service =
            format!("dynamic \"service\" {{\nfor_each = {each}\ncontent {{\nname = \"s-${{service.key}}\"\n}}\n}}");
        let file = "locals {\nl = toset([\"a\"])\n}\nvariable \"s\" {\ntype = set(string)\ndefault = [\"a\"]\n}\n";
        valid_job(&(file.to_owned() + &around(&service, ""))).groups[0].services[0].name.clone()
    };
    assert_eq!(["toset([\"a\"])", "local.l", "var.s"].map(of), ["s-a", "s-a", "s-a"]);
    assert_eq!(of("[\"a\"]"), "s-0");
}

#[test]
fn tasks_with_ports_of_the_same_name_keep_their_own() {
    let port = "port \"http\" {}";
    let second = "port_map = { http = \"${NOMAD_PORT_http}\" }\nargs = [\"-p ${NOMAD_PORT_http}\"]";
    let (group, _) = tasks(&(old_task("a", "port_map {\nhttp = 80\n}", port) + &old_task("b-1", second, port)));
    let ports: Vec<_> = group.ports().iter().map(|port| (port.label.as_str(), port.to)).collect();
    assert_eq!(ports, [("http", Some(80)), ("b-1_http", None)]);
    assert_eq!([texts(&group, 0, "ports"), texts(&group, 1, "ports")], ["http", "b-1_http"]);
    assert_eq!(texts(&group, 1, "args"), "-p ${NOMAD_PORT_b_1_http}");
    assert_eq!(group.tasks[1].env["NOMAD_PORT_http"], "${NOMAD_PORT_b_1_http}");
    assert!(group.tasks[0].env.is_empty());
}

#[test]
fn containers_whose_services_are_at_their_own_address_have_one() {
    let service = |port: &str| format!("service {{\nname = \"x\"\nport = {port}\naddress_mode = \"driver\"\n}}");
    let (group, warnings) = tasks(&container("", &service("8080")));
    assert_eq!((group.network_mode(), warnings.len()), (NetworkMode::Bridge, 1), "{warnings:?}");
    assert_eq!(group.tasks[0].services[0].address_mode, AddressMode::Driver);
    let network = "network {\nport \"http\" {\nto = 80\n}\n}\n";
    let of_port =
        |config: &str| tasks(&format!("{network}{}", container(config, &service("\"http\"")))).0.network_mode();
    assert_eq!(of_port(""), NetworkMode::Bridge);
    assert_eq!(of_port("ports = [\"http\"]"), NetworkMode::Host, "the node's port leads there");
    let computed = service("lower(\"HTTP\")");
    let (group, warnings) = tasks(&format!("{network}{}", container("ports = [\"http\"]", &computed)));
    assert_eq!((group.network_mode(), warnings.len()), (NetworkMode::Host, 0), "what is written counts by its value");
    assert_eq!(of_port("network_mode = \"macvlan\""), NetworkMode::Host, "the task has chosen");
    let task = container("network_mode = \"macvlan\"", &service("8080"));
    let error = parse_hcl("f", &format!("job \"a\" {{\ngroup \"g\" {{\n{task}\n}}\n}}\n")).expect_err("invalid");
    assert!(error.to_string().contains("remove the container's `network_mode`"), "{error}");
}

#[test]
fn a_volume_may_be_mounted_below_a_directory_of_the_task() {
    let at = |destination: &str| {
        let mount = format!("volume_mount {{\nvolume = \"v\"\ndestination = \"{destination}\"\n}}");
        around("volume \"v\" {\ntype = \"host\"\nsource = \"s\"\n}", &mount)
    };
    let job = valid_job(&at("${NOMAD_ALLOC_DIR}/v"));
    assert_eq!(job.groups[0].tasks[0].volume_mounts[0].destination, "${NOMAD_ALLOC_DIR}/v");
    let reason = "must be a path without `..`";
    check(&at("${NOMAD_ALLOC_DIR}/../v"), &[&format!("10:15: `${{NOMAD_ALLOC_DIR}}/../v` {reason}")]);
    assert_eq!(valid_job(&at("v")).groups[0].tasks[0].volume_mounts[0].destination, "/v");
}
