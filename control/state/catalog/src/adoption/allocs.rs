//! Takes over a node's allocations, and the versions of jobs that they run.

use crate::features;
use crate::jobs::validation::check_job;
use crate::jobs::versions::{first_registration, with_version};
use crate::snapshot::restored_allocs::{ENDED_SINCE, is_same_version};
use crate::{ApplyContext, Catalog};
use cluster_state::{JobRecord, Namespace, Predecessor, RecoveryHold, Refusal};
use model::{AllocId, Allocation, ClientStatus, DesiredStatus, Job, JobId, NodeId};
use std::sync::Arc;

/// Why an allocation is not taken over. Its node stops it, or returns it to the snapshot's version.
#[derive(Debug, thiserror::Error)]
pub(super) enum NotAdopted {
    #[error("it belongs to another node or job")]
    Foreign,
    #[error("it is a canary of a deployment that the snapshot lacks; submit that version again")]
    Canary,
    #[error("another version of its job has been submitted since")]
    Superseded,
    #[error(transparent)]
    Refused(#[from] Refusal),
}

impl Catalog {
    pub(super) fn adopt_alloc(
        &mut self,
        at: ApplyContext,
        predecessor: &Predecessor,
        node_id: NodeId,
        alloc: &Allocation,
    ) -> Result<(), NotAdopted> {
        // A node is believed only about its own allocations.
        let known = self.allocs.get(alloc.id).cloned();
        let is_other = |known: &Arc<Allocation>| known.node_id != node_id || known.job_id() != alloc.job_id();
        if alloc.node_id != node_id || alloc.task_group().is_none() || known.as_ref().is_some_and(is_other) {
            return Err(NotAdopted::Foreign);
        }
        let deployment = alloc.deployment.clone().filter(|member| self.deployments.get(member.id).is_some());
        if alloc.is_canary() && deployment.is_none() {
            return Err(NotAdopted::Canary);
        }

        // The job needs the allocation's version and slot before the allocation is stored.
        let job = self.adopt_version(at, predecessor, &alloc.job)?;
        if alloc.desired == DesiredStatus::Run {
            self.make_room_for_slot(at, alloc);
        }

        // An allocation that the snapshot lacks is built like a new placement.
        let node = self.nodes.existing(node_id)?.clone();
        let placed = match known {
            Some(known) => Allocation::clone(&known),
            None => Allocation {
                node_name: node.name.clone(),
                slot: alloc.slot,
                ports: alloc.ports.clone(),
                grants: alloc.grants.clone(),
                reschedules: alloc.reschedules,
                created_at: alloc.created_at,
                // As old as the restored allocations, so that the keys which signed its identities are kept.
                created_at_index: predecessor.restored_at,
                ..Allocation::pending(alloc.id, alloc.eval_id, node_id, Arc::clone(&job), &alloc.group, at.time)
            },
        };
        let mut adopted = Allocation { job, deployment, restart_permit: alloc.restart_permit, ..placed };
        if alloc.desired == DesiredStatus::Stop {
            adopted.desired = DesiredStatus::Stop;
            adopted.desired_description = "it was stopped after the restored snapshot was taken".to_owned();
        }
        if adopted.desired == DesiredStatus::Run {
            self.claim_sticky_volumes(at, &adopted);
        }
        self.put_alloc(at, adopted);

        // Its state passes the same checks as any report.
        self.update_allocs(at, node_id, node.epoch, &[alloc.last_report()])?;
        self.hold_job(at, alloc.job_id(), RecoveryHold::AwaitsNodes);
        Ok(())
    }

    /// Ends an allocation that its node does not have. Otherwise the node would start it again, beside its successor.
    pub(super) fn end_missing_alloc(&mut self, at: ApplyContext, node_id: NodeId, id: AllocId) {
        let Some(alloc) = self.allocs.get(id).cloned() else { return };
        if alloc.node_id != node_id || !alloc.is_live() {
            return;
        }
        let ended = Allocation {
            desired: DesiredStatus::Stop,
            desired_description: ENDED_SINCE.to_owned(),
            client: ClientStatus::Complete,
            ..Allocation::clone(&alloc)
        };
        self.put_alloc(at, ended);

        // As long as it seemed to run, its successor could not take over its claims.
        let is_successor = |other: &&Arc<Allocation>| other.is_live() && other.slot == alloc.slot;
        let successors: Vec<_> = self.allocs.of_job(alloc.job_id()).filter(is_successor).cloned().collect();
        successors.iter().for_each(|successor| self.review_claims_of(at, successor));

        // Nobody knows whether batch work has succeeded, so only a user can decide to run it again.
        let may_have_completed = alloc.job.kind.is_batch() && alloc.desired == DesiredStatus::Run;
        let hold = if may_have_completed { RecoveryHold::AwaitsUser } else { RecoveryHold::AwaitsNodes };
        self.hold_job(at, alloc.job_id(), hold);
        self.on_allocs_terminated(at, [alloc.job_id().clone()].into());
    }

