//! Allocations: stopping, deployment health and check results.

use super::reply;

reply! {
    /// `PUT /v1/allocation/<id>/stop`.
    AllocStopResponse {
        #[serde(rename = "EvalID")]
        eval_id: String,
        index: u64,
    }
}

reply! {
    /// An allocation's `DeploymentStatus`.
    AllocDeploymentStatus {
        /// `None` until the health is known.
        healthy: Option<bool>,
        timestamp: Option<String>,
        canary: bool,
        modify_index: u64,
    }
}

reply! {
    /// A value of the map that `GET /v1/client/allocation/<id>/checks` returns.
    AllocCheckStatus {
        #[serde(rename = "ID")]
        id: String,
        check: String,
        group: String,
        mode: String,
        service: String,
        /// Empty for a service of the group.
        task: String,
        /// `pending`, `success` or `failure`.
        status: String,
        /// Not in Nomad: `pending`, `passing`, `warning` or `critical`.
        health: String,
        output: String,
        /// Seconds since the epoch.
        timestamp: u64,
    }
}
