//! One allocation with its job, as the body of a call to an agent.

use crate::convert::{from_alloc_set, to_alloc_set};
use crate::pb;
use model::Allocation;
use prost::Message;

pub fn encode(alloc: &Allocation) -> Vec<u8> {
    to_alloc_set([alloc]).encode_to_vec()
}

pub fn decode(bytes: &[u8]) -> Option<Allocation> {
    from_alloc_set(pb::AllocationSet::decode(bytes).ok()?).ok()?.pop()
}
