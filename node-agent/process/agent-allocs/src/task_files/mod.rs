//! Prepares the files that a task finds when it starts: tokens, artifacts, the payload of a dispatched job, and
//! rendered templates. Renews the tokens and renders the templates again while the task runs.
//!
//! ```text
//!  prepare ─► directories, secrets (tmpfs) ─► tokens ─► artifacts, once ─► payload ─► templates, waiting for their data ─► environment
//!  watch   ─► routing or looked-up data changes ─► render ─► changed? write the file, then restart, signal or nothing
//! ```
//!
//! A checksum of the data behind each file is stored with the task's secrets. A template is only
//! rendered again if its own data has changed, regardless of the current time, of changes that the task
//! has made to the file, and of restarts of the agent.
//!
//! On failure the task is not started, the error says what is missing and why, and no partial file is
//! left.

mod checksums;
mod layout;
mod prefetch;
mod running_task;
mod secret_blocks;
mod template_data;
mod templates;
#[cfg(test)]
mod tests;
mod tokens;
mod vault_secrets;

pub use layout::{unmount_secrets, unmount_secrets_of_ended};
pub use prefetch::{PREFETCH_DIR, prefetch, remove_unclaimed};
pub use running_task::WatchEvent;
pub use template_data::Sources;

use super::EventMessage;
use artifact::Request;
use drivers::TaskHandle;
use layout::{ConfinedPath, TaskLayout};
use model::{Allocation, Artifact, LifecycleHook, Node, Task};
use running_task::RunningTask;
use std::collections::BTreeMap;
use std::future::Future;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;
use templates::{follow_templates, render_all};
use tokens::Tokens;
use tokio::sync::mpsc;
use usertext::one_line;

/// How long a task that restarts waits for a server, or for Vault, before it goes on with what it had.
const RESTART_PATIENCE: Duration = Duration::from_secs(3);

/// A task of an allocation, with the locations of its files.
#[derive(Clone, Debug)]
pub struct TaskInputs {
    pub node: Node,
    pub alloc: Allocation,
    pub task: Task,
    /// The allocation's directory.
    pub root: PathBuf,
    pub address: Option<IpAddr>,
    pub pauses: crate::host_volumes::Pauses,
    /// The task has run before in this allocation. While no server answers, it starts with what it had.
    pub is_restart: bool,
}

/// Why a task's files could not be prepared.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct PrepareFailure {
    /// The message of the task event.
    pub reason: String,
    /// The same job would fail the same way again.
    pub fatal: bool,
}

fn fatal(reason: impl Into<String>) -> PrepareFailure {
    PrepareFailure { reason: reason.into(), fatal: true }
}

fn retryable(reason: impl Into<String>) -> PrepareFailure {
    PrepareFailure { reason: reason.into(), fatal: false }
}

impl TaskInputs {
    /// Whether other tasks of the group start before this one.
    pub(crate) fn follows_other_tasks(&self) -> bool {
        let is_prestart =
            |task: &Task| task.lifecycle.is_some_and(|lifecycle| lifecycle.hook == LifecycleHook::Prestart);
        match self.task.lifecycle {
            Some(_) => !is_prestart(&self.task),
            None => self.alloc.task_group().is_some_and(|group| group.tasks.iter().any(is_prestart)),
        }
    }

    fn layout(&self) -> TaskLayout {
        TaskLayout::new(self)
    }
}

/// What a task's files and tokens add to it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Prepared {
    /// For the task's environment.
    pub env: BTreeMap<String, String>,
    /// For references in its configuration, as `secret.NAME.KEY`.
    pub secrets: BTreeMap<String, String>,
    /// See [`drivers::TaskSpec::secret_copy`].
    pub spec_copy: Option<PathBuf>,
}

/// Prepares all files before the task starts. Can be canceled by dropping the future.
pub async fn prepare<T: Future<Output = ()>>(
    inputs: &TaskInputs,
    sources: &Sources,
    emit: impl Fn(EventMessage) -> T,
) -> Result<Prepared, PrepareFailure> {
    let mut layout = inputs.layout();
    layout.create()?;
    let task = &inputs.task;
    let has_secrets =
        task.has_tokens() || !task.secrets.is_empty() || task.templates.iter().any(|template| template.env);
    if has_secrets {
        layout.create_private_tmpfs()?;
    }
    let tokens = Tokens::load(inputs, sources, &layout);
    tokens.obtain(&emit).await?;
    layout.add_env(tokens.env());
    let secrets = secret_blocks::read(inputs, sources, &layout, &tokens, &emit).await?;
    write_payload(inputs, &layout)?;
    // Templates do not get them: they are rendered again while the task runs, when its secrets are not known any more.
    let mut with_secrets = layout.clone();
    with_secrets.add_env(secrets.clone());
    fetch_artifacts(inputs, sources, &with_secrets, &emit).await?;
    let mut env = tokens.env();
    env.extend(render_all(inputs, sources, &layout, &tokens, &emit).await?);
    let copy = layout.private_file(".spec.json");
    Ok(Prepared { env, secrets, spec_copy: has_secrets.then(|| copy.root.join(copy.path)) })
}

