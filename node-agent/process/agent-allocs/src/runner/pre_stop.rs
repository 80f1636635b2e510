//! Runs a task's `pre_stop` command before its kill signal. Both share the task's `kill_timeout`.

use crate::EventMessage;
use agent_core::util::task_exec::{self, ExecResult};
use drivers::TaskHandle;
use futures::future::BoxFuture;
use model::PreStop;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use usertext::one_line;

/// The end of `kill_timeout` is kept for the kill signal, so that a command that hangs does not lead straight to
/// SIGKILL. It is this long, or a quarter of a short timeout.
const SIGNAL_TIME: Duration = Duration::from_secs(2);

/// Returns what is left of `kill_timeout`. A failure does not keep the task from being stopped.
pub(super) async fn run(
    task: &TaskHandle,
    pre_stop: &PreStop,
    kill_timeout: Duration,
    record: impl Fn(EventMessage) -> BoxFuture<'static, ()>,
) -> Duration {
    let started = Instant::now();
    let limit = kill_timeout - SIGNAL_TIME.min(kill_timeout / 4);
    record(("Pre-Stop", format!("Running {} before the kill signal", pre_stop.command))).await;

    let argv: Vec<String> = std::iter::once(&pre_stop.command).chain(&pre_stop.args).cloned().collect();
    let failure = match timeout(limit, task_exec::run(task, &argv)).await {
        Ok(Ok(ExecResult { code: 0, .. })) => None,
        Ok(Ok(ExecResult { code, output })) => Some(format!("exit code {code}: {output}")),
        Ok(Err(error)) => Some(one_line(&error)),
        Err(_) => Some(format!("timed out after {limit:?}; raise `kill_timeout`")),
    };
    if let Some(reason) = failure {
        tracing::warn!(reason, "the task's pre_stop command failed");
        record(("Pre-Stop Failed", reason)).await;
    }
    kill_timeout.saturating_sub(started.elapsed())
}
