//! Takes over what the nodes of a lost cluster know and its snapshot lacks, so that their tasks keep running.
//!
//! ```text
//! a node's records ──select──> Adoption ──Raft──> nodes and addresses, then job versions and allocations
//! ```
//!
//! A node is believed only when it joins for the first time, and only while the lost cluster's CA is trusted. Even then
//! its word starts nothing: see [`RecoveryHold`].

mod allocs;
mod recovery;
mod select;

use crate::{ApplyContext, Catalog};
use cluster_state::{Adoption, Predecessor, RecoveryHold, Refusal};
use model::{JobId, NodeEventKind, NodeId};

/// What was taken over from a node and what was not, for its events.
#[derive(Default)]
struct Summary {
    allocs: usize,
    problems: Vec<String>,
}

impl Catalog {
    /// Whether the node has to show its records before it registers.
    pub fn wants_records_of(&self, id: NodeId) -> bool {
        self.trusted_predecessor().is_some() && self.is_first_seen_since_recovery(id)
    }

    /// The hold on the job, if it is in effect.
    pub fn recovery_hold(&self, id: &JobId) -> Option<RecoveryHold> {
        let hold = self.jobs.record(id)?.recovery_hold?;
        let is_in_effect = hold == RecoveryHold::AwaitsUser || self.nodes.awaiting_rejoin().next().is_some();
        is_in_effect.then_some(hold)
    }

    pub(crate) fn adopt(&mut self, at: ApplyContext, adoption: &Adoption) -> Result<(), Refusal> {
        let id = adoption.node_id;
        // Another session of the node, or the retirement of the CA, may have come first.
        let Some(predecessor) = self.trusted_predecessor().filter(|_| self.wants_records_of(id)).cloned() else {
            return Ok(());
        };
        let mut summary = Summary::default();

        // Addresses come first, or the jobs would be given others.
        for node in &adoption.nodes {
            if let Err(refusal) = self.adopt_node(at, node) {
                summary.problems.push(format!("node {} is not known: {refusal}", node.name));
            }
        }
        self.await_again(at, id)?;
        for (service, vip) in &adoption.vips {
            if !self.adopt_vip(service, *vip) {
                summary.problems.push(format!("service {service} loses its virtual address {vip}, which is in use"));
            }
        }

        // Adopted jobs and instances get any free pool addresses at first. Their former ones are restored below.
        let addresses_before = self.addresses().clone();
        for alloc in &adoption.allocs {
            // A refusal may come after part of the changes.
            let mut trial = self.clone();
            match trial.adopt_alloc(at, &predecessor, id, alloc) {
                Ok(()) => {
                    *self = trial;
                    summary.allocs += 1;
                }
                Err(reason) => summary.problems.push(format!("{} stops: {reason}", alloc.name())),
            }
        }
        for alloc_id in &adoption.ended {
            self.end_missing_alloc(at, id, *alloc_id);
        }
        self.adopt_pool_addresses(at, &addresses_before, &adoption.pool_addresses);

        if summary.allocs > 0 || !summary.problems.is_empty() {
            let done = format!("Took over {} allocations that changed after the snapshot", summary.allocs);
            let parts: Vec<String> = std::iter::once(done).chain(summary.problems).collect();
            self.record_node_event(at, id, NodeEventKind::Adopted, &parts.join("; "));
        }
        Ok(())
    }

    /// Whether nodes may still have the records of another cluster, whose indexes mean nothing in this one.
    pub fn has_replaced_lost_cluster(&self) -> bool {
        self.trusted_predecessor().is_some_and(|lost| !lost.authorities.is_empty())
    }

    fn trusted_predecessor(&self) -> Option<&Predecessor> {
        self.cluster.ca_state().predecessor.as_ref().filter(|predecessor| predecessor.is_trusted())
    }
}
