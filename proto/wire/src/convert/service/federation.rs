//! Conversions of exports, imports and their routing data.

use crate::convert::scalar::{ip, port, to_ip};
use crate::convert::{
    ConvertError, ConvertErrorKind, Result, ToModel, ToPb, all, enumeration, list, optional, required, to_uuid, uuid,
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

impl ToPb<pb::ExportUpdate> for ExportUpdate {
    fn to_pb(&self) -> pb::ExportUpdate {
        pb::ExportUpdate {
            profile: self.profile.as_ref().map(ToPb::to_pb),
            set: all(&self.set),
            remove: self.remove.clone(),
            is_complete: self.is_complete,
            omitted: self.omitted,
        }
    }
}

impl ToModel<ExportUpdate> for pb::ExportUpdate {
    fn to_model(self) -> Result<ExportUpdate> {
        Ok(ExportUpdate {
            profile: optional(self.profile, "profile")?,
            set: list(self.set, "set")?,
            remove: self.remove,
            is_complete: self.is_complete,
            omitted: self.omitted,
        })
    }
}

impl ToPb<pb::RegionProfile> for RegionProfile {
    fn to_pb(&self) -> pb::RegionProfile {
        pb::RegionProfile { datacenters: self.datacenters.iter().cloned().collect(), gateways: all(&self.gateways) }
    }
}

impl ToModel<RegionProfile> for pb::RegionProfile {
    fn to_model(self) -> Result<RegionProfile> {
        let datacenters = self.datacenters.into_iter().collect();
        Ok(RegionProfile { datacenters, gateways: list(self.gateways, "gateways")? })
    }
}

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

impl ToPb<pb::ServiceExport> for ServiceExport {
    fn to_pb(&self) -> pb::ServiceExport {
        pb::ServiceExport { service: self.service.clone(), groups: all(&self.groups) }
    }
}

impl ToModel<ServiceExport> for pb::ServiceExport {
    fn to_model(self) -> Result<ServiceExport> {
        Ok(ServiceExport { service: self.service, groups: list(self.groups, "groups")? })
    }
}

impl ToPb<pb::InstanceGroup> for InstanceGroup {
    fn to_pb(&self) -> pb::InstanceGroup {
        pb::InstanceGroup {
            datacenter: self.datacenter.clone(),
            port: self.port.into(),
            has_every_port: self.has_every_port,
            tags: self.tags.clone(),
            meta: self.meta.clone(),
            health: to_health(self.health).into(),
            count: self.count,
            weight: self.weight,
        }
    }
}

impl ToModel<InstanceGroup> for pb::InstanceGroup {
    fn to_model(self) -> Result<InstanceGroup> {
        Ok(InstanceGroup {
            datacenter: self.datacenter,
            port: port(self.port, "port")?,
            has_every_port: self.has_every_port,
            tags: self.tags,
            meta: self.meta,
            health: enumeration::<pb::GroupHealth, _>(self.health, "health")?,
            count: self.count,
            weight: self.weight,
        })
    }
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

impl ToPb<pb::RegionRecord> for RegionRecord {
    fn to_pb(&self) -> pb::RegionRecord {
        pb::RegionRecord {
            link: to_uuid(self.link.0),
            region: self.region.clone(),
            local_region: self.local_region.clone(),
            profile: Some(self.profile.to_pb()),
            is_reachable: self.is_reachable,
        }
    }
}

impl ToModel<RegionRecord> for pb::RegionRecord {
    fn to_model(self) -> Result<RegionRecord> {
        Ok(RegionRecord {
            link: uuid(&self.link, "link")?,
            region: self.region,
            local_region: self.local_region,
            profile: required(self.profile, "profile")?,
            is_reachable: self.is_reachable,
        })
    }
}

impl ToPb<pb::ImportChange> for ImportChange {
    fn to_pb(&self) -> pb::ImportChange {
        pb::ImportChange { record: Some(self.record.to_pb()), set: all(&self.set), remove: self.remove.clone() }
    }
}

impl ToModel<ImportChange> for pb::ImportChange {
    fn to_model(self) -> Result<ImportChange> {
        Ok(ImportChange { record: required(self.record, "record")?, set: list(self.set, "set")?, remove: self.remove })
    }
}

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

impl ToPb<pb::RoutedRegion> for RoutedRegion {
    fn to_pb(&self) -> pb::RoutedRegion {
        pb::RoutedRegion {
            name: self.name.clone(),
            authorities_der: self.authorities_der.clone(),
            gateways: all(&self.gateways),
            datacenters: self.datacenters.iter().cloned().collect(),
            is_reachable: self.is_reachable,
        }
    }
}

impl ToModel<RoutedRegion> for pb::RoutedRegion {
    fn to_model(self) -> Result<RoutedRegion> {
        Ok(RoutedRegion {
            name: self.name,
            authorities_der: self.authorities_der,
            gateways: list(self.gateways, "gateways")?,
            datacenters: self.datacenters.into_iter().collect(),
            is_reachable: self.is_reachable,
        })
    }
}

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
