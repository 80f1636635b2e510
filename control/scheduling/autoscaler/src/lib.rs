//! The built-in autoscaler's decisions. See docs/design/autoscaling.md.
//!
//! ```text
//! nodes' load reports ──> Reports ──┐
//!                                   ├─> Scaler (one per group) ──> Constraints ──> Change
//! catalog ──> Group (cached facts) ─┘      what the load needs      what may be done now
//! ```
//!
//! Nothing here reads a clock or does IO. The leader calls [`Autoscaler::step`], and proposes what it returns.

mod constraints;
mod group;
mod reason;
mod reports;
mod scaler;

pub use group::{Change, Point, Status};
pub use reason::Reason;
pub use scaler::{Bounds, Recommendation, Sample, Scaler};

use catalog::Catalog;
use group::Group;
use model::{JobId, NodeId, Timestamp};
use reports::Reports;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;
use traffic::LoadReport;

/// The present, by two clocks. Windows and timeouts use the monotonic one, so that a clock's jump scales nothing down.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// The time since any fixed instant.
    pub monotonic: Duration,
    /// For schedules and charts.
    pub wall: Timestamp,
}

/// The state of all autoscaled groups. A new leader begins with an empty one.
#[derive(Default)]
pub struct Autoscaler {
    /// The catalog from which `jobs` was made.
    seen: Option<Catalog>,
    jobs: BTreeMap<JobId, Vec<Group>>,
    jobs_by_service: HashMap<Arc<str>, BTreeSet<JobId>>,
    reports: Reports,
}

impl Autoscaler {
    pub fn on_report(&mut self, node: NodeId, report: LoadReport, now: Now) {
        self.reports.insert(node, report, now.monotonic);
    }

    /// The jobs that have an autoscaled group with this service.
    pub fn jobs_of(&self, service: &str) -> impl Iterator<Item = &JobId> {
        self.jobs_by_service.get(service).into_iter().flatten()
    }

    /// Records that a caller waits for the service. Returns whether that wakes a group, so that a step is due at once.
    pub fn on_wake(&mut self, service: &str) -> bool {
        let mut is_asleep = false;
        for id in self.jobs_by_service.get(service).into_iter().flatten() {
            for group in self.jobs.get_mut(id).into_iter().flatten() {
                is_asleep |= group.on_wake(service);
            }
        }
        is_asleep
    }

    /// Decides for all groups. A change that does not reach the catalog is returned again by the next step.
    pub fn step(&mut self, catalog: &Catalog, now: Now) -> Vec<Change> {
        self.follow(catalog, now);
        let totals = self.reports.totals(catalog, now.monotonic);
        let groups = self.jobs.values_mut().flatten();
        let changes = groups.filter_map(|group| group.step(catalog, &totals, now)).collect();
        self.reports.forget_activity();
        changes
    }

    pub fn status(&self, job: &JobId) -> Vec<Status> {
        self.jobs.get(job).into_iter().flatten().map(Group::status).collect()
    }

    /// Reads again the jobs that have changed, or whose services have.
    fn follow(&mut self, catalog: &Catalog, now: Now) {
        let changed = match self.seen.replace(catalog.clone()) {
            None => catalog.jobs().autoscaled().cloned().collect(),
            Some(seen) => {
                let mut changed = catalog.jobs_changed_since(&seen);
                for service in catalog.services().changed_since(seen.services()) {
                    changed.extend(self.jobs_of(&service).cloned());
                }
                changed
            }
        };
        for id in changed {
            self.refresh_job(catalog, id, now);
        }
    }

    fn refresh_job(&mut self, catalog: &Catalog, id: JobId, now: Now) {
        let mut known = self.jobs.remove(&id).unwrap_or_default();
        for service in known.iter().flat_map(Group::services) {
            let Some(jobs) = self.jobs_by_service.get_mut(service) else { continue };
            jobs.remove(&id);
            if jobs.is_empty() {
                self.jobs_by_service.remove(service);
            }
        }
        let Some(job) = catalog.jobs().get(&id).filter(|job| !job.stopped) else { return };
        let mut groups = Vec::new();
        for (position, spec) in job.groups.iter().enumerate() {
            let earlier = known.iter().position(|group| group.name() == spec.name).map(|at| known.swap_remove(at));
            groups.extend(Group::read(catalog, job, position, earlier, now));
        }
        for service in groups.iter().flat_map(Group::services) {
            self.jobs_by_service.entry(Arc::clone(service)).or_default().insert(id.clone());
        }
        if !groups.is_empty() {
            self.jobs.insert(id, groups);
        }
    }
}
