//! Conversions of the routing data for agents.

use crate::convert::scalar::{ip, port, to_ip};
use crate::convert::{
    ConvertError, ConvertErrorKind, Result, ToModel, ToPb, all, decoded, list, message, optional, to_uuid, uuid,
};
use crate::pb;
use cluster_state::HeldRoute;
use model::discovery::builtin::RoutedServers;
use model::{
    Addresses, AnnouncedPort, ExternalNode, Generation, GuardedPort, HeldRoutes, Instance, MappedIpv6Prefix,
    PreparedQuery, RoutedAlloc, RoutedNode, RoutedService, RoutingDelta, RoutingSnapshot, ServiceDelta, ServiceScaling,
    Slots, Standby, VipPort,
};
use prost::Message;
use prost::bytes::Bytes;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

impl ToPb<pb::RoutingSnapshot> for RoutingSnapshot {
    fn to_pb(&self) -> pb::RoutingSnapshot {
        pb::RoutingSnapshot {
            generation: self.generation.0,
            nodes: self.nodes.iter().map(|node| node.to_pb()).collect(),
            services: self.services.values().map(|service| service.to_pb()).collect(),
            ipv6_prefix: to_ipv6_prefix(self.ipv6_prefix),
            allocs: self.allocs.values().map(|alloc| alloc.to_pb()).collect(),
            queries: self.queries.values().map(|query| query.to_pb()).collect(),
            external_nodes: self.external_nodes.values().map(|node| node.to_pb()).collect(),
            servers: (*self.servers != RoutedServers::default()).then(|| self.servers.to_pb()),
            addresses: (!self.addresses.pools.is_empty()).then(|| self.addresses.to_pb()),
            slots: (*self.slots != Slots::default()).then(|| self.slots.to_pb()),
            mesh: self.mesh.to_pb(),
            federation: self.federation.to_pb(),
        }
    }
}

impl ToModel<RoutingSnapshot> for pb::RoutingSnapshot {
    fn to_model(self) -> Result<RoutingSnapshot> {
        let allocs = list::<_, RoutedAlloc>(self.allocs, "allocs")?.into_iter();
        let queries = list::<_, PreparedQuery>(self.queries, "queries")?.into_iter();
        let external_nodes = list::<_, ExternalNode>(self.external_nodes, "external_nodes")?.into_iter();
        Ok(RoutingSnapshot {
            generation: Generation(self.generation),
            nodes: list::<_, RoutedNode>(self.nodes, "nodes")?.into_iter().map(Arc::new).collect(),
            services: RoutedService::by_name(list::<_, RoutedService>(self.services, "services")?),
            allocs: allocs.map(|alloc| (alloc.id, Arc::new(alloc))).collect(),
            queries: queries.map(|query| (query.id, Arc::new(query))).collect(),
            external_nodes: external_nodes.map(|node| (node.name.clone(), Arc::new(node))).collect(),
            servers: optional::<_, RoutedServers>(self.servers, "servers")?.map(Arc::new).unwrap_or_default(),
            addresses: optional::<_, Addresses>(self.addresses, "addresses")?.map(Arc::new).unwrap_or_default(),
            slots: optional::<_, Slots>(self.slots, "slots")?.map(Arc::new).unwrap_or_default(),
            mesh: optional(self.mesh, "mesh")?.unwrap_or_default(),
            federation: optional(self.federation, "federation")?.unwrap_or_default(),
            ipv6_prefix: ipv6_prefix(&self.ipv6_prefix)?,
        })
    }
}

impl ToPb<pb::RoutedServers> for RoutedServers {
    fn to_pb(&self) -> pb::RoutedServers {
        let server = |(name, address): &(String, SocketAddr)| pb::RoutedServer {
            name: name.clone(),
            address: to_ip(address.ip()),
            port: address.port().into(),
        };
        pb::RoutedServers { servers: self.addresses.iter().map(server).collect(), serves_nomad: self.serves_nomad }
    }
}

