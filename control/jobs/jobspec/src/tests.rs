mod analysis;
mod autoscaling;
mod connect;
mod constructs;
mod cost;
mod encodings;
mod hcl1_files;
mod multiregion;
mod nomad_forms;

use crate::{Inputs, ParseError};
use model::{
    AddressMode, CheckKind, CsiRole, Job, NetworkMode, Operator, RestartMode, TaskDriver, VolumeAccess, VolumeKind,
};
use std::time::Duration;

const MINIMAL: &str = r#"
job "a" {
  group "g" {
    task "t" {
      driver = "exec"
      config { command = "/bin/true" }
    }
  }
}
"#;

fn valid_job(text: &str) -> Job {
    parse_hcl("test.hcl", text).unwrap_or_else(|error| panic!("{error}"))
}

fn parse_hcl(file: &str, text: &str) -> Result<Job, ParseError> {
    parse_hcl_with(file, text, &Inputs::default())
}

fn parse_hcl_with(file: &str, text: &str, inputs: &Inputs) -> Result<Job, ParseError> {
    crate::parse_hcl_with(file, text, inputs).map(|parsed| parsed.job)
}

/// The problems of a file that must be rejected, each as `line:column: message`.
fn problems(text: &str) -> Vec<String> {
    let error = parse_hcl("test.hcl", text).expect_err("the file should be rejected");
    assert!(!error.problems.is_empty());
    error.problems.iter().map(|p| format!("{}:{}: {}", p.line, p.column, p.message)).collect()
}

/// A job with `group` inside its group, on line 3, and `task` inside its task, on line 5.
fn around(group: &str, task: &str) -> String {
    format!(
        "job \"a\" {{\ngroup \"g\" {{\n{group}\ntask \"t\" {{\n{task}\ndriver = \"exec\"\nconfig {{ command = \"x\" }}\n}}\n}}\n}}\n"
    )
}

fn check(text: &str, expected: &[&str]) {
    assert_eq!(problems(text), expected, "in\n{text}");
}

#[test]
fn a_minimal_job_gets_the_documented_defaults() {
    let job = valid_job(MINIMAL);
    assert_eq!((job.id.name(), job.name.as_str(), job.id.namespace()), ("a", "a", "default"));
    assert_eq!((job.region.as_str(), job.node_pool.as_str(), job.priority), ("global", "", 50));
    assert_eq!(job.datacenters, ["*"]);
    let group = &job.groups[0];
    assert_eq!((group.count, group.disk_mb, &group.network), (1, 300, &None));
    assert_eq!(group.restart, model::RestartPolicy::SERVICE);
    let task = &group.tasks[0];
    assert_eq!((task.kill_timeout, task.kill_signal.as_deref()), (Duration::from_secs(5), None));
    assert_eq!((task.resources.cpu_mhz, task.resources.memory_mb), (100, 300));
    assert_eq!((task.logs.files_max, task.logs.file_size_mb_max), (10, 10));
}

#[test]
fn the_examples_parse() {
    let web = valid_job(include_str!("../../../../examples/web.nomad.hcl"));
    assert_eq!(web.groups[0].count, 2);
    assert_eq!(web.groups[0].services[0].meta["vip_port"], "80");
    let TaskDriver::Exec(config) = &web.groups[0].tasks[0].driver else { panic!("driver") };
    assert!(config.args[1].starts_with("mkdir -p /local/www\n"), "the heredoc is not dedented: {:?}", config.args[1]);

    let demo = valid_job(include_str!("../../../../examples/demo.nomad.hcl"));
    let group = &demo.groups[0];
    assert_eq!((group.count, group.restart.mode), (6, RestartMode::Delay));
    assert_eq!(group.services[0].tags, ["urlprefix-:80 proto=tcp", "urlprefix-web.example/"]);
    assert_eq!(demo.constraints[0].attribute, "${attr.kernel.name}");
    let network = group.network.as_ref().expect("network");
    assert_eq!((network.mode, network.ports[0].to), (NetworkMode::Bridge, Some(8080)));
    let TaskDriver::Exec(config) = &group.tasks[0].driver else { panic!("driver") };
    assert!(config.args[1].contains("listen ${NOMAD_PORT_http};"), "run-time text is lost: {}", config.args[1]);
    assert!(config.args[1].contains("\\$remote_addr"), "backslashes are lost: {}", config.args[1]);
}

#[test]
fn services_keep_runtime_interpolations() {
    let group = r#"
        network {
          port "http" {}
        }
        service {
          port = "http"
          tags = ["urlprefix-${NOMAD_META_host}/", "node-${node.unique.name}"]
          meta {
            rack = "${meta.rack}"
          }
          check {
            type     = "http"
            path     = "/${NOMAD_ALLOC_ID}"
            interval = "10s"
            timeout  = "2s"
          }
        }"#;
    let job = valid_job(&around(group, ""));
    let service = &job.groups[0].services[0];
    assert_eq!(service.tags, ["urlprefix-${NOMAD_META_host}/", "node-${node.unique.name}"]);
    assert_eq!(service.meta["rack"], "${meta.rack}");
    assert!(matches!(&service.checks[0].kind, CheckKind::Http { path, .. } if path == "/${NOMAD_ALLOC_ID}"));
}

#[test]
fn values_are_coerced_as_job_files_rely_on() {
    let text = around(
        "count = \"3\"\nrestart {\nattempts = \"1\"\ninterval = \"1h30m\"\ndelay = \"500ms\"\nmode = \"delay\"\n}",
        "env {\nN = 5\nB = true\n}\nmeta = { a = \"b\" }\nkill_timeout = \"1m\"\nkill_signal = \"hup\"\nleader = false",
    );
    let group = &valid_job(&text).groups[0];
    assert_eq!((group.count, group.restart.attempts), (3, 1));
    assert_eq!((group.restart.interval, group.restart.delay), (Duration::from_secs(5400), Duration::from_millis(500)));
    let task = &group.tasks[0];
    assert_eq!((task.env["N"].as_str(), task.env["B"].as_str(), task.meta["a"].as_str()), ("5", "true", "b"));
    assert_eq!((task.kill_timeout, task.kill_signal.as_deref()), (Duration::from_secs(60), Some("SIGHUP")));
}

#[test]
fn variables_locals_and_functions_have_values() {
    let head =
        "variable \"n\" { default = 2 }\nlocals {\n  twice = var.n * 2\n  word = upper(\"x-${local.twice}\")\n}\n";
    let text = around("count = local.twice", "env {\nA = local.word\nB = \"${var.n > 1 ? \"many\" : \"one\"}\"\n}");
    let group = &valid_job(&format!("{head}{text}")).groups[0];
    assert_eq!(group.count, 4);
    assert_eq!((group.tasks[0].env["A"].as_str(), group.tasks[0].env["B"].as_str()), ("X-4", "many"));
}

#[test]
fn runtime_interpolations_stay_in_the_text() {
    let text = around("", "env {\nA = \"${NOMAD_PORT_http}/${attr.cpu.arch}\"\nB = meta.rack\nC = \"$${x}\"\n}");
    let env = valid_job(&text).groups[0].tasks[0].env.clone();
    assert_eq!(env["A"], "${NOMAD_PORT_http}/${attr.cpu.arch}");
    assert_eq!(env["B"], "${meta.rack}");
    assert_eq!(env["C"], "${x}");
    for written in ["${MY_VAR}", "${env[\"MY_VAR\"]}", "${ user.name }"] {
        assert_eq!(evaluated(&format!("\"say {written}\"")), format!("say {}", written.replace(' ', "")));
    }
    assert_eq!(evaluated("\"a ${NOMAD_IP_x ~} b\""), "a ${NOMAD_IP_x}b");
    assert_eq!(evaluated("join(\"\", [for node in [\"a\"] : node])"), "a", "what the file declares goes first");
    check(&around("", "env { A = local }"), &["5:11: write `local.<name>`"]);
}

#[test]
fn heredocs_lose_the_indentation_that_all_their_lines_have() {
    let read = |lines: &str| evaluated(&format!("<<-EOF\n{lines}\n  EOF"));
    let config = "server:\n  port: ${NOMAD_PORT_http}\n  host: 0.0.0.0\n";
    assert_eq!(read(config.trim_end()), config);
    assert_eq!(read(&format!("    {}", config.trim_end().replace('\n', "\n    "))), config);
    assert_eq!(read("    a\n  \n\n      $${b}\n    \tc"), "a\n  \n\n  ${b}\n\tc\n", "blank lines stay as they are");
    assert_eq!(read("    %{ if true }\n      a\n    %{ else }\n    b\n    %{ endif }\n    c"), "\n  a\n\nc\n");
    assert_eq!(read("${1}\n  a"), "1\n  a\n");
    assert_eq!(read("  ${1}\n    a\n  ${2}"), "1\n  a\n2\n");
}

