//! Nodes: drains, revocation, node pools and placement scores.

use super::reply;
use std::collections::BTreeMap;

reply! {
    /// A node's `DrainStrategy`.
    DrainStrategy {
        /// Nanoseconds. 0 means no deadline, -1 a forced drain.
        deadline: i64,
        ignore_system_jobs: bool,
        force_deadline: String,
        started_at: Option<String>,
    }
}

reply! {
    /// A node's `LastDrain`.
    DrainMetadata {
        started_at: Option<String>,
        updated_at: Option<String>,
        status: String,
        /// Of the token that last changed the drain.
        #[serde(rename = "AccessorID")]
        accessor_id: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        started_by: Option<super::Actor>,
        /// Who last changed or canceled it.
        #[serde(skip_serializing_if = "Option::is_none")]
        updated_by: Option<super::Actor>,
        meta: BTreeMap<String, String>,
    }
}

reply! {
    /// `PUT /v1/mesh/node/<id>/bar`.
    NodeBarResponse {
        #[serde(rename = "NodeID")]
        node_id: String,
    }
}

reply! {
    /// `/v1/mesh/recovery/jobs`.
    HeldJobsResponse {
        jobs: Vec<HeldJob>,
    }
}

reply! {
    HeldJob {
        namespace: String,
        #[serde(rename = "ID")]
        id: String,
        #[serde(rename = "Type")]
        kind: String,
        version: u64,
        /// Why the job could not be accepted.
        error: String,
    }
}

reply! {
    /// `PUT /v1/mesh/nodes/give-up`.
    NodesGiveUpResponse {
        #[serde(rename = "NodeIDs")]
        node_ids: Vec<String>,
    }
}

reply! {
    /// `GET /v1/node/pool/<name>`, and an element of `GET /v1/node/pools`.
    NodePool {
        name: String,
        description: String,
        meta: BTreeMap<String, String>,
        scheduler_configuration: Option<NodePoolSchedulerConfiguration>,
        create_index: u64,
        modify_index: u64,
    }
}

reply! {
    NodePoolSchedulerConfiguration {
        scheduler_algorithm: String,
    }
}

reply! {
    /// How well a node suits a task group: an element of a plan's `NodeScores`.
    NodeScore {
        #[serde(rename = "NodeID")]
        node_id: String,
        node_name: String,
        scores: BTreeMap<String, f64>,
        /// `None` if the node is infeasible.
        norm_score: Option<f64>,
        constraints_filtered: Vec<String>,
        dimensions_exhausted: Vec<String>,
    }
}

reply! {
    /// An element of `GET /v1/mesh/rebalance`.
    RebalanceMove {
        #[serde(rename = "AllocID")]
        alloc_id: String,
        name: String,
        #[serde(rename = "FromNodeID")]
        from_node_id: String,
        from_node_name: String,
        #[serde(rename = "ToNodeID")]
        to_node_id: String,
        to_node_name: String,
        /// On the current node.
        score: f64,
        /// On the target node.
        score_there: f64,
    }
}

reply! {
    /// `PUT /v1/mesh/rebalance`.
    RebalanceResponse {
        moves: Vec<RebalanceMove>,
        #[serde(rename = "EvalIDs")]
        eval_ids: Vec<String>,
        index: u64,
    }
}
