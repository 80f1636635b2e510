//! The job's allocations that run on a node that is short of a resource.

use crate::cause::{Cause, CauseKind, Severity};
use catalog::Catalog;
use model::Job;

/// These causes do not make the job degraded: it may work well, and its own failures are listed first.
pub(crate) fn pressure_causes(catalog: &Catalog, job: &Job) -> Vec<Cause> {
    let mut causes = Vec::new();
    for alloc in catalog.allocs().of_job(&job.id).filter(|alloc| alloc.is_live()) {
        let Some(node) = catalog.nodes().get(alloc.node_id).filter(|node| node.status.is_reachable()) else { continue };
        for kind in &node.pressure.kinds {
            let message = format!("node `{}` is low on {}", node.name, kind.resource());
            let hint = format!("`meshctl node status -stats {}` shows its usage", node.name);
            causes.push(Cause::new(CauseKind::Node, Severity::Waiting, message).with_hint(hint).in_alloc(alloc));
        }
    }
    causes
}