#[test]
fn files_with_windows_line_ends_mean_the_same() {
    let text = around("", "template {\ndata = <<EOF\n#!/bin/sh\nexit 0\nEOF\ndestination = \"local/run\"\n}");
    assert_eq!(valid_job(&text.replace('\n', "\r\n")), valid_job(&text));
}

#[test]
fn json_without_its_flag_is_explained() {
    let error = parse_hcl("web.json", "{\n  \"Job\": {}\n}").unwrap_err();
    assert_eq!(error.problems[0].hint.as_deref(), Some("a job file in JSON needs the flag -json"));
}

#[test]
fn spaces_after_the_beginning_of_a_heredoc_are_explained() {
    let error = parse_hcl("web.hcl", &around("", "env {\nA = <<EOF  \na\nEOF\n}")).unwrap_err();
    assert_eq!(error.problems[0].hint.as_deref(), Some("remove the spaces after the heredoc's opening marker"));
}

#[test]
fn tildes_take_space_within_their_line() {
    let list = "<<EOF\n%{ for x in [1, 2] ~}\n  - ${x}\n%{ endfor ~}\nend\nEOF";
    assert_eq!(evaluated(list), "  - 1\n  - 2\nend\n");
    assert_eq!(evaluated("\"${\"a \"}${~ \"b\" ~}${\" c\"}\""), "a b c", "values keep theirs");
    assert_eq!(evaluated("\"%{ if true }a\\tb %{~ endif }\""), "a\tb");
}

#[test]
fn a_string_that_is_one_interpolation_has_the_type_of_its_value() {
    let head = "variable \"zones\" {\ndefault = [\"a\", \"b\"]\n}\n";
    let text = MINIMAL.replace("  group", "datacenters = \"${var.zones}\"\n  group");
    assert_eq!(valid_job(&format!("{head}{text}")).datacenters, ["a", "b"]);
}

#[test]
fn long_numbers_keep_every_digit() {
    for digits in ["1234567890123456789", "-9007199254740993", "123456789012345678901234567890", "9007199254740992"] {
        assert_eq!(evaluated(digits), digits);
        assert_eq!(evaluated(&format!("\"${{jsondecode(\"[{digits}]\")[0]}}\"")).len(), digits.len());
    }
    assert_eq!(evaluated("jsonencode([1234567890123456789, 1.5])"), "[1234567890123456789,1.5]");
    assert_eq!(evaluated("jsondecode(\"1234567890123456789\")"), "1234567890123456789");
    assert_eq!(evaluated("format(\"%d\", tonumber(\"1234567890123456789\"))"), "1234567890123456789");
}

#[test]
fn services_and_checks_are_read() {
    let text = around(
        "network {\nmode = \"bridge\"\nport \"http\" {}\nport \"db\" {\nstatic = 5432\nto = -1\n}\n}\nservice {\nport = \"http\"\ncheck {\ntype = \"http\"\npath = \"/h\"\ninterval = \"10s\"\ntimeout = \"2s\"\n}\n}",
        "service {\nname = \"${JOB}-db\"\nprovider = \"nomad\"\nport = \"db\"\ncheck {\ntype = \"tcp\"\ninterval = \"10s\"\ntimeout = \"2s\"\n}\n}",
    );
    let group = &valid_job(&text).groups[0];
    let ports = &group.network.as_ref().expect("network").ports;
    assert_eq!((ports[1].static_port, ports[0].static_port, ports[0].to), (None, Some(5432), None));
    assert_eq!(group.services[0].name, "a-g");
    let http = CheckKind::http("/h");
    assert_eq!(group.services[0].checks[0].kind, http);
    assert_eq!(group.tasks[0].services[0].name, "a-db");
}

#[test]
fn checks_with_the_same_name_get_distinct_names() {
    let check = "check {\ntype = \"tcp\"\ninterval = \"5s\"\ntimeout = \"1s\"\n}";
    let service = |port: &str| format!("service {{\nname = \"dns\"\nport = \"{port}\"\n{check}\n{check}\n}}");
    let group = format!("network {{\nport \"a\" {{}}\nport \"b\" {{}}\n}}\n{}", service("a"));
    let job = valid_job(&around(&group, &service("b")));
    let checks = job.groups[0].all_services().flat_map(|service| &service.checks);
    let names: Vec<&str> = checks.map(|check| check.name.as_str()).collect();
    let name = "service: \"dns\" check";
    assert_eq!(names, [name.to_owned(), format!("{name} 2"), format!("{name} 3"), format!("{name} 4")]);
}

#[test]
fn constraints_have_long_and_short_forms() {
    let text = around(
        "constraint {\nattribute = attr.kernel.name\noperator = \"is\"\nvalue = \"linux\"\n}\nconstraint {\nattribute = \"${meta.v}\"\nversion = \">= 1.2\"\n}\nconstraint {\ndistinct_hosts = true\n}\nconstraint {\noperator = \"distinct_hosts\"\nvalue = \"false\"\n}",
        "",
    );
    let constraints = valid_job(&text).groups[0].constraints.clone();
    let seen: Vec<_> = constraints.iter().map(|c| (c.attribute.as_str(), c.operator, c.value.as_str())).collect();
    let expected = [
        ("${attr.kernel.name}", Operator::Equal, "linux"),
        ("${meta.v}", Operator::Version, ">= 1.2"),
        ("", Operator::DistinctHosts, "true"),
    ];
    assert_eq!(seen, expected);
}

#[test]
fn unsupported_features_are_rejected_by_name() {
    check(&around("", "vault {\ncluster = \"x\"\n}"), &["6:1: key `cluster` is not supported yet"]);
    check(&around("", "kind = \"x\""), &["5:1: key `kind` is not supported yet"]);
    check(&around("", "resources {\nnuma {}\n}"), &["6:1: block `numa` is not supported yet"]);
    check(
        &around("network { mode = \"cni\" }", ""),
        &["3:18: invalid value \"cni\": expected \"bridge\", \"host\" or \"cni/NAME\""],
    );
    check(
        &MINIMAL.replace("\"exec\"", "\"containerd-driver\""),
        &[
            "5:16: driver \"containerd-driver\" is not supported; use \"docker\", \"podman\", \"java\", \"qemu\", \"exec\", \"raw_exec\"",
        ],
    );
    check(
        &around("dynamic \"service\" {\nfor_each = []\n}", ""),
        &["3:1: `dynamic` needs `for_each` and a `content` block"],
    );
    check(
        &MINIMAL.replace("  group", "namespace = \"a b\"\n  group"),
        &["3:13: `namespace` is not a valid namespace name: expected 1 to 63 letters, digits and `-`"],
    );
}

#[test]
fn invalid_constraints_and_ports_are_rejected() {
    check(
        &around("constraint {\nattribute = \"${attr.x}\"\nregexp = \"a(\"\n}", ""),
        &["5:10: invalid regular expression `a(`: unclosed group"],
    );
    check(
        &around("constraint {\nattribute = \"${attr.x}\"\noperator = \"version\"\nvalue = \"newest\"\n}", ""),
        &["6:9: invalid version constraint `newest`: expected one such as \">= 1.2, < 2\""],
    );
    let service =
        |meta: &str| around(&format!("network {{\nport \"p\" {{}}\n}}\nservice {{\nport = \"p\"\n{meta}\n}}"), "");
    let reason = "invalid vip_port `http`: expected a port from 1 to 65535, or \"any\"";
    check(&service("meta {\nvip_port = \"http\"\n}"), &[&format!("8:1: meta: {reason}")]);
    check(&service("meta = { vip_port = \"http\" }"), &[&format!("8:8: {reason}")]);
}

/// Parses a group with these tasks, the first on line 3. Returns it with the warnings.
fn tasks(text: &str) -> (model::TaskGroup, Vec<String>) {
    let text = format!("job \"a\" {{\ngroup \"g\" {{\n{text}\n}}\n}}\n");
    let parsed = crate::parse_hcl_with("f", &text, &Inputs::default()).unwrap_or_else(|error| panic!("{error}"));
    (parsed.job.groups[0].clone(), parsed.warnings)
}

/// A Docker task in the syntax from before ports belonged to the group.
fn old_task(name: &str, config: &str, network: &str) -> String {
    format!(
        "task \"{name}\" {{\ndriver = \"docker\"\nconfig {{\nimage = \"a\"\n{config}\n}}\nresources {{\nnetwork {{\n{network}\n}}\n}}\n}}\n"
    )
}

