//! Records who changed a job, a deployment, a drain or a variable.
//!
//! This runs after a command has been applied, and compares the states before and after it. So a command that changes
//! nothing leaves no record, and the code that applies commands knows nothing of authors.

use crate::features;
use crate::{Catalog, Jobs};
use cluster_state::job::history::{JobAction, JobChange};
use cluster_state::{Command, DeploymentUpdate, Envelope, TagChange, VariableChange};
use model::attribution::Actor;
use model::{DeploymentStatus, JobId, Timestamp};
use std::sync::Arc;

/// A command that has just been applied.
#[derive(Clone, Copy)]
struct AppliedCommand<'a> {
    before: &'a Catalog,
    at: Timestamp,
    author: Option<&'a Arc<Actor>>,
}

impl Catalog {
    pub(crate) fn record_author(&mut self, before: &Catalog, envelope: &Envelope) {
        if self.feature_level < features::ATTRIBUTION {
            return;
        }
        let (author, command) = envelope.command.split_author();
        let applied = AppliedCommand { before, at: envelope.proposed_at, author };
        match command {
            Command::RegisterJob { job, .. } | Command::PlaceJob { job, .. } => {
                self.jobs.record_version(applied, &job.id, JobAction::Submit);
                self.jobs.record_stop(applied, &job.id);
            }
            Command::DispatchJob { child, .. } => self.jobs.record_version(applied, &child.id, JobAction::Dispatch),
            Command::LaunchPeriodic { child: Some(child), .. } => {
                self.jobs.record_version(applied, &child.id, JobAction::Launch);
            }
            Command::RestartJob { job_id, .. } => self.jobs.record_version(applied, job_id, JobAction::Restart),
            Command::ScaleJob { job_id, .. } => self.jobs.record_version(applied, job_id, JobAction::Scale),
            Command::DeregisterJob { eval, .. } | Command::StopWithoutDelay { eval, .. } => {
                self.jobs.record_stop(applied, &eval.job_id);
            }
            Command::MarkStable { job_id, version, stable } => {
                self.jobs.record_mark(applied, job_id, *version, *stable)
            }
            Command::TagJobVersion { job_id, change } => self.jobs.record_tags(applied, job_id, change),
            Command::UpdateDeployment { update, .. } => self.record_deployment(applied, update),
            Command::SetNodeDrain { node_id, .. } => self.nodes.record_drain_author(&before.nodes, *node_id, author),
            Command::ChangeVariable(VariableChange::Set { namespace, path, .. }) => {
                self.store.record_variable_author(&before.store, &(namespace.clone(), path.clone()), author);
            }
            _ => {}
        }
    }

    fn record_deployment(&mut self, applied: AppliedCommand<'_>, update: &DeploymentUpdate) {
        let Some(before) = applied.before.deployments.get(update.id) else { return };
        let Some(after) = self.deployments.get(update.id) else { return };

        let action = match (before.status, after.status) {
            (_, DeploymentStatus::Failed) => Some(JobAction::Fail),
            _ if !update.promote.is_empty() => Some(JobAction::Promote),
            (DeploymentStatus::Paused, DeploymentStatus::Paused) if update.status.is_some() => None,
            (DeploymentStatus::Running, DeploymentStatus::Paused) => Some(JobAction::Pause),
            (DeploymentStatus::Paused, DeploymentStatus::Running) => Some(JobAction::Resume),
            // The servers' own health updates have no author. Recording them would push all other changes out of the
            // history.
            _ => applied.author.map(|_| JobAction::UpdateDeployment),
        };
        if let Some(action) = action {
            let change = JobChange { deployment: Some(update.id), ..applied.change(action, before.job_version) };
            self.jobs.record_change(&before.job_id, change);
        }

        // A failure may have reverted the job, which gives it a new version.
        self.jobs.record_version(applied, &before.job_id, JobAction::AutoRevert);
    }
}

impl Jobs {
    fn record_version(&mut self, applied: AppliedCommand<'_>, id: &JobId, action: JobAction) {
        let newest = |jobs: &Jobs| jobs.get(id).map(|job| job.version);
        if let Some(version) = newest(self).filter(|version| newest(&applied.before.jobs) != Some(*version)) {
            self.record_change(id, applied.change(action, version));
        }
    }

    fn record_stop(&mut self, applied: AppliedCommand<'_>, id: &JobId) {
        let stopped = |jobs: &Jobs| jobs.get(id).filter(|job| job.stopped).map(|job| job.version);
        if let Some(version) = stopped(self).filter(|version| stopped(&applied.before.jobs) != Some(*version)) {
            self.record_change(id, applied.change(JobAction::Stop, version));
        }
    }

    fn record_mark(&mut self, applied: AppliedCommand<'_>, id: &JobId, version: u64, stable: bool) {
        if applied.before.jobs.versions(id).iter().any(|job| job.version == version && job.stable != stable) {
            let action = if stable { JobAction::MarkStable } else { JobAction::MarkUnstable };
            self.record_change(id, applied.change(action, version));
        }
    }

    fn record_tags(&mut self, applied: AppliedCommand<'_>, id: &JobId, change: &TagChange) {
        // A tag that was removed is found only in the state before the command.
        let (action, name, jobs) = match change {
            TagChange::Apply { name, .. } => (JobAction::Tag, name, &*self),
            TagChange::Unset { name } => (JobAction::Untag, name, &applied.before.jobs),
        };
        let tagged = jobs.record(id).and_then(|stored| stored.tags.iter().find(|(_, tag)| tag.name == *name));
        if let Some(version) = tagged.map(|(version, _)| *version) {
            self.record_change(id, applied.change(action, version));
        }
    }
}

impl AppliedCommand<'_> {
    fn change(self, action: JobAction, version: u64) -> JobChange {
        JobChange { at: self.at, action, version, deployment: None, author: self.author.cloned() }
    }
}