fn write_payload(inputs: &TaskInputs, layout: &TaskLayout) -> Result<(), PrepareFailure> {
    let Some(file) = &inputs.task.payload_file else { return Ok(()) };
    let path = layout.resolve(&format!("local/{file}")).map_err(|error| fatal(format!("dispatch_payload: {error}")))?;
    let written = path.write(&inputs.alloc.job.payload, 0o644, None);
    written.map_err(|error| retryable(format!("dispatch_payload: {}", one_line(&error))))
}

/// Fetches artifacts once per allocation: a restarted task finds them as it left them.
async fn fetch_artifacts<T: Future<Output = ()>>(
    inputs: &TaskInputs,
    sources: &Sources,
    layout: &TaskLayout,
    emit: &impl Fn(EventMessage) -> T,
) -> Result<(), PrepareFailure> {
    let missing = layout.missing_artifacts(&inputs.task.artifacts);
    if missing.is_empty() {
        return Ok(());
    }
    emit(("Downloading Artifacts", "Client is downloading artifacts".to_owned())).await;
    for spec in missing {
        let mut resolved = resolve_artifact(layout, spec);
        let prefetched = prefetch::directory(inputs, &resolved);
        let fetched = match layout.resolve(&layout.interpolate(&spec.destination)) {
            Err(error) => Err(fatal(error.to_string())),
            Ok(ConfinedPath { root, path }) => {
                resolved.destination = path.display().to_string();
                let staging = layout.staging();
                let owner = if resolved.chown { Some(layout.owner()?) } else { None };
                let policy = &sources.policy;
                let covered = layout.reserved_names(&root);
                let request = Request {
                    artifact: &resolved,
                    task_dir: &root,
                    staging: &staging,
                    prefetched: prefetched.as_deref(),
                    reserved_names: &covered,
                    owner,
                    policy,
                };
                let fetched = artifact::fetch(request).await;
                fetched.map_err(|error| PrepareFailure { fatal: error.is_final(), reason: one_line(&error) })
            }
        };
        if let Err(failure) = fetched {
            let failure = artifact_failure(spec, failure);
            emit(("Failed Artifact Download", failure.reason.clone())).await;
            return Err(failure);
        }
    }
    layout
        .record_fetched(&inputs.task.artifacts)
        .map_err(|error| retryable(format!("failed to record fetched artifacts: {}", one_line(&error))))
}

fn resolve_artifact(layout: &TaskLayout, spec: &Artifact) -> Artifact {
    let mut resolved = spec.clone();
    for text in resolved.options.values_mut().chain(resolved.headers.values_mut()).chain([&mut resolved.source]) {
        *text = layout.interpolate(text);
    }
    resolved
}

fn artifact_failure(spec: &Artifact, failure: PrepareFailure) -> PrepareFailure {
    PrepareFailure { reason: format!("artifact `{}`: {}", artifact::redacted(&spec.source), failure.reason), ..failure }
}

/// Keeps the task's tokens and templates up to date while it runs, and asks for the restart or reload that a change
/// requires. `fraction` is the part of a template's splay to wait before acting.
pub async fn watch<T: Future<Output = ()>>(
    inputs: TaskInputs,
    sources: Sources,
    handle: TaskHandle,
    fraction: f64,
    emit: impl Fn(EventMessage) -> T,
    events: mpsc::UnboundedSender<WatchEvent>,
    reload_turns: mpsc::UnboundedReceiver<()>,
) {
    let mut layout = inputs.layout();
    let tokens = Tokens::load(&inputs, &sources, &layout);
    layout.add_env(tokens.env());
    let task = RunningTask::new(&inputs, &sources, handle, events);
    tokio::join!(
        task.reload_in_turn(&inputs.task, reload_turns, &emit),
        tokens.renew(&task, fraction, &emit),
        follow_templates(&inputs, &sources, layout, tokens.access(), &task, fraction, &emit),
    );
}
