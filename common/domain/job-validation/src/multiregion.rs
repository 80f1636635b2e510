//! Validation of a job's `multiregion` block.

use crate::limits::ALLOCS_PER_JOB_MAX;
use crate::names::duplicate;
use model::validation::{NAME_BYTES_MAX, Rule, invalid};
use model::{Job, JobKind, JobRegion, Multiregion, REGION_DEFAULT, TakeoverPolicy, TaskGroup};
use std::time::Duration;

/// The shortest `after` of a takeover. It allows for several probes, as regions probe each other once a second.
const TAKEOVER_AFTER_MIN: Duration = Duration::from_secs(3);
const TAKEOVER_TIME_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

pub(super) fn multiregion(job: &Job, multiregion: &Multiregion) -> Rule {
    region_names(multiregion.regions.iter().map(|region| region.name.as_str()))?;
    let (counted, fixed): (Vec<&TaskGroup>, Vec<&TaskGroup>) =
        job.groups.iter().partition(|group| multiregion.counts(group));
    for region in &multiregion.regions {
        for group in &counted {
            within_scaling(region, group)?;
        }
    }
    let counts = multiregion.regions.iter().map(|region| u64::from(region.count));
    let most: u64 = if multiregion.takeover.is_some() { counts.sum() } else { counts.max().unwrap_or(0) };
    let fixed_total: u64 = fixed.iter().map(|group| u64::from(group.count)).sum();
    let total = most * counted.len() as u64 + fixed_total;
    if total > u64::from(ALLOCS_PER_JOB_MAX) {
        return invalid(format!(
            "multiregion: a region may have to run {total} allocations; a job may have {ALLOCS_PER_JOB_MAX}"
        ));
    }
    match multiregion.takeover {
        Some(policy) => takeover(job, multiregion, policy),
        None => Ok(()),
    }
}

/// Validates the names of a job's regions.
pub fn region_names<'a>(names: impl Iterator<Item = &'a str> + Clone) -> Rule {
    if !(1..=Multiregion::REGIONS_MAX).contains(&names.clone().count()) {
        return invalid(format!("multiregion: expected 1 to {} regions", Multiregion::REGIONS_MAX));
    }
    let is_valid = |name: &str| {
        (1..=NAME_BYTES_MAX).contains(&name.len())
            && name != REGION_DEFAULT
            && name.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_.".contains(letter))
    };
    if let Some(name) = names.clone().find(|name| !is_valid(name)) {
        return invalid(format!("multiregion: invalid region {name:?}; use a name that `meshctl region list` shows"));
    }
    duplicate(names).map_or(Ok(()), |name| invalid(format!("multiregion: duplicate region {name:?}")))
}

fn within_scaling(region: &JobRegion, group: &TaskGroup) -> Rule {
    match &group.scaling {
        Some(scaling) if !(scaling.min..=scaling.max).contains(&region.count) => invalid(format!(
            "multiregion: the count of region {:?} must be between {} and {}, the scaling bounds of group {:?}",
            region.name, scaling.min, scaling.max, group.name
        )),
        _ => Ok(()),
    }
}

fn takeover(job: &Job, multiregion: &Multiregion, policy: TakeoverPolicy) -> Rule {
    let has_share = job.groups.iter().any(|group| multiregion.counts(group))
        && multiregion.regions.iter().any(|region| region.count > 0);
    let checks = [
        (job.kind == JobKind::Service, "is only valid for service jobs"),
        (multiregion.regions.len() > 1, "needs at least two regions"),
        (has_share, "has nothing to take over; give the regions a `count`, and a group `count = 0`"),
        (policy.after >= TAKEOVER_AFTER_MIN, "needs `after` to be at least 3s"),
        (policy.after.max(policy.return_after) <= TAKEOVER_TIME_MAX, "cannot wait longer than 720h"),
    ];
    let broken = checks.into_iter().find(|(holds, _)| !holds);
    broken.map_or(Ok(()), |(_, reason)| invalid(format!("multiregion: takeover {reason}")))
}
