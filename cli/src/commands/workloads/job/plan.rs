//! `meshctl job plan` and `job history -p`: show the differences between two versions of a job, and what the
//! scheduler would do.

use crate::client::{Endpoint, encode};
use crate::commands::workloads::job::failures;
use crate::commands::workloads::job::file::JobFile;
use crate::output::json::{entries, list, number, print_json, text};
use crate::output::table::{columns, key_values, row, short_id, time};
use anyhow::Result;
use serde_json::{Value, json};
use std::process::ExitCode;

const EXIT_CHANGES: u8 = 1;
const EXIT_ERROR: u8 = 255;

/// Optional parts of the output.
#[derive(Clone, Copy)]
pub struct Shown {
    pub diff: bool,
    pub scores: bool,
}

pub fn run(endpoint: &Endpoint, file: &JobFile, shown: Shown, preserve_counts: bool) -> ExitCode {
    match plan(endpoint, file, shown, preserve_counts) {
        Ok(false) => ExitCode::SUCCESS,
        Ok(true) => ExitCode::from(EXIT_CHANGES),
        Err(error) => {
            eprintln!("Error: {error:#}");
            ExitCode::from(EXIT_ERROR)
        }
    }
}

/// Prints the plan. Returns whether anything would change.
fn plan(endpoint: &Endpoint, file: &JobFile, shown: Shown, preserve_counts: bool) -> Result<bool> {
    let job = file.read(endpoint)?;
    let asked = [("namespace", endpoint.namespace()), ("region", endpoint.region())];
    let endpoint = endpoint.for_job(&job);
    let written = nomad_api::Job::as_written(&job);
    let request = json!({ "Job": written, "Diff": shown.diff, "PreserveCounts": preserve_counts });
    let path = format!("/v1/job/{}/plan?scores={}", encode(job.id.name()), shown.scores);
    let answer: Value = endpoint.put(&path, &request)?;
    if shown.diff {
        println!("{}\n", shown_diff(&answer["Diff"]));
    }
    println!("Scheduler dry-run:\n{}\n", dry_run(&answer));
    if let Some(next) = answer["NextPeriodicLaunch"].as_str() {
        println!("- If submitted now, it would be launched next at {next}\n");
    }
    let preempted = &answer["Annotations"]["PreemptedAllocs"];
    if !list(preempted).is_empty() {
        println!("Preemptions:\n\n{}\n", preemptions(list(preempted)));
    }
    if let Some(warning) = answer["Warnings"].as_str().filter(|text| !text.is_empty()) {
        println!("Job Warnings:\n{warning}\n");
    }
    for (group, nodes) in entries(&answer["NodeScores"]) {
        println!("Nodes for group {group:?}\n{}\n", crate::commands::cluster::operator::scheduler::score_table(nodes));
    }
    let index = number(&answer, "JobModifyIndex");
    println!("Job Modify Index: {index}");
    println!("To submit the job with version verification run:\n");
    let place = asked.into_iter().filter_map(|(flag, name)| Some(format!("-{flag} {} ", name?)));
    let place: String = place.collect();
    let counts = if preserve_counts { "-preserve-counts " } else { "" };
    println!("meshctl job run {place}{counts}-check-index {index} {}\n", file.arguments());
    println!(
        "When running the job with the check-index flag, the job will only be run if the\n\
         job modify index given matches the server-side version. If the index has\n\
         changed, another user has modified the job and the plan's results are\n\
         potentially invalid."
    );
    Ok(changes_something(&answer))
}

fn changes_something(answer: &Value) -> bool {
    let acts = |updates: &Value| entries(updates).any(|(name, count)| name != "Ignore" && count.as_u64() != Some(0));
    let allocs = entries(&answer["Annotations"]["DesiredTGUpdates"]).any(|(_, updates)| acts(updates));
    allocs || !matches!(answer["Diff"]["Type"].as_str(), None | Some("None"))
}

fn dry_run(answer: &Value) -> String {
    match failures(&answer["FailedTGAllocs"]) {
        none if none.is_empty() => "- All tasks successfully allocated.".to_owned(),
        failures => format!("- WARNING: Failed to place all allocations.\n{failures}"),
    }
}

/// The allocations that would be preempted.
fn preemptions(allocs: &[Value]) -> String {
    let mut rows = vec![row(["Alloc ID", "Job ID", "Task Group"])];
    rows.extend(
        allocs.iter().map(|alloc| vec![short_id(&text(alloc, "ID")), text(alloc, "JobID"), text(alloc, "TaskGroup")]),
    );
    columns(&rows)
}

/// Prints the versions of a job, newest first.
pub fn history(endpoint: &Endpoint, id: &str, patch: bool, json: bool) -> Result<()> {
    let answer: Value = endpoint.get(&format!("/v1/job/{}/versions?diffs=true", encode(id)))?;
    if json {
        print_json(&answer["Versions"]);
        return Ok(());
    }
    for (at, version) in list(&answer["Versions"]).iter().enumerate() {
        let blank = if at == 0 { "" } else { "\n" };
        let pairs = [
            ("Version", text(version, "Version")),
            ("Stable", text(version, "Stable")),
            ("Submit Date", time(number(version, "SubmitTime"))),
        ];
        println!("{blank}{}", key_values(&pairs));
        match list(&answer["Diffs"]).get(at) {
            Some(diff) if patch => println!("Diff        =\n{}", shown_diff(diff)),
            _ => {}
        }
    }
    Ok(())
}