#[test]
fn ports_of_tasks_become_the_groups() {
    let first = old_task(
        "web",
        "port_map {\nhttp = 80\n}",
        "mbits = 10\nport \"http\" {}\nport \"admin\" {\nstatic = \"9000\"\n}",
    );
    let second = old_task("db", "port_map = [{ sql = 5432 }]", "port \"sql\" {}");
    let (group, warnings) = tasks(&(first + &second));
    let network = group.network.as_ref().expect("a network");
    let ports: Vec<_> = network.ports.iter().map(|port| (port.label.as_str(), port.static_port, port.to)).collect();
    assert_eq!(ports, [("admin", Some(9000), None), ("http", None, Some(80)), ("sql", None, Some(5432))]);
    assert_eq!(network.mode, NetworkMode::Host);
    let published = |task: usize| match &group.tasks[task].driver {
        TaskDriver::Plugin(config) => config.texts("ports").join(" "),
        _ => panic!("not a container"),
    };
    assert_eq!([published(0), published(1)], ["admin http", "sql"]);
    assert_eq!(warnings.len(), 3);
    assert!(warnings[0].starts_with("f:12:1: `network` in `resources` is deprecated"), "{warnings:?}");
    let (group, _) = tasks(&(String::from("network {\nmode = \"bridge\"\n}\n") + &old_task("web", "", "mbits = 10")));
    assert_eq!(group.network.expect("its own").mode, NetworkMode::Bridge);
}

#[test]
fn a_port_may_belong_to_a_host_network() {
    let job = |network: &str| {
        let port = format!("network {{\nport \"http\" {{\nstatic = 80\nhost_network = {network}\n}}\n}}\n");
        let task = "task \"t\" {\ndriver = \"exec\"\nconfig { command = \"x\" }\n}\n";
        format!("job \"a\" {{\ngroup \"g\" {{\n{port}{task}}}\n}}")
    };
    let network = |text: &str| valid_job(&job(text)).groups[0].ports()[0].host_network.clone();
    assert_eq!(network("\"public\"").as_deref(), Some("public"));
    assert_eq!(network("\"default\""), None);
}

#[test]
fn a_task_without_a_group_is_one_of_its_own() {
    let task = |name: &str| format!("task \"{name}\" {{\ndriver = \"exec\"\nconfig {{ command = \"x\" }}\n}}\n");
    let job = valid_job(&format!("job \"a\" {{\n{}{}}}", task("web"), task("db")));
    let groups: Vec<_> = job.groups.iter().map(|group| (group.name.as_str(), group.tasks[0].name.as_str())).collect();
    assert_eq!(groups, [("web", "web"), ("db", "db")]);
}

#[test]
fn invalid_legacy_ports_are_rejected() {
    let rejected = |config: &str, network: &str, expected: &str| {
        let tasks = old_task("a", config, network);
        let found = problems(&format!("job \"a\" {{\ngroup \"g\" {{\n{tasks}}}\n}}\n"));
        assert!(found.iter().any(|problem| problem.contains(expected)), "{expected} in {found:?}");
    };
    rejected("port_map = var.ports", "port \"http\" {}", "no variable `ports`");
    rejected("", "port \"http\" {}\nspeed = 1", "unknown key `speed` in `network`");
}

#[test]
fn ignored_keys_cause_a_warning() {
    let check = "service {\ntask = \"t\"\nport = \"http\"\ncheck {\ntype = \"http\"\npath = \"health\"\nnotes = \"up?\"\ninterval = \"5s\"\ntimeout = \"1s\"\n}\n}";
    let group =
        format!("update {{\nprogress_deadline = 0\n}}\nnetwork {{\nmbits = 10\nport \"http\" {{}}\n}}\n{check}");
    let text =
        around(&group, "resources {\niops = 1\ndisk = 300\n}").replacen("{\n", "{\nui {\ndescription = \"x\"\n}\n", 1);
    let parsed = crate::parse_hcl_with("f", &text, &Inputs::default()).unwrap_or_else(|error| panic!("{error}"));
    let warned: Vec<_> = parsed.warnings.iter().filter_map(|warning| warning.split('`').nth(1)).collect();
    assert_eq!(warned, ["ui", "mbits", "notes", "iops", "disk"]);
    let group = &parsed.job.groups[0];
    assert_eq!(group.update.map(|update| update.progress_deadline), Some(Duration::ZERO));
    let check = &group.services[0].checks[0];
    assert!(matches!(&check.kind, CheckKind::Http { path, .. } if path == "/health"), "{check:?}");
    assert_eq!(check.task.as_deref(), Some("t"), "its service's");
}

#[test]
fn a_service_may_name_a_port_of_its_instances_own() {
    let group = |mode: &str| {
        let check = "check {\ntype = \"tcp\"\nport = 9090\ninterval = \"5s\"\ntimeout = \"1s\"\n}";
        around(&format!("network {{\nmode = \"{mode}\"\n}}\nservice {{\nport = \"8080\"\n{check}\n}}"), "")
    };
    let network = valid_job(&group("bridge")).groups[0].network.clone().expect("network");
    let ports: Vec<_> = network.ports.iter().map(|port| (port.label.as_str(), port.to)).collect();
    assert_eq!(ports, [("8080", Some(8080)), ("9090", Some(9090))]);
    let on_the_node = valid_job(&group("host")).groups.remove(0);
    assert_eq!((on_the_node.ports().len(), on_the_node.unreserved_port("8080")), (0, Some(8080)));
}

#[test]
fn a_template_that_no_node_could_render_is_rejected() {
    let template = |data: &str, more: &str| {
        around("", &format!("template {{\ndestination = \"local/a\"\ndata = <<EOF\n{data}\nEOF\n{more}\n}}"))
    };
    let secret = template("a\n{{ with secret \"kv/db\" }}{{ .Data.a }}{{ end }}", "");
    check(&secret, &["7:8: the template reads from Vault, but the task has no Vault access"]);
    valid_job(&secret.replacen("template {", "vault {}\ntemplate {", 1));
    check(&template("{{ nosuch }}", ""), &["7:8: the template's line 1: function \"nosuch\" is not defined"]);
    valid_job(&template("{{ nosuch }} [[ env \"A\" ]]", "left_delimiter = \"[[\"\nright_delimiter = \"]]\""));
}

#[test]
fn a_cni_network_has_a_name_and_arguments() {
    let network = |mode: &str, args: &str| {
        around(&format!("network {{\nmode = \"{mode}\"\ncni {{\nargs = {{ {args} }}\n}}\n}}"), "")
    };
    let read = valid_job(&network("cni/mine", "VLAN = \"7\""));
    let network_read = read.groups[0].network.clone().expect("a network");
    assert_eq!((network_read.mode_name().as_str(), network_read.mode.as_str()), ("cni/mine", "cni"));
    assert_eq!(network_read.cni.expect("a CNI network").args["VLAN"], "7");
    assert!(problems(&network("bridge", "A = \"b\""))[0].contains("`cni` requires network mode"));
    assert!(problems(&network("cni/mine", "A = \"b;C=d\""))[0].contains("cannot contain `;`"));
    assert!(problems(&network("cni/a b", "A = \"b\""))[0].contains("requires a valid CNI network name"));
}

#[test]
fn tasks_have_the_secrets_of_their_group_and_their_own() {
    let secret = |name: &str, keys: &str| format!("secret \"{name}\" {{\n{keys}\n}}");
    let variable = |path: &str| format!("provider = \"nomad\"\npath = \"{path}\"");
    let text = around(
        &format!("{}\n{}", secret("a", &variable("x")), secret("b", &variable("y"))),
        &secret("a", &variable("z")),
    );
    let read = valid_job(&text).groups[0].tasks[0].secrets.clone();
    let read: Vec<_> = read.iter().map(|secret| (secret.name.as_str(), secret.path.as_str())).collect();
    assert_eq!(read, [("b", "y"), ("a", "z")]);
    let in_vault = "provider = \"vault\"\npath = \"kv/db\"\nconfig {\nengine = \"kv_v2\"\n}";
    assert!(problems(&around("", &secret("a", in_vault)))[0].contains("requires access to Vault; add a `vault` block"));
    valid_job(&around("vault {}", &secret("a", in_vault)));
    assert!(problems(&around("", &secret("a", "provider = \"aws\"\npath = \"x\"")))[0].starts_with("6:12: "));
}

