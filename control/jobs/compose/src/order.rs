//! The order in which services start and stop, from their `depends_on`.

use crate::plan::{Condition, Dependency, Plan, Service};
use crate::translate::dns_label;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A service can be reached only once it is ready, so `service_started` waits for that too. It does so only briefly,
/// because the health check may need the dependent service.
const STARTED_GRACE: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// For the services that it depends on.
    Waiting,
    Submitted,
    Running,
    Ready,
    Completed,
    Failed,
}

/// How far a service has come in one run of `up`.
#[derive(Clone, Copy, Debug)]
pub struct ServiceState {
    pub progress: Progress,
    /// The time since `progress` last changed.
    pub age: Duration,
    /// Whether this run creates or updates its job.
    pub is_changed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextStep {
    Wait,
    Submit,
    /// The job is unchanged, but has to restart because a dependency was updated.
    Restart,
}

impl Plan {
    /// The named services and all that they depend on, or every service if none is named.
    pub fn with_dependencies(&self, named: &[String]) -> Vec<&Service> {
        let mut names: BTreeSet<&String> = named.iter().collect();
        for service in self.services.iter().rev() {
            if names.contains(&service.name) {
                names.extend(service.dependencies.iter().map(|dependency| &dependency.service));
            }
        }
        self.services.iter().filter(|service| names.is_empty() || names.contains(&service.name)).collect()
    }

    /// The named services, or every service if none is named.
    pub fn select(&self, named: &[String], with_dependencies: bool) -> Vec<&Service> {
        let mut selected = self.with_dependencies(named);
        selected.retain(|service| with_dependencies || named.is_empty() || named.contains(&service.name));
        selected
    }

    /// For each job, the length of its longest chain of dependencies. Jobs of a higher rank stop first.
    pub fn ranks(&self) -> BTreeMap<String, usize> {
        let mut ranks: BTreeMap<String, usize> = BTreeMap::new();
        for service in &self.services {
            let below = service.dependencies.iter().filter_map(|other| ranks.get(&dns_label(&other.service))).max();
            let rank = below.map_or(0, |rank| rank + 1);
            ranks.insert(service.job.id.name().to_owned(), rank);
        }
        ranks
    }
}

impl Service {
    /// `state_of` is `None` for a service that is no part of this run.
    pub fn next_step(&self, own: ServiceState, state_of: impl Fn(&str) -> Option<ServiceState>) -> NextStep {
        if own.progress != Progress::Waiting {
            return NextStep::Wait;
        }
        let mut step = NextStep::Submit;
        for dependency in &self.dependencies {
            let Some(other) = state_of(&dependency.service) else { continue };
            if !dependency.is_satisfied_by(other) {
                return NextStep::Wait;
            }
            if dependency.restarts && other.is_changed && !own.is_changed {
                step = NextStep::Restart;
            }
        }
        step
    }
}

impl Dependency {
    fn is_satisfied_by(&self, state: ServiceState) -> bool {
        match state.progress {
            Progress::Ready | Progress::Completed => true,
            Progress::Running => self.condition == Condition::Started && state.age >= STARTED_GRACE,
            Progress::Failed => !self.is_required,
            Progress::Waiting | Progress::Submitted => false,
        }
    }
}
