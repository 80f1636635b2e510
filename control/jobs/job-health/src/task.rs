//! Reads from a task's events why it failed, or what it waits for.

use crate::cause::{Cause, CauseKind, Severity, counted};
use crate::check::without_errno;
use model::{Lifecycle, LifecycleHook, Task, TaskEvent, TaskPhase, TaskState, Timestamp};
use std::time::Duration;

/// Failures at most this far apart are a crash loop. A restarted task's last failure is also shown for this long.
const RECENT: Duration = Duration::from_secs(10 * 60);
/// A crash loop is over once the task has run for this long.
const STABLE_AFTER: Duration = Duration::from_secs(60);

/// The task's last failure, as an error while it lasts, or what keeps it from starting.
pub(crate) fn task_cause(task: &Task, state: &TaskState, now: Timestamp) -> Option<Cause> {
    let runs_for = (state.phase == TaskPhase::Running).then(|| now.since(state.started_at));
    if runs_for.is_some_and(|time| state.restarts == 0 || time > RECENT) {
        return None;
    }
    let cause = missing_data(task, state).or_else(|| last_failure(task, state, runs_for));
    let cause = cause.or_else(|| download_progress(task, state))?;
    Some(Cause { task: task.name.clone(), ..cause })
}

/// A warning if the kernel has recently killed a process of a task that goes on, as servers with workers do.
pub(crate) fn killed_process(task: &Task, state: &TaskState, now: Timestamp) -> Option<Cause> {
    let mut of_this_run = state.events.iter().rev().take_while(|event| event.kind != "Started");
    let event = of_this_run.find(|event| event.kind == TaskEvent::OUT_OF_MEMORY)?;
    if state.phase != TaskPhase::Running || now.since(event.at) > RECENT {
        return None;
    }
    let message = format!("a process of task `{}` was killed: out of memory", task.name);
    let cause = Cause::new(CauseKind::OutOfMemory, Severity::Waiting, message).with_hint(memory_advice(task));
    Some(Cause { task: task.name.clone(), at: event.at, ..cause })
}

fn memory_advice(task: &Task) -> String {
    format!("{}; raise `resources.memory`", task.resources.memory_limit_text())
}

/// Where a task is held up that takes too long without having failed, such as in a download.
pub(crate) fn slow_start(task: &Task, state: &TaskState) -> Option<Cause> {
    let step = last_step(state).filter(|step| state.started_at == Timestamp::NEVER && step.kind != "Received")?;
    let cause = Cause::new(CauseKind::Start, Severity::Error, format!("task `{}` has not started", task.name));
    Some(Cause { task: task.name.clone(), at: step.at, ..cause.with_hint(format!("last event: {}", step.message)) })
}

/// A task that the main tasks wait for, and that has not ended by itself.
pub(crate) fn unfinished_prestart(task: &Task, state: &TaskState) -> Option<Cause> {
    if task.lifecycle != Some(Lifecycle { hook: LifecycleHook::Prestart, sidecar: false }) {
        return None;
    }
    let is_unfinished =
        state.phase == TaskPhase::Running || state.events.last().is_some_and(|event| event.kind == "Killed");
    if !is_unfinished {
        return None;
    }
    let message = format!("prestart task `{}` did not finish within healthy_deadline", task.name);
    Some(Cause { task: task.name.clone(), ..Cause::new(CauseKind::Limit, Severity::Error, message) })
}

fn missing_data(task: &Task, state: &TaskState) -> Option<Cause> {
    let step = last_step(state).filter(|_| state.phase != TaskPhase::Running)?;
    let (what, hint) = match step.message.strip_prefix("Missing: ") {
        Some(what) => (what.to_owned(), "the task starts as soon as it exists and the task may read it"),
        None if step.kind == "Volume" => (format!("a volume: {}", step.message), ""),
        None if step.kind == TaskEvent::BLOCKED => ("another allocation to end".to_owned(), step.message.as_str()),
        None => return None,
    };
    let cause = Cause::new(CauseKind::MissingData, Severity::Waiting, format!("task `{}` waits for {what}", task.name));
    Some(Cause { at: step.at, ..cause.with_hint(hint) })
}

/// How far the built-in runtime is with the task's image. Engines report no progress.
fn download_progress(task: &Task, state: &TaskState) -> Option<Cause> {
    let step = state.events.last().filter(|event| event.kind == "Driver")?;
    let progress = step.message.strip_prefix("Downloading image ")?;
    let message = format!("task `{}` is downloading image {progress}", task.name);
    Some(Cause { at: step.at, ..Cause::new(CauseKind::Image, Severity::Waiting, message) })
}

/// The last event, apart from those of stopping the task.
fn last_step(state: &TaskState) -> Option<&TaskEvent> {
    state.events.iter().rfind(|event| !matches!(event.kind.as_str(), "Killing" | "Terminated" | "Killed"))
}

