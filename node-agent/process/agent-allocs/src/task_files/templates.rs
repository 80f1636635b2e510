//! Renders a task's templates before it starts, and again when their data changes, and applies their `change_mode`.

use super::checksums::{self, Checksum};
use super::layout::{ConfinedPath, TaskLayout};
use super::running_task::Reload;
use super::template_data::{RENDERED_BYTES_MAX, TemplateData};
use super::tokens::{Tokens, VaultHandle};
use super::{PrepareFailure, RESTART_PATIENCE, RunningTask, Sources, TaskInputs, fatal, retryable};
use crate::EventMessage;
use artifact::BeneathError;
use model::{ChangeMode, TaskEvent, TemplateSource};
use ordered::SharedSort;
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::time::Duration;
use template::{Delimiters, Dependency, Inputs, MissingKey, RenderOutcome, SOURCE_BYTES_MAX, Template, env_file};
use tokio::time::{Instant, sleep, sleep_until};
use usertext::one_line;

/// How long data must have been unchanged before templates are rendered again, and how long to wait at
/// most. Applies unless the template or the node sets a `wait`.
const DEFAULT_WAIT: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(2));

/// After this delay the task history says what a template is waiting for.
const MISSING_EVENT_DELAY: Duration = Duration::from_secs(3);

/// How often a file is tried again that could not be written, as on a full disk.
const WRITE_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Renders all templates and writes their files, waiting for their data for as long as it takes. Only a task that restarts
/// does not wait for the servers: it keeps the files that it has.
pub(super) async fn render_all<T: Future<Output = ()>>(
    inputs: &TaskInputs,
    sources: &Sources,
    layout: &TaskLayout,
    tokens: &Tokens,
    emit: &impl Fn(EventMessage) -> T,
) -> Result<BTreeMap<String, String>, PrepareFailure> {
    let mut set = TemplateSet::new(inputs, sources, layout.clone(), tokens.access())?;
    let started = Instant::now();
    let mut has_reported = false;
    loop {
        let rendered = set.render().await?;
        let missing: BTreeSet<Dependency> =
            rendered.iter().flat_map(|rendered| rendered.text.as_ref().err()).flatten().cloned().collect();
        if missing.is_empty() {
            let warning = set.describe_missing_keys(&rendered);
            if !warning.is_empty() {
                tracing::warn!("{warning}");
                emit((TaskEvent::MISSING_KEYS, warning)).await;
            }
            return set.write_all(rendered);
        }
        let may_keep = inputs.is_restart
            && missing.iter().all(|dependency| set.data.awaits_servers(dependency))
            && set.has_files_for(&rendered);
        let report_at = started + MISSING_EVENT_DELAY;
        tokio::select! {
            biased;
            () = sleep_until(started + RESTART_PATIENCE), if may_keep => {
                tracing::warn!("no server answers; the task restarts with the files that its templates have written");
                emit(("Template", "No server answers; restarting with the last rendered files".to_owned())).await;
                return set.write_all(rendered);
            }
            () = set.data.changed() => {}
            () = sleep_until(report_at), if !has_reported => {
                has_reported = true;
                let list: Vec<String> = missing.iter().map(|dependency| set.data.describe_missing(dependency)).collect();
                emit(("Template", format!("Missing: {}", list.join(", ")))).await;
            }
        }
    }
}

