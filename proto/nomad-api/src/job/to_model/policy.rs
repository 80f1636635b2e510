//! Converts restart, reschedule, update, migrate and disconnect policies, and periodic and parameterized settings.

use super::Policies;
use crate::job::*;
use crate::reader::{Reader, is_default};
use model::{
    AnalysisPolicy, DelayFunction, DisconnectPolicy, HealthCheck, PayloadRule, Percent, Reconcile, RescheduleOverrides,
    RestartMode, UpdateOrder, UpdatePolicy,
};
use serde_json::Value;
use std::ops::RangeInclusive;
use std::time::Duration;

impl Reader {
    pub(super) fn restart(
        &mut self,
        policy: Option<RestartPolicy>,
        default: model::RestartPolicy,
        path: &str,
    ) -> model::RestartPolicy {
        let Some(policy) = policy else { return default };
        // `RenderTemplates` has no effect: templates are rendered at every start.
        let mode = match self.word(policy.mode.as_deref(), &["fail", "delay"], &format!("{path}.Mode")) {
            Some("fail") => RestartMode::Fail,
            Some(_) => RestartMode::Delay,
            None => default.mode,
        };
        let attempts = &format!("{path}.Attempts");
        model::RestartPolicy {
            attempts: self.number(policy.attempts, default.attempts, 0, i64::from(u32::MAX), attempts),
            interval: self.duration(policy.interval, default.interval, &format!("{path}.Interval")),
            delay: self.duration(policy.delay, default.delay, &format!("{path}.Delay")),
            mode,
        }
    }

    /// The update policy: the group's values, then the job's, then defaults. If neither has any, the default for
    /// the kind of job.
    pub(super) fn update(
        &mut self,
        group: Option<UpdateStrategy>,
        inherited_from_job: &Policies,
        path: &str,
    ) -> Option<UpdatePolicy> {
        let group_update = group.filter(|update| !is_empty(update));
        let inherited_from_job =
            (inherited_from_job.update.clone().filter(|update| !is_empty(update)), inherited_from_job.kind);
        let (update, kind) = match (group_update, inherited_from_job) {
            (None, (None, kind)) => return UpdatePolicy::default_of(kind),
            (Some(update), (None, kind)) | (None, (Some(update), kind)) => (update, kind),
            (Some(group), (Some(job), kind)) => (group.or(job), kind),
        };
        let policy = self.update_policy(update, path).normalized();
        self.rule(path, job_validation::update(&policy, kind));
        Some(policy)
    }

    pub(super) fn update_policy(&mut self, update: UpdateStrategy, path: &str) -> UpdatePolicy {
        let default = UpdatePolicy::default();
        let max = i64::from(job_validation::ALLOCS_PER_JOB_MAX);
        let at = |field: &str| format!("{path}.{field}");
        let order = self.choice(update.order.as_deref(), &UpdateOrder::ALL, UpdateOrder::as_str, &at("Order"));
        UpdatePolicy {
            limit_explicit: update.has_explicit_limit().then_some(true),
            max_parallel: self.number(update.max_parallel, default.max_parallel, 0, max, &at("MaxParallel")),
            health_check: self.health_check(update.health_check.as_deref(), path).unwrap_or(default.health_check),
            min_healthy_time: self.duration(update.min_healthy_time, default.min_healthy_time, &at("MinHealthyTime")),
            healthy_deadline: self.duration(update.healthy_deadline, default.healthy_deadline, &at("HealthyDeadline")),
            progress_deadline: self.duration(
                update.progress_deadline,
                default.progress_deadline,
                &at("ProgressDeadline"),
            ),
            canary: self.number(update.canary, default.canary, 0, max, &at("Canary")),
            auto_revert: update.auto_revert.unwrap_or(default.auto_revert),
            auto_promote: update.auto_promote.unwrap_or(default.auto_promote),
            stagger: self.duration(update.stagger, default.stagger, &at("Stagger")),
            order: order.unwrap_or(default.order),
            resize: update.resize.unwrap_or(default.resize),
            analysis: update.analysis.map(|analysis| self.analysis(analysis, &at("Analysis"))),
        }
    }

    fn health_check(&mut self, text: Option<&str>, path: &str) -> Option<HealthCheck> {
        self.choice(text, &HealthCheck::ALL, HealthCheck::as_str, &format!("{path}.HealthCheck"))
    }

