//! Validation of a job's policies and placement rules.

use crate::limits::{ALLOCS_PER_JOB_MAX, SCALING_POLICY_BYTES_MAX};
use crate::multiregion;
use crate::names::JOB_ID_BYTES_MAX;
use model::job::version::{self, Rules};
use model::validation::{Rule, invalid, regex};
use model::{
    DelayFunction, HealthCheck, Job, JobKind, MigratePolicy, Operator, ReschedulePolicy, RestartPolicy, Scaling,
    Spread, TaskGroup, TaskScaling, UpdateOrder, UpdatePolicy, ValidationError,
};
use std::time::Duration;

/// How much longer the id of a periodic or dispatched child is than its parent's, not counting an id prefix.
const CHILD_ID_BYTES: usize = 48;
const RESCHEDULE_DELAY_MIN: Duration = Duration::from_secs(5);
const RESCHEDULE_INTERVAL_MIN: Duration = Duration::from_secs(15);
const RESTART_INTERVAL_MIN: Duration = Duration::from_secs(5);

/// Validates the combination of a job's blocks.
pub fn job(job: &Job) -> Rule {
    if let Some(multiregion) = &job.multiregion {
        multiregion::multiregion(job, multiregion)?;
    }
    crate::autoscaling::job(job)?;
    if job.meta.contains_key(model::job::data::CACHE_KEY) {
        return crate::data::misplaced_caches();
    }
    let service_like = !job.kind.is_batch();
    let checks = [
        (job.periodic.is_none() || !service_like, "only batch and sysbatch jobs can be periodic"),
        (job.parameterized.is_none() || !service_like, "only batch and sysbatch jobs can be parameterized"),
        (
            !job.is_template() || job.id.name().len() + CHILD_ID_BYTES <= JOB_ID_BYTES_MAX,
            "the id leaves no room for the ids of periodic or dispatched jobs; shorten it",
        ),
        (job.depends_on.iter().all(|other| other.job != job.id.name()), "a job cannot depend on itself"),
    ];
    checks.into_iter().find(|(holds, _)| !holds).map_or(Ok(()), |(_, reason)| invalid(reason))
}

/// Validates the `restart` block of a group. As in Nomad, that of a task may have any values.
pub fn restart(policy: &RestartPolicy) -> Rule {
    if policy.attempts == 0 {
        return Ok(());
    }
    if policy.interval < RESTART_INTERVAL_MIN {
        return invalid(format!("interval must be at least {}s", RESTART_INTERVAL_MIN.as_secs()));
    }
    let spent = policy.delay.saturating_mul(policy.attempts);
    if spent > policy.interval {
        let attempts = policy.attempts;
        let delay = policy.delay;
        let interval = policy.interval;
        return invalid(format!(
            "{attempts} attempts with a delay of {delay:?} do not fit into an interval of {interval:?}"
        ));
    }
    Ok(())
}

/// Validates an `update` block for a job of this kind.
pub fn update(policy: &UpdatePolicy, kind: JobKind) -> Rule {
    let ordered = policy.min_healthy_time < policy.healthy_deadline;
    let progress_later = policy.progress_deadline.is_zero() || policy.healthy_deadline < policy.progress_deadline;
    let checks = [
        (!kind.is_batch(), "batch jobs do not support rolling updates; remove `update`"),
        (
            kind != JobKind::System || policy.canary <= 100,
            "canary must be at most 100 for a system job, where it is a percentage of the nodes",
        ),
        (
            kind != JobKind::System || policy.order == UpdateOrder::StopFirst,
            "order \"start-first\" is only valid for service jobs: a node runs one allocation of a system job",
        ),
        (ordered, "min_healthy_time must be less than healthy_deadline"),
        (progress_later, "healthy_deadline must be less than progress_deadline, unless that is 0"),
        (!policy.auto_promote || policy.canary > 0, "auto_promote requires canary to be greater than 0"),
        (policy.max_parallel > 0 || policy.canary == 0, "canary requires max_parallel to be greater than 0"),
        (
            policy.max_parallel > 0 || policy.order == UpdateOrder::StopFirst,
            "order \"start-first\" requires max_parallel to be greater than 0",
        ),
    ];
    checks.into_iter().find(|(holds, _)| !holds).map_or(Ok(()), |(_, reason)| invalid(reason))
}

pub fn migrate(policy: &MigratePolicy) -> Rule {
    let checks = [
        (policy.health_check != HealthCheck::Manual, "health_check must be \"checks\" or \"task_states\""),
        (policy.min_healthy_time <= policy.healthy_deadline, "min_healthy_time must not exceed healthy_deadline"),
    ];
    checks.into_iter().find(|(holds, _)| !holds).map_or(Ok(()), |(_, reason)| invalid(reason))
}

/// Validates `scaling` together with `count`.
pub fn scaling(scaling: &Scaling, count: u32) -> Rule {
    let Scaling { min, max, policy, .. } = scaling;
    if min > max {
        return invalid(format!("max ({max}) must not be less than min ({min})"));
    }
    if !(min..=max).contains(&&count) {
        return invalid(format!("the group's count ({count}) must be between {min} and {max}"));
    }
    if let Some(auto) = &scaling.auto {
        crate::autoscaling::settings(scaling, auto)?;
    }
    scaling_policy(policy)
}

