//! Checks a new copy of a directory: which files it would delete from its volume, and who would undo it.

use super::record::{Deployed, Record};
use anyhow::{Result, bail, ensure};
use cli_base::prompt;
use compose::{Copied, Plan, Project, Service};
use std::collections::{BTreeMap, BTreeSet};

/// By the name of their volume. `None`: it is not known which files an earlier copy had.
pub(super) struct Deletions(BTreeMap<String, Option<Vec<String>>>);

impl Deletions {
    pub fn find(deployed: &Deployed, record: &Record, services: &[&Service]) -> Result<Self> {
        let mut deletions = BTreeMap::new();
        let has_copies = services.iter().any(|service| !service.copies.is_empty());
        let existing = if has_copies { deployed.volumes()? } else { Vec::new() };
        for service in services {
            for (volume, copy) in
                service.copies.iter().filter(|(name, _)| existing.iter().any(|one| one.name == **name))
            {
                let mut earlier = record.copies.get(volume).cloned();
                // The job may be of 0.4.0, which kept no record, or somebody may have reverted it.
                if let Some(in_job) = copied_by_job(deployed, service, copy)? {
                    earlier.get_or_insert_default().extend(in_job);
                }
                let deleted = earlier.map(|earlier| earlier.difference(&copy.paths).cloned().collect::<Vec<_>>());
                if deleted.as_ref().is_none_or(|deleted| !deleted.is_empty()) {
                    deletions.insert(volume.clone(), deleted);
                }
            }
        }
        Ok(Self(deletions))
    }

    pub fn print(&self) {
        for (volume, paths) in &self.0 {
            match paths {
                Some(paths) => {
                    println!("volume {volume}: delete, unless a service has changed them\n  {}", paths.join("\n  "))
                }
                None => println!("volume {volume}: delete what an earlier `up` has copied, and your directory lacks"),
            }
        }
    }

    pub fn confirm(&self) -> Result<()> {
        let question = "Your directory lacks these files. Delete them from the volume?";
        ensure!(self.0.is_empty() || prompt::confirm(question)?, "nothing was changed");
        Ok(())
    }
}

/// Each service brings its own version of a directory when it starts. So new files may go into a volume only if all its
/// running services are `updated`.
pub(super) fn check_shared(
    deployed: &Deployed,
    record: &Record,
    project: &Project,
    selected: &[&Service],
    updated: &[&Service],
    removes_orphans: bool,
) -> Result<()> {
    for (volume, copy) in selected.iter().flat_map(|service| &service.copies) {
        if record.copy_digests.get(volume).is_none_or(|digest| *digest == copy.digest) {
            continue;
        }
        let mut users: Vec<&str> = Vec::new();
        for (name, job) in deployed.services().filter(|(name, _)| project.has_service(name) || !removes_orphans) {
            if job.status != "dead" && record.sent_copies.get(name).is_some_and(|sent| sent.contains_key(volume)) {
                users.push(name);
            }
        }
        if let Some(left_out) = users.iter().find(|name| !updated.iter().any(|service| service.name == **name)) {
            let has_orphan = users.iter().any(|name| !project.has_service(name));
            let arguments = if has_orphan { "--remove-orphans".to_owned() } else { users.join(" ") };
            bail!(
                "the files for the volume {volume} have changed, and `{left_out}` would put the old ones back when it \
                 restarts; run `meshctl compose up {arguments}` first"
            );
        }
    }
    Ok(())
}

/// The services that only read a volume with new files, each with a service that brings those but may start later.
pub(super) fn early_readers<'a>(record: &Record, selected: &[&'a Service]) -> Vec<(&'a Service, &'a Service)> {
    let mut pairs = Vec::new();
    for reader in selected {
        for volume in mounted_by(reader).filter(|volume| !reader.copies.contains_key(*volume)) {
            let brings_new = |writer: &&&Service| {
                writer.copies.get(volume).is_some_and(|copy| record.copy_digests.get(volume) != Some(&copy.digest))
            };
            pairs.extend(selected.iter().find(brings_new).map(|writer| (*reader, *writer)));
        }
    }
    pairs
}

/// Only the services that may write to a copied directory bring its files.
pub(super) fn warn_of_unsent(plan: &Plan, selected: &[&Service]) {
    let mounted: BTreeSet<&String> = selected.iter().flat_map(|service| mounted_by(service)).collect();
    for volume in mounted {
        let copies = |service: &&Service| service.copies.contains_key(volume);
        if let Some(writer) = plan.services.iter().find(copies).filter(|_| !selected.iter().any(copies)) {
            eprintln!("Warning: changed files reach the volume {volume} only with an `up` of `{}`", writer.name);
        }
    }
}

fn mounted_by(service: &Service) -> impl Iterator<Item = &String> {
    service.job.groups.iter().flat_map(|group| &group.volumes).map(|volume| &volume.source)
}

/// `None` if the service has no job.
fn copied_by_job(deployed: &Deployed, service: &Service, copy: &Copied) -> Result<Option<BTreeSet<String>>> {
    let task = deployed.task_of(service.job.id.name())?;
    let directory = format!("{}/", copy.place);
    let templates = task["Templates"].as_array().into_iter().flatten();
    let paths = templates.filter_map(|template| template["DestPath"].as_str()?.strip_prefix(&directory));
    Ok((!task.is_null()).then(|| paths.map(str::to_owned).collect()))
}
