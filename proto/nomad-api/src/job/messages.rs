//! Requests and responses of the job routes.

use crate::job::{Job, JobDiff, Multiregion, RolloutStep};
use crate::replies::NodeScore;
use crate::{AllocationListStub, AllocationMetric, Evaluation};
use std::collections::BTreeMap;

api_struct! {
    /// `PUT /v1/jobs` and `/v1/job/<id>`.
    JobRegisterRequest {
        job: Option<Job>,
        enforce_index: bool,
        job_modify_index: u64,
        preserve_counts: bool,
        /// Tasks that exist keep their CPU and memory.
        preserve_resources: bool,
        /// The evaluation's priority. 0 means the job's priority.
        eval_priority: i64,
        #[serde(skip_serializing_if = "Option::is_none")]
        submission: Option<JobSubmission>,
        /// Not in Nomad: register a multiregion job although some of its regions cannot be reached.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        skip_unreachable: bool,
        /// Not in Nomad: the request concerns only the region that gets it.
        #[serde(skip_serializing_if = "Option::is_none")]
        rollout: Option<RolloutStep>,
    }
}

api_struct! {
    JobSubmission {
        source: String,
        format: String,
        /// The contents of the variable files.
        variables: String,
        variable_flags: Option<BTreeMap<String, String>>,
    }
}

api_struct! {
    JobRegisterResponse {
        #[serde(rename = "EvalID")]
        eval_id: String,
        eval_create_index: u64,
        job_modify_index: u64,
        warnings: String,
        index: u64,
        last_contact: u64,
        known_leader: bool,
        next_token: String,
        /// Not in Nomad: the rollout of a multiregion job.
        #[serde(rename = "RolloutID", skip_serializing_if = "String::is_empty")]
        rollout_id: String,
    }
}

api_struct! {
    /// `PUT /v1/job/<id>/plan`.
    JobPlanRequest {
        job: Option<Job>,
        diff: bool,
        preserve_counts: bool,
    }
}

api_struct! {
    JobPlanResponse {
        annotations: PlanAnnotations,
        #[serde(rename = "FailedTGAllocs")]
        failed_tg_allocs: Option<BTreeMap<String, AllocationMetric>>,
        created_evals: Vec<Evaluation>,
        diff: Option<JobDiff>,
        job_modify_index: u64,
        next_periodic_launch: Option<String>,
        warnings: String,
        index: u64,
        /// Not in Nomad; requested with `scores=true`: how well every node suits each group.
        node_scores: Option<BTreeMap<String, Vec<NodeScore>>>,
    }
}

api_struct! {
    PlanAnnotations {
        #[serde(rename = "DesiredTGUpdates")]
        desired_tg_updates: BTreeMap<String, DesiredUpdates>,
        preempted_allocs: Vec<AllocationListStub>,
    }
}

api_struct! {
    DesiredUpdates {
        ignore: u32,
        place: u32,
        migrate: u32,
        stop: u32,
        in_place_update: u32,
        destructive_update: u32,
        canary: u32,
        preemptions: u32,
    }
}

api_struct! {
    /// `PUT /v1/job/<id>/scale`.
    JobScaleRequest {
        /// Unless 0, the job must not have changed since this index.
        job_modify_index: u64,
        count: Option<i64>,
        target: BTreeMap<String, String>,
        message: String,
        /// An autoscaler reports an error; the count does not change.
        error: bool,
        meta: Option<serde_json::Map<String, serde_json::Value>>,
    }
}

api_struct! {
    /// `PUT /v1/job/<id>/revert`.
    JobRevertRequest {
        #[serde(rename = "JobID")]
        job_id: String,
        job_version: u64,
        enforce_prior_version: Option<u64>,
    }
}

api_struct! {
    JobDeregisterResponse {
        /// Always empty: volumes are released without an evaluation.
        #[serde(rename = "VolumeEvalID")]
        volume_eval_id: String,
        volume_eval_index: u64,
        #[serde(rename = "EvalID")]
        eval_id: String,
        eval_create_index: u64,
        job_modify_index: u64,
        index: u64,
        last_contact: u64,
        known_leader: bool,
        next_token: String,
    }
}

api_struct! {
    /// `PUT /v1/jobs/parse`.
    JobsParseRequest {
        #[serde(rename = "JobHCL")]
        job_hcl: String,
        canonicalize: bool,
        variables: String,
        /// Read the file as HCL1 only.
        #[serde(rename = "hclv1")]
        hcl1: bool,
    }
}

api_struct! {
    JobListStub {
        #[serde(rename = "ID")]
        id: String,
        #[serde(rename = "ParentID")]
        parent_id: String,
        name: String,
        namespace: String,
        datacenters: Vec<String>,
        node_pool: String,
        #[serde(rename = "Type")]
        kind: String,
        priority: i64,
        periodic: bool,
        parameterized_job: bool,
        multiregion: Option<Multiregion>,
        stop: bool,
        status: String,
        status_description: String,
        version: u64,
        job_summary: Option<JobSummary>,
        create_index: u64,
        modify_index: u64,
        job_modify_index: u64,
        submit_time: u64,
        meta: Option<BTreeMap<String, String>>,
    }
}

api_struct! {
    JobSummary {
        #[serde(rename = "JobID")]
        job_id: String,
        namespace: String,
        summary: BTreeMap<String, TaskGroupSummary>,
        children: JobChildrenSummary,
        create_index: u64,
        modify_index: u64,
        /// Not in Nomad; for periodic jobs.
        #[serde(skip_serializing_if = "Option::is_none")]
        next_periodic_launch: Option<String>,
    }
}

api_struct! {
    JobChildrenSummary {
        pending: i64,
        running: i64,
        dead: i64,
    }
}

api_struct! {
    TaskGroupSummary {
        queued: u32,
        complete: u32,
        failed: u32,
        running: u32,
        starting: u32,
        lost: u32,
        unknown: u32,
    }
}
