//! Conversions of exports, imports and their routing data.

use crate::convert::scalar::{ip, port, to_ip};
use crate::convert::{
    ConvertError, ConvertErrorKind, Result, ToModel, ToPb, all, enumeration, list, message, to_uuid, uuid,
};
use crate::pb;
use cluster_state::federation::{ExportUpdate, ImportChange, ImportState, RegionProfile, RegionRecord};
use model::federation::{
    DeclaredPolicy, FederationDelta, Import, ImportScope, InstanceGroup, RegionGateway, RoutedFederation, RoutedRegion,
    ServiceExport,
};
use model::service::region_policy::RegionPolicy;
use model::{Health, Index};
use ordered::CollectMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

message! { ExportUpdate = pb::ExportUpdate { profile, set, remove, is_complete, omitted } }

message! { RegionProfile = pb::RegionProfile { datacenters, gateways } }

impl ToPb<pb::RegionGateway> for RegionGateway {
    fn to_pb(&self) -> pb::RegionGateway {
        pb::RegionGateway {
            node_id: to_uuid(self.node_id.0),
            address: self.address.map(|address| to_ip(address.ip())).unwrap_or_default(),
            port: self.address.map_or(0, |address| address.port().into()),
        }
    }
}

impl ToModel<RegionGateway> for pb::RegionGateway {
    fn to_model(self) -> Result<RegionGateway> {
        let address = match self.address.as_slice() {
            [] => None,
            bytes => Some(SocketAddr::new(ip(bytes, "address")?, port(self.port, "port")?)),
        };
        Ok(RegionGateway { node_id: uuid(&self.node_id, "node_id")?, address })
    }
}

message! { ServiceExport = pb::ServiceExport { service, groups } }

message! {
    InstanceGroup = pb::InstanceGroup { datacenter, port, has_every_port, tags, meta, count, weight }
    to_pb(group) { health: to_health(group.health).into() }
    to_model(stored) { health: enumeration::<pb::GroupHealth, _>(stored.health, "health")? }
}

fn to_health(health: Health) -> pb::GroupHealth {
    match health {
        Health::Passing => pb::GroupHealth::Passing,
        Health::Warning => pb::GroupHealth::Warning,
        Health::Critical => pb::GroupHealth::Critical,
    }
}

impl ToModel<Health> for pb::GroupHealth {
    fn to_model(self) -> Result<Health> {
        match self {
            Self::Passing => Ok(Health::Passing),
            Self::Warning => Ok(Health::Warning),
            Self::Critical => Ok(Health::Critical),
            Self::Unspecified => Err(ConvertError::new("", ConvertErrorKind::UnknownEnum(0))),
        }
    }
}

message! { RegionRecord = pb::RegionRecord { link, region, local_region, profile, is_reachable } }

message! { ImportChange = pb::ImportChange { record, set, remove } }

impl ToPb<pb::Import> for Import {
    fn to_pb(&self) -> pb::Import {
        let vip = |(scope, address): (&ImportScope, &IpAddr)| pb::ImportVip {
            datacenter: scope.datacenter.clone(),
            has_tags: scope.tags.is_some(),
            tags: scope.tags.clone().unwrap_or_default(),
            address: to_ip(*address),
        };
        pb::Import {
            region: self.region.clone(),
            service: self.service.clone(),
            groups: all(&self.groups),
            vips: self.vips.iter().map(vip).collect(),
            modified_at_index: self.modified_at_index.0,
        }
    }
}

impl ToModel<Import> for pb::Import {
    fn to_model(self) -> Result<Import> {
        let vip = |vip: pb::ImportVip| {
            let scope = ImportScope { datacenter: vip.datacenter, tags: vip.has_tags.then_some(vip.tags) };
            Ok((scope, ip(&vip.address, "vips")?))
        };
        Ok(Import {
            region: self.region,
            service: self.service,
            groups: list(self.groups, "groups")?,
            vips: self.vips.into_iter().map(vip).try_collect_map()?,
            modified_at_index: Index(self.modified_at_index),
        })
    }
}

