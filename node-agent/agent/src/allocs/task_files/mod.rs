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
mod secret_blocks;
mod template_data;
#[cfg(test)]
mod tests;
mod tokens;
mod vault_secrets;

pub use layout::{unmount_secrets, unmount_secrets_of_ended};
pub use template_data::Sources;

use crate::util::task_exec::{self, ExecResult};
use artifact::{Beneath, Request};
use bpf_loader::one_line;
use checksums::Checksum;
use drivers::TaskHandle;
use layout::{ConfinedPath, TaskLayout};
use model::{Allocation, ChangeMode, ChangeScript, Node, Task, TemplateSource};
use std::collections::{BTreeMap, BTreeSet};
use std::future::{Future, pending};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use template::{Delimiters, Dependency, Inputs, Outcome, SOURCE_BYTES_MAX, Template, env_file};
use template_data::TemplateData;
use tokens::{Tokens, VaultHandle};
use tokio::time::{Instant, sleep, sleep_until};

/// How long data must have been unchanged before templates are rendered again, and how long to wait at
/// most. Applies unless the template has its own `wait`.
const DEFAULT_WAIT: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(2));

/// After this delay the task history says what a template is waiting for.
const MISSING_EVENT_DELAY: Duration = Duration::from_secs(3);

const RENDERED_BYTES_MAX: u64 = 4 << 20;

/// A task of an allocation, with the locations of its files.
#[derive(Clone, Debug)]
pub struct TaskInputs {
    pub node: Node,
    pub alloc: Allocation,
    pub task: Task,
    /// The allocation's directory.
    pub root: PathBuf,
    pub address: Option<IpAddr>,
}

/// Why a task's files could not be prepared.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrepareFailure {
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

/// An event for the task history: kind and message.
pub type EventMessage = (&'static str, String);

impl TaskInputs {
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
}

/// Prepares all files before the task starts. Can be canceled by dropping the future.
pub async fn prepare<T: Future<Output = ()>>(
    wanted: &TaskInputs,
    sources: &Sources,
    emit: impl Fn(EventMessage) -> T,
) -> Result<Prepared, PrepareFailure> {
    let mut layout = wanted.layout();
    layout.create()?;
    if wanted.task.has_tokens() {
        layout.create_private_tmpfs()?;
    }
    let tokens = Tokens::load(wanted, sources, &layout);
    tokens.obtain(&emit).await?;
    layout.add_env(tokens.env());
    let secrets = secret_blocks::read(wanted, sources, &tokens, &emit).await?;
    write_payload(wanted, &layout)?;
    // Templates do not get them: they are rendered again while the task runs, when its secrets are not known any more.
    let mut with_secrets = layout.clone();
    with_secrets.add_env(secrets.clone());
    fetch_artifacts(wanted, sources, &with_secrets, &emit).await?;
    let mut env = tokens.env();
    env.extend(render_all(wanted, sources, &layout, &tokens, &emit).await?);
    Ok(Prepared { env, secrets })
}

fn write_payload(wanted: &TaskInputs, layout: &TaskLayout) -> Result<(), PrepareFailure> {
    let Some(file) = &wanted.task.payload_file else { return Ok(()) };
    let spot =
        layout.resolve(&format!("local/{file}")).map_err(|reason| fatal(format!("dispatch_payload: {reason}")))?;
    spot.write(&wanted.alloc.job.payload, 0o644, None).map_err(|error| retryable(format!("dispatch_payload: {error}")))
}

/// Fetches artifacts once per allocation: a restarted task finds them as it left them.
async fn fetch_artifacts<T: Future<Output = ()>>(
    wanted: &TaskInputs,
    sources: &Sources,
    layout: &TaskLayout,
    emit: &impl Fn(EventMessage) -> T,
) -> Result<(), PrepareFailure> {
    let missing = layout.missing_artifacts(&wanted.task.artifacts);
    if missing.is_empty() {
        return Ok(());
    }
    emit(("Downloading Artifacts", "Client is downloading artifacts".to_owned())).await;
    for spec in missing {
        let mut resolved = spec.clone();
        resolved.source = layout.interpolate(&spec.source);
        resolved
            .options
            .values_mut()
            .chain(resolved.headers.values_mut())
            .for_each(|text| *text = layout.interpolate(text));
        let fetched = match layout.resolve(&layout.interpolate(&spec.destination)) {
            Err(reason) => Err(fatal(reason)),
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
                    reserved_names: &covered,
                    owner,
                    policy,
                };
                let fetched = artifact::fetch(request).await;
                fetched.map_err(|error| PrepareFailure { fatal: error.is_final(), reason: one_line(&error) })
            }
        };
        if let Err(failure) = fetched {
            let reason = format!("artifact {:?}: {}", artifact::redacted(&spec.source), failure.reason);
            emit(("Failed Artifact Download", reason.clone())).await;
            return Err(PrepareFailure { reason, ..failure });
        }
    }
    layout.record_fetched(&wanted.task.artifacts).map_err(|error| retryable(format!("artifacts: {error}")))
}

