//! What a node may request on behalf of its allocations, and which variables belong to a job.

use super::revocation::{REVOKED, is_revoked};
use catalog::Catalog;
use model::{AllocId, Allocation, Job, NodeId};
use std::sync::Arc;
use tonic::Status;

/// A live allocation of this node. An agent may only make requests for those.
pub fn alloc_of<'a>(catalog: &'a Catalog, node_id: NodeId, id: &[u8]) -> Result<&'a Arc<Allocation>, Status> {
    let id = uuid::Uuid::from_slice(id).map_err(|_| Status::invalid_argument("alloc_id: not a valid UUID"))?;
    let alloc = catalog.allocs().get(AllocId(id)).filter(|alloc| alloc.node_id == node_id && alloc.is_live());
    alloc.ok_or_else(|| Status::permission_denied(format!("allocation {id} is not running on this node")))
}

/// The allocation, if it runs on this node and the node is not revoked.
pub fn live_alloc<'a>(catalog: &'a Catalog, node_id: NodeId, id: &[u8]) -> Result<&'a Allocation, Status> {
    if is_revoked(catalog, node_id) {
        return Err(Status::permission_denied(REVOKED));
    }
    alloc_of(catalog, node_id, id).map(Arc::as_ref)
}

/// Like [`live_alloc`], but also while the node prepares the allocation's replacement.
pub fn live_or_replaced_alloc<'a>(catalog: &'a Catalog, node_id: NodeId, id: &[u8]) -> Result<&'a Allocation, Status> {
    let alloc = uuid::Uuid::from_slice(id).ok().and_then(|id| catalog.allocs().get(AllocId(id)));
    match alloc.filter(|alloc| alloc.pending_replacement().is_some_and(|target| target.node_id == node_id)) {
        Some(alloc) if !is_revoked(catalog, node_id) => Ok(alloc),
        _ => live_alloc(catalog, node_id, id),
    }
}

/// The job name that determines which variables are the job's own, and that identities carry. Children of a
/// periodic or parameterized job use their parent's.
pub fn job_of(job: &Job) -> &str {
    job.parent.as_ref().unwrap_or(&job.id).name()
}

/// Whether tasks of the job may read the variable.
pub fn may_read(path: &str, job: &str) -> bool {
    let Some(rest) = path.strip_prefix("nomad/jobs") else { return false };
    let Some(rest) = rest.strip_prefix('/') else { return rest.is_empty() };
    rest.strip_prefix(job).is_some_and(|below| below.is_empty() || below.starts_with('/'))
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::JobId;

    #[test]
    fn a_task_reads_the_variables_of_its_job() {
        for path in ["nomad/jobs", "nomad/jobs/web", "nomad/jobs/web/main/task"] {
            assert!(may_read(path, "web"), "{path}");
        }
        for path in ["nomad/jobs/webx", "nomad/jobs/we", "nomad/jobsx", "app/db", "", "nomad/jobs/other/web"] {
            assert!(!may_read(path, "web"), "{path}");
        }
    }

    #[test]
    fn a_child_job_uses_the_variables_of_its_parent() {
        let child = Job { parent: Some(JobId::in_default("backup")), ..Job::named("backup/periodic-1700000000") };
        assert_eq!([job_of(&child), job_of(&Job::named("web"))], ["backup", "web"]);
    }
}
