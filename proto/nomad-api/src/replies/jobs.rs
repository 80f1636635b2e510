//! Jobs: dispatch, versions, validation, submissions, actions and scaling.

use super::reply;
use crate::{Job, JobDiff};
use serde_json::Value;
use std::collections::BTreeMap;

reply! {
    /// A change of a job that creates an evaluation, such as `PUT /v1/job/<id>/evaluate`.
    JobEvalResponse {
        #[serde(rename = "EvalID")]
        eval_id: String,
        eval_create_index: u64,
        job_modify_index: u64,
        warnings: String,
        index: u64,
        last_contact: u64,
        known_leader: bool,
        next_token: String,
    }
}

reply! {
    /// `PUT /v1/job/<id>/dispatch`.
    JobDispatchResponse {
        #[serde(rename = "DispatchedJobID")]
        dispatched_job_id: String,
        /// Empty if the idempotency token matched an existing job.
        #[serde(rename = "EvalID")]
        eval_id: String,
        eval_create_index: u64,
        job_create_index: u64,
        index: u64,
    }
}

reply! {
    /// `GET /v1/job/<id>/versions`.
    JobVersionsResponse {
        /// Newest first.
        versions: Vec<Job>,
        /// Each version against the one before it. Only with `diffs=true`.
        diffs: Option<Vec<JobDiff>>,
        /// Who changed the job and its deployments, oldest first.
        changes: Vec<super::JobChange>,
    }
}

reply! {
    /// `PUT /v1/validate/job`.
    JobValidateResponse {
        driver_config_validated: bool,
        validation_errors: Option<Vec<String>>,
        error: String,
        warnings: String,
    }
}

reply! {
    /// `GET /v1/job/<id>/submission`.
    JobSubmissionResponse {
        namespace: String,
        #[serde(rename = "JobID")]
        job_id: String,
        version: u64,
        job_modify_index: u64,
        source: String,
        format: String,
        variables: String,
        variable_flags: BTreeMap<String, String>,
    }
}

reply! {
    /// An element of `GET /v1/job/<id>/actions`.
    JobAction {
        name: String,
        task_name: String,
        task_group_name: String,
    }
}

reply! {
    /// `GET /v1/job/<id>/scale`.
    JobScaleStatus {
        #[serde(rename = "JobID")]
        job_id: String,
        namespace: String,
        job_create_index: u64,
        job_modify_index: u64,
        job_stopped: bool,
        task_groups: BTreeMap<String, TaskGroupScaleStatus>,
    }
}

reply! {
    TaskGroupScaleStatus {
        desired: u32,
        placed: usize,
        running: usize,
        healthy: usize,
        unhealthy: usize,
        events: Vec<ScalingEvent>,
    }
}

reply! {
    ScalingEvent {
        time: u64,
        count: Option<u32>,
        previous_count: u32,
        message: String,
        error: bool,
        meta: Value,
        #[serde(rename = "EvalID")]
        eval_id: Option<String>,
        create_index: u64,
    }
}

reply! {
    /// `GET /v1/scaling/policy/<id>`. Elements of `GET /v1/scaling/policies` omit `Min`, `Max` and `Policy`.
    ScalingPolicy {
        #[serde(rename = "ID")]
        id: String,
        enabled: bool,
        #[serde(rename = "Type")]
        kind: String,
        target: ScalingTarget,
        #[serde(skip_serializing_if = "Option::is_none")]
        min: Option<u32>,
        #[serde(skip_serializing_if = "Option::is_none")]
        max: Option<u32>,
        #[serde(skip_serializing_if = "Option::is_none")]
        policy: Option<Value>,
        create_index: u64,
        modify_index: u64,
    }
}

reply! {
    ScalingTarget {
        namespace: String,
        job: String,
        group: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        task: Option<String>,
    }
}

reply! {
    /// `GET /v1/mesh/job/<id>/autoscaling`: the groups that have an `auto` block.
    JobAutoscaling {
        groups: Vec<GroupAutoscaling>,
    }
}

reply! {
    GroupAutoscaling {
        name: String,
        count: u32,
        min: u32,
        max: u32,
        dry_run: bool,
        /// Why the count is what it is now.
        status: String,
        /// Newest first.
        decisions: Vec<AutoscalingDecision>,
        /// Oldest first, and only since the leader was elected.
        history: Vec<AutoscalingPoint>,
    }
}

reply! {
    AutoscalingDecision {
        /// In nanoseconds since the epoch.
        time: u64,
        message: String,
    }
}

reply! {
    AutoscalingPoint {
        /// In seconds since the epoch.
        time: u64,
        /// The load as a multiple of one instance's target.
        load: f32,
        count: u32,
    }
}