#[test]
fn an_action_has_a_plain_name_and_a_command() {
    let action = |name: &str, keys: &str| format!("action \"{name}\" {{\n{keys}\n}}");
    let command = "command = \"/bin/date\"";
    valid_job(&around("", &action("Now-1", command)));
    check(&around("", &action("now", "")), &["5:1: `action` needs `command`"]);
    check(
        &around("", &action("a b", command)),
        &["5:1: `action` must have a name of 1 to 128 letters, digits and dashes"],
    );
    let twice = format!("{}\n{}", action("a", command), action("a", command));
    assert!(problems(&around("", &twice))[0].ends_with("has two actions named `a`"));
}

#[test]
fn a_pre_stop_block_needs_its_command() {
    let found = problems(&around("", "pre_stop {\nargs = [\"-s\"]\n}"));
    assert!(found[0].starts_with("5:1: ") && found[0].contains("command"), "{found:?}");
}

#[test]
fn every_block_that_nomad_knows_is_known_here() {
    check(&around("", "schedule {}"), &["5:1: block `schedule` is not supported yet"]);
}

/// Parses a job that may use unsupported features. Any other problem fails the test.
fn read(text: &str) -> Job {
    let (job, problems) = crate::read(text);
    let invalid: Vec<_> = problems.iter().filter(|problem| !problem.contains("not supported yet")).collect();
    assert!(invalid.is_empty(), "{invalid:#?}");
    job.expect("a job")
}

#[test]
fn every_block_is_read() {
    let job = read(include_str!("tests/everything.nomad.hcl"));
    assert_eq!((job.kind, job.affinities[0].weight, job.spreads[0].targets["dc1"]), (model::JobKind::Batch, -20, 60));
    let periodic = job.periodic.as_ref().expect("periodic");
    assert_eq!(
        (periodic.crons.len(), periodic.prohibit_overlap, periodic.time_zone.as_str()),
        (2, true, "Europe/Berlin")
    );
    assert_eq!((job.depends_on[0].job.as_str(), job.disruption.map(|budget| budget.max_unavailable)), ("db", Some(2)));
    let group = &job.groups[0];
    assert_eq!((group.reschedule.attempts, group.reschedule.unlimited), (3, false));
    assert_eq!(group.disconnect.stop_on_client_after, Some(Duration::from_secs(120)));
    assert!(!group.disconnect.replace);
    assert_eq!(group.disconnect.reconcile, model::Reconcile::KeepOriginal);
    assert_eq!((group.volumes[0].source.as_str(), group.volumes[0].read_only), ("ssd", true));
    assert_eq!((group.disk_mb, group.disk_sticky, group.disk_migrate), (500, true, true));
    assert_eq!(group.max_run_duration, Some(Duration::from_secs(3600)));
    let network = group.network.as_ref().expect("network");
    assert_eq!(
        (network.hostname.as_deref(), network.dns.as_ref().map(|dns| dns.servers.len())),
        (Some("web"), Some(1))
    );
    the_service(&group.services[0]);
    the_tasks(&group.tasks);
}

fn the_service(service: &model::Service) {
    assert_eq!((service.weights.passing, service.weights.warning), (10, 2));
    assert_eq!(service.canary_tags.as_deref(), Some(&["canary".to_owned()][..]));
    let CheckKind::Http { headers, body, tls, .. } = &service.checks[0].kind else { panic!("http") };
    assert_eq!((headers["X-A"].len(), body.as_str()), (2, "ping"));
    assert_eq!(tls.as_ref().map(|tls| (tls.server_name.as_str(), tls.skip_verify)), Some(("web.example", true)));
    assert_eq!(service.checks[0].restart.map(|restart| restart.limit), Some(3));
    assert_eq!(service.checks[1].kind, CheckKind::Grpc { service: "web".to_owned(), tls: None });
    assert_eq!(service.checks[1].restart.map(|restart| restart.limit), Some(9));
    assert_eq!(service.checks[2].task.as_deref(), Some("server"));
    assert_eq!(service.checks[3].kind, CheckKind::Ttl);
}

fn the_tasks(tasks: &[model::Task]) {
    let [server, helper] = tasks else { panic!("two tasks") };
    assert_eq!((server.resources.cores, server.resources.memory_max_mb, server.devices[0].count), (2, 256, 1));
    assert_eq!((server.leader, server.restart.map(|restart| restart.attempts)), (true, Some(7)));
    assert_eq!(
        (server.artifacts[0].options["checksum"].as_str(), server.artifacts[0].chown),
        ("md5:00000000000000000000000000000000", true)
    );
    let [first, second] = server.templates.as_slice() else { panic!("two templates") };
    assert_eq!(
        (first.perms, first.uid, first.env, &first.on_change),
        (0o600, Some(1000), true, &model::ChangeMode::Noop)
    );
    assert!(matches!(&second.on_change, model::ChangeMode::Script(script) if script.command == "/bin/reload"));
    assert_eq!(server.volume_mounts[0].destination, "/data");
    assert_eq!(server.payload_file.as_deref(), Some("input.json"));
    assert_eq!((server.actions[0].name.as_str(), server.actions[0].args.len()), ("clear-cache", 2));
    assert_eq!(helper.lifecycle.map(|lifecycle| lifecycle.sidecar), Some(true));
    let TaskDriver::Plugin(plugin) = &helper.driver else { panic!("plugin") };
    assert_eq!((plugin.text("image"), plugin.texts("ports")), (Some("busybox:1"), vec!["http"]));
    assert_eq!((plugin.map("labels"), plugin.flag("init")), (vec![("a", "b")], true));
}

#[test]
fn a_drivers_config_is_checked_by_its_schema() {
    let task = |config: &str| {
        MINIMAL.replace("\"exec\"", "\"docker\"").replace("{ command = \"/bin/true\" }", &format!("{{\n{config}\n}}"))
    };
    let has = |config: &str, expected: &str| {
        let found = problems(&task(config));
        assert!(found.iter().any(|problem| problem.contains(expected)), "{expected} in {found:?}");
    };
    has("command = \"x\"", "6:7: `config` needs `image`");
    has("image = \"a\"\nargs = \"x\"", "8:8: `args` must be a list of strings");
    has("image = \"a\"\nimagee = \"x\"", "8:10: unknown key `imagee` for this driver; did you mean `image`?");
    has("image = \"a\"\nlogging = \"host\"", "8:11: `logging` must be one block");
    has("image = \"a\"\nisolation = \"process\"", "8:13: `isolation` is only valid on Windows; remove it");
    has("image = \"a\"\ndevices = [{ host = \"/dev/fuse\" }]", "8:11: `devices` needs `host_path`");
    has("image = \"a\"\nmount {\nsource = \"x\"\n}", "8:1: `mount` needs `target`");
    has("image = \"a\"\nprivileged = \"maybe\"", "8:14: `privileged` must be true or false");
    let config = |text: &str| match &valid_job(&task(&format!("image = \"a\"\n{text}"))).groups[0].tasks[0].driver {
        model::TaskDriver::Plugin(plugin) => plugin.config["devices"].clone(),
        _ => panic!("not a plugin"),
    };
    // Nomad's documentation uses both forms.
    let value = config("devices = [{ host_path = \"/dev/fuse\" }]");
    assert_eq!(value, config("devices {\nhost_path = \"/dev/fuse\"\n}"));
}

#[test]
fn podmans_config_has_keys_of_its_own() {
    let task = |config: &str| {
        let config = format!("{{\nimage = \"a\"\n{config}\n}}");
        MINIMAL.replace("\"exec\"", "\"podman\"").replace("{ command = \"/bin/true\" }", &config)
    };
    let written = "devices = [\"/dev/net/tun\"]\nentrypoint = \"/bin/sh\"\nuserns = \"keep-id\"\nlogging = {\ndriver = \"journald\"\noptions = [{ tag = \"x\" }]\n}";
    let TaskDriver::Plugin(read) = valid_job(&task(written)).groups[0].tasks[0].driver.clone() else {
        panic!("plugin")
    };
    let keys: Vec<&str> = read.config.keys().map(String::as_str).collect();
    assert_eq!(keys, ["devices", "entrypoint", "image", "logging", "userns_mode"]);
    valid_job(&task("devices {\nhost_path = \"/dev/fuse\"\n}"));
    check(&task("socket = \"root\""), &["8:10: `socket` is not supported: a node has one Podman socket; remove it"]);
    check(
        &task("shm_size = \"much\""),
        &["8:12: `shm_size` must be a number of bytes, optionally with a unit such as \"64m\""],
    );
}

