//! Restores an operator's snapshot. This is a replicated command, so every server does it at the same
//! log index.
//!
//! The snapshot replaces what users decided: jobs with their versions, allocations, evaluations, deployments and
//! virtual addresses. The current infrastructure is kept: servers, certificate authorities, signing keys, links to
//! other regions, nodes with their epochs and address blocks, and where volumes are attached. Join tokens are kept too,
//! because older ones would have spent uses again.
//!
//! A cluster that returns to an earlier state of its own keeps track of what runs; see [`super::restored_allocs`].
//! A cluster that replaces a lost one also takes over its nodes. Their allocations keep running, and
//! belong to the nodes again when these join. If it has no nodes of its own, it succeeds the lost cluster in what
//! running tasks rely on, too; see `cluster::succession`.

use super::restored_work;
use crate::features;
use crate::store::rebase_session;
use crate::watch::modify_indexes::ModifyIndexes;
use crate::{ApplyContext, Catalog, RemovalIndexes};
use cluster_state::{BootstrapRecord, CatalogImage, Evaluation, JobIndices, Refusal};
use model::{ClientStatus, Index, Node, NodeId, NodeStatus};
use std::collections::BTreeSet;
use std::sync::Arc;

impl Catalog {
    /// Raises all indexes to `index`. Used when a cluster is recovered from the state of one server: nodes
    /// that saw newer generations from the lost servers must accept the new state as newer.
    pub fn advance_indexes_to(&mut self, index: Index) {
        self.index = index;
        self.indexes = ModifyIndexes::all_at(index);
        self.store.touch_all_prefixes(index);
    }

    /// Index of the last restore seen by this server's process. Agents must repeat the reports that they sent before
    /// it.
    pub fn restored_at(&self) -> Index {
        self.restored_at
    }

    pub(crate) fn restore(
        &mut self,
        at: ApplyContext,
        image: &CatalogImage,
        evals: &[Evaluation],
    ) -> Result<(), Refusal> {
        let bootstrap = self.cluster.bootstrap_record().ok_or(Refusal::NotBootstrapped)?;
        check_ranges(bootstrap, image)?;

        // Merge the current nodes and volume attachments into the snapshot. Registrations at nodes are taken from the
        // snapshot only for the nodes that are expected to rejoin.
        let awaited = self.nodes_to_await(bootstrap, image);
        let nodes = self.merged_nodes(at, &image.nodes, &awaited);
        let known: BTreeSet<NodeId> = nodes.iter().map(|node| node.id).collect();
        let awaited: BTreeSet<NodeId> = awaited.intersection(&known).copied().collect();
        let volumes = self.volumes.merged_csi_volumes(&image.volumes);
        let awaited_services = image.node_services.iter().filter(|service| awaited.contains(&service.node_id));
        let node_services = awaited_services.cloned().collect();
        let awaited_checks = image.node_checks.iter().filter(|(id, _)| awaited.contains(id)).cloned();
        let node_checks = awaited_checks.chain(self.registrations.node_check_records()).collect();
        let mut merged = CatalogImage { nodes, volumes, node_services, node_checks, ..image.clone() };

        // Batch work that was launched or has ended since the snapshot must not be done again.
        let is_earlier_state = self.has_followed(bootstrap, image);
        if self.feature_level >= features::RESTORE_KEEPS_LAUNCHES {
            restored_work::skip_past_launches(at, &mut merged, is_earlier_state.then_some(self));
            if is_earlier_state {
                restored_work::stop_collected_jobs(at, &mut merged, self);
                restored_work::keep_holds(&mut merged, self);
                restored_work::keep_children(&mut merged, self);
            }
        }
        if is_earlier_state && self.feature_level >= features::LASTING_REVOCATIONS && !self.has_missed(image) {
            self.acl.keep_revocations(&mut merged.acl);
        }

        let mut restored = Catalog::from_image(rebase_indexes(at, merged, &known));

        // A restore never lowers the feature level. The rest of this command follows the rules of the resulting one.
        restored.feature_level = self.feature_level.max(image.feature_level);
        let at = ApplyContext { feature_level: restored.feature_level, ..at };

        // Everything counts as changed now, so that every reader wakes up.
        restored.advance_indexes_to(at.index);
        restored.restored_at = at.index;
        restored.services.reset_health_indexes(at.index);
        restored.removals = RemovalIndexes::since(at.index);

        restored.adopt_port_owners(image.feature_level);
        if image.feature_level < features::ROUTE_OWNERS && at.feature_level >= features::ROUTE_OWNERS {
            restored.adopt_route_owners(at);
        }
        restored.refresh_instances_for_level(at, image.feature_level);
        restored.keep_calls_working(at, image.feature_level);
        restored.derive_restrictions();

        // Carry over the running cluster's identity. A new cluster also takes over from the snapshot's lost one.
        let of_snapshot = restored.cluster.clone();
        restored.cluster.keep_infrastructure(&self.cluster);
        if !is_of_cluster(bootstrap, image) {
            if self.may_succeed() {
                restored.cluster.succeed(at, &of_snapshot, image.index);
            } else {
                restored.cluster.on_predecessor_restored(at, &of_snapshot, image.index);
            }
        }
        restored.regions.keep_links(&self.regions);
        restored.acl.keep_settings(&self.acl);

        // The mesh's rollout continues from where the nodes are. Awaited nodes are where their lost cluster left them.
        let reached = if awaited.is_empty() { self.mesh.state() } else { &image.mesh };
        restored.rebase_mesh(at, &reached.rollout, &reached.slots);
        restored.nodes.keep_status_reasons(&self.nodes, awaited);
        restored.invalidate_sessions_of_lost_nodes(at);
        if self.feature_level >= features::ADOPTING_RECOVERY {
            restored.lift_drain_deadlines(at);
        }

        // Carry over what a restore cannot change: addresses that clients use, data on disks, and agents' services.
        restored.services.keep_vips(&self.services);
        restored.keep_imports(self);
        restored.keep_host_volumes(at, self);
        restored.adopt_sticky_claims(at, image.feature_level);
        restored.keep_sticky_claims(at, self);
        restored.keep_node_services(at, self);
        restored.invalidate_restored_sessions(at);

        // The nodes may have gone on since the snapshot, with other allocations and further steps of deployments.
        if is_earlier_state && at.feature_level >= features::RESTORE_KEEPS_ALLOCS {
            restored.keep_running_allocs(at, self);
        }
        if self.feature_level >= features::CLUSTER_SUCCESSION {
            restored.resume_restored_deployments(at, is_earlier_state.then_some(self));
        }

        // Hosts, ports and pool addresses are decided again for the merged state.
        restored.review_route_owners(at);
        restored.assign_addresses(at);
        restored.upsert_evals(at, evals);
        *self = restored;
        Ok(())
    }