impl ToModel<RoutedServers> for pb::RoutedServers {
    fn to_model(self) -> Result<RoutedServers> {
        let server = |server: pb::RoutedServer| {
            Ok((server.name, SocketAddr::new(ip(&server.address, "address")?, port(server.port, "port")?)))
        };
        let addresses = self.servers.into_iter().map(server).collect::<Result<_>>()?;
        Ok(RoutedServers { addresses, serves_nomad: self.serves_nomad })
    }
}

fn to_ipv6_prefix(prefix: Option<MappedIpv6Prefix>) -> Vec<u8> {
    prefix.map(|prefix| prefix.bytes().to_vec()).unwrap_or_default()
}

fn ipv6_prefix(bytes: &[u8]) -> Result<Option<MappedIpv6Prefix>> {
    let length = |_| ConvertError::new("ipv6_prefix", ConvertErrorKind::Length(bytes.len()));
    match bytes {
        [] => Ok(None),
        _ => <[u8; 12]>::try_from(bytes).map(|bytes| Some(MappedIpv6Prefix::from_bytes(bytes))).map_err(length),
    }
}

impl ToPb<pb::RoutingDelta> for RoutingDelta {
    fn to_pb(&self) -> pb::RoutingDelta {
        pb::RoutingDelta {
            base: self.base.0,
            generation: self.generation.0,
            nodes: all(&self.nodes),
            removed_nodes: self.removed_nodes.iter().map(|id| to_uuid(id.0)).collect(),
            services: Vec::new(),
            removed_services: self.removed_services.clone(),
            ipv6_prefix: to_ipv6_prefix(self.ipv6_prefix),
            steps: all(&self.services),
            allocs: all(&self.allocs),
            removed_allocs: self.removed_allocs.iter().map(|id| to_uuid(id.0)).collect(),
            external_nodes: all(&self.external_nodes),
            removed_external_nodes: self.removed_external_nodes.clone(),
            servers: self.servers.as_deref().map(ToPb::to_pb),
            addresses: self.addresses.as_deref().map(ToPb::to_pb),
            slots: self.slots.as_deref().map(ToPb::to_pb),
            mesh: self.mesh.to_pb(),
            federation: self.federation.to_pb(),
            queries: all(&self.queries),
            removed_queries: self.removed_queries.iter().map(|id| to_uuid(id.0)).collect(),
            digest: self.digest,
        }
    }
}

impl ToModel<RoutingDelta> for pb::RoutingDelta {
    fn to_model(self) -> Result<RoutingDelta> {
        let mut services: Vec<ServiceDelta> = list(self.steps, "steps")?;
        let full = list::<_, RoutedService>(self.services, "services")?.into_iter();
        services.extend(full.map(|RoutedService { name, vip, instances, ports, scaling, held }| ServiceDelta {
            name,
            vip,
            instances,
            removed: Vec::new(),
            is_full: true,
            ports,
            scaling,
            held,
        }));
        Ok(RoutingDelta {
            base: Generation(self.base),
            digest: self.digest,
            generation: Generation(self.generation),
            nodes: list(self.nodes, "nodes")?,
            removed_nodes: self.removed_nodes.iter().map(|id| uuid(id, "removed_nodes")).collect::<Result<_>>()?,
            services,
            removed_services: self.removed_services,
            allocs: list(self.allocs, "allocs")?,
            removed_allocs: self.removed_allocs.iter().map(|id| uuid(id, "removed_allocs")).collect::<Result<_>>()?,
            external_nodes: list(self.external_nodes, "external_nodes")?,
            removed_external_nodes: self.removed_external_nodes,
            servers: optional::<_, RoutedServers>(self.servers, "servers")?.map(Arc::new),
            addresses: optional::<_, Addresses>(self.addresses, "addresses")?.map(Arc::new),
            slots: optional::<_, Slots>(self.slots, "slots")?.map(Arc::new),
            queries: list(self.queries, "queries")?,
            removed_queries: self
                .removed_queries
                .iter()
                .map(|id| uuid(id, "removed_queries"))
                .collect::<Result<_>>()?,
            mesh: optional(self.mesh, "mesh")?.unwrap_or_default(),
            federation: optional(self.federation, "federation")?.unwrap_or_default(),
            ipv6_prefix: ipv6_prefix(&self.ipv6_prefix)?,
        })
    }
}

