//! Collects what this node has on its disk, for servers that replace lost ones.

use crate::cluster::routing::SavedRouting;
use crate::node::store::{Store, StoreError, StoredAlloc};
use model::{Allocation, NodeRecords};

/// Blocks on the disk.
pub(super) fn collect(store: &Store, saved_routing: &SavedRouting) -> Result<NodeRecords, StoreError> {
    let allocs = store.allocs()?.into_values().map(with_reported_state).collect();
    Ok(NodeRecords { allocs, routing: saved_routing() })
}

fn with_reported_state(stored: StoredAlloc) -> Allocation {
    let Some(report) = stored.reported else { return stored.alloc };
    Allocation {
        client: report.client,
        client_description: report.client_description,
        task_states: report.task_states,
        address: report.address,
        checks: report.checks,
        ..stored.alloc
    }
}