/// Renders all templates and writes their files, waiting for their data for as long as it takes.
async fn render_all<T: Future<Output = ()>>(
    wanted: &TaskInputs,
    sources: &Sources,
    layout: &TaskLayout,
    tokens: &Tokens,
    emit: &impl Fn(EventMessage) -> T,
) -> Result<BTreeMap<String, String>, PrepareFailure> {
    let mut set = TemplateSet::new(wanted, sources, layout.clone(), tokens.access())?;
    let began = Instant::now();
    let mut has_reported = false;
    loop {
        let rendered = set.render().await?;
        let missing: BTreeSet<Dependency> =
            rendered.iter().flat_map(|rendered| rendered.text.as_ref().err()).flatten().cloned().collect();
        if missing.is_empty() {
            return set.write_all(rendered);
        }
        let report_at = began + MISSING_EVENT_DELAY;
        tokio::select! {
            () = set.data.changed() => {}
            () = sleep_until(report_at), if !has_reported => {
                has_reported = true;
                let list: Vec<String> = missing.iter().map(|wanted| set.data.describe_missing(wanted)).collect();
                emit(("Template", format!("Missing: {}", list.join(", ")))).await;
            }
        }
    }
}

/// Keeps the task's tokens and templates up to date while it runs. Returns a reason when a change requires a
/// restart. `fraction` is the part of a template's splay to wait before acting.
pub async fn watch<T: Future<Output = ()>>(
    wanted: TaskInputs,
    sources: Sources,
    handle: TaskHandle,
    fraction: f64,
    emit: impl Fn(EventMessage) -> T,
) -> String {
    let mut layout = wanted.layout();
    let tokens = Tokens::load(&wanted, &sources, &layout);
    layout.add_env(tokens.env());
    tokio::select! {
        reason = tokens.renew(&handle, fraction, &emit) => reason,
        reason = follow_templates(&wanted, &sources, layout, tokens.access(), &handle, fraction, &emit) => reason,
    }
}

async fn follow_templates<T: Future<Output = ()>>(
    wanted: &TaskInputs,
    sources: &Sources,
    layout: TaskLayout,
    access: Option<VaultHandle>,
    handle: &TaskHandle,
    fraction: f64,
    emit: &impl Fn(EventMessage) -> T,
) -> String {
    if wanted.task.templates.iter().all(|template| template.once) {
        return pending().await;
    }
    let mut set = match TemplateSet::new(wanted, sources, layout, access) {
        Ok(set) => set,
        Err(PrepareFailure { reason, .. }) => {
            // The templates were valid when the task started, so the task itself has changed its files since.
            emit(("Template", reason)).await;
            return pending().await;
        }
    };
    loop {
        for change in set.rerender(emit).await {
            sleep(change.splay.mul_f64(fraction)).await;
            if let Some(reason) = apply_change_mode(change.mode, handle, &set, emit).await {
                return reason;
            }
        }
        // Recorded only after the change was acted on: an agent that dies in between leaves that to the next
        // one.
        set.store_checksums();
        set.data.changed().await;
        set.wait_for_quiescence().await;
    }
}

