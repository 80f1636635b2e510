//! Downloads a task's artifacts before its allocation exists, into a directory beside the allocations' own.

use super::layout::{ConfinedPath, TaskLayout};
use super::templates::TemplateSet;
use super::{PrepareFailure, Sources, TaskInputs, artifact_failure, fatal, resolve_artifact, retryable, secret_blocks};
use model::{Artifact, TemplateSource};
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use template::SOURCE_BYTES_MAX;
use usertext::one_line;

pub const PREFETCH_DIR: &str = "prefetched";
/// Longer than a download may take, and than its result counts.
const KEPT_FOR: Duration = Duration::from_secs(2 * 3600);
/// The beginnings of the variables that only the placement decides.
const UNKNOWN_YET: [&str; 6] =
    ["NOMAD_ALLOC_ID", "NOMAD_SHORT_ALLOC", "NOMAD_ALLOC_ADDR", "NOMAD_ADDR", "NOMAD_PORT", "NOMAD_HOST"];

/// Also checks the task's user and templates. Returns the secrets that need no token.
pub async fn prefetch(inputs: &TaskInputs, sources: &Sources) -> Result<BTreeMap<String, String>, PrepareFailure> {
    let mut layout = inputs.layout();

    // An earlier task may create the user, or write the variable.
    let secrets = secret_blocks::read_variables(inputs, sources).await;
    let secrets =
        if inputs.follows_other_tasks() { secrets.unwrap_or_default() } else { layout.file_owner().and(secrets)? };
    if let Some(missing) = missing_secret(&inputs.task.env, &secrets).filter(|_| !inputs.follows_other_tasks()) {
        return Err(fatal(format!("`${{{missing}}}` names a key that the secret does not have")));
    }
    layout.add_env(secrets.clone());

    let mut delivered = Vec::new();
    for spec in &inputs.task.artifacts {
        let destination = layout.resolve(&layout.interpolate(&spec.destination));
        let destination = destination.map_err(|error| artifact_failure(spec, fatal(error.to_string())))?;
        let resolved = resolve_artifact(&layout, spec);
        let is_unknown = texts(&resolved).any(|text| text.contains("${"))
            || texts(spec).any(|text| UNKNOWN_YET.iter().any(|name| text.contains(name)));
        let mut tree = None;
        if let Some(dir) = directory(inputs, &resolved).filter(|_| !is_unknown) {
            download(&resolved, sources, &dir).await.map_err(|failure| artifact_failure(spec, failure))?;
            tree = artifact::prefetched_tree(&resolved, &dir);
        }
        delivered.push(Delivery { destination: destination.root.join(destination.path), tree });
    }

    let mut known = inputs.clone();
    known.task.templates.retain_mut(|template| resolve_source(&mut template.source, inputs, &layout, &delivered));
    if let Some(TemplateSource::File(path)) = known
        .task
        .templates
        .iter()
        .map(|template| &template.source)
        .find(|source| matches!(source, TemplateSource::File(_)))
    {
        return Err(fatal(format!("template source `{path}` not found; fetch it with an artifact")));
    }
    TemplateSet::new(&known, sources, layout, None)?;
    Ok(secrets)
}

/// A reference to a secret that was read, but lacks the key. The task would get the reference's text as its value.
fn missing_secret<'a>(env: &'a BTreeMap<String, String>, secrets: &BTreeMap<String, String>) -> Option<&'a str> {
    let secret_of =
        |name: &'_ str| name.strip_prefix("secret.").and_then(|rest| Some(rest.split_once('.')?.0.to_owned()));
    let read: Vec<String> = secrets.keys().filter_map(|name| secret_of(name)).collect();
    let references = env.values().flat_map(|value| value.split("${").skip(1));
    let mut names = references.filter_map(|rest| Some(rest.split_once('}')?.0));
    names.find(|name| !secrets.contains_key(*name) && secret_of(name).is_some_and(|secret| read.contains(&secret)))
}

/// What an artifact will put where.
struct Delivery {
    destination: PathBuf,
    /// `None` if that is not known yet.
    tree: Option<PathBuf>,
}

/// Replaces a file by the text that an artifact delivers, and leaves one that will certainly be missing. Returns `false` if
/// only the start can tell.
fn resolve_source(
    source: &mut TemplateSource,
    inputs: &TaskInputs,
    layout: &TaskLayout,
    delivered: &[Delivery],
) -> bool {
    let TemplateSource::File(path) = &*source else { return true };
    let path = layout.interpolate(path);
    let Some(file) = layout.resolve(&path).ok().filter(|_| !path.contains("${")) else { return false };
    let file = file.root.join(file.path);
    for Delivery { destination, tree } in delivered.iter().rev() {
        let Ok(inside) = file.strip_prefix(destination) else { continue };
        let Some(root) = tree.clone() else { return false };
        match (ConfinedPath { root, path: inside.to_owned() }).read(SOURCE_BYTES_MAX as u64) {
            Ok(None) => {}
            Ok(Some(text)) => {
                *source = TemplateSource::Inline(String::from_utf8_lossy(&text).into_owned());
                return true;
            }
            Err(_) => return false,
        }
    }
    let is_alone = inputs.alloc.task_group().is_some_and(|group| group.tasks.len() == 1);
    is_alone && inputs.task.payload_file.is_none() && !crate::disk_migration::is_sticky(&inputs.alloc)
}

/// Where the artifact is if it was fetched for this very replacement.
pub(super) fn directory(inputs: &TaskInputs, resolved: &Artifact) -> Option<PathBuf> {
    let mut hasher = DefaultHasher::new();
    (inputs.alloc.job.version, &inputs.task.name, format!("{resolved:?}")).hash(&mut hasher);
    Some(inputs.root.with_file_name(PREFETCH_DIR).join(format!("{}-{:x}", inputs.alloc.previous?, hasher.finish())))
}

/// Removes what no allocation has come for.
pub fn remove_unclaimed(allocs: &Path) {
    for entry in std::fs::read_dir(allocs.join(PREFETCH_DIR)).into_iter().flatten().flatten() {
        let age = entry.metadata().and_then(|meta| meta.modified()).ok().and_then(|time| time.elapsed().ok());
        if age > Some(KEPT_FOR)
            && let Err(error) = std::fs::remove_dir_all(entry.path())
        {
            tracing::warn!(%error, path = %entry.path().display(), "failed to remove an unused artifact; will retry");
        }
    }
}

async fn download(artifact: &Artifact, sources: &Sources, dir: &Path) -> Result<(), PrepareFailure> {
    let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
    created.map_err(|error| retryable(format!("failed to create {}: {error}", dir.display())))?;
    let fetched = artifact::prefetch(artifact, &sources.policy, dir).await;
    fetched.map_err(|error| PrepareFailure { fatal: error.is_final(), reason: one_line(&error) })
}

fn texts(artifact: &Artifact) -> impl Iterator<Item = &String> {
    artifact.options.values().chain(artifact.headers.values()).chain([&artifact.source])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_secret_that_was_read_can_lack_a_key() {
        let secrets = BTreeMap::from([("secret.db.user".to_owned(), "app".to_owned())]);
        let env = |value: &str| BTreeMap::from([("URL".to_owned(), value.to_owned())]);
        assert_eq!(missing_secret(&env("${secret.db.user}:${secret.db.pw}"), &secrets), Some("secret.db.pw"));
        assert_eq!(missing_secret(&env("${secret.db.user}:${secret.vault.pw}:${HOME}"), &secrets), None);
    }
}
