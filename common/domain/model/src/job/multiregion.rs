//! Jobs that run in several regions. Each region stores its own copy of the job, with the values of its `region` block,
//! and its own `cluster_state::RegionalState`.

use crate::job::deployment::DeploymentStatus;
use crate::job::{Job, TaskGroup};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;
use std::time::Duration;

/// Nomad's `multiregion`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Multiregion {
    /// How many regions deploy at a time. 0: all.
    pub max_parallel: u32,
    pub on_failure: OnFailure,
    pub takeover: Option<TakeoverPolicy>,
    /// In the order of the rollout. Never empty; names are unique.
    pub regions: Vec<JobRegion>,
    /// The groups that were written with `count = 0`, and have their region's count. Set by [`Job::for_region`].
    pub counted_groups: BTreeSet<String>,
    /// Set only in a registration; the catalog stores the rollout apart from the job. `None`: the registration concerns
    /// only this region, as when an older version is registered again.
    pub rollout: Option<RegionalRollout>,
}

/// The values that replace the job's own in one region.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobRegion {
    pub name: String,
    /// The count of the groups that have `count = 0`.
    pub count: u32,
    /// Empty: the job's datacenters apply.
    pub datacenters: Vec<String>,
    /// Empty: the job's node pool applies.
    pub node_pool: String,
    pub meta: BTreeMap<String, String>,
}

/// Which other regions fail when the deployment fails in one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnFailure {
    /// The regions that come later in the rollout fail.
    #[default]
    FailLater,
    FailAll,
    FailLocal,
}

/// When the other regions run the allocations of a lost one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TakeoverPolicy {
    /// A region is lost once it has not answered for this long.
    pub after: Duration,
    /// A lost region gets its allocations back once it has answered for this long without interruption.
    pub return_after: Duration,
}

/// Identifies one submission of a job in all of its regions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RolloutId(pub u64);

/// One region's part in the rollout of a submission.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegionalRollout {
    pub id: RolloutId,
    /// The job version that the submission became. In a registration, this is the lowest version that it may become, so
    /// that it gets the same version in all regions.
    pub version: u64,
    /// The regions that did not get the submission. Nobody waits for them.
    pub skipped: BTreeSet<String>,
    pub phase: RolloutPhase,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RolloutPhase {
    Pending,
    Running,
    /// Complete in this region.
    Blocked,
    /// Complete in all regions, but some regions have not learned that yet.
    Unblocking,
    Successful,
    Failed,
    /// Failed while it was pending.
    Aborted,
}

impl Multiregion {
    pub const REGIONS_MAX: usize = 32;

    pub fn region(&self, name: &str) -> Option<&JobRegion> {
        self.regions.iter().find(|region| region.name == name)
    }

    /// The part of a job's meta that is known while the job is read for `region`. Unless that is one of its regions,
    /// this excludes every key that some region replaces.
    pub fn known_meta(&self, meta: &BTreeMap<String, String>, region: Option<&str>) -> BTreeMap<String, String> {
        let mut meta = meta.clone();
        match region.and_then(|name| self.region(name)) {
            Some(region) => meta.extend(region.meta.clone()),
            None => meta.retain(|key, _| !self.regions.iter().any(|region| region.meta.contains_key(key))),
        }
        meta
    }

    /// Whether the group gets its count from the `region` blocks.
    pub fn counts(&self, group: &TaskGroup) -> bool {
        group.count == 0 || self.counted_groups.contains(&group.name)
    }
}

impl Job {
    /// The copy of a multiregion job for one of its regions. `None` if the job does not name that region.
    pub fn for_region(&self, name: &str) -> Option<Job> {
        let multiregion = self.multiregion.as_deref()?;
        let region = multiregion.region(name)?;
        let mut job = self.clone();
        let mut counted_groups = BTreeSet::new();
        for group in job.groups.iter_mut().filter(|group| multiregion.counts(group)) {
            group.count = region.count;
            counted_groups.insert(group.name.clone());
        }
        if !region.datacenters.is_empty() {
            job.datacenters.clone_from(&region.datacenters);
        }
        if !region.node_pool.is_empty() {
            job.node_pool.clone_from(&region.node_pool);
        }
        job.meta.extend(region.meta.clone());
        job.multiregion = Some(Box::new(Multiregion { counted_groups, ..multiregion.clone() }));
        Some(Job { region: name.to_owned(), ..job })
    }
}

impl RolloutPhase {
    /// Whether the region still waits for other regions, or they wait for it.
    pub fn is_active(self) -> bool {
        matches!(self, Self::Pending | Self::Running | Self::Blocked | Self::Unblocking)
    }

    pub fn has_failed(self) -> bool {
        matches!(self, Self::Failed | Self::Aborted)
    }

    /// The phase after the region's deployment got this status. A cancelled deployment may have a successor.
    pub fn after(self, status: DeploymentStatus) -> Self {
        match status {
            _ if !self.is_active() => self,
            DeploymentStatus::Pending | DeploymentStatus::Cancelled => self,
            DeploymentStatus::Running | DeploymentStatus::Paused => Self::Running,
            DeploymentStatus::Blocked => Self::Blocked,
            DeploymentStatus::Unblocking => Self::Unblocking,
            DeploymentStatus::Successful => Self::Successful,
            DeploymentStatus::Failed if self == Self::Pending => Self::Aborted,
            DeploymentStatus::Failed => Self::Failed,
        }
    }

    /// The status of a deployment in this phase.
    pub fn status(self) -> DeploymentStatus {
        match self {
            Self::Pending => DeploymentStatus::Pending,
            Self::Running => DeploymentStatus::Running,
            Self::Blocked => DeploymentStatus::Blocked,
            Self::Unblocking => DeploymentStatus::Unblocking,
            Self::Successful => DeploymentStatus::Successful,
            Self::Failed | Self::Aborted => DeploymentStatus::Failed,
        }
    }
}

impl OnFailure {
    pub const ALL: [OnFailure; 3] = [OnFailure::FailLater, OnFailure::FailAll, OnFailure::FailLocal];

    pub fn as_str(self) -> &'static str {
        match self {
            OnFailure::FailLater => "",
            OnFailure::FailAll => "fail_all",
            OnFailure::FailLocal => "fail_local",
        }
    }
}

impl Default for TakeoverPolicy {
    fn default() -> Self {
        Self { after: Duration::from_secs(120), return_after: Duration::from_secs(30) }
    }
}

impl fmt::Display for RolloutId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for RolloutId {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, ParseIntError> {
        u64::from_str_radix(text, 16).map(Self)
    }
}
