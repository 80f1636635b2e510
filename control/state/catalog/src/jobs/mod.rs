//! Jobs: registration and versions, dispatched and periodic children, restarting, stopping and purging.

mod autoscaling;
mod history;
mod lifecycle;
mod multiregion;
mod scaling;
mod tags;
pub(crate) mod validation;
pub(crate) mod versions;

pub(crate) use autoscaling::set_automatic_count;

use crate::secondary_index::remove_member;
use cluster_state::{CatalogImage, JobIndices, JobRecord, Refusal};
use imbl::{OrdMap, OrdSet};
use model::{Allocation, Index, Job, JobId, JobSource, Timestamp};
use std::mem::take;
use std::sync::Arc;

/// Minimum priority difference between a preempted allocation and the job it frees capacity for; Nomad's value.
const PREEMPTION_PRIORITY_DELTA: u8 = 10;

/// The registered jobs, each with the versions that are kept of it.
#[derive(Clone, Debug, Default)]
pub struct Jobs {
    by_id: OrdMap<JobId, Arc<JobRecord>>,
    // The fields below are derived from the records.
    /// The jobs created from each periodic or parameterized job.
    children: OrdMap<JobId, OrdSet<JobId>>,
    periodic: OrdSet<JobId>,
    /// The running jobs that have sidecars or gateways.
    with_connect: OrdSet<JobId>,
    /// The running jobs with a group for which the autoscaler decides.
    autoscaled: OrdSet<JobId>,
    /// The running jobs with [`Job::mapped_static_ports`].
    pub(crate) with_mapped_ports: OrdSet<JobId>,
}

impl Jobs {
    /// The newest version of the job, stopped or not.
    pub fn get(&self, id: &JobId) -> Option<&Arc<Job>> {
        self.by_id.get(id).map(|stored| stored.newest())
    }

    /// The newest version of every job.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Job>> {
        self.by_id.values().map(|stored| stored.newest())
    }

    pub fn record(&self, id: &JobId) -> Option<&Arc<JobRecord>> {
        self.by_id.get(id)
    }

    /// The versions that are kept, newest first.
    pub fn versions(&self, id: &JobId) -> &[Arc<Job>] {
        self.by_id.get(id).map_or(&[], |stored| &stored.versions)
    }

    /// What a version of the job was submitted as, if that is known.
    pub fn source(&self, id: &JobId, version: u64) -> Option<&Arc<JobSource>> {
        self.by_id.get(id)?.sources.get(&version)
    }

    pub fn indices(&self, id: &JobId) -> Option<JobIndices> {
        self.by_id.get(id).map(|stored| stored.indices())
    }

    /// The existing jobs created from a periodic or parameterized job.
    pub fn children(&self, id: &JobId) -> impl Iterator<Item = &Arc<Job>> {
        self.children.get(id).into_iter().flatten().filter_map(|id| self.get(id))
    }

    /// Every periodic job that is not stopped, with the latest scheduled time it was launched for.
    pub fn periodic(&self) -> impl Iterator<Item = (&Arc<Job>, Timestamp)> {
        let stored = self.periodic.iter().filter_map(|id| self.by_id.get(id));
        stored.map(|stored| (stored.newest(), stored.last_launch)).filter(|(job, _)| !job.stopped)
    }

    /// The jobs that are not stopped and have sidecars or gateways.
    pub fn with_connect(&self) -> impl Iterator<Item = &Arc<Job>> {
        self.with_connect.iter().filter_map(|id| self.get(id))
    }

    /// Whether the job is kept only until its allocations have stopped.
    pub fn is_being_purged(&self, id: &JobId) -> bool {
        self.by_id.get(id).is_some_and(|stored| stored.purge && stored.newest().stopped)
    }

    pub(crate) fn contains(&self, id: &JobId) -> bool {
        self.by_id.contains_key(id)
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = &Arc<JobRecord>> {
        self.by_id.values()
    }

    pub(crate) fn table(&self) -> &OrdMap<JobId, Arc<JobRecord>> {
        &self.by_id
    }

    pub(crate) fn in_namespace(&self, name: &str) -> impl Iterator<Item = &Arc<Job>> {
        self.iter().filter(move |job| job.id.namespace() == name)
    }

    /// Whether the job may preempt the allocation, whose priority has to be clearly lower.
    pub(crate) fn may_preempt(&self, job_id: &JobId, victim: &Allocation) -> bool {
        self.get(job_id)
            .is_some_and(|job| victim.job.priority.saturating_add(PREEMPTION_PRIORITY_DELTA) <= job.priority)
    }

    /// Checks the job's index if the request enforces one. Commands are applied in order, so of two
    /// changes planned from the same state of the job the second is refused.
    pub(crate) fn check_index(&self, id: &JobId, enforced: Option<Index>) -> Result<(), Refusal> {
        let current = self.by_id.get(id).map_or(Index(0), |stored| stored.job_modified_at_index);
        match enforced {
            Some(expected) if expected != current => {
                Err(Refusal::JobIndexConflict { id: id.clone(), expected, current })
            }
            _ => Ok(()),
        }
    }

    /// Moves this subject's records out of the image.
    pub(crate) fn take_from(image: &mut CatalogImage) -> Self {
        let mut jobs = Self::default();
        for record in take(&mut image.jobs) {
            // A record without versions has no job id, so nothing can refer to it.
            if !record.versions.is_empty() {
                jobs.insert(record);
            }
        }
        jobs
    }

    fn existing(&self, id: &JobId) -> Result<&Arc<JobRecord>, Refusal> {
        self.by_id.get(id).ok_or_else(|| Refusal::JobUnknown { id: id.clone() })
    }

    /// Stores the job and updates the indices derived from it.
    fn insert(&mut self, stored: Arc<JobRecord>) {
        let job = stored.newest();
        let id = job.id.clone();
        if let Some(parent) = &job.parent {
            self.children.entry(parent.clone()).or_default().insert(id.clone());
        }
        if job.schedule().is_some() {
            self.periodic.insert(id.clone());
        } else {
            self.periodic.remove(&id);
        }
        self.index_connect_job(job);
        self.index_autoscaled_job(job);
        if !job.stopped && job.mapped_static_ports().next().is_some() {
            self.with_mapped_ports.insert(id.clone());
        } else if self.with_mapped_ports.contains(&id) {
            self.with_mapped_ports.remove(&id);
        }
        self.by_id.insert(id, stored);
    }

    fn index_connect_job(&mut self, job: &Job) {
        if !job.stopped && job.groups.iter().any(|group| group.has_connect_blocks()) {
            self.with_connect.insert(job.id.clone());
        } else if self.with_connect.contains(&job.id) {
            self.with_connect.remove(&job.id);
        }
    }

    /// Removes the job's record and its entries in the secondary indexes. Returns the job's parent, if it has one.
    fn remove(&mut self, id: &JobId) -> Option<JobId> {
        self.periodic.remove(id);
        self.with_connect.remove(id);
        self.autoscaled.remove(id);
        self.with_mapped_ports.remove(id);
        let parent = self.by_id.remove(id)?.newest().parent.clone()?;
        remove_member(&mut self.children, &parent, id.clone());
        Some(parent)
    }
}
