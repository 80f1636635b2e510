//! Conversion of nodes that have left.

use crate::convert::scalar::{ip, to_ip};
use crate::convert::{Result, ToModel, ToPb};
use crate::pb;
use cluster_state::LeftNode;
use model::Timestamp;

impl ToPb<pb::LeftNode> for LeftNode {
    fn to_pb(&self) -> pb::LeftNode {
        let LeftNode { name, address, datacenter, consul_id, left_at } = self.clone();
        pb::LeftNode { name, address: to_ip(address), datacenter, consul_id, left_at: left_at.0 }
    }
}

impl ToModel<LeftNode> for pb::LeftNode {
    fn to_model(self) -> Result<LeftNode> {
        let pb::LeftNode { name, address, datacenter, consul_id, left_at } = self;
        Ok(LeftNode { name, address: ip(&address, "address")?, datacenter, consul_id, left_at: Timestamp(left_at) })
    }
}