message! {
    ServiceDelta = pb::ServiceDelta { name, vip, removed as gone, is_full as is_whole, ports, held with omit_default }
    to_pb(delta) {
        instances: to_instances(&delta.instances),
        scaling: to_scaling(&delta.scaling),
    }
    to_model(stored) {
        instances: list(stored.instances, "instances")?,
        scaling: scaling(stored.scaling)?,
    }
}

message! {
    RoutedNode = pb::RoutedNode {
        id, name, datacenter, address, blocks, status, zone, meta, mtu, is_awaited, further_addresses
    }
}

impl ToPb<pb::RoutedService> for RoutedService {
    fn to_pb(&self) -> pb::RoutedService {
        pb::RoutedService {
            name: self.name.clone(),
            vip: to_ip(self.vip),
            instances: to_instances(&self.instances),
            ports: all(&self.ports),
            scaling: to_scaling(&self.scaling),
            held: (self.held != HeldRoutes::default()).then(|| self.held.to_pb()),
        }
    }
}

impl ToModel<RoutedService> for pb::RoutedService {
    fn to_model(self) -> Result<RoutedService> {
        Ok(RoutedService {
            name: self.name,
            vip: ip(&self.vip, "vip")?,
            instances: list(self.instances, "instances")?,
            ports: list(self.ports, "ports")?,
            scaling: scaling(self.scaling)?,
            held: self.held.map(ToModel::to_model).transpose()?.unwrap_or_default(),
        })
    }
}

message! {
    RoutedAlloc = pb::RoutedAlloc { id, address, services, guarded, namespace, open_ports, is_lost, announced_ports }
}

message! { AnnouncedPort = pb::AnnouncedPort { service, port, node_id, host_port, is_static } }

message! { GuardedPort = pb::GuardedPort { port, service, only_protocol } }

message! { HeldRoutes = pb::HeldRoutes { tags, allow } }
message! { HeldRoute = pb::HeldRoute { job_id, service, tag, allow } }
message! { VipPort = pb::VipPort { port, accepts_udp } }

fn to_scaling(scaling: &ServiceScaling) -> Option<pb::ServiceScaling> {
    let standby = match scaling {
        ServiceScaling::Fixed => return None,
        ServiceScaling::ByLoad => None,
        ServiceScaling::ToZero(standby) => Some(pb::Standby {
            tags: standby.tags.clone(),
            allow: all(&standby.allow),
            wake_timeout_ms: standby.wake_timeout.as_millis() as u64,
        }),
    };
    Some(pb::ServiceScaling { standby })
}

fn scaling(message: Option<pb::ServiceScaling>) -> Result<ServiceScaling> {
    let Some(message) = message else { return Ok(ServiceScaling::Fixed) };
    let Some(pb::Standby { tags, allow, wake_timeout_ms }) = message.standby else { return Ok(ServiceScaling::ByLoad) };
    let standby = Standby { tags, allow: list(allow, "allow")?, wake_timeout: Duration::from_millis(wake_timeout_ms) };
    Ok(ServiceScaling::ToZero(Arc::new(standby)))
}

fn to_instances(instances: &[Arc<Instance>]) -> Vec<Bytes> {
    instances.iter().map(|instance| ToPb::<pb::Instance>::to_pb(&**instance).encode_to_vec().into()).collect()
}

impl ToModel<Arc<Instance>> for Bytes {
    fn to_model(self) -> Result<Arc<Instance>> {
        decoded::<pb::Instance, _>(self, "instance").map(Arc::new)
    }
}