#[test]
fn a_memory_limit_below_the_reservation_and_ports_that_do_not_exist_are_rejected() {
    let network = "network {\nport \"http\" {}\n}";
    check(
        &around(network, "resources {\nmemory = 64\nmemory_max = 32\n}"),
        &["2:1: group: task `t`: memory_max (32) must not be less than memory (64)"],
    );
    let unlimited = valid_job(&around(network, "resources {\nmemory_max = -1\n}"));
    assert!(unlimited.groups[0].tasks[0].resources.is_memory_unlimited());
    let container = around(network, "").replace("\"exec\"", "\"docker\"");
    let publishes = |label: &str| {
        let config = format!("config {{\nimage = \"a\"\nports = [\"{label}\"]\n}}");
        container.replace("config { command = \"x\" }", &config)
    };
    assert_eq!(valid_job(&publishes("http")).groups.len(), 1);
    check(&publishes("htp"), &["2:1: group: task `t`: the group's network has no port `htp`"]);
}

#[test]
fn blocks_that_contradict_themselves_are_rejected() {
    let has = |text: &str, expected: &str| {
        let found = problems(text);
        assert!(found.iter().any(|problem| problem.contains(expected)), "{expected} in {found:?}");
    };
    has(
        &around("", "template {\ndata = \"x\"\nsource = \"y\"\n}"),
        "`source` cannot be combined with the template's text",
    );
    has(&around("", "template {\ndata = \"x\"\ndestination = \"../x\"\n}"), "escapes the task's directory");
    has(&around("", "artifact {\ndestination = \"x\"\n}"), "5:1: `artifact` needs `source`");
    has(
        &around("reschedule {\nattempts = 2\nunlimited = true\n}", ""),
        "attempts and unlimited are mutually exclusive",
    );
    has(&around("reschedule {\ndelay = \"1s\"\n}", ""), "delay must be at least 5s");
    has(
        &around("spread {\nattribute = \"a\"\ntarget \"x\" {\npercent = 60\n}\ntarget \"y\" {\npercent = 60\n}\n}", ""),
        "120 percent",
    );
    has(&around("affinity {\nattribute = \"a\"\nvalue = \"b\"\nweight = 200\n}", ""), "-100 to 100");
    has(&around("max_run_duration = \"1h\"", ""), "batch and sysbatch");
    has(&around("", "volume_mount {\nvolume = \"x\"\ndestination = \"/x\"\n}"), "`x` is not a volume of the group");
    let periodic = MINIMAL.replace("  group", "periodic {\ncrons = [\"@daily\"]\n}\n  group");
    has(&periodic, "only batch and sysbatch jobs can be periodic");
}

/// Evaluates the expression by assigning it to the environment variable `A` of a task.
fn evaluated(expression: &str) -> String {
    valid_job(&around("", &format!("env {{\nA = {expression}\n}}"))).groups[0].tasks[0].env["A"].clone()
}

#[test]
fn loops_and_conditions() {
    assert_eq!(evaluated("join(\",\", [for i, x in [\"a\", \"b\", \"c\"] : \"${i}${x}\" if x != \"b\"])"), "0a,2c");
    assert_eq!(evaluated("join(\",\", keys({for k, v in {a = 1, b = 2} : upper(k) => v if v > 1}))"), "B");
    assert_eq!(
        evaluated("jsonencode({for x in [\"ab\", \"ac\"] : substr(x, 0, 1) => x...})"),
        "{\"a\":[\"ab\",\"ac\"]}"
    );
    assert_eq!(evaluated("join(\",\", [{n = \"a\"}, {n = \"b\"}][*].n)"), "a,b");
    assert_eq!(evaluated("\"x%{ if 1 > 2 }no%{ else }yes%{ endif }\""), "xyes");
    assert_eq!(evaluated("\"%{ for x in [1, 2] }<${x}>%{ endfor }\""), "<1><2>");
    assert_eq!(evaluated("\"a ${~ 1 ~} b\""), "a1b");
    assert_eq!(evaluated("\"a %{~ if true ~} b %{~ endif ~} c\""), "abc");
    assert_eq!(evaluated("try([1][3], \"none\")"), "none");
    assert_eq!(evaluated("max([3, 5]...)"), "5");
    assert_eq!(evaluated("join(\"\", [for x in [1] : \"${NOMAD_TASK_NAME}\"])"), "${NOMAD_TASK_NAME}");
}

#[test]
fn dynamic_blocks_stand_for_blocks() {
    let ports = "network {\ndynamic \"port\" {\nfor_each = { http = 80, admin = 8080 }\nlabels = [port.key]\ncontent {\nto = port.value\n}\n}\n}";
    let services = "dynamic \"service\" {\nfor_each = [\"http\", \"admin\"]\niterator = it\ncontent {\nname = \"s-${it.value}\"\nport = it.value\ntags = [for n in range(it.key) : \"t${n}\"]\ndynamic \"check\" {\nfor_each = [1]\ncontent {\nname = \"${it.value}-${check.value}\"\ntype = \"tcp\"\ninterval = \"5s\"\ntimeout = \"1s\"\n}\n}\n}\n}";
    let group = valid_job(&around(&format!("{ports}\n{services}"), "")).groups[0].clone();
    let network = group.network.expect("network");
    let seen: Vec<_> = network.ports.iter().map(|port| (port.label.as_str(), port.to)).collect();
    assert_eq!(seen, [("admin", Some(8080)), ("http", Some(80))]);
    let names: Vec<_> = group.services.iter().map(|service| (service.name.as_str(), service.tags.len())).collect();
    assert_eq!(names, [("s-http", 0), ("s-admin", 1)]);
    assert_eq!(group.services[1].checks[0].name, "admin-1");
    let many = "dynamic \"service\" {\nfor_each = range(2000)\ncontent {}\n}";
    assert!(problems(&around(many, "")).iter().any(|problem| problem.contains("more than 1000 blocks")));
}

#[test]
fn variables_take_values_from_inputs() {
    let declared = "variable \"n\" {\ntype = number\n}\nvariable \"names\" {\ntype = list(string)\ndefault = []\n}\n";
    let text = format!("{declared}{}", around("count = var.n", "env { A = join(\",\", var.names) }"));
    let read = |inputs: &Inputs| parse_hcl_with("f.hcl", &text, inputs).map_err(|error| error.to_string());
    assert!(read(&Inputs::default()).expect_err("invalid").contains("variable `n` has no default and no value"));
    let mut inputs = Inputs::default();
    inputs.read_file("v.hcl", "n = 2\nnames = [\"x\"]\n").expect("taken");
    inputs.set("names=[\"a\", \"b\"]").expect("taken");
    let job = read(&inputs).expect("taken");
    assert_eq!((job.groups[0].count, job.groups[0].tasks[0].env["A"].as_str()), (2, "a,b"));
    inputs.set("n=many").expect("an assignment");
    assert!(read(&inputs).expect_err("invalid").contains("variable `n` must be of type number, not a string"));
    inputs.set("m=1").expect("an assignment");
    assert!(read(&inputs).expect_err("invalid").contains("`m`, which is not a variable"));
    inputs.set("n=3").expect("an assignment");
    inputs.is_lenient = true;
    assert_eq!(read(&inputs).expect("taken").groups[0].count, 3);
    assert!(inputs.set("novalue").is_err());
    assert_eq!(
        inputs.read_file("v.hcl", "a {\n}").expect_err("invalid").to_string(),
        "v.hcl: 1:1: a variable file may contain only `name = value`"
    );
}

#[test]
fn variables_may_be_declared_together() {
    let text = format!("variables {{\nn = 2\nwho = \"me\"\n}}\n{}", around("count = var.n", "env { A = var.who }"));
    let mut inputs = Inputs::default();
    inputs.set("n=3").expect("an assignment");
    for (name, value) in [("n", "4"), ("who", "you"), ("other", "x")] {
        inputs.set_fallback(name, value);
    }
    let group = &parse_hcl_with("f", &text, &inputs).expect("taken").groups[0];
    assert_eq!((group.count, group.tasks[0].env["A"].as_str()), (3, "you"));
}