impl ToPb<Option<pb::ImportState>> for ImportState {
    fn to_pb(&self) -> Option<pb::ImportState> {
        (!self.regions.is_empty()).then(|| pb::ImportState {
            regions: self.regions.values().map(|record| record.to_pb()).collect(),
            imports: self.imports.values().map(|import| import.to_pb()).collect(),
            datacenter_owners: self.datacenter_owners.clone().into_iter().collect_map(),
        })
    }
}

impl ToModel<ImportState> for pb::ImportState {
    fn to_model(self) -> Result<ImportState> {
        let regions = list::<_, RegionRecord>(self.regions, "regions")?.into_iter();
        let imports = list::<_, Import>(self.imports, "imports")?.into_iter();
        Ok(ImportState {
            regions: regions.map(|record| (record.region.clone(), Arc::new(record))).collect(),
            imports: imports.map(|import| (import.key(), Arc::new(import))).collect(),
            datacenter_owners: self.datacenter_owners.into_iter().collect(),
        })
    }
}

message! { RoutedRegion = pb::RoutedRegion { name, authorities_der, gateways, datacenters, is_reachable } }

impl ToPb<pb::DeclaredPolicy> for DeclaredPolicy {
    fn to_pb(&self) -> pb::DeclaredPolicy {
        let weight = |(name, weight): &(String, u32)| pb::RegionWeight { name: name.clone(), weight: *weight };
        pb::DeclaredPolicy {
            service: self.service.clone(),
            failover: self.policy.failover.clone(),
            weights: self.policy.weights.iter().map(weight).collect(),
            allow: self.allow.iter().map(ToString::to_string).collect(),
            tags: self.tags.clone(),
        }
    }
}

impl ToModel<DeclaredPolicy> for pb::DeclaredPolicy {
    fn to_model(self) -> Result<DeclaredPolicy> {
        let weights = self.weights.into_iter().map(|one| (one.name, one.weight)).collect();
        let policy = RegionPolicy { failover: self.failover, weights };
        let invalid = |_| ConvertError::new("allow", ConvertErrorKind::Invalid("invalid address range"));
        let allow = self.allow.iter().map(|range| range.parse().map_err(invalid)).collect::<Result<_>>()?;
        Ok(DeclaredPolicy { service: self.service, policy, tags: self.tags, allow })
    }
}

impl ToPb<Option<pb::FederationDelta>> for FederationDelta {
    fn to_pb(&self) -> Option<pb::FederationDelta> {
        let key = |(region, service): (String, String)| pb::ImportKey { region, service };
        (self.rows() > 0).then(|| pb::FederationDelta {
            local_region: self.local_region.clone(),
            regions: all(&self.regions),
            removed_regions: self.removed_regions.clone(),
            imports: all(&self.imports),
            removed_imports: self.removed_imports.iter().cloned().map(key).collect(),
            policies: all(&self.policies),
            removed_policies: self.removed_policies.clone(),
        })
    }
}

impl ToModel<FederationDelta> for pb::FederationDelta {
    fn to_model(self) -> Result<FederationDelta> {
        Ok(FederationDelta {
            local_region: self.local_region,
            regions: list(self.regions, "regions")?,
            removed_regions: self.removed_regions,
            imports: list(self.imports, "imports")?,
            removed_imports: self.removed_imports.into_iter().map(|key| (key.region, key.service)).collect(),
            policies: list(self.policies, "policies")?,
            removed_policies: self.removed_policies,
        })
    }
}

impl ToPb<Option<pb::FederationDelta>> for RoutedFederation {
    fn to_pb(&self) -> Option<pb::FederationDelta> {
        RoutedFederation::default().delta_to(self).to_pb()
    }
}

impl ToModel<RoutedFederation> for pb::FederationDelta {
    fn to_model(self) -> Result<RoutedFederation> {
        let mut federation = RoutedFederation::default();
        federation.apply(self.to_model()?);
        Ok(federation)
    }
}
