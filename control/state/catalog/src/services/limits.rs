//! Refuses instances and services for which the nodes' kernel tables have no room. What adds none is always accepted, so
//! that a full cluster can still be updated and scaled down.

use super::declarations::service_keys;
use crate::Catalog;
use crate::features;
use cluster_state::Refusal;
use model::routing::limits::{INSTANCES_MAX, SERVICES_MAX};
use model::{Job, ValidationError};
use std::collections::BTreeSet;

impl Catalog {
    /// Checks what the job asks for beyond its running version.
    pub(crate) fn check_room_for_job(&self, job: &Job) -> Result<(), Refusal> {
        let running = self.jobs.get(&job.id);
        let added = wanted_instances(job).saturating_sub(running.map_or(0, |running| wanted_instances(running)));
        let names: BTreeSet<_> = service_keys(job).collect();
        self.check_room(added, names.iter().map(AsRef::as_ref))
            .map_err(|reason| Refusal::JobInvalid { id: job.id.clone(), reason: reason.into() })
    }

    /// Checks for room for more instances, which belong to these services.
    pub(crate) fn check_room<'a>(
        &self,
        instances: usize,
        services: impl Iterator<Item = &'a str>,
    ) -> Result<(), ValidationError> {
        if instances == 0 || self.feature_level() < features::INSTANCE_LIMIT {
            return Ok(());
        }
        let new_services = services.filter(|name| self.services.instances_of(name).next().is_none()).count();
        check_limit("service instances", self.services.instance_count, instances, INSTANCES_MAX)?;
        check_limit("services", self.services.service_count, new_services, SERVICES_MAX)
    }
}

fn wanted_instances(job: &Job) -> usize {
    if job.stopped || job.is_template() {
        return 0;
    }
    job.groups.iter().map(|group| group.count as usize * group.all_services().count()).sum()
}

fn check_limit(what: &str, used: usize, added: usize, max: usize) -> Result<(), ValidationError> {
    // Entry 0 of each table stands for "none".
    let room = (max - 1).saturating_sub(used);
    if added <= room {
        return Ok(());
    }
    Err(ValidationError::new(format!(
        "the region has {used} {what}, and the nodes' tables have room for {room} more, not {added}; remove some, or \
         use another region"
    )))
}
