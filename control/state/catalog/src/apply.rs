//! Applies one command of the log: checks its index and feature level, and dispatches it to the code that handles it.
//!
//! A command runs on a clone of the catalog, which is dropped if the command is refused. A handler may therefore fail
//! halfway without undoing what it has written.

use crate::Catalog;
use cluster_state::{Applied, Command, Envelope, Refusal};
use model::{AllocId, Index, NodeEventKind, NodeStatusChange, Timestamp};

/// The log index, time and feature level at which a command is applied.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ApplyContext {
    pub(crate) index: Index,
    pub(crate) time: Timestamp,
    /// Always equals [`Catalog::feature_level`]. A command that raises the level continues with a new context.
    pub(crate) feature_level: u32,
}

impl Catalog {
    /// Applies the command at `index` of the log. If the command is refused, only [`Catalog::index`] changes.
    pub fn apply(&mut self, index: Index, envelope: &Envelope) -> Result<Applied, Refusal> {
        let (next, outcome) = self.applied(index, envelope);
        *self = next;
        outcome
    }

    /// The state after the command at `index` of the log, and the command's outcome. If the command
    /// is refused, only [`Catalog::index`] differs.
    pub fn applied(&self, index: Index, envelope: &Envelope) -> (Catalog, Result<Applied, Refusal>) {
        let mut next = self.clone();
        if index <= self.index {
            return (next, Err(Refusal::OldIndex { applied: self.index }));
        }

        // The entry counts as applied whatever the outcome of its command.
        next.index = index;
        let outcome = if envelope.feature_level > self.feature_level {
            Err(Refusal::FeatureLevelTooLow { cluster: self.feature_level, needed: envelope.feature_level })
        } else {
            let at = ApplyContext { index, time: envelope.proposed_at, feature_level: self.feature_level };
            next.dispatch(at, &envelope.command)
        };

        match outcome {
            Ok(applied) => {
                next.update_restrictions(self);
                next.record_author(self, envelope);
                (next, Ok(Applied { index, ..applied }))
            }
            // The command may have been refused halfway, so `next` is discarded.
            Err(refusal) => (Catalog { index, ..self.clone() }, Err(refusal)),
        }
    }

    /// The context for changes to a clone that is thrown away, to learn whether they would succeed.
    pub(crate) fn dry_run_context(&self) -> ApplyContext {
        ApplyContext { index: self.index, time: Timestamp::default(), feature_level: self.feature_level }
    }

