//! Creates a project's host volumes, each on the node of those that it is used with.

use super::admission::if_allowed;
use super::record::{Deployed, Record};
use crate::host_volume;
use anyhow::{Context, Result, bail, ensure};
use cli_base::client::encode;
use compose::{KeepReason, Plan, Service};
use jobspec::VolumeFile;
use nomad_api::{HostVolume, HostVolumeMessage, HostVolumeStub};
use serde_json::json;
use std::collections::BTreeSet;

/// Changes to volumes that share a node.
pub(super) struct Changes {
    node_id: Option<String>,
    /// By name. One with an ID exists, and gets other backup settings.
    volumes: Vec<(String, HostVolume)>,
}

pub(super) fn plan(deployed: &Deployed, plan: &Plan, record: &Record) -> Result<Vec<Changes>> {
    let existing = if plan.volumes.is_empty() { Vec::new() } else { deployed.volumes()? };
    let mut changes = Vec::new();
    for group in &plan.volumes {
        let names: Vec<&str> = group.iter().map(|volume| volume.name.as_str()).collect();
        let found = existing.iter().filter(|volume| names.contains(&volume.name.as_str()));
        let mut nodes: BTreeSet<String> = found.map(|volume| volume.node_id.clone()).collect();
        ensure!(nodes.len() <= 1, "{} must be on one node; see `meshctl volume move`", names.join(" and "));

        let mut volumes = Vec::new();
        for volume in group {
            let compose::Volume { at, name, file } = volume;
            let found = existing.iter().find(|volume| volume.name == *name);
            if found.is_none() {
                volume.check_creation(namespace_of(deployed, name)?.as_deref())?;
            }
            let Some(file) = file else { continue };
            if found.is_some_and(|found| !record.created_volumes.contains_key(&found.id)) {
                eprintln!("Warning: {at}using the existing volume {name}: {}", KeepReason::NotOwned);
            }
            let VolumeFile::Host(request) = jobspec::parse_volume(name, file)? else {
                bail!("{name} is not a host volume")
            };
            let wanted = HostVolume::from(&request);
            match found {
                None => volumes.push((name.clone(), wanted)),
                // An operator's own settings stay until the file's change.
                Some(found) if record.backups.get(&found.id).cloned().unwrap_or_default() == json!(wanted.backup) => {}
                Some(found) => {
                    let current = deployed.endpoint.get(&host_volume::path_of(&found.id))?;
                    volumes.push((name.clone(), HostVolume { backup: wanted.backup, ..current }));
                }
            }
        }
        changes.push(Changes { node_id: nodes.pop_first(), volumes });
    }
    Ok(changes)
}

/// Docker would fill a new anonymous volume from the image after `down`, and people rely on that for `node_modules`.
pub(super) fn warn_of_kept_files(record: &Record, service: &Service) {
    for (id, volume) in &record.created_volumes {
        let Some(target) = service.anonymous_volumes.get(volume) else { continue };
        let name = &service.name;
        eprintln!(
            "Warning: {target} of `{name}` keeps its files, and does not get the image's. To discard them: `meshctl compose stop {name}`, \
             `meshctl volume delete -type host -namespace {} {id}`, and `up`",
            service.job.id.namespace()
        );
    }
}

/// What an instance has written to its image's `VOLUME` stays on its node, but the next one may not see it.
pub(super) fn warn_of_hidden_image_data(deployed: &Deployed, service: &Service) -> Result<()> {
    let id = service.job.id.name();
    let Some(existing) = deployed.jobs.iter().find(|job| job.id == id) else { return Ok(()) };
    let name = &service.name;
    if (existing.kind == "system") != service.job.kind.is_system() {
        eprintln!("Warning: with another `mode`, `{name}` does not get what it has written to a VOLUME of its image");
        return Ok(());
    }
    if service.volumes.is_empty() || deployed.image_volume_claims(&[id])?.is_empty() {
        return Ok(());
    }
    let task = deployed.task_of(id)?;
    let before: Vec<_> =
        task["VolumeMounts"].as_array().into_iter().flatten().map(|mount| &mount["Destination"]).collect();
    let mounts = service.job.groups.iter().flat_map(|group| &group.tasks).flat_map(|task| &task.volume_mounts);
    for target in mounts.map(|mount| &mount.destination).filter(|target| !before.contains(&&json!(target))) {
        eprintln!(
            "Warning: `{name}` has data in a VOLUME of its image. If that is at {target}, the new volume hides it until you \
             remove the mount again"
        );
    }
    Ok(())
}

/// A renamed directory, or one that has become read-only, no longer shows what the service has written.
pub(super) fn warn_of_dropped(deployed: &Deployed, service: &Service) -> Result<()> {
    if !deployed.has_service(&service.name) {
        return Ok(());
    }
    let task = deployed.task_of(service.job.id.name())?;
    for volume in task["VolumeMounts"].as_array().into_iter().flatten().filter_map(|mount| mount["Volume"].as_str()) {
        if !service.job.groups.iter().flat_map(|group| &group.volumes).any(|kept| kept.source == volume) {
            eprintln!(
                "Warning: `{}` no longer sees the data in the volume {volume}, which stays until `down -v`",
                service.name
            );
        }
    }
    Ok(())
}

/// A namespace that has a volume of this name, as far as the token may see.
fn namespace_of(deployed: &Deployed, name: &str) -> Result<Option<String>> {
    let path = format!("/v1/volumes?type=host&prefix={}", encode(name));
    let listed: Vec<HostVolumeStub> = if_allowed(&deployed.endpoint.with_namespace("*"), &path)?.unwrap_or_default();
    Ok(listed.into_iter().find(|volume| volume.name == name).map(|volume| volume.namespace))
}

impl Changes {
    pub fn print(&self) {
        for (name, volume) in &self.volumes {
            println!("volume {name}: {}", if volume.id.is_some() { "change its backups" } else { "create" });
        }
    }

    pub fn apply(mut self, deployed: &Deployed, record: &mut Record) -> Result<()> {
        for (name, volume) in self.volumes {
            let is_new = volume.id.is_none();
            let backup = json!(volume.backup);
            let message = HostVolumeMessage::from(HostVolume { node_id: self.node_id, ..volume });
            let reply = deployed.endpoint.put::<HostVolumeMessage>("/v1/volume/host/create", &message);
            // The plan sees neither static volumes nor namespaces that the token may not read.
            let is_taken = reply.as_ref().is_err_and(|error| format!("{error:#}").contains("host volume of this name"));
            let advice =
                if is_taken { " (if the name is another project's, give this one another `name`)" } else { "" };
            let reply = reply.with_context(|| format!("failed to set up volume {name}{advice}"))?;
            let stored = reply.volume.context("the response has no volume")?;
            let id = stored.id.context("the response has no volume ID")?;
            self.node_id = stored.node_id;
            if is_new {
                record.created_volumes.insert(id.clone(), name);
            }
            record.backups.insert(id, backup);
            deployed.save(record)?;
        }
        Ok(())
    }
}
