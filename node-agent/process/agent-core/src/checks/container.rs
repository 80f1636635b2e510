//! The script check `HEALTHCHECK`: a container's health as Docker defines it.
//!
//! A container without a test still needs a moment from which it counts as ready, or an update would send it requests
//! before it listens.

use super::ProbeResult;
use super::error::ProbeError;
use crate::util::task_exec::{self, ExecError};
use drivers::{TaskHandle, TaskSpec};
use model::job::driver::builtin::NO_PORT;
use std::collections::BTreeSet;
use std::time::Duration;

/// How long a container that does not listen counts as starting: if its service names a port, if only its image does,
/// and otherwise.
const START_WITH_PORT: Duration = Duration::from_secs(60);
const START_WITH_EXPOSED_PORT: Duration = Duration::from_secs(20);
const START_WITHOUT_PORT: Duration = Duration::from_secs(5);

/// `test` has Docker's notation, and is empty for the image's. `port` is the service's.
pub async fn check(task: &TaskHandle, test: &[String], port: Option<u16>) -> Result<ProbeResult, ProbeError> {
    let spec = task.spec().map_err(ExecError::from)?.ok_or(ProbeError::TaskNotRunning)?;
    let image = spec.image().and_then(|image| image.fetched.as_ref());
    let test: Vec<String> = match (test, image) {
        ([], Some(image)) => image.health_test.clone(),
        ([], None) => return Ok(ProbeResult::critical("only the built-in runtime knows the image's test; set `args`")),
        (own, _) => task_exec::interpolated(&spec, own),
    };
    let argv = match test.split_first().map(|(kind, words)| (kind.as_str(), words)) {
        Some(("CMD", words)) => words.to_vec(),
        Some(("CMD-SHELL", words)) => [&["/bin/sh".to_owned(), "-c".to_owned()], words].concat(),
        None | Some(("NONE", _)) => {
            let exposes_port = image.is_some_and(|image| image.exposes_port);
            return Ok(readiness(task, spec, port.filter(|port| *port != NO_PORT), exposes_port).await);
        }
        Some(_) => return Ok(ProbeResult::critical("invalid test: expected CMD, CMD-SHELL or NONE as its first word")),
    };
    let exit = task_exec::run_verbatim(task, argv).await?;
    let output = if exit.output.is_empty() { format!("exit code {}", exit.code) } else { exit.output };
    Ok(if exit.code == 0 { ProbeResult::passing(output) } else { ProbeResult::critical(output) })
}

async fn readiness(task: &TaskHandle, spec: TaskSpec, port: Option<u16>, exposes_port: bool) -> ProbeResult {
    let start = match port {
        Some(_) => START_WITH_PORT,
        None if exposes_port => START_WITH_EXPOSED_PORT,
        None => START_WITHOUT_PORT,
    };
    let age = task.age().unwrap_or(Duration::MAX);
    // Shortly after the start, the output still says whether the service's port is the right one.
    if age >= if port.is_some() { 2 * start } else { start } {
        return ProbeResult::passing("running");
    }
    let ports = BTreeSet::from([port.unwrap_or(NO_PORT)]);
    let listeners = tokio::task::spawn_blocking(move || bpf_loader::alloc_listeners(spec.netns.as_deref(), &ports));
    let listeners = listeners.await.ok().and_then(Result::ok).unwrap_or_default();
    // Files often publish a port that the program does not use.
    let awaited = port.filter(|_| age < START_WITH_EXPOSED_PORT);
    let listens_at = |port: Option<u16>| {
        listeners.iter().any(|at| !at.ip().is_loopback() && port.is_none_or(|port| at.port() == port))
    };
    if age < start && !listens_at(awaited) {
        return ProbeResult::critical("the container does not listen yet");
    }
    match port.filter(|_| !listens_at(port)) {
        Some(port) => ProbeResult::passing(format!("running, but nothing listens at port {port}")),
        None => ProbeResult::passing("running"),
    }
}