fn last_failure(task: &Task, state: &TaskState, runs_for: Option<Duration>) -> Option<Cause> {
    let events = &state.events;
    let mut failures = (0..events.len()).rev().filter(|&at| is_failure(&events[at], events.get(at + 1)));
    let last = failures.next()?;
    let event = &events[last];
    let repeats = failures.next().is_some_and(|earlier| event.at.since(events[earlier].at) <= RECENT);
    let is_loop = repeats && event.exit.is_some() && runs_for.is_none_or(|time| time < STABLE_AFTER);
    let is_over = match state.phase {
        TaskPhase::Pending => events[last..].iter().any(|later| later.kind == "Started"),
        TaskPhase::Running => !is_loop,
        TaskPhase::Dead => !state.failed,
    };
    let (kind, what, advice) = match event.exit {
        Some(_) => explain_exit(task, event, &events[..last]),
        None => explain_start_failure(event),
    };
    let restarts = match (is_loop, state.restarts) {
        (_, 0) => String::new(),
        (true, restarts) => format!("crash loop: restarted {}", counted(restarts, "time")),
        (false, restarts) => format!("restarted {}", counted(restarts, "time")),
    };
    let hints: Vec<String> = [advice, restarts].into_iter().filter(|hint| !hint.is_empty()).collect();
    let kind = if is_loop && kind == CauseKind::Exit { CauseKind::CrashLoop } else { kind };
    let severity = if is_over { Severity::Past } else { Severity::Error };
    let cause = Cause::new(kind, severity, format!("task `{}` {what}", task.name));
    Some(Cause { at: event.at, ..cause.with_hint(hints.join("; ")) })
}

/// An exit is a failure if the restart policy had to decide about it, which is not so for one that was asked for.
fn is_failure(event: &TaskEvent, next: Option<&TaskEvent>) -> bool {
    let is_decision = |next: &TaskEvent| match next.kind.as_str() {
        "Restarting" => !next.message.starts_with("Task restarting immediately"),
        kind => kind == "Not Restarting",
    };
    match event.kind.as_str() {
        "Terminated" => next.is_some_and(is_decision),
        "Driver Failure" | "Setup Failure" | "Max Run Duration Exceeded" | "Disk Resources Exceeded" => true,
        _ => false,
    }
}

/// The kind, what happened to the task, and advice.
type Explanation = (CauseKind, String, String);

fn explain_exit(task: &Task, event: &TaskEvent, earlier: &[TaskEvent]) -> Explanation {
    if let Some(message) = message_in_this_run(earlier, &["Restart Signaled"])
        && let Some((check, _)) = message.split_once(" unhealthy for ")
    {
        return (CauseKind::Check, format!("was killed because {check} kept failing"), String::new());
    }
    // The node adds what it suspects to the driver's description.
    let appended = event.message.split_once("; ").map_or("", |(_, text)| text);
    let suspicion = message_in_this_run(earlier, &["Port In Use", "Disk Full"]).unwrap_or(appended).to_owned();
    match event.exit.filter(|exit| exit.code >= 0 || exit.out_of_memory) {
        Some(exit) if exit.out_of_memory => {
            (CauseKind::OutOfMemory, "was killed: out of memory".to_owned(), memory_advice(task))
        }
        Some(exit) if exit.signal != 0 => {
            (CauseKind::Exit, format!("was killed by {}", signal_name(exit.signal)), suspicion)
        }
        Some(exit) if exit.code == 0 => {
            let advice = "it is expected to keep running: keep it in the foreground, or make the job a batch job";
            (CauseKind::Exit, "exited with code 0".to_owned(), advice.to_owned())
        }
        Some(exit) => (CauseKind::Exit, format!("exited with code {}", exit.code), suspicion),
        None => (CauseKind::Exit, format!("ended: {}", event.message), String::new()),
    }
}

/// The message of the last event of one of these kinds since the task was started.
fn message_in_this_run<'a>(events: &'a [TaskEvent], kinds: &[&str]) -> Option<&'a str> {
    let mut of_this_run = events.iter().rev().take_while(|event| event.kind != "Started");
    let event = of_this_run.find(|event| kinds.contains(&event.kind.as_str()))?;
    Some(&event.message)
}

fn explain_start_failure(event: &TaskEvent) -> Explanation {
    let reason = without_errno(&event.message);
    let (kind, what) = match reason.split(' ').next() {
        _ if event.kind.ends_with("Exceeded") => (CauseKind::Limit, format!("was killed: {reason}")),
        Some("artifact") => (CauseKind::Artifact, format!("failed to fetch {}", without_repeated_url(&reason))),
        Some("template") => (CauseKind::Template, format!("failed to render {reason}")),
        Some("image") => (CauseKind::Image, format!("failed to pull {}", reason.replacen("failed to pull: ", "", 1))),
        _ if reason.contains("pull") && reason.contains("image") => {
            (CauseKind::Image, format!("did not start: {reason}"))
        }
        _ => (CauseKind::Start, format!("did not start: {reason}")),
    };
    (kind, what, String::new())
}

/// Shortens ``artifact `URL`: failed to fetch URL: REASON``.
fn without_repeated_url(reason: &str) -> String {
    let url = reason.split('`').nth(1).unwrap_or_default();
    reason.replacen(&format!("failed to fetch {url}: "), "", 1)
}

/// The numbers are those of Linux on x86-64 and ARM.
fn signal_name(signal: i32) -> String {
    let name = match signal {
        1 => "SIGHUP",
        2 => "SIGINT",
        3 => "SIGQUIT",
        4 => "SIGILL",
        6 => "SIGABRT",
        7 => "SIGBUS",
        8 => "SIGFPE",
        9 => "SIGKILL",
        11 => "SIGSEGV",
        13 => "SIGPIPE",
        15 => "SIGTERM",
        31 => "SIGSYS",
        other => return format!("signal {other}"),
    };
    name.to_owned()
}