    /// Runs the handler of the command. The caller fills in the index of the result.
    fn dispatch(&mut self, at: ApplyContext, command: &Command) -> Result<Applied, Refusal> {
        if self.cluster.bootstrap_record().is_none() && !matches!(command, Command::Bootstrap { .. }) {
            return Err(Refusal::NotBootstrapped);
        }
        match command {
            // Wrappers around another command.
            Command::Attributed { change, .. } => return self.dispatch(at, change),
            Command::CheckAndSet { since, change } => {
                self.check_unchanged(*since, change)?;
                return self.dispatch(at, change);
            }

            // The cluster.
            Command::Bootstrap { authority, alloc_range, vip_range } => {
                self.cluster.bootstrap(at, &mut self.indexes, authority, *alloc_range, *vip_range)?
            }
            Command::SetFeatureLevel { level } => self.set_feature_level(at, *level)?,
            Command::UpsertServer(server) => {
                self.cluster.upsert_server(at, &mut self.indexes, server)?;
                self.on_routed_servers_changed(at);
            }
            Command::RemoveServer { id } => {
                self.cluster.remove_server(at, &mut self.indexes, *id)?;
                self.on_routed_servers_changed(at);
            }
            Command::SetAuditCheckpoint(checkpoint) => self.cluster.set_audit_checkpoint(*checkpoint)?,
            Command::CreateToken(token) => self.cluster.create_join_token(at, &mut self.indexes, token)?,
            Command::RevokeToken { digest } => self.cluster.revoke_join_token(at, &mut self.indexes, digest)?,
            Command::UseToken { digest, role, name, user } => self.use_join_token(at, digest, *role, name, *user)?,
            Command::ChangeCa(change) => self.cluster.change_ca(at, &mut self.indexes, change)?,
            Command::ChangeSigningKeys(change) => self.cluster.change_signing_keys(at, &mut self.indexes, change)?,
            Command::SetAutopilot { autopilot, cas } => {
                self.cluster.set_autopilot(at, &mut self.indexes, autopilot, *cas)?
            }
            Command::SetScheduler { settings, cas } => {
                self.cluster.set_scheduler(at, &mut self.indexes, settings, *cas)?
            }
            Command::ChangePool(change) => {
                self.cluster.change_pool(at, &mut self.indexes, &self.jobs, &self.nodes, change)?
            }
            Command::FireEvent(event) => self.cluster.fire_event(at, &mut self.indexes, event)?,

            // Nodes.
            Command::RegisterNode(node) => self.register_node(at, node)?,
            Command::ReturnNode { node, running } => self.return_node(at, node, running)?,
            Command::SetNodeStatus { node_id, epoch, status, evals } => {
                self.set_node_status(at, *node_id, *epoch, *status, "")?;
                self.upsert_evals(at, evals);
            }
            Command::SetNodeStatusWithReason { node_id, epoch, status, reason, evals } => {
                self.set_node_status(at, *node_id, *epoch, *status, reason)?;
                self.upsert_evals(at, evals);
            }
            Command::SetNodeStatuses { changes, evals } => {
                for NodeStatusChange { id, epoch, status, reason } in changes {
                    // One refused change, such as for a node with a newer epoch, must not fail the others.
                    let _ = self.set_node_status(at, *id, *epoch, *status, reason);
                }
                self.upsert_evals(at, evals);
            }
            Command::SetNodeEligibility { node_id, eligibility, evals } => {
                self.set_node_eligibility(at, *node_id, *eligibility)?;
                self.upsert_evals(at, evals);
            }
            Command::SetNodePressure(nodes) => self.set_node_pressure(at, nodes),
            Command::RecordDaemonCrash { node_id, message } => {
                self.record_node_event(at, *node_id, NodeEventKind::DaemonCrashed, message)
            }
            Command::RecordRepair { node_id, message } => {
                self.record_node_event(at, *node_id, NodeEventKind::Repaired, message)
            }
            Command::Adopt { adoption, evals } => {
                self.adopt(at, adoption)?;
                self.upsert_evals(at, evals);
            }
            Command::SetNodeDrain { node_id, drain, eligibility, meta, evals } => {
                self.set_node_drain(at, *node_id, *drain, *eligibility, meta)?;
                self.upsert_evals(at, evals);
            }
            Command::RecordLeftNode(node) => self.set_left_node(at, &node.name, Some(node)),
            Command::ForgetLeftNode { name } => self.set_left_node(at, name, None),
            Command::SetAddressPool(pool) => self.set_address_pool(at, pool)?,
            Command::DeleteAddressPool { name } => self.delete_address_pool(at, name)?,
            Command::PurgeNode { node_id, evals } => {
                self.purge_node(at, *node_id)?;
                self.upsert_evals(at, evals);
            }

            // Jobs.
            Command::RegisterJob { job, eval, enforce_index } => {
                self.jobs.check_index(&job.id, *enforce_index)?;
                self.admit_job(job)?;
                self.register_job(at, job, eval)?;
            }
            Command::PlaceJob { job, eval, enforce_index, plan } => {
                return self.place_job(at, job, eval, *enforce_index, plan).map(with_dropped);
            }
            Command::DispatchJob { child, eval } => self.dispatch_job(at, child, eval)?,
            Command::LaunchPeriodic { parent, launch, child, eval } => {
                self.launch_periodic(at, parent, *launch, child.as_deref(), eval)?
            }
            Command::RestartJob { job_id, eval } => self.restart_job(at, job_id, eval)?,
            Command::ScaleJob { job_id, event, eval, enforce_index } => {
                self.jobs.check_index(job_id, *enforce_index)?;
                self.scale_job(at, job_id, event, eval)?;
            }
            Command::Autoscale { job_id, version, event, eval } => self.autoscale(at, job_id, *version, event, eval)?,
            Command::SetTakeover { job_id, shares, eval } => self.set_takeover(at, job_id, shares, eval)?,
            Command::MarkStable { job_id, version, stable } => self.mark_version(at, job_id, *version, *stable)?,
            Command::TagJobVersion { job_id, change } => self.tag_version(at, job_id, change)?,
            Command::DeregisterJob { job_id, purge, eval } => self.deregister_job(at, job_id, *purge, eval)?,
            Command::StopWithoutDelay { target, eval } => self.stop_without_delay(at, *target, eval)?,

            // Evaluations, allocations and deployments.
            Command::UpsertEvals(evals) => self.upsert_evals(at, evals),
            Command::DeleteEvals { ids, unblock } => self.delete_evals(at, ids, unblock)?,
            Command::ApplyPlan { plan, follow_up } => {
                return self.apply_plan(at, plan, follow_up.as_ref()).map(with_dropped);
            }
            Command::UpdateAllocs { node_id, epoch, updates, evals } => {
                let dropped = self.update_allocs(at, *node_id, *epoch, updates)?;
                self.upsert_evals(at, evals);
                return Ok(with_dropped(dropped));
            }
            Command::SetPreparation { alloc_id, target, state, error, evals } => {
                self.set_preparation(at, *alloc_id, target, *state, error);
                self.upsert_evals(at, evals);
            }
            Command::StopAllocs { alloc_ids, evals } => {
                for id in alloc_ids {
                    self.stop_for_user(at, *id);
                }
                self.upsert_evals(at, evals);
            }
            Command::UpdateDeployment { update, eval } => self.update_deployment(at, update, eval)?,

            // Services and registrations.
            Command::SetNodeServices { node_id, epoch, services, checks } => {
                self.set_node_services(at, *node_id, *epoch, services, checks)?
            }
            Command::ChangeNodeServices { node_id, epoch, changes } => {
                self.change_node_services(at, *node_id, *epoch, changes)?
            }
            Command::ChangeExternal(change) => self.change_external(at, change)?,
            Command::ChangeQuery(change) => self.services.change_query(at, &mut self.indexes, &self.store, change)?,

            // The service mesh.
            Command::ChangeMesh(change) => {
                self.mesh.change_settings(at, &mut self.indexes, &self.namespaces, change)?
            }
            Command::ChangeConfig(change) => self.change_config(at, change)?,
            Command::ChangeIntention(change) => self.change_intention(at, change)?,

            // The store.
            Command::ChangeKv(change) => self.store.change_kv(at, &mut self.indexes, change)?,
            Command::ChangeLock(change) => self.change_lock(at, change)?,
            Command::Transaction(steps) => {
                return Ok(Applied { results: self.apply_transaction(at, steps)?, ..Applied::default() });
            }
            Command::ChangeVariable(change) => {
                self.store.change_variable(at, &mut self.indexes, &self.namespaces, change)?
            }

            // Volumes.
            Command::ChangeVolume { change, evals } => {
                self.volumes.change_csi_volume(at, &mut self.indexes, &self.namespaces, change)?;
                self.upsert_evals(at, evals);
            }
            Command::ChangeHostVolume(change) => self.change_host_volume(at, change)?,
            Command::MoveVolume { id, step, evals } => {
                self.move_volume(at, *id, step)?;
                self.upsert_evals(at, evals);
            }
            Command::ReleaseStickyClaim { id, evals } => {
                self.release_sticky_claim(at, *id)?;
                self.upsert_evals(at, evals);
            }
            Command::RecordBackupProblem { node_id, message } => {
                self.record_node_event(at, *node_id, NodeEventKind::BackupProblem, message)
            }

            // Namespaces and access control.
            Command::ChangeNamespace(change) => self.change_namespace(at, change)?,
            Command::ChangeQuota(change) => self.namespaces.change_quota(at, &mut self.indexes, change)?,
            Command::ChangeAcl(change) => self.change_acl(at, change)?,

            // Other regions.
            Command::ChangeLink(change) => {
                self.regions.change_link(at, &mut self.indexes, change)?;
                self.regions.on_links_changed(at, &mut self.indexes);
            }
            Command::ChangeImports(change) => self.change_imports(at, change)?,

            // The catalog as a whole.
            Command::CollectGarbage(garbage) => self.collect_garbage(at, garbage),
            Command::ChunkedRestore(change) => self.apply_restore_step(change)?,
            Command::RestoreCatalog { image, evals } => self.restore(at, image, evals)?,
        }
        Ok(Applied::default())
    }
}

/// The outcome of a command that left out its changes to these allocations.
fn with_dropped(dropped: Vec<AllocId>) -> Applied {
    Applied { dropped, ..Applied::default() }
}