#[test]
fn file_functions_use_the_callers_host_access() {
    let read = |path: &std::path::Path| match path.to_str() {
        Some("/jobs/a.txt") => Ok(b"text".to_vec()),
        Some("/jobs/a.bin") => Ok(vec![0xff]),
        _ => Err(std::io::Error::other("no such file")),
    };
    let mut inputs = Inputs::default();
    let list = |dir: &std::path::Path| match dir.to_str() {
        Some("/jobs/conf.d") => Ok(["a.conf", "b.conf", "c/d.conf"].map(str::to_owned).into()),
        _ => Err(std::io::Error::other("no such directory")),
    };
    inputs.host = Some(crate::HostAccess {
        dir: "/jobs".into(),
        current_dir: "/work".into(),
        home: Some("/home/a".into()),
        read,
        list,
        random: || Ok([7; 16]),
    });
    let value = |expression: &str| {
        let job = parse_hcl_with("f", &around("", &format!("env {{\nA = {expression}\n}}")), &inputs);
        job.map(|job| job.groups[0].tasks[0].env["A"].clone()).map_err(|refusal| refusal.to_string())
    };
    assert_eq!(value("upper(file(\"a.txt\"))"), Ok("TEXT".to_owned()));
    assert_eq!(value("filebase64(\"a.bin\")"), Ok("/w==".to_owned()));
    assert_eq!(value("fileexists(\"b\") ? file(\"b\") : \"none\""), Ok("none".to_owned()));
    assert_eq!(value("file(\"b\")"), Err("f:6:5: /jobs/b: no such file".to_owned()));
    assert!(value("file(\"a.bin\")").is_err_and(|error| error.contains("use `filebase64`")));
    assert_eq!(value("join(\" \", fileset(\"conf.d\", \"*.conf\"))"), Ok("a.conf b.conf".to_owned()));
    assert_eq!(value("\"${abspath(\"../x\")} ${pathexpand(\"~/y\")}\""), Ok("/x /home/a/y".to_owned()));
    assert!(value("bcrypt(\"x\", 4)").is_ok_and(|hash| hash.starts_with("$2a$04$") && hash.len() == 60));
    assert_eq!(value("uuidv4()"), Ok("07070707-0707-4707-8707-070707070707".to_owned()));
}

#[test]
fn given_values_have_the_type_of_the_default() {
    let variables = "variable \"debug\" {\ndefault = false\n}\nvariable \"args\" {\ndefault = []\n}\n";
    let env = "env {\nA = jsonencode(var.debug)\nB = join(\",\", var.args)\n}";
    let text = format!("{variables}{}", around("", env));
    let mut inputs = Inputs::default();
    inputs.set("debug=true").expect("an assignment");
    inputs.set("args=[\"${NOMAD_PORT_http}\", \"b\"]").expect("an assignment");
    let env = parse_hcl_with("f.hcl", &text, &inputs).expect("taken").groups[0].tasks[0].env.clone();
    assert_eq!((env["A"].as_str(), env["B"].as_str()), ("true", "${NOMAD_PORT_http},b"));
    inputs.set("args=[var.debug]").expect("an assignment");
    let error = parse_hcl_with("f.hcl", &text, &inputs).expect_err("invalid").to_string();
    assert!(error.contains("invalid supplied value: no variable `debug`"), "{error}");
}

/// The HCL snippets in a documentation page, except abbreviated ones.
fn snippets(page: &str) -> Vec<String> {
    let fences = page.split("```hcl\n").skip(1).filter_map(|rest| rest.split("```").next());
    let lines = page.lines().filter(|line| !line.starts_with("    "));
    let inline = lines
        .flat_map(|line| line.split('`').skip(1).step_by(2))
        .filter(|code| code.contains(" { ") && code.contains(" = "));
    let indented = page.split("\n\n").filter(|block| block.starts_with("    ") && block.contains(" { "));
    let all = fences.chain(inline).chain(indented).map(str::to_owned);
    all.filter(|code| !code.contains('…') && !code.contains("{{") && !code.contains("%{")).collect()
}

#[test]
fn snippets_in_the_docs_parse() {
    let docs = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs");
    let groups = ["start", "install", "jobs", "traffic", "operate", "reference"];
    let pages = groups.into_iter().flat_map(|group| std::fs::read_dir(docs.join(group)).expect("a directory"));
    let pages = pages.map(|entry| entry.expect("an entry").path());
    let pages = pages.map(|page| std::fs::read_to_string(page).expect("text"));
    let all: Vec<String> = pages.flat_map(|page| snippets(&page)).collect();
    assert!(all.len() > 20, "{all:#?}");
    let invalid = |code: &String| Some(format!("{}\nin {code}", crate::syntax::parse_body(code).err()?));
    assert_eq!(all.iter().filter_map(invalid).collect::<Vec<_>>(), [""; 0]);
}

#[test]
fn errors_have_a_position_and_a_suggestion() {
    check(&around("cuont = 2", ""), &["3:1: unknown key `cuont` in `group`"]);
    let error = parse_hcl("f.hcl", &around("cuont = 2", "")).expect_err("invalid").to_string();
    assert_eq!(error, "f.hcl:3:1: unknown key `cuont` in `group`\n  did you mean `count`?");
    check(&around("count = \"many\"", ""), &["3:9: must be an integer, not \"many\""]);
    check(
        &around("", "kill_timeout = \"5\""),
        &["5:16: must be a duration with a unit, such as \"30s\" or \"1h30m\", not \"5\""],
    );
    check(
        &around("", "kill_signal = \"SIGFOO\""),
        &["5:15: \"SIGFOO\" is not a valid signal name; use for example \"SIGTERM\""],
    );
    check(&around("constraint = 5", ""), &["3:1: `constraint` is a block: write `constraint { … }` without `=`"]);
    check(
        &around("service {\nport = \"htpp\"\n}\nnetwork {\nport \"http\" {}\n}", ""),
        &["4:8: \"htpp\" is not a port of the group's network; did you mean `http`?"],
    );
    check(
        &around("task \"t\" {\ndriver = \"raw_exec\"\nconfig { command = \"x\" }\n}", ""),
        &["7:1: task: duplicate name \"t\""],
    );
    check("", &["1:1: missing `job` block"]);
    check(
        &around("restart {\nattempts = 9\ninterval = \"10s\"\ndelay = \"5s\"\n}", ""),
        &["3:1: restart: 9 attempts with a delay of 5s do not fit into an interval of 10s"],
    );
    check(&around("", "env { A = var.x }"), &["5:11: no variable `x` with a default"]);
    check(
        &around("", "env { A = rsadecrypt(\"x\") }").replace("\n\n", "\n"),
        &["4:11: function `rsadecrypt` is not supported yet"],
    );
    let rejected =
        "5:11: `file` is available only in the CLI, as in `meshctl job run`: servers do not read local files";
    check(&around("", "env { A = file(\"/etc/passwd\") }"), &[rejected]);
}

#[test]
fn all_problems_are_reported_in_order() {
    let text =
        around("cuont = 2\nprevent_reschedule_on_lost = true", "driver = 5\nenv { A = [1] }\nresources { cpu = 0 }");
    let lines: Vec<String> = problems(&text.replace("driver = 5\n", "")).into_iter().collect();
    let expected = [
        "3:1: unknown key `cuont` in `group`",
        "4:1: key `prevent_reschedule_on_lost` is not supported yet",
        "6:11: must be a string, not a list",
        "7:19: 0 is out of range: expected 1 or more",
    ];
    assert_eq!(lines, expected);
}

#[test]
fn a_variable_without_a_value_is_reported_once() {
    let text = MINIMAL.replace("  group", "datacenters = var.dc\n  group").replace("\"/bin/true\"", "\"${var.dc}/x\"");
    check(&format!("variable \"dc\" {{}}\n{text}"), &["1:1: variable `dc` has no default and no value"]);
    check(&format!("variable \"a\" {{ default = var.a }}\n{MINIMAL}"), &["1:26: no variable `a` with a default"]);
    let nested = format!("locals {{\na = {{ b = 1 }}\n}}\n{}", around("", "env { A = local.a.c }"));
    check(&nested, &["8:11: has no element `c`"]);
}

#[test]
fn names_in_quotes_are_for_maps() {
    for block in ["env {\n\"a.b\" = upper(\"1\")\n}", "env { \"a.b\" = upper(\"1\") }"] {
        let error = parse_hcl("f.hcl", &around("", block)).expect_err("invalid").to_string();
        assert!(error.contains("quoted keys are allowed only in maps"), "{error}");
    }
}

#[test]
fn syntax_errors_have_a_position() {
    let error = parse_hcl("f.hcl", "job \"a\" {\n  group = = 3\n}\n").expect_err("invalid");
    let problem = &error.problems[0];
    assert_eq!((error.problems.len(), problem.line, problem.column), (1, 2, 11), "{error}");
}

mod hostile {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_source_that_is_too_long_is_rejected_unread() {
        let error = parse_hcl("f.hcl", &" ".repeat(crate::SOURCE_BYTES_MAX + 1)).expect_err("invalid");
        assert!(error.to_string().contains("1048577 bytes"));
    }

