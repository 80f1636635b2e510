//! `meshctl compose down`.

use super::networks;
use super::record::job_url;
use super::source::Source;
use crate::host_volume;
use anyhow::{Context, Result, ensure};
use cli_base::client::Endpoint;
use cli_base::prompt;
use serde::de::IgnoredAny;
use serde_json::Value;
use std::collections::BTreeMap;

pub(super) fn run(endpoint: &Endpoint, source: &Source, deletes_volumes: bool) -> Result<()> {
    let deployed = source.open(endpoint)?;
    let mut record = deployed.record()?;
    let mut scope = source.down_scope()?;

    // Find what stays, and ask before anything is changed.
    let (kept, removed): (Vec<_>, Vec<_>) =
        deployed.services().partition(|(name, _)| scope.inactive_services.contains(*name));
    for &(name, job) in &kept {
        println!("Keeping service {name}: its profile is not active; --profile '*' covers all");
        let job: Value = deployed.endpoint.get(&job_url(&job.id, ""))?;
        for (volume, _) in job["TaskGroups"][0]["Volumes"].as_object().into_iter().flatten() {
            scope.volumes_in_use.insert(volume.clone(), name.clone());
        }
    }
    if deletes_volumes {
        record.disown(&scope.external_volumes);
    }
    let all = if deletes_volumes || !record.created_volumes.is_empty() { deployed.volumes()? } else { Vec::new() };
    record.created_volumes.retain(|id, _| all.iter().any(|volume| volume.id == *id));
    let mut volumes = Vec::new();
    for volume in &all {
        match scope.keep_reason(&record.created_volumes, &volume.id, &volume.name) {
            None => volumes.push(volume),
            Some(reason) if deletes_volumes => println!("Keeping volume {}: {reason}", volume.name),
            Some(_) => {}
        }
    }
    let names = volumes.iter().map(|volume| volume.name.as_str()).collect::<Vec<_>>().join(", ");
    if deletes_volumes && !volumes.is_empty() {
        ensure!(prompt::confirm(&format!("Delete all data in {names}?"))?, "nothing was changed");
    }

    // Services stop before those that they depend on.
    let mut by_rank: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    for (_, job) in removed {
        by_rank.entry(record.ranks.get(&job.id)).or_default().push(&job.id);
    }
    let one_offs: Vec<&str> = deployed.one_offs().collect();
    for jobs in [&one_offs].into_iter().filter(|jobs| !jobs.is_empty()).chain(by_rank.values().rev()) {
        deployed.remove(jobs)?;
        println!("Removed {}", jobs.join(", "));
    }
    if by_rank.is_empty() && kept.is_empty() {
        println!("Project `{}` has no services in the cluster", deployed.name);
    }
    // The servers forget a job that has ended, but not its claims and variables.
    let forgotten = record.ranks.keys().filter(|job| !deployed.jobs.iter().any(|known| known.id == **job));
    let forgotten = forgotten.filter(|job| !scope.inactive_services.contains(*job));
    deployed.release_image_volumes(&forgotten.map(String::as_str).collect::<Vec<_>>())?;
    for job in deployed.jobs_with_variables()? {
        deployed.prune_variables(&job)?;
    }
    // A first `up` that has failed leaves intentions, but no record.
    if record.networks.is_some() || record.ranks.is_empty() {
        networks::prune(&deployed, None, |name| !kept.iter().any(|(other, _)| *other == name))?;
    }

    if !deletes_volumes && !volumes.is_empty() {
        println!("Kept the data in {names}");
        return Ok(());
    }
    for volume in &volumes {
        let deleted = deployed.endpoint.delete::<IgnoredAny>(&host_volume::path_of(&volume.id));
        deleted.with_context(|| format!("failed to delete volume {}", volume.name))?;
        println!("Deleted volume {}", volume.name);
        record.created_volumes.remove(&volume.id);
        record.backups.remove(&volume.id);
        record.copies.remove(&volume.name);
        record.copy_digests.remove(&volume.name);
    }
    if record.ranks.is_empty() {
        return Ok(());
    }
    // The services that stay need the record's salt, and the volumes its list.
    if kept.is_empty() && record.created_volumes.is_empty() {
        deployed.delete_record()
    } else {
        deployed.save(&mut record)
    }
}
