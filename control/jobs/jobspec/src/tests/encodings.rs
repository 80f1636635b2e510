//! Job files and variable files mean the same however an editor has saved them.

use super::{around, parse_hcl_with, valid_job};
use crate::Inputs;

fn windows(text: &str) -> String {
    format!("\u{feff}{}", text.replace('\n', "\r\n"))
}

#[test]
fn a_bom_and_crlf_do_not_change_a_job() {
    let text = around("", "env {\nA = <<EOT\none\ntwo\nEOT\n}");
    assert_eq!(valid_job(&windows(&text)), valid_job(&text));
    assert!(crate::is_job(&windows(&text)));
}

#[test]
fn variable_files_are_hcl_or_json() {
    let job =
        format!("variable \"v\" {{}}\nvariable \"n\" {{}}\n{}", around("", "env { A = \"${var.v}${var.n[1]}\" }"));
    let hcl = "v = <<EOT\na/$${b}\nEOT\nn = [1, 2]\n";
    let json = "\n{\"//\": \"a comment\", \"v\": \"a\\/${b}\\n\", \"n\": [1, 2]}\n";
    for text in [hcl.to_owned(), windows(hcl), json.to_owned(), windows(json)] {
        let mut inputs = Inputs::default();
        inputs.read_file("values", &text).expect("valid");
        let job = parse_hcl_with("job", &job, &inputs).expect("valid");
        assert_eq!(job.groups[0].tasks[0].env["A"], "a/${b}\n2", "{text:?}");
    }
    let error = Inputs::default().read_file("values", "{\"v\": }").expect_err("invalid");
    assert_eq!(error.to_string(), "values: invalid JSON: expected value at line 1 column 7");
}

#[test]
fn a_character_from_a_web_page_is_named() {
    let refusal = parse_hcl_with("job", &around("count\u{a0}= 2", ""), &Inputs::default()).expect_err("invalid");
    assert!(refusal.to_string().contains("U+00A0"), "{refusal}");
}