pub(super) async fn follow_templates<T: Future<Output = ()>>(
    inputs: &TaskInputs,
    sources: &Sources,
    layout: TaskLayout,
    access: Option<VaultHandle>,
    task: &RunningTask,
    fraction: f64,
    emit: &impl Fn(EventMessage) -> T,
) {
    if inputs.task.templates.iter().all(|template| template.once) {
        return;
    }
    let mut set = match TemplateSet::new(inputs, sources, layout, access) {
        Ok(set) => set,
        Err(PrepareFailure { reason, .. }) => {
            // The templates were valid when the task started, so the task itself has changed its files since.
            emit(("Template", reason)).await;
            return;
        }
    };
    let mut has_asked_for_restart = false;
    loop {
        for change in set.rerender(emit).await {
            sleep(change.splay.mul_f64(fraction)).await;
            let expires_in = set.data.replaced_secrets_expire_in();
            if change.mode == ChangeMode::Restart {
                task.ask_for_restart("Template with change_mode restart re-rendered".to_owned(), expires_in);
                if !inputs.alloc.is_gated() {
                    return;
                }
                has_asked_for_restart = true;
            } else if let Some(reload) = reload_for(change.mode, &set.data) {
                // A proxy that waited for its turn would send requests to instances that have stopped meanwhile.
                let states_limit = inputs.alloc.task_group().is_some_and(|group| inputs.alloc.job.states_limit(group));
                if change.lists_instances && !states_limit {
                    task.perform(&reload, emit).await;
                } else {
                    task.ask_for_reload(reload, expires_in, emit).await;
                }
            }
        }
        if !set.has_unwritten_files() {
            set.data.forget_replaced_secrets();
        }

        // The checksums are recorded only after the change was acted on: an agent that dies in between leaves that to
        // the next one. After a restart, the task's start records them.
        let is_acted_on = tokio::select! {
            biased;
            () = task.reloaded() => true,
            () = set.data.changed() => false,
        };
        if !is_acted_on {
            set.wait_for_quiescence().await;
            continue;
        }
        if !has_asked_for_restart {
            set.store_checksums();
        }
        set.wait_for_next_rendering().await;
    }
}

fn reload_for(mode: ChangeMode, data: &TemplateData) -> Option<Reload> {
    match mode {
        ChangeMode::Noop | ChangeMode::Restart => None,
        ChangeMode::Signal(signal) => Some(Reload::Signal { signal, cause: "Template re-rendered".to_owned() }),
        ChangeMode::Script(script) => {
            let argv =
                std::iter::once(&script.command).chain(&script.args).map(|text| data.interpolate(text)).collect();
            Some(Reload::Script { argv, timeout: script.timeout, restarts_on_error: script.fail_on_error })
        }
    }
}

/// Whether a container of the group mounts a file of that name. A source can be written in many ways, and another file of
/// the same name only costs the atomic replacement.
fn is_mounted(inputs: &TaskInputs, destination: &ConfinedPath) -> bool {
    let tasks = inputs.alloc.task_group().into_iter().flat_map(|group| &group.tasks);
    let mut sources = tasks.flat_map(|task| task.driver.mount_sources());
    sources.any(|source| std::path::Path::new(source).file_name() == destination.path.file_name())
}

struct ParsedTemplate {
    template: Template,
    spec: model::Template,
    destination: ConfinedPath,
    /// A container mounts the file by itself, and would keep seeing the old one if it were replaced.
    is_mounted: bool,
    /// `None` if it is not known what the file was rendered from.
    checksum: Option<Checksum>,
    /// Whether the last attempt to update the file failed.
    is_unwritten: bool,
}

/// A rendered template, with a checksum of the data that it used.
pub(super) struct Rendered {
    pub(super) text: Text,
    data: u32,
    missing_keys: Vec<MissingKey>,
    lists_instances: bool,
}

/// A changed file of a running task, and the action that its template asks for.
pub(super) struct PendingChange {
    pub(super) mode: ChangeMode,
    splay: Duration,
    /// The template reads the instances of a service.
    lists_instances: bool,
}

/// A task's parsed templates.
pub(super) struct TemplateSet {
    templates: Vec<ParsedTemplate>,
    pub(super) data: TemplateData,
    env: BTreeMap<String, String>,
}

type Text = Result<Vec<u8>, BTreeSet<Dependency>>;

impl TemplateSet {
    pub(super) fn new(
        inputs: &TaskInputs,
        sources: &Sources,
        layout: TaskLayout,
        access: Option<VaultHandle>,
    ) -> Result<Self, PrepareFailure> {
        let last = layout.read_checksums();
        let mut templates = Vec::new();
        let stored = checksums::decode(&last);
        for model in &inputs.task.templates {
            let named = |reason: String| fatal(format!("template `{}`: {reason}", model.destination));
            let destination =
                layout.resolve(&layout.interpolate(&model.destination)).map_err(|error| named(error.to_string()))?;
            let text = match &model.source {
                TemplateSource::Inline(text) => text.clone(),
                TemplateSource::File(path) => {
                    let source = layout.resolve(&layout.interpolate(path)).map_err(|error| named(error.to_string()))?;
                    let found = source.read(SOURCE_BYTES_MAX as u64).map_err(|error| named(one_line(&error)))?;
                    let found = found
                        .ok_or_else(|| named(format!("source file `{path}` not found; fetch it with an artifact")))?;
                    String::from_utf8(found).map_err(|_| named(format!("source file `{path}` is not valid UTF-8")))?
                }
            };
            let delimiters = Delimiters { left: &model.left_delimiter, right: &model.right_delimiter };
            let template = Template::parse(&text, delimiters).map_err(|error| named(error.to_string()))?;
            let checksum = stored.get(model.destination.as_str()).copied();
            templates.push(ParsedTemplate {
                template,
                spec: model::Template { wait: model.wait.or(sources.template_wait), ..model.clone() },
                is_mounted: is_mounted(inputs, &destination),
                destination,
                checksum,
                is_unwritten: false,
            });
        }
        let env = layout.template_env();
        Ok(Self { templates, data: TemplateData::new(sources, inputs, layout, access), env })
    }

