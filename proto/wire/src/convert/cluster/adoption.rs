//! What is taken over from the nodes of a lost cluster.

use crate::convert::{
    FieldContext, Result, ToModel, ToPb, all, from_alloc_set, ip, list, optional, present, to_alloc_set, to_ip,
    to_uuid, uuid,
};
use crate::pb;
use cluster_state::Adoption;
use model::{Addresses, NodeRecords};

impl ToPb<pb::Adoption> for Adoption {
    fn to_pb(&self) -> pb::Adoption {
        let addresses = Addresses { assigned: self.pool_addresses.clone(), ..Addresses::default() };
        pb::Adoption {
            node_id: to_uuid(self.node_id.0),
            nodes: all(&self.nodes),
            vips: self.vips.iter().map(|(service, vip)| (service.clone(), to_ip(*vip))).collect(),
            pool_addresses: Some(addresses.to_pb()),
            allocs: Some(to_alloc_set(&self.allocs)),
            ended: self.ended.iter().map(|id| to_uuid(id.0)).collect(),
        }
    }
}

impl ToModel<Adoption> for pb::Adoption {
    fn to_model(self) -> Result<Adoption> {
        let addresses: Option<Addresses> = optional(self.pool_addresses, "pool_addresses")?;
        let vips = self.vips.into_iter().map(|(service, vip)| Ok((service, ip(&vip, "vips")?)));
        Ok(Adoption {
            node_id: uuid(&self.node_id, "node_id")?,
            nodes: list(self.nodes, "nodes")?,
            vips: vips.collect::<Result<_>>()?,
            pool_addresses: addresses.unwrap_or_default().assigned,
            allocs: from_alloc_set(present(self.allocs, "allocs")?).at("allocs")?,
            ended: self.ended.iter().map(|id| uuid(id, "ended")).collect::<Result<_>>()?,
        })
    }
}

impl ToPb<pb::NodeRecords> for NodeRecords {
    fn to_pb(&self) -> pb::NodeRecords {
        pb::NodeRecords { allocs: Some(to_alloc_set(&self.allocs)), routing: self.routing.as_ref().map(ToPb::to_pb) }
    }
}

impl ToModel<NodeRecords> for pb::NodeRecords {
    fn to_model(self) -> Result<NodeRecords> {
        Ok(NodeRecords {
            allocs: from_alloc_set(present(self.allocs, "allocs")?).at("allocs")?,
            routing: optional(self.routing, "routing")?,
        })
    }
}