/// Does what a template asks for after its file has changed. Returns a reason if the task has to be restarted.
async fn apply_change_mode<T: Future<Output = ()>>(
    mode: ChangeMode,
    handle: &TaskHandle,
    set: &TemplateSet,
    emit: &impl Fn(EventMessage) -> T,
) -> Option<String> {
    match mode {
        ChangeMode::Noop => None,
        ChangeMode::Restart => Some("Template with change_mode restart re-rendered".to_owned()),
        ChangeMode::Signal(signal) => {
            let message = match handle.signal(&signal).await {
                Ok(()) => format!("Template re-rendered: the task was sent {signal}"),
                Err(error) => format!("Template re-rendered, but {signal} could not be sent: {}", one_line(&error)),
            };
            emit(("Signaling", message)).await;
            None
        }
        ChangeMode::Script(script) => {
            let ran = run_script(handle, &script, set).await;
            let needs_restart = ran.is_err() && script.fail_on_error;
            let message = match ran {
                Ok(()) => format!("Template re-rendered: ran {}", script.command),
                Err(reason) => format!("Template re-rendered, but its change_script failed: {reason}"),
            };
            emit(("Template", message.clone())).await;
            needs_restart.then_some(message)
        }
    }
}

/// Runs a change script inside the task, within the script's time limit.
async fn run_script(handle: &TaskHandle, script: &ChangeScript, set: &TemplateSet) -> Result<(), String> {
    let argv: Vec<String> =
        std::iter::once(&script.command).chain(&script.args).map(|text| set.data.interpolate(text)).collect();
    let limit = script.timeout;
    match tokio::time::timeout(limit, task_exec::run(handle, &argv)).await {
        Ok(Ok(ExecResult { code: 0, .. })) => Ok(()),
        Ok(Ok(ExecResult { code, output })) => Err(format!("{} ended with {code}: {output}", script.command)),
        Ok(Err(reason)) => Err(format!("{}: {reason}", script.command)),
        Err(_) => Err(format!("{} took longer than {limit:?}", script.command)),
    }
}

struct ParsedTemplate {
    template: Template,
    spec: model::Template,
    destination: ConfinedPath,
    /// `None` if it is not known what the file was rendered from.
    checksum: Option<Checksum>,
}

/// A rendered template, with a checksum of the data that it used.
struct Rendered {
    text: Text,
    data: u32,
}

/// A changed file of a running task, and the action that its template asks for.
struct PendingChange {
    mode: ChangeMode,
    splay: Duration,
}

/// A task's parsed templates.
struct TemplateSet {
    templates: Vec<ParsedTemplate>,
    data: TemplateData,
    env: BTreeMap<String, String>,
}

type Text = Result<Vec<u8>, BTreeSet<Dependency>>;

impl TemplateSet {
    fn new(
        wanted: &TaskInputs,
        sources: &Sources,
        layout: TaskLayout,
        access: Option<VaultHandle>,
    ) -> Result<Self, PrepareFailure> {
        let last = layout.read_checksums();
        let (mut templates, marks) = (Vec::new(), checksums::decode(&last));
        for model in &wanted.task.templates {
            let named = |reason: String| fatal(format!("template {:?}: {reason}", model.destination));
            let spot = layout.resolve(&layout.interpolate(&model.destination)).map_err(named)?;
            let text = match &model.source {
                TemplateSource::Inline(text) => text.clone(),
                TemplateSource::File(path) => {
                    let source = layout.resolve(&layout.interpolate(path)).map_err(named)?;
                    let found = source.read(SOURCE_BYTES_MAX as u64).map_err(|error| named(one_line(&error)))?;
                    let found =
                        found.ok_or_else(|| named(format!("there is no file {path:?}; fetch it with an artifact")))?;
                    String::from_utf8(found).map_err(|_| named(format!("{path:?} is no UTF-8 text")))?
                }
            };
            let delimiters = Delimiters { left: &model.left_delimiter, right: &model.right_delimiter };
            let template = Template::parse(&text, delimiters).map_err(|error| named(error.to_string()))?;
            let mark = marks.get(model.destination.as_str()).copied();
            templates.push(ParsedTemplate { template, spec: model.clone(), destination: spot, checksum: mark });
        }
        let env = layout.template_env();
        Ok(Self { templates, data: TemplateData::new(sources, wanted, layout, access), env })
    }