    fn analysis(&mut self, analysis: AnalysisStrategy, path: &str) -> AnalysisPolicy {
        let default = AnalysisPolicy::default();
        let at = |field: &str| format!("{path}.{field}");
        // No client of Nomad sends this block, so an unknown field is a mistake.
        analysis.others.keys().for_each(|field| self.invalid(&at(field), "unknown field; check its spelling"));
        let mut within = |value, default, range: RangeInclusive<u32>, field| {
            self.number(value, default, (*range.start()).into(), (*range.end()).into(), &at(field))
        };
        let min_requests =
            within(analysis.min_requests, default.min_requests, AnalysisPolicy::MIN_REQUESTS, "MinRequests");
        let percentile = analysis.latency_percentile;
        let percentiles = AnalysisPolicy::PERCENTILES;
        let latency_percentile = within(percentile, default.latency_percentile, percentiles, "LatencyPercentile");
        let errors = self.percent(analysis.max_error_rate_increase, &at("MaxErrorRateIncrease"));
        let latency = self.percent(analysis.max_latency_increase, &at("MaxLatencyIncrease"));
        let policy = AnalysisPolicy {
            window: self.duration(analysis.window, default.window, &at("Window")),
            min_requests,
            max_error_rate_increase: errors.unwrap_or(default.max_error_rate_increase),
            max_latency_increase: latency.unwrap_or(default.max_latency_increase),
            latency_percentile,
            latency_margin: self.duration(analysis.latency_margin, default.latency_margin, &at("LatencyMargin")),
        };
        self.rule(path, job_validation::analysis(&policy));
        policy
    }

    fn percent(&mut self, text: Option<String>, path: &str) -> Option<Percent> {
        job_validation::percent(&text?).map_err(|reason| self.invalid(path, reason)).ok()
    }

    pub(super) fn migrate(
        &mut self,
        group: Option<MigrateStrategy>,
        inherited_from_job: &Policies,
        path: &str,
    ) -> model::MigratePolicy {
        let default = model::MigratePolicy::default();
        let group = group.unwrap_or_default();
        let job = inherited_from_job.migrate.clone().unwrap_or_default();
        let migrate = MigrateStrategy {
            max_parallel: group.max_parallel.or(job.max_parallel),
            health_check: group.health_check.or(job.health_check),
            min_healthy_time: group.min_healthy_time.or(job.min_healthy_time),
            healthy_deadline: group.healthy_deadline.or(job.healthy_deadline),
            others: group.others,
        };
        let at = |field: &str| format!("{path}.{field}");
        let max = i64::from(job_validation::ALLOCS_PER_JOB_MAX);
        // Clients send a block of zeros if the user wrote none.
        let non_zero = |value: Option<i64>| value.filter(|value| *value != 0);
        let is_written = non_zero(migrate.min_healthy_time).is_some() || migrate.max_parallel != Some(0);
        let policy = model::MigratePolicy {
            max_parallel: self.number(non_zero(migrate.max_parallel), default.max_parallel, 1, max, &at("MaxParallel")),
            health_check: self.health_check(migrate.health_check.as_deref(), path).unwrap_or(default.health_check),
            min_healthy_time: self.duration(
                migrate.min_healthy_time.filter(|_| is_written),
                default.min_healthy_time,
                &at("MinHealthyTime"),
            ),
            healthy_deadline: self.duration(
                non_zero(migrate.healthy_deadline),
                default.healthy_deadline,
                &at("HealthyDeadline"),
            ),
        };
        self.rule(path, job_validation::migrate(&policy));
        policy
    }

    /// Here zeros are real values: they disable rescheduling.
    pub(super) fn reschedule(
        &mut self,
        policy: Option<ReschedulePolicy>,
        inherited: model::ReschedulePolicy,
        path: &str,
    ) -> model::ReschedulePolicy {
        let Some(policy) = policy else { return inherited };
        let at = |field: &str| format!("{path}.{field}");
        let attempts =
            policy.attempts.map(|value| self.number(Some(value), 0, 0, i64::from(u32::MAX), &at("Attempts")));
        let mut time =
            |value: Option<i64>, field| value.map(|value| self.duration(Some(value), Duration::ZERO, &at(field)));
        let interval = time(policy.interval, "Interval");
        let delay = time(policy.delay, "Delay");
        let max_delay = time(policy.max_delay, "MaxDelay");
        let function = policy.delay_function.as_deref();
        let delay_function = self.choice(function, &DelayFunction::ALL, DelayFunction::as_str, &at("DelayFunction"));
        let overrides =
            RescheduleOverrides { attempts, interval, delay, delay_function, max_delay, unlimited: policy.unlimited };
        overrides.apply_to(inherited)
    }

