//! Evaluations in Nomad's form. In Nomad, an evaluation that could not place everything is complete, and a
//! second one waits for capacity. The catalog stores both as one.

use cluster_state::{EvalStatus, Evaluation as ModelEval};
use model::EvalId;
use ordered::CollectMap;
use std::collections::BTreeMap;
use uuid::Uuid;

api_struct! {
    Evaluation {
        #[serde(rename = "ID")]
        id: String,
        priority: i64,
        #[serde(rename = "Type")]
        kind: String,
        triggered_by: String,
        namespace: String,
        #[serde(rename = "JobID")]
        job_id: String,
        job_modify_index: u64,
        #[serde(rename = "NodeID")]
        node_id: String,
        #[serde(rename = "DeploymentID")]
        deployment_id: String,
        status: String,
        status_description: String,
        wait: u64,
        wait_until: Option<String>,
        next_eval: String,
        previous_eval: String,
        blocked_eval: String,
        /// Only with `?related=true`.
        #[serde(skip_serializing_if = "Option::is_none")]
        related_evals: Option<Vec<Evaluation>>,
        #[serde(rename = "FailedTGAllocs")]
        failed_tg_allocs: Option<BTreeMap<String, AllocationMetric>>,
        class_eligibility: Option<BTreeMap<String, bool>>,
        quota_limit_reached: String,
        queued_allocations: BTreeMap<String, u32>,
        snapshot_index: u64,
        create_index: u64,
        modify_index: u64,
        create_time: u64,
        modify_time: u64,
    }
}

api_struct! {
    AllocationMetric {
        nodes_evaluated: u32,
        nodes_filtered: u32,
        nodes_in_pool: u32,
        nodes_available: BTreeMap<String, u32>,
        class_filtered: Option<BTreeMap<String, u32>>,
        constraint_filtered: Option<BTreeMap<String, u32>>,
        nodes_exhausted: u32,
        class_exhausted: Option<BTreeMap<String, u32>>,
        dimension_exhausted: Option<BTreeMap<String, u32>>,
        /// The exceeded limits of the namespace's quota.
        quota_exhausted: Option<Vec<String>>,
        /// By task: what it asks for of the exhausted resources.
        resources_exhausted: Option<BTreeMap<String, crate::LegacyResources>>,
        /// Always `None`: `ScoreMetaData` replaced it.
        scores: Option<BTreeMap<String, f64>>,
        coalesced_failures: u32,
        allocation_time: u64,
        score_meta_data: Option<Vec<NodeScoreMeta>>,
    }
}

api_struct! {
    NodeScoreMeta {
        #[serde(rename = "NodeID")]
        node_id: String,
        scores: BTreeMap<String, f64>,
        norm_score: f64,
    }
}

impl Evaluation {
    /// The one or two API evaluations that represent a stored one.
    pub fn from_stored(eval: &ModelEval) -> Vec<Self> {
        let converted = Self::from(eval);
        match eval.status {
            EvalStatus::Blocked => {
                let complete = Self {
                    status: EvalStatus::Complete.as_str().to_owned(),
                    status_description: String::new(),
                    blocked_eval: blocked_eval_id(eval.id).to_string(),
                    ..converted
                };
                vec![complete, Self::blocked(eval)]
            }
            _ => vec![converted],
        }
    }

    /// The blocked evaluation, which waits (or waited) for capacity to place the remaining allocations.
    pub fn blocked(eval: &ModelEval) -> Self {
        Self {
            id: blocked_eval_id(eval.id).to_string(),
            triggered_by: "queued-allocs".to_owned(),
            previous_eval: eval.id.to_string(),
            ..Self::from(eval)
        }
    }

    pub fn describe_as_nomad(&mut self) {
        self.status_description = crate::descriptions::evaluation(&self.status_description).to_owned();
    }
}

/// Converts the id of either evaluation to that of the other: inverts the first eight hex digits, which are
/// those that users copy.
pub fn blocked_eval_id(id: EvalId) -> EvalId {
    EvalId(Uuid::from_u128(id.0.as_u128() ^ u128::from(u32::MAX) << 96))
}

impl From<&ModelEval> for Evaluation {
    fn from(eval: &ModelEval) -> Self {
        let over = eval.failures.values().find_map(|failure| failure.over_quota.as_ref());
        let failures = eval.failures.iter().map(|(group, failure)| (group.clone(), AllocationMetric::from(failure)));
        Self {
            id: eval.id.to_string(),
            priority: i64::from(eval.priority),
            kind: "service".to_owned(),
            triggered_by: eval.trigger.as_str().to_owned(),
            namespace: eval.job_id.namespace().to_owned(),
            job_id: eval.job_id.name().to_owned(),
            node_id: eval.node_id.map(|id| id.to_string()).unwrap_or_default(),
            previous_eval: eval.previous.map(|id| id.to_string()).unwrap_or_default(),
            wait_until: crate::rfc3339(eval.wait_until),
            status: eval.status.as_str().to_owned(),
            status_description: eval.status_description.clone(),
            failed_tg_allocs: (!eval.failures.is_empty()).then(|| failures.collect_map()),
            queued_allocations: eval.queued.clone(),
            quota_limit_reached: over.map(|over| over.quota.clone()).unwrap_or_default(),
            snapshot_index: eval.snapshot_index.0,
            create_index: eval.created_at_index.0,
            modify_index: eval.modified_at_index.0,
            create_time: eval.created_at.0,
            modify_time: eval.modified_at.0,
            ..Self::default()
        }
    }
}

impl From<&cluster_state::PlacementFailure> for AllocationMetric {
    fn from(failure: &cluster_state::PlacementFailure) -> Self {
        Self {
            quota_exhausted: failure.over_quota.as_ref().map(|over| over.limits.clone()),
            coalesced_failures: failure.coalesced,
            ..(&failure.nodes).into()
        }
    }
}

impl From<&model::PlacementMetrics> for AllocationMetric {
    fn from(metrics: &model::PlacementMetrics) -> Self {
        let score = |node: &model::NodeScore| NodeScoreMeta {
            node_id: node.node_id.to_string(),
            scores: node.parts.iter().map(|(part, score)| (part.as_str().to_owned(), score.as_f64())).collect_map(),
            norm_score: node.mean(),
        };
        Self { score_meta_data: Some(metrics.scores.iter().map(score).collect()), ..(&metrics.nodes).into() }
    }
}

impl From<&model::NodeCounts> for AllocationMetric {
    fn from(nodes: &model::NodeCounts) -> Self {
        Self {
            nodes_evaluated: nodes.evaluated,
            nodes_filtered: nodes.filtered,
            nodes_exhausted: nodes.exhausted,
            class_filtered: Some(nodes.classes_filtered.clone()),
            constraint_filtered: Some(nodes.constraints_filtered.clone()),
            class_exhausted: Some(nodes.classes_exhausted.clone()),
            dimension_exhausted: Some(nodes.dimensions_exhausted.clone()),
            ..Self::default()
        }
    }
}
