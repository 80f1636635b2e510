//! The progress deadlines of a deployment's groups, and the events that restart them.

use crate::ApplyContext;
use cluster_state::{Deployment, DeploymentGroup};

pub(super) fn reset_deadlines(deployment: &mut Deployment, at: ApplyContext) {
    for group in deployment.groups.values_mut() {
        group.require_progress_by = at.time.plus(group.progress_deadline);
    }
}

/// Starts the progress deadline when a group's first allocation is placed, because before that it
/// only waited for capacity.
pub(super) fn start_deadline_on_first_placement(before: &Deployment, next: &mut Deployment, at: ApplyContext) {
    for (name, group) in &mut next.groups {
        let is_first = before.groups.get(name).is_some_and(|before| before.placed == 0) && group.placed > 0;
        // A deadline that has been reset or extended since the deployment's creation stays as it is.
        if is_first && group.require_progress_by == before.created_at.plus(group.progress_deadline) {
            group.require_progress_by = at.time.plus(group.progress_deadline);
        }
    }
}

/// Starts the progress deadline again when a group loses canaries that only waited for promotion. The deadline may have
/// passed long ago, and their replacements need time to become healthy.
pub(super) fn reset_deadline_on_canary_loss(before: &Deployment, next: &mut Deployment, at: ApplyContext) {
    let waits = |group: &DeploymentGroup| group.awaits_promotion() && group.healthy >= group.desired_canaries;
    for (name, group) in &mut next.groups {
        if before.groups.get(name).is_some_and(waits) && !waits(group) {
            group.require_progress_by = at.time.plus(group.progress_deadline);
        }
    }
}

/// Extends the progress deadline of groups that have gained healthy allocations.
pub(super) fn extend_deadlines(before: &Deployment, next: &mut Deployment, at: ApplyContext) {
    for (name, group) in &mut next.groups {
        if before.groups.get(name).is_some_and(|before| before.healthy < group.healthy) {
            group.require_progress_by = at.time.plus(group.progress_deadline);
        }
    }
}
