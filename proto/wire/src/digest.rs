//! The digest by which an agent and the leader compare their routing.
//!
//! It is the sum of the hashes of all rows, as they are encoded for agents. So it follows a change without reading the
//! other rows. Only digests of the same release can be compared.

use crate::convert::ToPb;
use crate::pb;
use model::{RoutingDelta, RoutingSnapshot};
use prost::Message;
use twox_hash::XxHash3_128;

/// Computes digests. Each costs as much as the difference to the state before.
#[derive(Debug, Default)]
pub struct RoutingDigester {
    last: RoutingSnapshot,
    sum_of_rows: u64,
}

impl RoutingDigester {
    pub fn digest(&mut self, state: &RoutingSnapshot) -> u64 {
        let added = hash_rows(&self.last.delta_to(state));
        let replaced = hash_rows(&state.delta_to(&self.last));
        self.sum_of_rows = self.sum_of_rows.wrapping_add(added).wrapping_sub(replaced);
        self.last = state.clone();
        self.sum_of_rows.wrapping_add(hash_settings(state))
    }
}

/// The sum over the new and changed rows of a delta.
fn hash_rows(delta: &RoutingDelta) -> u64 {
    let delta: pb::RoutingDelta = delta.to_pb();
    let mut sum = RowSum::default();
    sum.add_all(&delta.nodes);
    sum.add_all(&delta.allocs);
    sum.add_all(&delta.queries);
    sum.add_all(&delta.external_nodes);
    if let Some(mesh) = &delta.mesh {
        sum.add_all(&mesh.entries);
        sum.add_all(&mesh.intentions);
        sum.add_all(&mesh.allocs);
    }
    if let Some(federation) = &delta.federation {
        sum.add_all(&federation.regions);
        sum.add_all(&federation.imports);
        sum.add_all(&federation.policies);
    }
    for service in delta.steps {
        for instance in &service.instances {
            sum.add(instance);
        }
        sum.add(&pb::ServiceDelta { instances: Vec::new(), gone: Vec::new(), ..service }.encode_to_vec());
    }
    sum.0
}

/// The hash of what is not in a table.
fn hash_settings(state: &RoutingSnapshot) -> u64 {
    let mut settings = RoutingSnapshot {
        servers: state.servers.clone(),
        addresses: state.addresses.clone(),
        slots: state.slots.clone(),
        ipv6_prefix: state.ipv6_prefix,
        ..RoutingSnapshot::default()
    };
    settings.mesh.policy = state.mesh.policy.clone();
    settings.federation.local_region.clone_from(&state.federation.local_region);
    hash(&ToPb::<pb::RoutingSnapshot>::to_pb(&settings).encode_to_vec())
}

#[derive(Default)]
struct RowSum(u64);

impl RowSum {
    fn add(&mut self, row: &[u8]) {
        self.0 = self.0.wrapping_add(hash(row));
    }

    fn add_all(&mut self, rows: &[impl Message]) {
        for row in rows {
            self.add(&row.encode_to_vec());
        }
    }
}

fn hash(bytes: &[u8]) -> u64 {
    XxHash3_128::oneshot(bytes) as u64
}