    /// Renders all templates from one state of the data. Repeats as long as they need values that had to be
    /// looked up first.
    async fn render(&mut self) -> Result<Vec<Rendered>, PrepareFailure> {
        loop {
            self.data.pin_routing();
            let mut dependencies = BTreeSet::new();
            let mut all = Vec::new();
            for parsed in &self.templates {
                let now = crate::util::clock::now();
                let error_on_missing_key = parsed.spec.error_on_missing_key;
                let inputs = Inputs { env: &self.env, now, data: &self.data, error_on_missing_key };
                let rendering = parsed.template.render(&inputs);
                let data = checksums::checksum_of(&rendering.dependencies, &self.data);
                dependencies.extend(rendering.dependencies);
                let text = match rendering.outcome {
                    Outcome::Text(text) => Ok(text),
                    Outcome::Pending(missing) => Err(missing),
                    Outcome::Failed(error) => {
                        return Err(retryable(format!("template {:?}: {error}", parsed.spec.destination)));
                    }
                };
                all.push(Rendered { text, data });
            }
            if !self.data.look_up(&dependencies).await {
                return Ok(all);
            }
        }
    }

    fn write_all(&mut self, rendered: Vec<Rendered>) -> Result<BTreeMap<String, String>, PrepareFailure> {
        let mut env = BTreeMap::new();
        for (parsed, Rendered { text, data }) in self.templates.iter_mut().zip(rendered) {
            let (destination, text) = (parsed.spec.destination.clone(), text.unwrap_or_default());
            let named = |reason: String| format!("template {destination:?}: {reason}");
            if parsed.spec.env {
                env.extend(env_file::parse(&text).map_err(|error| fatal(named(error.to_string())))?);
            }
            parsed.write(&text).map_err(|reason| retryable(named(reason)))?;
            parsed.checksum = Some(Checksum::new(data, &text));
        }
        self.store_checksums();
        Ok(env)
    }

    /// Stores the checksums. If that fails, the next start of the agent compares with the files themselves.
    fn store_checksums(&self) {
        let marks =
            self.templates.iter().filter_map(|parsed| Some((parsed.spec.destination.as_str(), parsed.checksum?)));
        if let Err(reason) = self.data.layout().write_checksums(&checksums::encode(marks)) {
            tracing::warn!(reason, "what templates were made of cannot be kept among their task's secrets");
        }
    }

    /// Writes the files whose data and text have changed. Returns the requested actions, the strongest
    /// first.
    async fn rerender<T: Future<Output = ()>>(&mut self, emit: &impl Fn(EventMessage) -> T) -> Vec<PendingChange> {
        let rendered = match self.render().await {
            Ok(rendered) => rendered,
            Err(PrepareFailure { reason, .. }) => {
                emit(("Template", format!("{reason}; the file stays as it is"))).await;
                return Vec::new();
            }
        };
        let mut changes: Vec<PendingChange> = Vec::new();
        for (parsed, rendered) in self.templates.iter_mut().zip(rendered) {
            match parsed.update(rendered) {
                Ok(false) => {}
                Ok(true) => {
                    changes.push(PendingChange { mode: parsed.spec.on_change.clone(), splay: parsed.spec.splay })
                }
                Err(reason) => emit(("Template", format!("{:?}: {reason}", parsed.spec.destination))).await,
            }
        }
        changes.sort_by_key(|change| change.mode != ChangeMode::Restart);
        changes.dedup_by(|a, b| a.mode == b.mode);
        changes
    }