    #[test]
    fn deep_nesting_is_rejected_and_does_not_overflow_the_stack() {
        for (open, close) in [("[", "]"), ("(", ")"), ("{a=", "}"), ("!", ""), ("\"${", "}\""), ("upper(", ")")] {
            let deep = format!("{}1{}", open.repeat(50_000), close.repeat(50_000));
            let text = around("", &format!("env {{ A = {deep} }}"));
            // In HCL1, everything inside `${…}` is text.
            assert_eq!(parse_hcl("f.hcl", &text).is_ok(), open == "\"${", "{open}");
            problems(&format!("locals {{}}\n{text}"));
        }
        problems(&"a {\n".repeat(50_000));
        problems(&around("", &format!("env {{ A = {}1 }}", "1 + ".repeat(50_000))));
        problems(&around("", &format!("env {{ A = {}1 }}", "true ? 1 : ".repeat(20_000))));
    }

    #[test]
    fn deep_or_cyclic_locals_are_rejected() {
        let chain: String = (0..20_000).map(|n| format!("l{n} = \"${{local.l{}}}\"\n", n + 1)).collect();
        let text = format!("locals {{\n{chain}l20000 = 1\n}}\n{}", around("", "env { A = local.l0 }"));
        assert!(problems(&text)[0].contains("nested more than 128 levels deep"));
        let circle = format!("locals {{\na = local.b\nb = local.a\n}}\n{}", around("", "env { A = local.a }"));
        assert!(problems(&circle)[0].contains("depends on itself"), "{:?}", problems(&circle));
    }

    #[test]
    fn exponentially_growing_values_are_rejected() {
        let doubling: String =
            (0..40).map(|n| format!("l{n} = \"${{local.l{}}}${{local.l{}}}\"\n", n + 1, n + 1)).collect();
        let text = format!("locals {{\n{doubling}l40 = \"xxxxxxxx\"\n}}\n{}", around("", "env { A = local.l0 }"));
        assert!(problems(&text)[0].contains("add up to more than"), "{:?}", problems(&text));
    }

    proptest! {
        #[test]
        fn arbitrary_text_never_panics(text in "\\PC*") {
            let _ = parse_hcl("f.hcl", &text);
        }

        #[test]
        fn a_mutated_example_never_panics(at in 0usize..3000, len in 0usize..40, with in "[\\PC\n]{0,8}") {
            let example = include_str!("../../../../examples/demo.nomad.hcl");
            let chars: Vec<char> = example.chars().collect();
            let start = at.min(chars.len());
            let end = (at + len).min(chars.len());
            let text: String = chars[..start].iter().copied().chain(with.chars()).chain(chars[end..].iter().copied()).collect();
            if let Err(error) = parse_hcl("f.hcl", &text) {
                prop_assert!(!error.problems.is_empty());
                prop_assert!(error.problems.iter().all(|problem| problem.line > 0 && problem.column > 0));
            }
        }
    }
}

#[test]
fn updates_are_inherited_from_the_job_and_checked() {
    let text = MINIMAL.replace(
        "group \"g\" {",
        "update {\nmax_parallel = 2\ncanary = 1\n}\nmigrate {\nmax_parallel = 3\n}\ngroup \"g\" {\nupdate {\norder = \"start-first\"\nauto_promote = \"true\"\n}",
    );
    let group = &valid_job(&text).groups[0];
    let policy = group.update.expect("a policy");
    assert_eq!((policy.max_parallel, policy.canary, policy.auto_promote), (2, 1, true));
    assert_eq!((policy.order, group.migrate.max_parallel), (model::UpdateOrder::StartFirst, 3));
    assert_eq!(valid_job(MINIMAL).groups[0].update, Some(model::UpdatePolicy::default()), "as with Nomad");
    check(
        &around("update {\nauto_promote = true\n}", ""),
        &["3:1: update: auto_promote requires canary to be greater than 0"],
    );
    check(
        &around("update {\norder = \"first\"\n}", ""),
        &["4:9: invalid value \"first\": expected \"stop-first\" or \"start-first\""],
    );
}

#[test]
fn a_sticky_disk_survives_updates() {
    for kept in ["sticky", "migrate"] {
        let group =
            |update: &str| around(&format!("ephemeral_disk {{\n{kept} = true\n}}\nupdate {{\n{update}\n}}"), "");
        let reason = "group: order \"start-first\" cannot be combined with a sticky or migrating ephemeral_disk: the old allocation \
                      still writes to its disk when the new one starts; remove one of them";
        check(&group("order = \"start-first\""), &[&format!("2:1: {reason}")]);
        valid_job(&group("canary = 1"));
    }
}

#[test]
fn drains_have_a_policy_of_their_own() {
    let group = |text: &str| valid_job(&around(text, "")).groups[0].migrate;
    let policy = group("migrate {\nhealth_check = \"task_states\"\nmin_healthy_time = \"1m\"\n}");
    assert_eq!((policy.max_parallel, policy.health_check), (1, model::HealthCheck::TaskStates));
    assert_eq!((policy.min_healthy_time, policy.healthy_deadline), (Duration::from_secs(60), Duration::from_secs(300)));
    check(
        &around("migrate {\nmin_healthy_time = \"10m\"\n}", ""),
        &["3:1: migrate: min_healthy_time must not exceed healthy_deadline"],
    );
}

#[test]
fn scaling_bounds_the_count_and_keeps_its_policy() {
    let policy = "policy {\ncooldown = \"1m\"\ncheck \"cpu\" {\nquery = \"avg\"\nstrategy \"target-value\" {\ntarget = 70.5\n}\n}\n}";
    let group = valid_job(&around(&format!("scaling {{\nmin = 2\nmax = 9\n{policy}\n}}"), "")).groups[0].clone();
    let scaling = group.scaling.expect("scaling");
    assert_eq!((group.count, scaling.min, scaling.max, scaling.enabled, scaling.keeps_count), (2, 2, 9, true, true));
    let expected =
        r#"{"check":[{"cpu":[{"query":"avg","strategy":[{"target-value":[{"target":70.5}]}]}]}],"cooldown":"1m"}"#;
    assert_eq!(scaling.policy, expected);
    let group = valid_job(&around("count = 3\nscaling {\nenabled = false\nmax = 3\n}", "")).groups[0].clone();
    let scaling = group.scaling.expect("scaling");
    assert_eq!((group.count, scaling.min, scaling.max, scaling.enabled, scaling.keeps_count), (3, 3, 3, false, false));
    check(
        &around("count = 5\nscaling {\nmin = 1\nmax = 4\n}", ""),
        &["4:1: scaling: the group's count (5) must be between 1 and 4"],
    );
    check(&around("scaling {\nmin = 4\nmax = 3\n}", ""), &["3:1: scaling: max (3) must not be less than min (4)"]);
    check(&around("scaling {}", ""), &["3:1: `scaling` needs `max`"]);
}

#[test]
fn jobs_have_the_restart_policy_of_their_kind() {
    let restart =
        |kind: &str| valid_job(&MINIMAL.replace("group", &format!("type = \"{kind}\"\n  group"))).groups[0].restart;
    assert_eq!(["service", "system"].map(restart), [model::RestartPolicy::SERVICE; 2]);
    assert_eq!(["batch", "sysbatch"].map(restart), [model::RestartPolicy::BATCH; 2]);
}

#[test]
fn storage_plugins_and_their_volumes_are_read() {
    let volume = "volume \"data\" {\ntype = \"csi\"\nsource = \"db\"\naccess_mode = \"multi-node-single-writer\"\n}";
    let plugin = "csi_plugin {\nid = \"ebs\"\ntype = \"controller\"\nhealth_timeout = \"1m\"\n}";
    let job = valid_job(&around(volume, plugin));
    let volume = &job.groups[0].volumes[0];
    assert_eq!((volume.kind, volume.access), (VolumeKind::Csi, VolumeAccess::SharedSingleWriter));
    let service = job.groups[0].tasks[0].csi.as_ref().unwrap();
    assert_eq!((service.plugin.as_str(), service.role), ("ebs", CsiRole::Controller));
    assert_eq!((service.mount_dir.as_str(), service.health_timeout), ("/csi", Duration::from_secs(60)));
}

#[test]
fn a_storage_plugin_that_could_not_work_is_rejected() {
    let rejected = |plugin: &str, expected: &str| {
        let problems = problems(&around("", &format!("csi_plugin {{\n{plugin}\n}}")));
        assert!(problems.iter().any(|problem| problem.contains(expected)), "{problems:?}");
    };
    rejected("id = \"ebs\"", "`csi_plugin` needs `type`");
    rejected("type = \"node\"", "`csi_plugin` needs `id`");
    rejected("id = \"a/b\"\ntype = \"controller\"", "`a/b`");
    rejected("id = \"ebs\"\ntype = \"node\"", "mounts filesystems, which the exec driver does not permit");
}