/// Validates a task's `scaling`. Its bounds concern only the autoscaler, so they are not compared.
pub fn task_scaling(scaling: &TaskScaling) -> Rule {
    scaling_policy(&scaling.policy)
}

fn scaling_policy(policy: &str) -> Rule {
    if policy.len() > SCALING_POLICY_BYTES_MAX {
        return invalid(format!("policy has {} bytes; the limit is {SCALING_POLICY_BYTES_MAX}", policy.len()));
    }
    Ok(())
}

/// Validates a `reschedule` block for a job of this kind.
pub fn reschedule(policy: &ReschedulePolicy, kind: JobKind) -> Rule {
    if *policy == ReschedulePolicy::default_of(kind) {
        return Ok(());
    }
    let acts = policy.unlimited || policy.attempts > 0;
    let constant = policy.delay_function == DelayFunction::Constant;
    let checks = [
        (!kind.is_system(), "system and sysbatch jobs are not rescheduled; remove `reschedule`"),
        (!(policy.unlimited && policy.attempts > 0), "attempts and unlimited are mutually exclusive"),
        (!acts || policy.delay >= RESCHEDULE_DELAY_MIN, "delay must be at least 5s"),
        (
            policy.unlimited || !acts || policy.interval >= RESCHEDULE_INTERVAL_MIN,
            "interval must be at least 15s unless unlimited",
        ),
        (!acts || constant || policy.max_delay >= policy.delay, "max_delay must not be less than delay"),
    ];
    checks.into_iter().find(|(holds, _)| !holds).map_or(Ok(()), |(_, reason)| invalid(reason))
}

pub fn max_run_duration(kind: JobKind) -> Rule {
    if kind.is_batch() { Ok(()) } else { invalid("is only valid for batch and sysbatch jobs") }
}

pub fn affinity_weight(weight: i64) -> Result<i8, ValidationError> {
    let known = i8::try_from(weight).ok().filter(|weight| (-100..=100).contains(weight) && *weight != 0);
    known.ok_or_else(|| ValidationError::new(format!("invalid weight {weight}: expected -100 to 100, except 0")))
}

pub fn spread(spread: &Spread) -> Rule {
    let total: u32 = spread.targets.values().map(|percent| u32::from(*percent)).sum();
    if spread.attribute.is_empty() {
        return invalid("a spread needs an attribute");
    }
    if !(1..=100).contains(&spread.weight) {
        return invalid(format!("invalid weight {}: expected 1 to 100", spread.weight));
    }
    if total > 100 {
        return invalid(format!("the targets add up to {total} percent; the maximum is 100"));
    }
    Ok(())
}

/// Validates the value of a constraint, unless it has references that only the node can resolve.
pub fn constraint(operator: Operator, value: &str) -> Rule {
    let version = |rules, example: &str| {
        if version::is_constraint(value, rules) {
            Ok(())
        } else {
            invalid(format!("invalid version constraint `{value}`: expected one such as \"{example}\""))
        }
    };
    match operator {
        _ if value.contains("${") => Ok(()),
        Operator::Regexp => regex(value).map(drop),
        Operator::Version => version(Rules::Lenient, ">= 1.2, < 2"),
        Operator::Semver => version(Rules::Semver, ">= 1.2.0, < 2.0.0"),
        Operator::DistinctProperty if !value.is_empty() && !matches!(value.parse::<u32>(), Ok(1..)) => {
            invalid(format!("invalid distinct_property limit `{value}`: expected a positive integer"))
        }
        _ => Ok(()),
    }
}

pub fn alloc_total(groups: &[TaskGroup]) -> Rule {
    let total = groups.iter().fold(0u32, |sum, group| sum.saturating_add(group.count));
    if total > ALLOCS_PER_JOB_MAX {
        return invalid(format!("the counts add up to {total}; a job may have {ALLOCS_PER_JOB_MAX} allocations"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unparsable_constraints_are_rejected() {
        let check = |operator, value: &str, reason: Option<&str>| match (constraint(operator, value), reason) {
            (Ok(()), None) => {}
            (Err(found), Some(reason)) => {
                assert!(found.as_str().contains(reason) && found.as_str().contains(value), "{found}")
            }
            (found, _) => panic!("{value}: {found:?}"),
        };
        check(Operator::Regexp, "^a+$", None);
        check(Operator::Regexp, "a(", Some("unclosed group"));
        check(Operator::Regexp, "${meta.pattern}(", None);
        check(Operator::Regexp, "(a{1000}){1000}", Some("invalid regular expression"));
        check(Operator::Version, ">= 1.2", None);
        check(Operator::Version, "newest", Some("invalid version constraint"));
        check(Operator::Semver, ">= 1.2", Some("invalid version constraint"));
        check(Operator::Equal, "a(", None);
    }
}