    /// Waits until the data has been unchanged for the minimum wait, or the maximum wait is over.
    async fn wait_for_quiescence(&mut self) {
        let waits = self.templates.iter().map(|parsed| parsed.spec.wait.unwrap_or(DEFAULT_WAIT));
        let (quiet, longest) = waits.reduce(|a, b| (a.0.max(b.0), a.1.max(b.1))).unwrap_or(DEFAULT_WAIT);
        let end = Instant::now() + longest;
        loop {
            tokio::select! {
                () = sleep(quiet) => return,
                () = sleep_until(end) => return,
                () = self.data.changed() => {}
            }
        }
    }
}

impl ParsedTemplate {
    /// Writes the file if its data has changed and led to a different text. Returns whether it did.
    fn update(&mut self, Rendered { text, data }: Rendered) -> Result<bool, String> {
        let Ok(text) = text else { return Ok(false) };
        if self.spec.once || self.checksum.is_some_and(|mark| mark.data == data) {
            return Ok(false);
        }
        let fresh = Checksum::new(data, &text);
        let is_same = self.checksum.map_or_else(|| self.is_written(&text), |before| before.text == fresh.text);
        if !is_same {
            self.write(&text)?;
        }
        self.checksum = Some(fresh);
        Ok(!is_same)
    }

    fn write(&self, text: &[u8]) -> Result<(), String> {
        let owner = match (self.spec.uid, self.spec.gid) {
            (None, None) => None,
            (uid, gid) => Some((uid.unwrap_or(0), gid.unwrap_or(0))),
        };
        self.destination.write(text, self.mode(text), owner)
    }

    /// A script with the default permissions may be run: Nomad makes the file that a task's `command` names executable,
    /// so job files do not ask for it.
    fn mode(&self, text: &[u8]) -> u32 {
        match self.spec.perms {
            0o644 if text.starts_with(b"#!") => 0o755,
            perms => perms,
        }
    }

    fn is_written(&self, text: &[u8]) -> bool {
        self.destination.read(RENDERED_BYTES_MAX).is_ok_and(|found| found.as_deref() == Some(text))
    }
}

impl ConfinedPath {
    fn write(&self, content: &[u8], mode: u32, owner: Option<(u32, u32)>) -> Result<(), String> {
        let written = Beneath::open(&self.root).and_then(|root| root.write(&self.path, content, mode, owner));
        written.map_err(|error| one_line(&error))
    }

    fn read(&self, bytes_max: u64) -> Result<Option<Vec<u8>>, artifact::BeneathError> {
        Beneath::open(&self.root)?.read(&self.path, bytes_max)
    }

    /// Time since the file was written.
    fn age(&self) -> Option<Duration> {
        let written = self.root.join(&self.path).metadata().and_then(|meta| meta.modified()).ok()?;
        // Zero if the clock was set back.
        Some(written.elapsed().unwrap_or_default())
    }
}

/// Reads a file for a template: only from the task's own and the allocation's shared directories.
fn read_file(layout: &TaskLayout, path: &str) -> template::Fetched {
    use template::{Content, Fetched};
    match layout.resolve_readable(path).map(|spot| spot.read(RENDERED_BYTES_MAX)) {
        Err(reason) => Fetched::Refused(reason),
        Ok(Err(error)) => Fetched::Refused(one_line(&error)),
        Ok(Ok(None)) => Fetched::Absent,
        Ok(Ok(Some(bytes))) => Fetched::Found(Content::Bytes(bytes)),
    }
}

/// A file's path as its task knows it.
fn shown(path: &Path) -> String {
    path.display().to_string()
}
