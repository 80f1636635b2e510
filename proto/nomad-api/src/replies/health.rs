//! The state of jobs and the causes of failures, as the `health` routes under `/v1/mesh/` report them.

use super::reply;

reply! {
    /// An entry of `GET /v1/mesh/jobs/health`.
    JobHealthStub {
        #[serde(rename = "ID")]
        id: String,
        namespace: String,
        name: String,
        #[serde(rename = "Type")]
        kind: String,
        priority: u8,
        node_pool: String,
        version: u64,
        submit_time: u64,
        #[serde(rename = "ParentID")]
        parent_id: String,
        periodic: bool,
        parameterized_job: bool,
        state: String,
        desired: u32,
        healthy: u32,
        /// The first cause. Empty if there is none, or if the caller may only list jobs.
        cause: String,
    }
}

reply! {
    /// `GET /v1/mesh/job/<id>/health`.
    JobHealth {
        #[serde(rename = "ID")]
        id: String,
        namespace: String,
        version: u64,
        /// `Healthy`, `Deploying`, `Awaiting promotion`, `Degraded`, `Failed`, `Complete` or `Stopped`.
        state: String,
        desired: u32,
        healthy: u32,
        #[serde(rename = "DeploymentID")]
        deployment_id: String,
        causes: Vec<Cause>,
        omitted_causes: usize,
        analyses: Vec<CanaryAnalysis>,
    }
}

reply! {
    /// `GET /v1/mesh/deployment/<id>/health`.
    DeploymentHealth {
        #[serde(rename = "ID")]
        id: String,
        causes: Vec<Cause>,
        omitted_causes: usize,
        analyses: Vec<CanaryAnalysis>,
    }
}

reply! {
    /// `GET /v1/mesh/allocation/<id>/health`.
    AllocHealth {
        #[serde(rename = "ID")]
        id: String,
        causes: Vec<Cause>,
        omitted_causes: usize,
    }
}

reply! {
    /// A reason why something does not work, for all allocations that share it.
    Cause {
        kind: String,
        /// `error`, `waiting` or `past`.
        severity: String,
        message: String,
        /// A detail or the next step.
        hint: String,
        group: String,
        task: String,
        /// The number of allocations affected. 0: the job as a whole.
        count: u32,
        /// The allocation that was affected last.
        #[serde(rename = "AllocID")]
        alloc_id: String,
        node_name: String,
        job_version: u64,
        time: u64,
        /// Whether the output of `task` in that allocation may explain the cause.
        has_logs: bool,
    }
}

reply! {
    /// How a group's canaries compare with its stable allocations.
    CanaryAnalysis {
        group: String,
        /// `observing`, `too_little_traffic`, `inconclusive`, `passed` or `failed`.
        verdict: String,
        message: String,
        /// What the samples count: `requests`, or `connections` if there are no HTTP metrics.
        unit: String,
        observed: u64,
        window: u64,
        min_requests: u32,
        latency_percentile: u32,
        canary: TrafficSample,
        stable: TrafficSample,
        error_rate_limit: f64,
        latency_limit_ms: Option<f64>,
    }
}

reply! {
    TrafficSample {
        requests: u64,
        errors: u64,
        error_rate: f64,
        latency_ms: Option<f64>,
    }
}

reply! {
    /// The ports and routes of a job that do not answer.
    JobRoutes {
        /// On none of the nodes that were asked.
        failures: Vec<String>,
        /// On some of them.
        warnings: Vec<String>,
    }
}