#[test]
fn address_modes_and_warning_thresholds_parse() {
    let service = |more: &str| {
        around(
            "network {\nport \"http\" {}\n}",
            &format!(
                "service {{\nport = \"http\"\naddress_mode = \"host\"\ncheck {{\ntype = \"tcp\"\ninterval = \"5s\"\ntimeout = \"2s\"\n{more}\n}}\n}}"
            ),
        )
    };
    let job = read(&service("failures_before_critical = 3\nfailures_before_warning = 1"));
    let service_read = &job.groups[0].tasks[0].services[0];
    assert_eq!((service_read.address_mode, service_read.checks[0].failures_before_warning), (AddressMode::Host, 1));
    let (_, problems) = crate::read(&service("failures_before_warning = 1"));
    assert!(problems[0].contains("exceeds failures_before_critical = 0"), "{problems:?}");
    let (_, problems) = crate::read(&service("address_mode = \"alloc\""));
    assert!(problems[0].contains("requires network mode \"bridge\""), "{problems:?}");
}

#[test]
fn tagged_addresses_parse() {
    let service = |address: &str| {
        let tagged = format!("tagged_addresses {{\nwan = \"{address}\"\n}}");
        around("network {\nport \"http\" {}\n}", &format!("service {{\nport = \"http\"\n{tagged}\n}}"))
    };
    let job = valid_job(&service("192.0.2.1:80"));
    assert_eq!(job.groups[0].tasks[0].services[0].tagged_addresses["wan"], "192.0.2.1:80");
    let (_, problems) = crate::read(&service("nowhere"));
    assert!(problems[0].contains("`nowhere` for `wan`"), "{problems:?}");
}

#[test]
fn check_restart_is_inherited_from_the_service() {
    let check = |name: &str, restart: &str| {
        format!("check {{\nname = \"{name}\"\ntype = \"tcp\"\ninterval = \"5s\"\ntimeout = \"2s\"\n{restart}\n}}\n")
    };
    let own = "check_restart {\nlimit = 5\nignore_warnings = true\n}";
    let checks = check("a", "") + &check("b", own) + &check("c", "check_restart {\ngrace = \"9s\"\n}");
    let text = format!("service {{\nport = \"http\"\ncheck_restart {{\nlimit = 3\ngrace = \"90s\"\n}}\n{checks}}}");
    let job = valid_job(&around("network {\nport \"http\" {}\n}", &text));
    let found = job.groups[0].tasks[0].services[0].checks.iter().map(|check| check.restart.expect("a limit"));
    let found: Vec<_> =
        found.map(|restart| (restart.limit, restart.grace.as_secs(), restart.ignore_warnings)).collect();
    assert_eq!(found, [(3, 90, false), (5, 90, true), (3, 9, false)]);
}

#[test]
fn a_services_name_is_resolved_as_far_as_its_allocations_share_it() {
    let named = |name: &str| {
        let service = format!("service {{\nname = \"{name}\"\n}}\nmeta {{\nteam = \"red\"\n}}");
        around("", &service).replacen("{\n", "{\nname = \"shop\"\n", 1)
    };
    let name = |text: &str| valid_job(&named(text)).groups[0].tasks[0].services[0].name.clone();
    assert_eq!(name("${NOMAD_JOB_NAME}-${NOMAD_TASK_NAME}-${NOMAD_META_team}"), "shop-t-red");
    assert_eq!(name("${BASE}"), "shop-g-t");
    assert_eq!(name("${JOB}-${NOMAD_ALLOC_INDEX}"), "shop-${NOMAD_ALLOC_INDEX}");
    let rejected = problems(&named("web-${FROM_A_TEMPLATE}"));
    assert!(rejected[0].contains("unknown to the servers"), "{rejected:?}");
}

#[test]
fn files_of_the_group_and_names_of_single_files_are_known() {
    let artifact = |more: &str| {
        let text = format!("artifact {{\nsource = \"https://example.com/a/app.jar?archive=false\"\n{more}\n}}");
        valid_job(&around("", &text)).groups[0].tasks[0].artifacts[0].destination.clone()
    };
    assert_eq!(artifact(""), "local/");
    assert_eq!(artifact("mode = \"file\""), "local/app.jar");
    assert_eq!(artifact("destination = \"../alloc/data\""), "../alloc/data");
}

#[test]
fn logs_can_be_disabled() {
    for text in ["disabled = true", "enabled = false"] {
        let job = read(&around("", &format!("logs {{\n{text}\n}}")));
        assert!(job.groups[0].tasks[0].logs.disabled, "{text}");
    }
}

#[test]
fn a_token_that_the_task_does_not_have_is_rejected_where_nothing_sets_it() {
    let asks = |more: &str| around("", &format!("env {{\nA = \"${{NOMAD_TOKEN}}\"\n{more}\n}}"));
    let (_, problems) = crate::read(&asks(""));
    assert!(problems[0].contains("task `t` refers to NOMAD_TOKEN"), "{problems:?}");
    read(&asks("NOMAD_TOKEN = \"mine\""));
    read(&asks("B = \"${NOMAD_UNIX_ADDR}\"\n}\nidentity {\nenv = true"));
}

#[test]
fn access_to_vault_is_inherited_setting_by_setting() {
    let text = around(
        "vault {\nrole = \"team\"\nenv = false\n}",
        "vault {\nrole = \"web\"\nchange_mode = \"signal\"\nchange_signal = \"SIGHUP\"\n}",
    );
    let vault = valid_job(&text).groups[0].tasks[0].vault.clone().expect("access");
    assert_eq!((vault.role.as_str(), vault.env, vault.file), ("web", false, true));
    assert_eq!(vault.on_change, model::OnNewToken::Signal("SIGHUP".to_owned()));
    let plain = valid_job(&around("vault {}", "")).groups[0].tasks[0].vault.clone();
    assert_eq!(plain, Some(model::VaultAccess::default()));
}

#[test]
fn identities_without_effect_are_dropped() {
    let text = around(
        "",
        "identity {\nenv = true\n}\nidentity {\nname = \"aws\"\naud = [\"sts\"]\nttl = \"1h\"\nfile = true\n}\nidentity {\nname = \"consul_default\"\n}",
    );
    let identities = valid_job(&text).groups[0].tasks[0].identities.clone();
    let seen: Vec<_> = identities.iter().map(|one| (one.variable(), one.file.clone(), one.audience.concat())).collect();
    let aws = ("NOMAD_TOKEN_aws".to_owned(), Some("secrets/nomad_aws.jwt".to_owned()), "sts".to_owned());
    assert_eq!(seen, [("NOMAD_TOKEN".to_owned(), None, "nomadproject.io".to_owned()), aws]);
    let short = around("", "identity {\nname = \"aws\"\nttl = \"1s\"\n}");
    check(&short, &["5:1: `identity` needs a `ttl` of at least 10s"]);
}

#[test]
fn an_explicit_disk_size_is_distinguished_from_the_default() {
    for (disk, is_set) in [("", false), ("sticky = true", false), ("size = 300", true)] {
        let task = "task \"t\" {\ndriver = \"exec\"\nconfig { command = \"a\" }\n}";
        let job = valid_job(&format!("job \"a\" {{\ngroup \"g\" {{\nephemeral_disk {{ {disk} }}\n{task}\n}}\n}}"));
        assert_eq!((job.groups[0].disk_mb, job.groups[0].sets_disk_size()), (300, is_set), "{disk}");
    }
}

#[test]
fn null_means_that_a_key_is_unset() {
    let constraint = |operator: &str| format!("constraint {{\nattribute = \"a\"\nvalue = \"b\"\n{operator}\n}}");
    assert_eq!(valid_job(&around(&constraint("operator = null"), "")), valid_job(&around(&constraint(""), "")));
    assert_eq!(valid_job(&around("reschedule { delay = null }", "")), valid_job(&around("", "")));
}

#[test]
fn a_problem_in_an_inherited_block_is_reported_once_where_it_is_written() {
    let text = around("", "").replacen('\n', "\nupdate { order = \"x\" }\nvault { change_mode = \"y\" }\n", 1);
    let with_two_groups =
        text.replace("group \"g\"", "task \"u\" {\ndriver = \"exec\"\nconfig { command = \"x\" }\n}\ngroup \"g\"");
    let positions: Vec<String> = problems(&with_two_groups).iter().map(|problem| problem[..4].to_owned()).collect();
    assert_eq!(positions, ["2:18", "3:23"]);
}