    /// Renders all templates from one state of the data. Repeats as long as they need values that had to be
    /// looked up first.
    pub(super) async fn render(&mut self) -> Result<Vec<Rendered>, PrepareFailure> {
        loop {
            self.data.pin_routing();
            let mut dependencies = BTreeSet::new();
            let mut all = Vec::new();
            for parsed in &self.templates {
                let now = agent_core::util::clock::now();
                let error_on_missing_key = parsed.spec.error_on_missing_key;
                let render_inputs = Inputs { env: &self.env, now, data: &self.data, error_on_missing_key };
                let rendering = parsed.template.render(&render_inputs);
                let data = checksums::checksum_of(&rendering.dependencies, &self.data);
                let lists_instances = rendering.dependencies.iter().any(|dependency| {
                    matches!(
                        dependency,
                        Dependency::Service { .. } | Dependency::Connect { .. } | Dependency::Imported { .. }
                    )
                });
                dependencies.extend(rendering.dependencies);
                let text = match rendering.outcome {
                    RenderOutcome::Text(text) => Ok(text),
                    RenderOutcome::Pending(missing) => Err(missing),
                    RenderOutcome::Failed(error) => {
                        return Err(retryable(format!("template `{}`: {error}", parsed.spec.destination)));
                    }
                };
                all.push(Rendered { text, data, missing_keys: rendering.missing_keys, lists_instances });
            }
            if !self.data.look_up(&dependencies).await {
                return Ok(all);
            }
        }
    }

    /// Empty if no key is missing.
    fn describe_missing_keys(&self, rendered: &[Rendered]) -> String {
        let place = |MissingKey { line, key }: &MissingKey| match key {
            Some(key) => format!("`{key}` in line {line}"),
            None => format!("line {line}"),
        };
        let incomplete = self.templates.iter().zip(rendered).filter(|(_, one)| !one.missing_keys.is_empty());
        let sentences = incomplete.map(|(parsed, one)| {
            let places: Vec<String> = one.missing_keys.iter().map(place).collect();
            format!("template `{}` has no value for {}", parsed.spec.destination, places.join(", "))
        });
        sentences.collect::<Vec<_>>().join("; ")
    }

    /// Whether each template that lacks data has its file from an earlier start. A reboot takes those among the secrets.
    fn has_files_for(&self, rendered: &[Rendered]) -> bool {
        self.templates.iter().zip(rendered).all(|(parsed, one)| one.text.is_ok() || parsed.read().is_some())
    }

    /// Leaves the files of the templates that lack data as they are. Returns the variables of those with `env`.
    fn write_all(&mut self, rendered: Vec<Rendered>) -> Result<BTreeMap<String, String>, PrepareFailure> {
        let mut env = BTreeMap::new();
        for (parsed, Rendered { text, data, .. }) in self.templates.iter_mut().zip(rendered) {
            let destination = parsed.spec.destination.clone();
            let named = |reason: String| format!("template `{destination}`: {reason}");
            let is_rendered = text.is_ok();
            let text = text.ok().or_else(|| parsed.read());
            let text = text.ok_or_else(|| retryable(named("its file has gone".to_owned())))?;
            if parsed.spec.env {
                env.extend(env_file::parse(&text).map_err(|error| fatal(named(error.to_string())))?);
            }
            if is_rendered {
                parsed.write(&text).map_err(|error| retryable(named(one_line(&error))))?;
                parsed.checksum = Some(Checksum::new(data, &text));
            }
        }
        self.store_checksums();
        Ok(env)
    }

