//! Records who changed a job, a deployment, a drain or a variable.
//!
//! This runs after a command has been applied, and compares the states before and after it. So a command that changes
//! nothing leaves no record, and the code that applies commands knows nothing of authors.

use crate::Catalog;
use model::attribution::{Actor, DrainAuthors, JobAction, JobChange};
use model::store::variable_history::VariableHistory;
use model::{
    Command, Deployment, DeploymentStatus, DeploymentUpdate, Envelope, JobId, JobRecord, NodeId, TagChange, Timestamp,
    VariableChange, features,
};
use std::sync::Arc;

/// A command that has just been applied.
#[derive(Clone, Copy)]
struct AppliedCommand<'a> {
    before: &'a Catalog,
    at: Timestamp,
    author: Option<&'a Arc<Actor>>,
}

impl Catalog {
    /// The newest changes of the job and its deployments, oldest first.
    pub fn job_changes(&self, id: &JobId) -> &[JobChange] {
        self.jobs.get(id).map_or(&[], |stored| &stored.changes)
    }

    /// The change that created the deployment's version of the job, and the changes of the deployment, oldest first.
    pub fn deployment_changes<'a>(&'a self, deployment: &'a Deployment) -> impl Iterator<Item = &'a JobChange> {
        self.job_changes(&deployment.job_id).iter().filter(|change| match change.deployment {
            Some(id) => id == deployment.id,
            None => change.version == deployment.job_version && change.action.creates_version(),
        })
    }

    pub(crate) fn record_author(&mut self, before: &Catalog, envelope: &Envelope) {
        if self.feature_level < features::ATTRIBUTION {
            return;
        }
        let (author, command) = envelope.command.split_author();
        let applied = AppliedCommand { before, at: envelope.proposed_at, author };
        match command {
            Command::RegisterJob { job, .. } | Command::PlaceJob { job, .. } => {
                self.record_version(applied, &job.id, JobAction::Submit);
                self.record_stop(applied, &job.id);
            }
            Command::DispatchJob { child, .. } => self.record_version(applied, &child.id, JobAction::Dispatch),
            Command::LaunchPeriodic { child: Some(child), .. } => {
                self.record_version(applied, &child.id, JobAction::Launch);
            }
            Command::RestartJob { job_id, .. } => self.record_version(applied, job_id, JobAction::Restart),
            Command::ScaleJob { job_id, .. } => self.record_version(applied, job_id, JobAction::Scale),
            Command::DeregisterJob { eval, .. } | Command::StopWithoutDelay { eval, .. } => {
                self.record_stop(applied, &eval.job_id);
            }
            Command::MarkStable { job_id, version, stable } => self.record_mark(applied, job_id, *version, *stable),
            Command::TagJobVersion { job_id, change } => self.record_tags(applied, job_id, change),
            Command::UpdateDeployment { update, .. } => self.record_deployment(applied, update),
            Command::SetNodeDrain { node_id, .. } => self.record_drain(applied, *node_id),
            Command::ChangeVariable(VariableChange::Set { namespace, path, .. }) => {
                self.record_variable(applied, &(namespace.clone(), path.clone()));
            }
            _ => {}
        }
    }

    fn record_version(&mut self, applied: AppliedCommand<'_>, id: &JobId, action: JobAction) {
        let newest = |catalog: &Catalog| catalog.job(id).map(|job| job.version);
        if let Some(version) = newest(self).filter(|version| newest(applied.before) != Some(*version)) {
            self.record_job_change(id, applied.change(action, version));
        }
    }

    fn record_stop(&mut self, applied: AppliedCommand<'_>, id: &JobId) {
        let stopped = |catalog: &Catalog| catalog.job(id).filter(|job| job.stopped).map(|job| job.version);
        if let Some(version) = stopped(self).filter(|version| stopped(applied.before) != Some(*version)) {
            self.record_job_change(id, applied.change(JobAction::Stop, version));
        }
    }

    fn record_mark(&mut self, applied: AppliedCommand<'_>, id: &JobId, version: u64, stable: bool) {
        if applied.before.job_versions(id).iter().any(|job| job.version == version && job.stable != stable) {
            let action = if stable { JobAction::MarkStable } else { JobAction::MarkUnstable };
            self.record_job_change(id, applied.change(action, version));
        }
    }