fn shown_diff(diff: &Value) -> String {
    let mut lines = vec![format!("{}Job: \"{}\"", mark(diff), text(diff, "ID"))];
    lines.extend(body(diff, 1));
    for group in list(&diff["TaskGroups"]) {
        let updates: Vec<String> = entries(&group["Updates"]).map(|(what, count)| format!("{count} {what}")).collect();
        let updates = if updates.is_empty() { String::new() } else { format!(" ({})", updates.join(", ")) };
        lines.push(format!("{}Task Group: \"{}\"{updates}", mark(group), text(group, "Name")));
        lines.extend(body(group, 1));
        for task in list(&group["Tasks"]).iter().filter(|task| task["Type"] != "None") {
            let forced = crate::output::json::joined(&task["Annotations"]);
            let forced = if forced.is_empty() { forced } else { format!(" ({forced})") };
            lines.push(format!("  {}Task: \"{}\"{forced}", mark(task), text(task, "Name")));
            lines.extend(body(task, 2));
        }
    }
    crate::output::lines(&lines)
}

/// The differing fields. For objects that only exist on one side, all fields differ, so they are not listed.
fn body(diff: &Value, depth: usize) -> Vec<String> {
    match diff["Type"].as_str() {
        Some("Added" | "Deleted") => Vec::new(),
        _ => fields(diff, depth),
    }
}

fn fields(diff: &Value, depth: usize) -> Vec<String> {
    let indent = "  ".repeat(depth);
    let mut lines: Vec<String> =
        list(&diff["Fields"]).iter().map(|field| format!("{indent}{}", shown_field(field))).collect();
    for object in list(&diff["Objects"]) {
        lines.push(format!("{indent}{}{} {{", mark(object), text(object, "Name")));
        lines.extend(fields(object, depth + 1));
        lines.push(format!("{indent}  }}"));
    }
    lines
}

fn shown_field(field: &Value) -> String {
    let (name, old, new) = (text(field, "Name"), text(field, "Old"), text(field, "New"));
    match field["Type"].as_str() {
        Some("Added") => format!("+   {name}: \"{new}\""),
        Some("Deleted") => format!("-   {name}: \"{old}\""),
        _ => format!("+/- {name}: \"{old}\" => \"{new}\""),
    }
}

fn mark(diff: &Value) -> &'static str {
    match diff["Type"].as_str() {
        Some("Added") => "+ ",
        Some("Deleted") => "- ",
        Some("Edited") => "+/- ",
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_diff_is_shown_as_nomad_shows_it() {
        let diff = json!({
            "Type": "Edited", "ID": "web", "Fields": [], "Objects": [],
            "TaskGroups": [{
                "Type": "Edited", "Name": "api", "Updates": { "create": 2, "in-place update": 1 },
                "Fields": [{ "Type": "Edited", "Name": "Count", "Old": "1", "New": "3" }],
                "Objects": [],
                "Tasks": [{
                    "Type": "Edited", "Name": "t", "Fields": [], "Annotations": ["forces create/destroy update"],
                    "Objects": [{
                        "Type": "Edited", "Name": "Env", "Objects": [],
                        "Fields": [{ "Type": "Added", "Name": "A", "Old": "", "New": "x" }],
                    }],
                }],
            }],
        });
        let expected = "+/- Job: \"web\"\n+/- Task Group: \"api\" (2 create, 1 in-place update)\n  +/- Count: \"1\" => \"3\"\n  \
                        +/- Task: \"t\" (forces create/destroy update)\n    +/- Env {\n      +   A: \"x\"\n      }";
        assert_eq!(shown_diff(&diff), expected);
    }

    #[test]
    fn a_new_job_is_shown_without_its_fields() {
        let field = json!([{ "Type": "Added", "Name": "Count", "Old": "", "New": "1" }]);
        let task = json!({ "Type": "Added", "Name": "t", "Fields": field, "Annotations": ["forces create"] });
        let group =
            json!({ "Type": "Added", "Name": "api", "Updates": { "create": 1 }, "Fields": field, "Tasks": [task] });
        let diff = json!({ "Type": "Added", "ID": "web", "Fields": field, "TaskGroups": [group] });
        let expected = "+ Job: \"web\"\n+ Task Group: \"api\" (1 create)\n  + Task: \"t\" (forces create)";
        assert_eq!(shown_diff(&diff), expected);
    }

    #[test]
    fn only_what_stays_is_no_change() {
        let answer = |place: u64, kind: &str| {
            let updates = json!({ "DesiredTGUpdates": { "api": { "Ignore": 3, "Place": place } } });
            json!({ "Annotations": updates, "Diff": { "Type": kind } })
        };
        assert!(!changes_something(&answer(0, "None")));
        assert!(changes_something(&answer(1, "None")) && changes_something(&answer(0, "Edited")));
    }

    #[test]
    fn a_changed_value_stays_on_its_line() {
        let field = json!({ "Type": "Edited", "Name": "Meta[m]", "Old": "a", "New": "\u{1b}[2K\n+ Task" });
        let diff = json!({ "Type": "Edited", "ID": "web", "Fields": [field] });
        assert_eq!(shown_diff(&diff), "+/- Job: \"web\"\n  +/- Meta[m]: \"a\" => \"\\u001b[2K\\n+ Task\"");
    }
}
