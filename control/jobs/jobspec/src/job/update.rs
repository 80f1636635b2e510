//! `update` and `migrate` blocks of jobs and groups. A group's block overrides the job's settings.

use super::Reader;
use crate::section::{BlockSchema, Section};
use hcl_edit::expr::Expression;
use hcl_edit::structure::Block;
use model::{AnalysisPolicy, HealthCheck, JobKind, MigratePolicy, Percent, UpdateOrder, UpdatePolicy};
use std::ops::RangeInclusive;

pub(crate) const UPDATE: BlockSchema = BlockSchema {
    name: "update",
    keys: &[
        "max_parallel",
        "health_check",
        "min_healthy_time",
        "healthy_deadline",
        "progress_deadline",
        "canary",
        "auto_revert",
        "auto_promote",
        "stagger",
        "order",
        "resize",
    ],
    blocks: &["analysis"],
    unsupported: &[],
    default_only: &[],
};
pub(crate) const ANALYSIS: BlockSchema = BlockSchema {
    name: "analysis",
    keys: &[
        "window",
        "min_requests",
        "max_error_rate_increase",
        "max_latency_increase",
        "latency_percentile",
        "latency_margin",
    ],
    blocks: &[],
    unsupported: &[],
    default_only: &[],
};
pub(crate) const MIGRATE: BlockSchema = BlockSchema {
    name: "migrate",
    keys: &["max_parallel", "health_check", "min_healthy_time", "healthy_deadline"],
    blocks: &[],
    unsupported: &[],
    default_only: &[],
};

impl Reader<'_, '_, '_> {
    /// The block's settings on top of the inherited ones or the defaults.
    pub(super) fn update(
        &mut self,
        section: &Section<'_>,
        kind: JobKind,
        inherited: Option<UpdatePolicy>,
    ) -> Option<UpdatePolicy> {
        let Some(block) = section.one("update", self.source) else {
            return inherited.or_else(|| UpdatePolicy::default_of(kind));
        };
        let default = inherited.unwrap_or_default();
        let section = self.section(&block.body, &UPDATE);
        let max = u64::from(job_validation::ALLOCS_PER_JOB_MAX);
        let sets_limit = section.get("max_parallel").is_some() || section.get("order").is_some();
        let policy = UpdatePolicy {
            limit_explicit: (sets_limit || default.sets_limit()).then_some(true),
            max_parallel: self.number(section.get("max_parallel"), 0, max, default.max_parallel),
            health_check: self.choice(
                section.get("health_check"),
                default.health_check,
                &HealthCheck::ALL.map(|check| (check, check.as_str())),
            ),
            min_healthy_time: self.duration(section.get("min_healthy_time"), default.min_healthy_time),
            healthy_deadline: self.duration(section.get("healthy_deadline"), default.healthy_deadline),
            progress_deadline: self.duration(section.get("progress_deadline"), default.progress_deadline),
            canary: self.number(section.get("canary"), 0, max, default.canary),
            auto_revert: self.flag(section.get("auto_revert"), default.auto_revert),
            auto_promote: self.flag(section.get("auto_promote"), default.auto_promote),
            stagger: self.duration(section.get("stagger"), default.stagger),
            order: self.choice(
                section.get("order"),
                default.order,
                &UpdateOrder::ALL.map(|order| (order, order.as_str())),
            ),
            resize: self.flag(section.get("resize"), default.resize),
            analysis: section.one("analysis", self.source).map(|block| self.analysis(block)).or(default.analysis),
        };
        let policy = policy.normalized();
        self.check_rule(&block.ident, "update:", job_validation::update(&policy, kind));
        Some(policy)
    }

    /// A group's block replaces the job's as a whole.
    fn analysis(&mut self, block: &Block) -> AnalysisPolicy {
        let default = AnalysisPolicy::default();
        let section = self.section(&block.body, &ANALYSIS);
        let mut within = |key: &str, range: RangeInclusive<u32>, default: u32| {
            self.number(section.get(key), (*range.start()).into(), (*range.end()).into(), default)
        };
        let min_requests = within("min_requests", AnalysisPolicy::MIN_REQUESTS, default.min_requests);
        let latency_percentile = within("latency_percentile", AnalysisPolicy::PERCENTILES, default.latency_percentile);
        let errors = self.percent(section.get("max_error_rate_increase"));
        let latency = self.percent(section.get("max_latency_increase"));
        let policy = AnalysisPolicy {
            window: self.duration(section.get("window"), default.window),
            min_requests,
            max_error_rate_increase: errors.unwrap_or(default.max_error_rate_increase),
            max_latency_increase: latency.unwrap_or(default.max_latency_increase),
            latency_percentile,
            latency_margin: self.duration(section.get("latency_margin"), default.latency_margin),
        };
        self.check_rule(&block.ident, "analysis:", job_validation::analysis(&policy));
        policy
    }

    fn percent(&mut self, expression: Option<&Expression>) -> Option<Percent> {
        let text = self.text(expression)?;
        let expression = expression?;
        match job_validation::percent(&text) {
            Ok(percent) => Some(percent),
            Err(reason) => {
                self.source.problem(expression, reason.to_string());
                None
            }
        }
    }

    pub(super) fn migrate(&mut self, section: &Section<'_>, default: MigratePolicy) -> MigratePolicy {
        let Some(block) = section.one("migrate", self.source) else { return default };
        let section = self.section(&block.body, &MIGRATE);
        let max = u64::from(job_validation::ALLOCS_PER_JOB_MAX);
        let policy = MigratePolicy {
            max_parallel: self.number(section.get("max_parallel"), 1, max, default.max_parallel),
            health_check: self.choice(
                section.get("health_check"),
                default.health_check,
                &HealthCheck::ALL.map(|check| (check, check.as_str())),
            ),
            min_healthy_time: self.duration(section.get("min_healthy_time"), default.min_healthy_time),
            healthy_deadline: self.duration(section.get("healthy_deadline"), default.healthy_deadline),
        };
        self.check_rule(&block.ident, "migrate:", job_validation::migrate(&policy));
        policy
    }

    pub(super) fn flag(&mut self, expression: Option<&Expression>, default: bool) -> bool {
        self.choice(expression, default, &[(true, "true"), (false, "false")])
    }

    /// Reads one of a fixed set of words.
    pub(super) fn choice<T: Copy>(&mut self, expression: Option<&Expression>, default: T, known: &[(T, &str)]) -> T {
        let Some(expression) = expression else { return default };
        let Some(text) = self.shared_text(Some(expression)) else { return default };
        match known.iter().find(|(_, word)| word.eq_ignore_ascii_case(&text)) {
            Some((value, _)) => *value,
            None => {
                let words: Vec<String> = known.iter().map(|(_, word)| format!("\"{word}\"")).collect();
                self.source.problem(expression, format!("`{text}` must be {}", words.join(" or ")));
                default
            }
        }
    }
}
