//! Turns the output of a failing check into a sentence that is the same for all allocations with that failure.

use crate::cause::{Cause, CauseKind, Severity, one_line};
use model::{Allocation, Check, CheckKind, CheckState, Health, Service, TaskGroup};
use std::net::SocketAddr;

/// A check of an allocation that does not pass.
pub(crate) struct FailingCheck<'a> {
    pub service: &'a Service,
    pub check: &'a Check,
    pub state: &'a CheckState,
    /// The task whose output may explain it.
    task: &'a str,
}

/// Describes any failing check by its output, such as "check `alive` got 404 from /nope".
pub fn describe_check(name: &str, output: &str) -> String {
    let finding = match last_result(output) {
        None if output.starts_with(CheckState::NOT_RUNNING) => "is not run, because its task is not running".to_owned(),
        None => "has no result yet".to_owned(),
        Some(result) => http_response(result).unwrap_or_else(|| failure(result)),
    };
    one_line(&format!("check `{name}` {finding}"))
}

pub(crate) fn failing_checks(alloc: &Allocation) -> Vec<FailingCheck<'_>> {
    let mut failing = Vec::new();
    let Some(group) = alloc.task_group() else { return failing };
    if alloc.checks.values().all(|state| state.health == Health::Passing) {
        return failing;
    }
    let main = main_task(group);
    for service in &group.services {
        add_failing_checks(alloc, service, main, &mut failing);
    }
    for task in &group.tasks {
        for service in &task.services {
            add_failing_checks(alloc, service, &task.name, &mut failing);
        }
    }
    failing
}

/// Of the tasks without a lifecycle hook, the name of the leader or else of the first.
fn main_task(group: &TaskGroup) -> &str {
    let main = group.tasks.iter().filter(|task| task.lifecycle.is_none()).min_by_key(|task| !task.leader);
    main.map_or("", |task| task.name.as_str())
}

fn add_failing_checks<'a>(
    alloc: &'a Allocation,
    service: &'a Service,
    default_task: &'a str,
    failing: &mut Vec<FailingCheck<'a>>,
) {
    for check in &service.checks {
        if let Some(state) = alloc.checks.get(&check.id(&service.name))
            && state.health != Health::Passing
        {
            failing.push(FailingCheck { service, check, state, task: check.task.as_deref().unwrap_or(default_task) });
        }
    }
}

impl FailingCheck<'_> {
    pub fn has_result(&self) -> bool {
        last_result(&self.state.output).is_some()
    }

    pub fn cause(&self, alloc: &Allocation, severity: Severity) -> Cause {
        let cause = Cause::new(CauseKind::Check, severity, self.message(alloc));
        let target = self.state.output.split_once(CheckState::LISTENERS).and_then(|(failure, _)| {
            failure.split(' ').find_map(|word| word.trim_end_matches(':').parse::<SocketAddr>().ok())
        });
        let cause = cause.with_hint(target.map(|address| format!("the check dialled {address}")).unwrap_or_default());
        Cause { task: self.task.to_owned(), at: self.state.changed_at, ..cause }
    }

    /// Names the check's port in place of its address, and the request if the output does not.
    pub fn message(&self, alloc: &Allocation) -> String {
        let text = describe_check(&self.check.name, &self.state.output);
        let label = self.check.port_label.as_ref().or(self.service.port_label.as_ref());
        let Some((label, port)) = label.and_then(|label| Some((label, alloc.service_port(label)?))) else {
            return text;
        };
        let target = match &self.check.kind {
            CheckKind::Http { path, .. } => format!("{path} on port `{label}`"),
            _ => format!("port `{label}`"),
        };
        let rename = |word: &str| match word.trim_end_matches(':').parse::<SocketAddr>() {
            Ok(address) if [port.to, port.host_port].contains(&address.port()) => {
                format!("{target}{}", if word.ends_with(':') { ":" } else { "" })
            }
            _ => word.to_owned(),
        };
        let (failure, listeners) = text.split_at(text.find(CheckState::LISTENERS).unwrap_or(text.len()));
        failure.split(' ').map(rename).collect::<Vec<_>>().join(" ") + listeners
    }
}

/// What the last probe returned, also if the task has ended since.
fn last_result(output: &str) -> Option<&str> {
    match output.strip_prefix(CheckState::NOT_RUNNING) {
        Some(rest) => rest.strip_prefix(CheckState::LAST_RESULT),
        None => Some(output).filter(|output| !["", CheckState::NO_RESULT_YET].contains(output)),
    }
}

/// Reads `HTTP GET http://10.0.0.1:80/nope: 404 Not Found`.
fn http_response(output: &str) -> Option<String> {
    let (method, rest) = output.strip_prefix("HTTP ")?.split_once(' ')?;
    let (url, status) = rest.split_once(": ")?;
    let target = url.split_once("://")?.1;
    let path = target.find('/').map_or("/", |start| &target[start..]);
    let code: u16 = status.split(' ').next()?.parse().ok()?;
    Some(if method == "GET" { format!("got {code} from {path}") } else { format!("got {code} from {method} {path}") })
}

/// Of a script's output, the last line says most.
fn failure(output: &str) -> String {
    let line = output.lines().rev().map(str::trim).find(|line| !line.is_empty()).unwrap_or("no output");
    let line = without_errno(line);
    if line.starts_with("failed to ") || line.starts_with("timed out ") { line } else { format!("failed: {line}") }
}

pub(crate) fn without_errno(text: &str) -> String {
    let parts = text.split_once(" (os error ").and_then(|(before, rest)| Some((before, rest.split_once(')')?.1)));
    parts.map_or_else(|| text.to_owned(), |(before, after)| format!("{before}{after}"))
}
