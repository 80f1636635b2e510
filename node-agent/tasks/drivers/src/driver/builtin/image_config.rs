//! Fills in what a task leaves to its image, by Docker's rules.

use super::translate::{clean_path, mount_point};
use crate::ImageVolumes;
use crate::task::image::{FetchedImage, ImageMount, MountSource};
use crate::task::spec::{Isolation, SpecError, TaskSpec, is_real_time, named_signal};
use images::{Lease, RunConfig};
use std::collections::BTreeSet;
use std::path::Path;

pub(in crate::driver) fn apply_image(spec: &mut TaskSpec, lease: &Lease) -> Result<(), SpecError> {
    let Isolation::Exec(root) = &mut spec.isolation else { return Ok(()) };
    let Some(image) = &mut root.image else { return Ok(()) };
    let config = &lease.image.config;
    let invalid =
        |problem| SpecError::Invalid { task: spec.task.clone(), problem: format!("image {}: {problem}", image.name) };

    // The process.
    spec.argv = argv(&image.entrypoint, &image.command, config);
    if spec.argv.is_empty() {
        return Err(invalid("it has no command; set `command` in the task's config block".to_owned()));
    }
    // Of a variable that the image repeats, Docker takes the first value.
    for (name, value) in config.env.iter().filter_map(|pair| pair.split_once('=')) {
        spec.env.entry(name.to_owned()).or_insert_with(|| value.to_owned());
    }
    spec.env.entry("HOSTNAME".to_owned()).or_insert_with(|| root.hostname.clone());
    spec.user = spec.user.take().or_else(|| non_empty(&config.user));
    let work_dir = spec.work_dir.take().or_else(|| non_empty(&config.work_dir));
    spec.work_dir = work_dir.map(|dir| clean_path(&dir).display().to_string());
    let stop_signal = match non_empty(&config.stop_signal) {
        Some(text) => Some(named_signal(&text).ok_or_else(|| invalid(format!("invalid stop signal `{text}`")))?),
        None => None,
    };

    // Its volumes are writable even if the root is not.
    let declared: BTreeSet<_> = config.volumes.iter().filter_map(|volume| mount_point(volume)).collect();
    // A volume without a name or an option only repeats what the image declares.
    image.mounts.retain(|mount| {
        let is_unnamed = matches!(mount.source, MountSource::Volume { path: None, copies_image: true });
        !(is_unnamed && !mount.read_only && declared.contains(&mount.target))
    });
    let mut targets: BTreeSet<_> = image.mounts.iter().map(|mount| mount.target.clone()).collect();
    let mut kept_targets = Vec::new();
    for volume in &config.volumes {
        let target = mount_point(volume).ok_or_else(|| invalid(format!("invalid volume `{volume}`")))?;
        if targets.insert(target.clone()) {
            kept_targets.push(target.clone());
            let path = spec.image_volumes.clone().map_or(Ok(None), |kept| ImageVolumes(kept).path_for(&target));
            let path = path.map_err(|error| invalid(format!("failed to take over volume `{volume}`: {error}")))?;
            image.mounts.push(ImageMount {
                source: MountSource::Volume { path, copies_image: true },
                target,
                read_only: false,
            });
        }
    }
    if let Some(kept) = spec.image_volumes.clone() {
        ImageVolumes(kept).check_not_moved(&kept_targets).map_err(|error| invalid(error.to_string()))?;
    }

    // An init process can forward only the standard signals.
    let stop_signal = stop_signal.filter(|signal| !(image.has_init && is_real_time(signal)));
    image.fetched = Some(FetchedImage {
        dir: lease.dir.clone(),
        layers: lease.layers.clone(),
        stop_signal,
        health_test: config.health_test.clone(),
        exposes_port: config.exposes_port,
    });
    // The supervisor has no use for credentials.
    image.pull.auth = None;
    spec.check()
}

pub(in crate::driver) fn check_user(spec: &TaskSpec, lease: &Lease) -> Result<(), String> {
    let Some((user, image)) = spec.user.as_ref().zip(spec.image()) else { return Ok(()) };
    let read = |name: &str| {
        let is_covered = image.mounts.iter().any(|mount| Path::new("/etc").join(name).starts_with(&mount.target));
        read_in_etc(lease, name).filter(|_| !is_covered)
    };
    let Some((passwd, groups)) = read("passwd").zip(read("group")) else { return Ok(()) };
    crate::users::find_in_image(user, &passwd, &groups).map(drop)
}

/// The highest layer's file. `None` if only the mounted image can tell, as with a link.
fn read_in_etc(lease: &Lease, name: &str) -> Option<String> {
    const BYTES_MAX: u64 = 1 << 20;
    for etc in lease.layers.iter().rev().map(|layer| layer.join("etc")) {
        if etc.is_symlink() {
            return None;
        }
        if let Ok(found) = etc.join(name).symlink_metadata() {
            return (found.is_file() && found.len() <= BYTES_MAX)
                .then(|| std::fs::read_to_string(etc.join(name)))?
                .ok();
        }
    }
    None
}

/// An entry point of the task also discards the image's command. `[""]` removes the image's entry point.
fn argv(entrypoint: &[String], command: &[String], image: &RunConfig) -> Vec<String> {
    let (entrypoint, command) = match (entrypoint, command) {
        ([], []) => (&image.entrypoint[..], &image.command[..]),
        ([], command) => (&image.entrypoint[..], command),
        own => own,
    };
    let entrypoint = if entrypoint == [""] { &[] } else { entrypoint };
    [entrypoint, command].concat()
}

fn non_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_task_overrides_entry_point_and_command_as_in_docker() {
        let words = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>();
        let image = RunConfig { entrypoint: words(&["entry"]), command: words(&["serve"]), ..RunConfig::default() };
        let check = |entrypoint, command, expected| {
            assert_eq!(argv(&words(entrypoint), &words(command), &image), words(expected))
        };
        check(&[], &[], &["entry", "serve"]);
        check(&[], &["check"], &["entry", "check"]);
        check(&["sh"], &[], &["sh"]);
        check(&["sh"], &["-c", "id"], &["sh", "-c", "id"]);
        check(&[""], &["id"], &["id"]);
    }
}
