//! Files in the syntax before Nomad 1.0.

use super::{around, problems, valid_job};
use crate::Inputs;
use model::TaskDriver;

const OLD: &str = r#"job "a" {
  datacenters = "dc1"
  update = { max_parallel = 2, auto_revert = 1 }
  group "g" {
    count = 1
    count = "3"
    task "t" {
      driver = "docker"
      config = {
        image = "a:1"
        args  = ["${HOME:-/root}", "${lookup "a"}"]
        labels = [{ "a.b" = "c" }, { "d" = 1 }]
        port_map { http = 80 }
      }
      env { "x.y" = true }
      env { MASK = 0644 }
      resources { network { port "http" {} } }
    }
  }
}"#;

fn forced() -> Inputs {
    let mut inputs = Inputs::default();
    inputs.is_hcl1 = true;
    inputs
}

#[test]
fn a_file_that_is_only_valid_as_hcl1_has_its_meaning() {
    let job = valid_job(OLD);
    let group = &job.groups[0];
    let task = &job.groups[0].tasks[0];
    assert_eq!((job.datacenters.as_slice(), group.count, group.ports()[0].to), (&["dc1".to_owned()][..], 3, Some(80)));
    assert_eq!(group.update.map(|update| (update.max_parallel, update.auto_revert)), Some((2, true)));
    assert_eq!([&task.env["x.y"], &task.env["MASK"]], ["1", "420"]);
    let TaskDriver::Plugin(config) = &task.driver else { panic!("{:?}", task.driver) };
    assert_eq!(config.texts("args"), ["${HOME:-/root}", r#"${lookup "a"}"#]);
    assert_eq!(config.map("labels"), [("a.b", "c"), ("d", "1")]);
}

#[test]
fn the_fallback_is_reported_unless_it_was_asked_for() {
    let warns = |inputs: &Inputs| {
        let parsed = crate::parse_hcl_with("f", OLD, inputs).expect("valid");
        assert!(parsed.is_hcl1);
        parsed.warnings.iter().any(|warning| warning.contains("is read as HCL1"))
    };
    assert_eq!([warns(&Inputs::default()), warns(&forced())], [true, false]);
}

#[test]
fn the_flag_keeps_expressions_as_text() {
    let text = around("", r#"env { A = "${upper("a")} $${b}" }"#);
    let env = |inputs: &Inputs| {
        crate::parse_hcl_with("f", &text, inputs).expect("valid").job.groups[0].tasks[0].env["A"].clone()
    };
    assert_eq!([env(&Inputs::default()), env(&forced())], ["A ${b}", r#"${upper("a")} $${b}"#]);
}

#[test]
fn a_broken_hcl2_file_keeps_its_error() {
    for (task, problem) in [
        (r#"env { A = "${var.missing}" }"#, "missing"),
        (r#"env { A = "${uper("a")}" }"#, "uper"),
        ("env {\n\"a.b\" = \"$${c}\"\n}", "invalid block body"),
    ] {
        let found = problems(&around("", task));
        assert!(found[0].contains(problem), "{task}: {found:?}");
    }
    let with_variable = format!("variable \"a\" {{ default = 1 }}\n{}", around("update = {}", ""));
    assert_eq!(problems(&with_variable), ["4:1: `update` is a block: write `update { … }` without `=`"]);
}

#[test]
fn problems_have_their_position_in_the_hcl1_file() {
    let text = OLD.replace("image =", "imagee =").replace("count = \"3\"", "count = \"é\" é = 1");
    let expected = [
        "6:13: must be an integer, not \"é\"",
        "6:17: unknown key `é` in `group`",
        "9:7: `config` needs `image`",
        "10:18: unknown key `imagee` for this driver; did you mean `image`?",
    ];
    assert_eq!(problems(&text), expected);
    let error = crate::parse_hcl_with("f", "job \"a\" {\n  b = c\n}", &forced()).expect_err("invalid");
    assert!(error.to_string().starts_with("f:2:7: expected a quoted string"), "{error}");
}
