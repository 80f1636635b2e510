//! `meshctl job action`: runs a command that a job's file gives its operators.

use crate::client::{Endpoint, encode};
use crate::commands::workloads::alloc::exec::Terminal;
use crate::commands::workloads::alloc::{pick_from_job, resolve};
use crate::output::json::{list, text};
use crate::output::table::{columns, row};
use anyhow::{Context, Result, bail};
use clap::Args;
use serde_json::Value;
use std::process::ExitCode;

#[derive(Args)]
pub struct Options {
    /// The job; needed unless -alloc is given
    #[arg(long, value_name = "NAME", required_unless_present = "alloc")]
    job: Option<String>,
    /// The allocation to run it in, by its id or the first characters of it [default: one of the job's]
    #[arg(long, value_name = "ID")]
    alloc: Option<String>,
    /// The group; needed when several have an action of this name
    #[arg(long, value_name = "NAME")]
    group: Option<String>,
    /// The task; needed when several have an action of this name
    #[arg(long, value_name = "NAME")]
    task: Option<String>,
    #[command(flatten)]
    terminal: Terminal,
    /// The action's name [default: print the names that there are]
    action: Option<String>,
}

/// Runs the action, and exits with its exit code.
pub fn run(endpoint: &Endpoint, options: &Options) -> Result<ExitCode> {
    let alloc = options.alloc.as_deref().map(|id| resolve(endpoint, id)).transpose()?;
    let of_alloc = |key| alloc.as_ref().map(|alloc| text(alloc, key)).filter(|value| !value.is_empty());
    let job = options.job.clone().or_else(|| of_alloc("JobID")).context("job: name the allocation's job, too")?;
    let actions: Value = endpoint.get(&format!("/v1/job/{}/actions", encode(&job)))?;
    let Some(action) = &options.action else {
        println!("{}", table(&actions));
        return Ok(ExitCode::SUCCESS);
    };
    let group = options.group.clone().or_else(|| of_alloc("TaskGroup"));
    let (group, task) = find_action(&actions, action, group.as_deref(), options.task.as_deref())?;
    let alloc = alloc.map_or_else(|| pick_from_job(endpoint, &job, Some(&group)), Ok)?;
    let (id, job, task, action) = (text(&alloc, "ID"), encode(&job), encode(&task), encode(action));
    let path = format!("/v1/job/{job}/action?allocID={id}&group={}&task={task}&action={action}", encode(&group));
    options.terminal.attach(endpoint, &path)
}

/// The group and task that have an action of this name.
fn find_action(actions: &Value, action: &str, group: Option<&str>, task: Option<&str>) -> Result<(String, String)> {
    let is_match = |one: &&Value| {
        let is = |key: &str, wanted: Option<&str>| wanted.is_none_or(|wanted| text(one, key) == wanted);
        is("Name", Some(action)) && is("TaskGroupName", group) && is("TaskName", task)
    };
    let found: Vec<&Value> = list(actions).iter().filter(is_match).collect();
    match found.as_slice() {
        [] if list(actions).is_empty() => bail!("the job has no actions; an `action` block in a task makes one"),
        [] => bail!("the job has no such action; these there are:\n{}", table(actions)),
        [one] => Ok((text(one, "TaskGroupName"), text(one, "TaskName"))),
        several => {
            let several: Value = several.iter().map(|one| (*one).clone()).collect();
            bail!("several tasks have it; give -group and -task:\n{}", table(&several))
        }
    }
}

fn table(actions: &Value) -> String {
    let mut rows = vec![row(["Name", "Task Group", "Task"])];
    rows.extend(
        list(actions).iter().map(|one| ["Name", "TaskGroupName", "TaskName"].map(|key| text(one, key)).to_vec()),
    );
    columns(&rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn group_and_task_are_needed_only_for_ambiguous_actions() {
        let one =
            |name: &str, group: &str, task: &str| json!({ "Name": name, "TaskGroupName": group, "TaskName": task });
        let actions = json!([one("flush", "a", "web"), one("flush", "b", "web"), one("date", "a", "web")]);
        let check =
            |action: &str, group: Option<&str>| find_action(&actions, action, group, None).map(|(group, _)| group);
        assert_eq!(check("date", None).unwrap(), "a");
        assert_eq!(check("flush", Some("b")).unwrap(), "b");
        assert!(check("flush", None).unwrap_err().to_string().starts_with("several tasks have it"));
        assert!(check("date", Some("b")).unwrap_err().to_string().contains("these there are"));
        assert!(find_action(&json!([]), "date", None, None).unwrap_err().to_string().contains("no actions"));
    }
}
