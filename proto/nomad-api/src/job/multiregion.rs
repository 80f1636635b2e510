//! A job's `Multiregion`, and the messages with which a job is registered in several regions.

use crate::job::UnknownFields;
use crate::reader::Reader;
use model::{OnFailure, TakeoverPolicy};
use std::collections::BTreeMap;
use std::time::Duration;

nomad_struct!(Multiregion {
    strategy: MultiregionStrategy,
    regions: Vec<MultiregionRegion>,
    /// Not in Nomad.
    #[serde(skip_serializing_if = "Option::is_none")]
    takeover: MultiregionTakeover,
    /// Not in Nomad: the groups of a registered job that have their region's count in place of 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    counted_groups: Vec<String>,
});

nomad_struct!(MultiregionStrategy { max_parallel: i64, on_failure: String });

nomad_struct!(MultiregionRegion {
    name: String,
    count: i64,
    datacenters: Vec<String>,
    node_pool: String,
    meta: BTreeMap<String, String>,
});

nomad_struct!(MultiregionTakeover { after: i64, return_after: i64 });

api_struct! {
    /// What the server that got a multiregion job asks of each of its regions.
    RolloutStep {
        /// The rollout to register the job for. Empty: only check the job, and respond with a [`RolloutCheck`].
        #[serde(rename = "ID")]
        id: String,
        /// The version that the job gets in all regions.
        version: u64,
        /// The regions that do not get the job.
        skipped: Vec<String>,
    }
}

api_struct! {
    /// A region would accept the job.
    RolloutCheck {
        /// The job's rollout, if the region has this very job, and its rollout has not failed there.
        unchanged_rollout: String,
        next_version: u64,
        job_modify_index: u64,
    }
}

api_struct! {
    /// `GET /v1/mesh/job/<id>/regions`: a multiregion job in one of its regions.
    JobRegionStatus {
        region: String,
        /// The job's status; or `unreachable`, `not registered` or `unknown`, with the reason in `Error`.
        status: String,
        error: String,
        stop: bool,
        version: u64,
        /// The last submission that the region has got. It has the same id in all regions.
        #[serde(rename = "RolloutID")]
        rollout_id: String,
        /// The region's part in it, as the status of a deployment.
        rollout: String,
        /// The regions that this submission has left out.
        skipped: Vec<String>,
        /// The region's latest deployment.
        #[serde(rename = "DeploymentID")]
        deployment_id: String,
        description: String,
        desired: u32,
        healthy: u32,
        /// How many allocations of each group run in place of other regions, by region.
        taken_over: BTreeMap<String, u32>,
    }
}

impl JobRegionStatus {
    pub const UNREACHABLE: &str = "unreachable";
    pub const NOT_REGISTERED: &str = "not registered";
    pub const UNKNOWN: &str = "unknown";
}

impl Multiregion {
    pub fn region_names(&self) -> impl Iterator<Item = &str> + Clone {
        self.regions.iter().flatten().map(|region| region.name.as_deref().unwrap_or_default())
    }

    /// Go's clients may send the block without anything in it.
    pub fn is_empty(&self) -> bool {
        let is_default = |strategy: &MultiregionStrategy| {
            strategy.max_parallel.unwrap_or(0) == 0 && strategy.on_failure.as_deref().is_none_or(str::is_empty)
        };
        self.region_names().next().is_none() && self.takeover.is_none() && self.strategy.as_ref().is_none_or(is_default)
    }
}

impl From<&model::Multiregion> for Multiregion {
    fn from(block: &model::Multiregion) -> Self {
        let nanos = |time: Duration| Some(i64::try_from(time.as_nanos()).unwrap_or(i64::MAX));
        let region = |region: &model::JobRegion| MultiregionRegion {
            name: Some(region.name.clone()),
            count: Some(region.count.into()),
            datacenters: Some(region.datacenters.clone()),
            node_pool: Some(region.node_pool.clone()),
            meta: Some(region.meta.clone()),
            others: UnknownFields::new(),
        };
        Self {
            strategy: Some(MultiregionStrategy {
                max_parallel: Some(block.max_parallel.into()),
                on_failure: Some(block.on_failure.as_str().to_owned()),
                others: UnknownFields::new(),
            }),
            regions: Some(block.regions.iter().map(region).collect()),
            takeover: block.takeover.map(|policy| MultiregionTakeover {
                after: nanos(policy.after),
                return_after: nanos(policy.return_after),
                others: UnknownFields::new(),
            }),
            counted_groups: (!block.counted_groups.is_empty()).then(|| block.counted_groups.iter().cloned().collect()),
            others: UnknownFields::new(),
        }
    }
}

impl Reader {
    pub(super) fn multiregion(&mut self, block: Option<Multiregion>) -> Option<Box<model::Multiregion>> {
        let block = block.filter(|block| !block.is_empty())?;
        let strategy = block.strategy.unwrap_or_default();
        let path = "Job.Multiregion.Strategy";
        let rules = [OnFailure::FailAll, OnFailure::FailLocal];
        let on_failure =
            self.choice(strategy.on_failure.as_deref(), &rules, OnFailure::as_str, &format!("{path}.OnFailure"));
        let regions = block.regions.unwrap_or_default().into_iter().enumerate();
        let regions = regions.map(|(at, region)| self.job_region(region, at)).collect();
        Some(Box::new(model::Multiregion {
            max_parallel: self.number(strategy.max_parallel, 0, 0, i64::from(u32::MAX), &format!("{path}.MaxParallel")),
            on_failure: on_failure.unwrap_or_default(),
            takeover: block.takeover.map(|takeover| self.takeover(&takeover)),
            regions,
            counted_groups: block.counted_groups.into_iter().flatten().collect(),
            rollout: None,
        }))
    }

    fn job_region(&mut self, region: MultiregionRegion, at: usize) -> model::JobRegion {
        let path = format!("Job.Multiregion.Regions[{at}].Count");
        model::JobRegion {
            name: region.name.unwrap_or_default(),
            count: self.number(region.count, 0, 0, i64::from(job_validation::ALLOCS_PER_JOB_MAX), &path),
            datacenters: region.datacenters.unwrap_or_default(),
            node_pool: region.node_pool.unwrap_or_default(),
            meta: region.meta.unwrap_or_default(),
        }
    }

    fn takeover(&mut self, takeover: &MultiregionTakeover) -> TakeoverPolicy {
        let default = TakeoverPolicy::default();
        let path = "Job.Multiregion.Takeover";
        TakeoverPolicy {
            after: self.duration(takeover.after, default.after, &format!("{path}.After")),
            return_after: self.duration(takeover.return_after, default.return_after, &format!("{path}.ReturnAfter")),
        }
    }
}
