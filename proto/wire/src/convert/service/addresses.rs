//! Conversions of address pools and their assignments.

use crate::convert::scalar::{ip, to_ip};
use crate::convert::{ConvertError, ConvertErrorKind, Result, ToModel, ToPb, list};
use crate::pb;
use model::{AddressPool, Addresses};

impl ToPb<pb::Addresses> for Addresses {
    fn to_pb(&self) -> pb::Addresses {
        let mut assigned = Vec::new();
        for (address, services) in &self.assigned {
            assigned
                .push(pb::AssignedAddress { address: to_ip(*address), services: services.iter().cloned().collect() });
        }
        pb::Addresses { pools: self.pools.values().map(ToPb::to_pb).collect(), assigned }
    }
}

impl ToModel<Addresses> for pb::Addresses {
    fn to_model(self) -> Result<Addresses> {
        let pools = list::<_, AddressPool>(self.pools, "pools")?.into_iter();
        let assigned =
            |one: pb::AssignedAddress| Ok((ip(&one.address, "address")?, one.services.into_iter().collect()));
        Ok(Addresses {
            pools: pools.map(|pool| (pool.name.clone(), pool)).collect(),
            assigned: self.assigned.into_iter().map(assigned).collect::<Result<_>>()?,
        })
    }
}

impl ToPb<pb::AddressPool> for AddressPool {
    fn to_pb(&self) -> pb::AddressPool {
        let AddressPool { name, ranges, route_table, nodes, node_meta, namespaces, ingress } = self.clone();
        let ranges = ranges.iter().map(ToString::to_string).collect();
        let ingress = ingress.into_iter().map(to_ip).collect();
        pb::AddressPool { name, ranges, route_table, nodes, node_meta, namespaces, ingress }
    }
}

impl ToModel<AddressPool> for pb::AddressPool {
    fn to_model(self) -> Result<AddressPool> {
        let pb::AddressPool { name, ranges, route_table, nodes, node_meta, namespaces, ingress } = self;
        let range = |text: &String| {
            text.parse().map_err(|_| ConvertError::new("ranges", ConvertErrorKind::Invalid("not a range of addresses")))
        };
        let ranges = ranges.iter().map(range).collect::<Result<_>>()?;
        let ingress = ingress.iter().map(|address| ip(address, "ingress")).collect::<Result<_>>()?;
        Ok(AddressPool { name, ranges, route_table, nodes, node_meta, namespaces, ingress })
    }
}
