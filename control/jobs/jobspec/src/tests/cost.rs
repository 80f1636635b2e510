//! Files that multiply work are rejected by the budget, and large ordinary ones fit into it.

use super::{around, problems, valid_job};

fn lines(count: usize, line: impl Fn(usize) -> String) -> String {
    (0..count).map(|number| line(number) + "\n").collect()
}

fn with_value(before: &str, expression: &str) -> String {
    format!("{before}\n{}", around("", &format!("env {{ A = {expression} }}")))
}

fn value_of(text: &str) -> String {
    valid_job(text).groups[0].tasks[0].env["A"].clone()
}

#[track_caller]
fn check_exceeds_work(text: &str) {
    let problems = problems(text);
    assert!(problems.len() == 1 && problems[0].contains("limit of 100000000 work units"), "{problems:?}");
}

#[test]
fn a_pattern_in_a_loop_is_compiled_once() {
    let text = with_value("", r#"length([for n in range(2000) : regex_replace("a${n}", "\\w{3}x", "")])"#);
    assert_eq!(value_of(&text), "2000");
}

#[test]
fn many_large_patterns_exceed_the_budget_even_within_try() {
    check_exceeds_work(&with_value("", r#"length([for n in range(2000) : try(regex("\\pL{15}${n}", "a"), "")])"#));
    let constraint = |n| format!("constraint {{\nattribute = \"a\"\nregexp = \"\\\\w{{15}}{n}\"\n}}");
    assert!(problems(&around(&lines(200, constraint), ""))[0].contains("limit of 100 different regular expressions"));
}

#[test]
fn searching_a_long_text_with_a_wide_pattern_exceeds_the_budget() {
    check_exceeds_work(&with_value("", &format!("regex(\"[ab]*a[ab]{{900}}c\", \"{}\")", "ab".repeat(50_000))));
}

#[test]
fn a_function_with_a_slow_start_is_charged_for_each_call() {
    let calls = |count: usize| with_value("", &format!(r#"length([for n in range({count}) : csvdecode("a\n1")])"#));
    assert_eq!(value_of(&calls(1000)), "1000");
    check_exceeds_work(&calls(10_000));
}

#[test]
fn failures_that_try_discards_are_charged() {
    let doubling = lines(40, |n| format!("l{n} = try(local.l{0}, local.l{0})", n + 1));
    check_exceeds_work(&with_value(&format!("locals {{\n{doubling}}}"), "local.l0"));
}

#[test]
fn generated_blocks_are_charged_by_their_size() {
    let meta = lines(2000, |n| format!("k{n} = 1"));
    let dynamic = format!("dynamic \"meta\" {{\nfor_each = range(1000)\ncontent {{\n{meta}}}\n}}");
    check_exceeds_work(&around(&dynamic, ""));
}

#[test]
fn what_tasks_inherit_is_charged_for_each_of_them() {
    let meta = lines(1000, |n| format!("k{n} = 1"));
    let tasks = lines(1000, |n| format!("task \"t{n}\" {{}}"));
    check_exceeds_work(&around(&format!("meta {{\n{meta}}}\n{tasks}"), ""));
}

#[test]
fn indexing_and_set_functions_handle_large_lists() {
    let list = "locals { all = range(10000) }";
    assert_eq!(value_of(&with_value(list, "sum([for n in range(10000) : local.all[n]])")), "49995000");
    assert_eq!(value_of(&with_value(list, "length(setintersection(local.all, range(5000, 12000)))")), "5000");
    assert_eq!(value_of(&with_value(list, "length(setsubtract(local.all, range(9000)))")), "1000");
}

#[test]
fn thousands_of_variables_fit_into_the_budget() {
    let variables = format!("variables {{\n{}}}", lines(3000, |n| format!("v{n} = 1")));
    let all = lines(3000, |n| format!("var.v{n},"));
    assert_eq!(value_of(&with_value(&variables, &format!("sum([\n{all}])"))), "3000");
}

#[test]
fn a_huge_object_is_rejected_before_it_is_parsed() {
    let object = |keys| format!("{{\n{}}}", lines(keys, |n| format!("k{n} = \"}}{{\" # }}{{")));
    assert_eq!(value_of(&with_value("", &format!("length({})", object(500)))), "500");
    check_exceeds_work(&with_value("", &format!("length({})", object(11_000))));
    check_exceeds_work(&with_value("", &format!("\"a${{length({{{}}})}}\"", "k: 1, ".repeat(11_000))));
}

#[test]
fn large_blocks_and_heredocs_are_not_mistaken_for_objects() {
    let env = format!("env {{\n{}}}", lines(11_000, |n| format!("K{n} = 1")));
    assert_eq!(valid_job(&around("", &env)).groups[0].tasks[0].env.len(), 11_000);
    let json = format!("{{{}}}", "\"k\": 1, ".repeat(11_000));
    let text = around("", &format!("env {{\nA = <<EOT\n${{1}}{json}\nEOT\n}}"));
    assert_eq!(value_of(&text), format!("1{json}\n"));
}