    pub(super) fn disconnect(
        &mut self,
        strategy: Option<DisconnectStrategy>,
        (lost_after, stop_after): (Option<i64>, Option<i64>),
        path: &str,
    ) -> DisconnectPolicy {
        let default = DisconnectPolicy::default();
        let non_zero = |nanos: Option<i64>| nanos.filter(|nanos| *nanos != 0);
        let strategy = strategy.unwrap_or_default();
        let stop = non_zero(strategy.stop_on_client_after).or(non_zero(stop_after));
        let reconcile = self.choice(
            strategy.reconcile.as_deref(),
            &Reconcile::ALL,
            Reconcile::as_str,
            &format!("{path}.Reconcile"),
        );
        DisconnectPolicy {
            lost_after: self.duration(
                non_zero(strategy.lost_after).or(non_zero(lost_after)),
                default.lost_after,
                &format!("{path}.LostAfter"),
            ),
            stop_on_client_after: stop
                .map(|nanos| self.duration(Some(nanos), Duration::ZERO, &format!("{path}.StopOnClientAfter"))),
            replace: strategy.replace.unwrap_or(default.replace),
            reconcile: reconcile.unwrap_or(default.reconcile),
        }
    }

    pub(super) fn periodic(&mut self, periodic: PeriodicConfig) -> Option<model::Periodic> {
        let path = "Job.Periodic";
        let single = periodic.spec.filter(|spec| !spec.is_empty());
        let mut crons = periodic.specs.unwrap_or_default();
        crons.extend(single.filter(|_| crons.is_empty()));
        if !matches!(periodic.spec_type.as_deref(), None | Some("" | "cron")) {
            self.invalid(&format!("{path}.SpecType"), "expected \"cron\"");
        }
        if crons.is_empty() {
            self.missing(format!("{path}.Specs"));
        }
        Some(model::Periodic {
            enabled: periodic.enabled.unwrap_or(true),
            crons,
            prohibit_overlap: periodic.prohibit_overlap.unwrap_or(false),
            time_zone: periodic.time_zone.filter(|zone| !zone.is_empty()).unwrap_or_else(|| "UTC".to_owned()),
        })
    }

    pub(super) fn parameterized(&mut self, config: ParameterizedJobConfig) -> model::Parameterized {
        let path = "Job.ParameterizedJob.Payload";
        let payload = self.choice(config.payload.as_deref(), &PayloadRule::ALL, PayloadRule::as_str, path);
        model::Parameterized {
            payload: payload.unwrap_or(PayloadRule::Optional),
            meta_required: config.meta_required.unwrap_or_default().into_iter().collect(),
            meta_optional: config.meta_optional.unwrap_or_default().into_iter().collect(),
        }
    }
}

impl UpdateStrategy {
    /// Fills in fields that are not set from `other`.
    fn or(self, other: Self) -> Self {
        Self {
            stagger: self.stagger.or(other.stagger),
            max_parallel: self.max_parallel.or(other.max_parallel),
            health_check: self.health_check.or(other.health_check),
            min_healthy_time: self.min_healthy_time.or(other.min_healthy_time),
            healthy_deadline: self.healthy_deadline.or(other.healthy_deadline),
            progress_deadline: self.progress_deadline.or(other.progress_deadline),
            canary: self.canary.or(other.canary),
            auto_revert: self.auto_revert.or(other.auto_revert),
            auto_promote: self.auto_promote.or(other.auto_promote),
            order: self.order.or(other.order),
            resize: self.resize.or(other.resize),
            analysis: self.analysis.or(other.analysis),
            mesh_limit_explicit: self.mesh_limit_explicit.max(other.mesh_limit_explicit),
            others: self.others,
        }
    }
}

/// Clients send a block of zeros if the user wrote none. A block with only `MaxParallel: 0`, in contrast,
/// disables updates.
fn is_empty(update: &UpdateStrategy) -> bool {
    let only_max_parallel = update.max_parallel.is_some() && update.health_check.is_none();
    let is_written = only_max_parallel || update.analysis.is_some() || update.mesh_limit_explicit.is_some();
    !is_written && serde_json::to_value(update).is_ok_and(|value| is_default(&value, &Value::Null))
}