    fn record_tags(&mut self, applied: AppliedCommand<'_>, id: &JobId, change: &TagChange) {
        let (action, name, catalog) = match change {
            TagChange::Apply { name, .. } => (JobAction::Tag, name, &*self),
            TagChange::Unset { name } => (JobAction::Untag, name, applied.before),
        };
        let tagged = catalog.jobs.get(id).and_then(|stored| stored.tags.iter().find(|(_, tag)| tag.name == *name));
        if let Some(version) = tagged.map(|(version, _)| *version) {
            self.record_job_change(id, applied.change(action, version));
        }
    }

    fn record_deployment(&mut self, applied: AppliedCommand<'_>, update: &DeploymentUpdate) {
        let (Some(before), Some(after)) = (applied.before.deployment(update.id), self.deployment(update.id)) else {
            return;
        };
        let action = match (before.status, after.status) {
            (_, DeploymentStatus::Failed) => Some(JobAction::Fail),
            _ if !update.promote.is_empty() => Some(JobAction::Promote),
            (DeploymentStatus::Paused, DeploymentStatus::Paused) if update.status.is_some() => None,
            (DeploymentStatus::Running, DeploymentStatus::Paused) => Some(JobAction::Pause),
            (DeploymentStatus::Paused, DeploymentStatus::Running) => Some(JobAction::Resume),
            // The servers' own updates of health would push everything else out.
            _ => applied.author.map(|_| JobAction::UpdateDeployment),
        };
        if let Some(action) = action {
            let change = JobChange { deployment: Some(update.id), ..applied.change(action, before.job_version) };
            self.record_job_change(&before.job_id, change);
        }
        self.record_version(applied, &before.job_id, JobAction::AutoRevert);
    }

    fn record_job_change(&mut self, id: &JobId, change: JobChange) {
        let Some(stored) = self.jobs.get_mut(id).map(Arc::make_mut) else { return };
        // Most jobs never get a second one.
        stored.changes.reserve_exact(1);
        stored.changes.push(change);
        prune_changes(stored);
    }

    fn record_drain(&mut self, applied: AppliedCommand<'_>, id: NodeId) {
        let Some(before) = applied.before.node(id) else { return };
        let Some(node) = self.nodes.get_mut(&id).map(Arc::make_mut) else { return };
        let author = applied.author.cloned();
        let authors = match (before.drain, node.drain) {
            (None, None) => return,
            (None, Some(_)) => DrainAuthors { started_by: author, updated_by: None },
            (Some(_), _) => {
                let known = before.last_drain.as_ref().map(|drain| drain.authors.clone()).unwrap_or_default();
                DrainAuthors { started_by: known.started_by, updated_by: author.or(known.updated_by) }
            }
        };
        if let Some(drain) = &mut node.last_drain {
            drain.authors = authors;
        }
    }

    fn record_variable(&mut self, applied: AppliedCommand<'_>, key: &(String, String)) {
        if let Some(variable) = self.variables.get_mut(key).map(Arc::make_mut) {
            let replaced = applied.before.variables.get(key).map(AsRef::as_ref);
            variable.history = VariableHistory::after(replaced, applied.author.cloned());
        }
    }
}

impl AppliedCommand<'_> {
    fn change(self, action: JobAction, version: u64) -> JobChange {
        JobChange { at: self.at, action, version, deployment: None, author: self.author.cloned() }
    }
}

/// Drops the oldest changes beyond the limit. Who created a retained version is never forgotten.
fn prune_changes(stored: &mut JobRecord) {
    let JobRecord { versions, changes, .. } = stored;
    let is_pinned = |change: &JobChange| {
        change.action.creates_version() && versions.iter().any(|job| job.version == change.version)
    };
    let mut surplus = changes.iter().filter(|change| !is_pinned(change)).count().saturating_sub(JobChange::KEPT_MAX);
    changes.retain(|change| {
        let is_dropped = surplus > 0 && !is_pinned(change);
        surplus -= usize::from(is_dropped);
        !is_dropped
    });
}