    /// Stores the checksums. If that fails, the next start of the agent compares with the files themselves.
    pub(super) fn store_checksums(&self) {
        let stored =
            self.templates.iter().filter_map(|parsed| Some((parsed.spec.destination.as_str(), parsed.checksum?)));
        if let Err(error) = self.data.layout().write_checksums(&checksums::encode(stored)) {
            tracing::warn!(
                error = one_line(&error),
                "failed to store template checksums in the task's secrets directory"
            );
        }
    }

    /// Writes the files whose data and text have changed. Returns the requested actions, the strongest
    /// first.
    pub(super) async fn rerender<T: Future<Output = ()>>(
        &mut self,
        emit: &impl Fn(EventMessage) -> T,
    ) -> Vec<PendingChange> {
        let rendered = match self.render().await {
            Ok(rendered) => rendered,
            Err(PrepareFailure { reason, .. }) => {
                emit(("Template", format!("{reason}; keeping the current file"))).await;
                return Vec::new();
            }
        };
        if rendered.iter().all(|one| one.text.is_ok()) {
            emit((TaskEvent::MISSING_KEYS, self.describe_missing_keys(&rendered))).await;
        }
        let mut changes: Vec<PendingChange> = Vec::new();
        for (parsed, rendered) in self.templates.iter_mut().zip(rendered) {
            let lists_instances = rendered.lists_instances;
            let updated = parsed.update(rendered);
            let has_failed_before = std::mem::replace(&mut parsed.is_unwritten, updated.is_err());
            match updated {
                Ok(false) => {}
                Ok(true) => changes.push(PendingChange {
                    mode: parsed.spec.on_change.clone(),
                    splay: parsed.spec.splay,
                    lists_instances,
                }),
                Err(_) if has_failed_before => {}
                Err(error) => {
                    let destination = &parsed.spec.destination;
                    let message = format!("failed to write `{destination}`: {}; will retry", one_line(&error));
                    tracing::warn!("{message}");
                    emit(("Template", message)).await;
                }
            }
        }
        changes.shared_sort_by_key(|change| (change.mode != ChangeMode::Restart, !change.lists_instances));
        changes.dedup_by(|a, b| a.mode == b.mode);
        changes
    }

    fn has_unwritten_files(&self) -> bool {
        self.templates.iter().any(|parsed| parsed.is_unwritten)
    }

    /// Waits until the data has changed and settled, or a failed write is due again.
    pub(super) async fn wait_for_next_rendering(&mut self) {
        let has_unwritten_files = self.has_unwritten_files();
        tokio::select! {
            () = self.data.changed() => self.wait_for_quiescence().await,
            () = sleep(WRITE_RETRY_INTERVAL), if has_unwritten_files => {}
        }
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
    fn update(&mut self, Rendered { text, data, .. }: Rendered) -> Result<bool, BeneathError> {
        let Ok(text) = text else { return Ok(false) };
        if self.spec.once || self.checksum.is_some_and(|checksum| checksum.data == data) {
            return Ok(false);
        }
        let fresh = Checksum::new(data, &text);
        let is_same =
            self.checksum.map_or_else(|| self.read().as_ref() == Some(&text), |before| before.text == fresh.text);
        if !is_same {
            self.write(&text)?;
        }
        self.checksum = Some(fresh);
        Ok(!is_same)
    }

    fn write(&self, text: &[u8]) -> Result<(), BeneathError> {
        let owner = match (self.spec.uid, self.spec.gid) {
            (None, None) => None,
            (uid, gid) => Some((uid.unwrap_or(0), gid.unwrap_or(0))),
        };
        let write = if self.is_mounted { ConfinedPath::overwrite } else { ConfinedPath::write };
        write(&self.destination, text, self.mode(text), owner)
    }

    /// A script with the default permissions may be run: Nomad makes the file that a task's `command` names executable,
    /// so job files do not ask for it.
    fn mode(&self, text: &[u8]) -> u32 {
        match self.spec.perms {
            0o644 if text.starts_with(b"#!") => 0o755,
            perms => perms,
        }
    }

    fn read(&self) -> Option<Vec<u8>> {
        self.destination.read(RENDERED_BYTES_MAX).ok().flatten()
    }
}