    /// Whether the snapshot is an earlier state of this cluster, or of the lost one whose nodes it has taken over.
    fn has_followed(&self, bootstrap: &BootstrapRecord, image: &CatalogImage) -> bool {
        if is_of_cluster(bootstrap, image) {
            return image.index <= self.index;
        }
        let Some(own) = &self.cluster.ca_state().predecessor else { return false };

        let first = match &image.ca.predecessor {
            Some(theirs) => Some(&theirs.first_certificate_der),
            None => image.bootstrap.as_ref().map(|theirs| &theirs.authority.certificate_der),
        };
        // Until the nodes have joined, this cluster knows no more than any of the snapshots.
        first == Some(&own.first_certificate_der) && self.nodes.awaiting_rejoin().next().is_none()
    }

    /// Whether the snapshot has changes of lost servers that never reached this cluster.
    fn has_missed(&self, image: &CatalogImage) -> bool {
        let theirs = image.ca.predecessor.as_ref().map(|lost| lost.restored_at);
        let own = self.cluster.ca_state().predecessor.as_ref();
        own.is_some_and(|own| theirs != Some(own.restored_at) && image.index > own.snapshot_index)
    }

    /// A cluster that has nodes has addresses and certificates of its own in use. It succeeds only once, so that a second
    /// restore does not bring back a CA that was retired.
    fn may_succeed(&self) -> bool {
        self.feature_level >= features::CLUSTER_SUCCESSION
            && self.nodes.iter().next().is_none()
            && self.cluster.ca_state().predecessor.is_none()
    }

    /// If the snapshot is of another cluster, returns its nodes that may still exist and run their
    /// allocations.
    fn nodes_to_await(&self, bootstrap: &BootstrapRecord, image: &CatalogImage) -> BTreeSet<NodeId> {
        if is_of_cluster(bootstrap, image) {
            return BTreeSet::new();
        }
        let may_rejoin = |node: &&Arc<Node>| {
            node.status != NodeStatus::Down
                && !self.nodes.contains(node.id)
                && self.nodes.index().check(node, self.feature_level).is_ok()
        };
        image.nodes.iter().filter(may_rejoin).map(|node| node.id).collect()
    }

    /// The current nodes, and those of the snapshot that are missing here, unless their address blocks are
    /// taken.
    fn merged_nodes(&self, at: ApplyContext, of_image: &[Arc<Node>], awaited: &BTreeSet<NodeId>) -> Vec<Arc<Node>> {
        let taken: BTreeSet<_> = self.nodes.iter().flat_map(|node| node.blocks.iter().copied()).collect();
        let can_add =
            |node: &&Arc<Node>| !self.nodes.contains(node.id) && !node.blocks.iter().any(|block| taken.contains(block));

        // The state of such a node is unknown until its agent registers.
        let with_unknown_state = |node: &Arc<Node>| {
            let status = if awaited.contains(&node.id) { NodeStatus::Suspect } else { NodeStatus::Down };
            Arc::new(Node { status, status_changed_at: at.time, modified_at_index: at.index, ..Node::clone(node) })
        };
        let added = of_image.iter().filter(can_add).map(with_unknown_state);
        let mut nodes: Vec<_> = self.nodes.iter().cloned().chain(added).collect();
        nodes.sort_by_key(|node| node.id);
        nodes
    }
}