    /// Returns the catalog's copy of the version, which it adds if necessary.
    fn adopt_version(
        &mut self,
        at: ApplyContext,
        predecessor: &Predecessor,
        job: &Job,
    ) -> Result<Arc<Job>, NotAdopted> {
        let existing = self.jobs.record(&job.id).cloned();
        let versions = self.jobs.versions(&job.id);
        let is_restarted = existing.as_ref().is_some_and(|record| self.is_submitted_after_stop(record, job));
        if !is_restarted && let Some(same) = versions.iter().find(|known| is_same_version(known, job)) {
            return Ok(Arc::clone(same));
        }

        // What a user has submitted since the restore takes precedence over what a node brings.
        let is_submitted_here = existing.as_ref().is_some_and(|record| {
            record.job_modified_at_index > predecessor.restored_at
                && record.recovery_hold != Some(RecoveryHold::AwaitsUser)
        });
        if is_submitted_here {
            // A user may have submitted the same file again, which got another number here.
            let has_same_specification = |known: &&Arc<Job>| {
                is_same_version(known, &Job { version: known.version, restarts: known.restarts, ..job.clone() })
            };
            return versions.iter().find(has_same_specification).cloned().ok_or(NotAdopted::Superseded);
        }

        check_job(job)?;
        let version = Job { stopped: false, source: None, ..job.clone() };
        let mut record = match &existing {
            Some(existing) => self.with_adopted_version(at, existing, version)?,
            None => JobRecord { versions: vec![Arc::new(version)], ..first_registration(job, at.index) },
        };

        // A newest version that only a node knows is placed nowhere until a user submits it.
        if record.newest().version == job.version {
            record.recovery_hold = Some(RecoveryHold::AwaitsUser);
            self.cancel_deployments(at, &job.id, None, "a newer version of the job took its place");
        }
        let adopted = record.versions.iter().find(|known| known.version == job.version).cloned();
        let adopted = adopted.ok_or(NotAdopted::Superseded)?;

        // The snapshot may lack the job's namespace and virtual addresses, too.
        if self.namespaces.get(job.id.namespace()).is_none() {
            self.set_namespace(at, &Namespace::named(job.id.namespace()))?;
        }
        self.assign_vips(job)?;
        self.put_job(at, record);
        Ok(adopted)
    }

    fn with_adopted_version(&self, at: ApplyContext, existing: &JobRecord, job: Job) -> Result<JobRecord, NotAdopted> {
        let mut record = existing.clone();
        let newest = existing.newest();

        if job.version > newest.version {
            record.purge = false;
            let version = job.version;
            record = with_version(record, job, at.index, self.rules());
            record.sources.remove(&version);
            return Ok(record);
        }

        if self.is_submitted_after_stop(existing, &job) && !existing.purge && job.version == newest.version {
            record.versions[0] = Arc::new(job);
            return Ok(record);
        }

        // A job that was purged and registered again counts its versions from the start.
        if job.submitted_at > newest.submitted_at {
            record = first_registration(&job, at.index);
            record.versions = vec![Arc::new(job)];
            return Ok(record);
        }

        // Another node has brought a later version.
        match record.versions.binary_search_by(|known| job.version.cmp(&known.version)) {
            Ok(_) => Err(NotAdopted::Superseded),
            Err(position) => {
                record.versions.insert(position, Arc::new(job));
                Ok(record)
            }
        }
    }

    /// The same file keeps its version's number after a stop, and may get it again after a purge.
    fn is_submitted_after_stop(&self, record: &JobRecord, job: &Job) -> bool {
        let newest = record.newest();
        self.feature_level >= features::ADOPTING_RECOVERY && newest.stopped && job.submitted_at > newest.submitted_at
    }

    /// Raises the count of a group that has scaled itself up since the snapshot.
    fn make_room_for_slot(&mut self, at: ApplyContext, alloc: &Allocation) {
        let Some(record) = self.jobs.record(alloc.job_id()) else { return };
        let group = record.newest().group(&alloc.group);
        if group.is_some_and(|group| group.scales_itself() && group.count <= alloc.slot) {
            let mut record = JobRecord::clone(record);
            crate::jobs::set_automatic_count(&mut record, &alloc.group, alloc.slot.saturating_add(1));
            self.put_job(at, record);
        }
    }

    /// Puts the job on hold, unless it has the same or a stricter hold already.
    fn hold_job(&mut self, at: ApplyContext, id: &JobId, hold: RecoveryHold) {
        if let Some(record) = self.jobs.record(id).filter(|record| record.recovery_hold < Some(hold)) {
            self.put_job(at, JobRecord { recovery_hold: Some(hold), ..JobRecord::clone(record) });
        }
    }
}