fn is_of_cluster(own: &BootstrapRecord, image: &CatalogImage) -> bool {
    image.bootstrap.as_ref().is_none_or(|theirs| theirs.authority.certificate_der == own.authority.certificate_der)
}

/// Checks that the snapshot has this cluster's address ranges, which can never change.
fn check_ranges(own: &BootstrapRecord, image: &CatalogImage) -> Result<(), Refusal> {
    let refuse = |range: String, reason: &str| Err(Refusal::RangeInvalid { range, reason: reason.to_owned() });
    match &image.bootstrap {
        None => refuse("none".to_owned(), "the snapshot is from a cluster that was never bootstrapped"),
        Some(theirs) if theirs.alloc_range != own.alloc_range || theirs.vip_range != own.vip_range => refuse(
            format!("{} and {}", theirs.alloc_range, theirs.vip_range),
            &format!(
                "the snapshot's ranges differ from this cluster's {} and {}; restore into a cluster with the same \
                 ranges",
                own.alloc_range, own.vip_range
            ),
        ),
        Some(_) => Ok(()),
    }
}

/// Marks every row as modified by the restore. Indexes beyond it are lowered, because the snapshot may
/// come from another log.
fn rebase_indexes(at: ApplyContext, mut image: CatalogImage, nodes: &BTreeSet<NodeId>) -> CatalogImage {
    let clamp = |index: Index| index.min(at.index);

    for record in image.jobs.iter_mut().map(Arc::make_mut) {
        record.created_at_index = clamp(record.created_at_index);
        record.job_modified_at_index = clamp(record.job_modified_at_index);
        record.modified_at_index = at.index;
    }
    for alloc in image.allocs.iter_mut().map(Arc::make_mut) {
        alloc.created_at_index = clamp(alloc.created_at_index);
        alloc.modified_at_index = at.index;
        if alloc.is_live() && !nodes.contains(&alloc.node_id) {
            alloc.client = ClientStatus::Lost;
            alloc.client_description = "its node was gone when the state was restored".to_owned();
        }
    }
    for eval in image.evals.iter_mut().map(Arc::make_mut) {
        eval.created_at_index = clamp(eval.created_at_index);
        eval.modified_at_index = at.index;
    }
    for deployment in image.deployments.iter_mut().map(Arc::make_mut) {
        let job = deployment.job_indices;
        deployment.job_indices = JobIndices {
            created: clamp(job.created),
            modified: clamp(job.modified),
            job_modified: clamp(job.job_modified),
        };
        deployment.created_at_index = clamp(deployment.created_at_index);
        deployment.modified_at_index = at.index;
    }

    for entry in image.kv.iter_mut().map(Arc::make_mut) {
        entry.created_at_index = clamp(entry.created_at_index);
        entry.modified_at_index = at.index;
    }
    for variable in image.variables.iter_mut().map(Arc::make_mut) {
        variable.created_at_index = clamp(variable.created_at_index);
        variable.modified_at_index = at.index;
    }
    for session in &mut image.lock_sessions {
        rebase_session(at.index, session);
    }

    crate::acl::rebase_indexes(at.index, &mut image.acl);
    image.autopilot.modified_at_index = at.index;
    image.scheduler.modified_at_index = at.index;
    for pool in &mut image.pools {
        pool.created_at_index = clamp(pool.created_at_index);
        pool.modified_at_index = at.index;
    }
    for namespace in &mut image.namespaces {
        namespace.created_at_index = clamp(namespace.created_at_index);
        namespace.modified_at_index = at.index;
    }
    for quota in &mut image.quotas {
        quota.created_at_index = clamp(quota.created_at_index);
        quota.modified_at_index = at.index;
    }
    for intention in &mut image.intentions {
        intention.created_at_index = clamp(intention.created_at_index);
        intention.modified_at_index = at.index;
    }

    for node in &mut image.external_nodes {
        node.created_at_index = clamp(node.created_at_index);
        node.modified_at_index = at.index;
    }
    // Old events must not be delivered again.
    image.user_events.clear();
    for query in image.queries.iter_mut().map(Arc::make_mut) {
        query.created_at_index = clamp(query.created_at_index);
        query.modified_at_index = at.index;
    }
    for check in &mut image.external_checks {
        check.created_at_index = clamp(check.created_at_index);
        check.modified_at_index = at.index;
    }
    for volume in &mut image.volumes {
        volume.created_at_index = clamp(volume.created_at_index);
        volume.modified_at_index = at.index;
    }
    for (_, index) in &mut image.instances_modified {
        *index = at.index;
    }
    image
}
