//! Conversions of services, checks and instances.

mod addresses;
pub(crate) mod connect;
mod federation;
mod mesh;
pub(crate) mod prepared_query;
pub(crate) mod routing;

use super::scalar::{ip, to_ip};
use super::{
    FieldContext, Result, ToModel, ToPb, all, enum_pairs, enumeration, list, message, number, optional, port, present,
    span, to_span, to_uuid, uuid,
};
use crate::pb;
use cluster_state::{ExternalChange, ExternalCheck};
use model::{
    AddressMode, Advertised, Balancing, CatalogEntry, Check, CheckKind, CheckRestart, CheckTls, ExternalNode,
    ExternalService, Families, Health, Index, Instance, InstanceNetwork, JobId, NodeCheck, NodeService, OnUpdate,
    Service, ServiceProvider, TaggedAddress, Verbatim, Weights,
};
use ordered::CollectMap;
use std::net::SocketAddr;
use std::time::Duration;

message! {
    Service = pb::Service {
        name, tags, port_label, checks, meta, canary_meta, weights with omit_default, address, tagged_addresses,
        connect, gateway, provider,
    }
    to_pb(service) {
        canary_tags: service.canary_tags.as_ref().map(|tags| pb::TextList { items: tags.clone() }),
        address_mode: to_address_mode(service.address_mode),
        native: service.native.as_ref().map(|native| pb::NativeService { task: native.task.clone() }),
    }
    to_model(stored) {
        canary_tags: stored.canary_tags.map(|tags| tags.items),
        address_mode: address_mode(stored.address_mode)?,
        native: stored.native.map(|native| model::NativeService { task: native.task }),
    }
}

enum_pairs!(ServiceProvider, pb::ServiceProvider, Nomad, Consul);

fn to_address_mode(mode: AddressMode) -> i32 {
    match mode {
        AddressMode::Auto => pb::AddressMode::Unspecified.into(),
        other => other.to_pb().into(),
    }
}

fn address_mode(number: i32) -> Result<AddressMode> {
    if number == 0 { Ok(AddressMode::Auto) } else { enumeration::<pb::AddressMode, _>(number, "address_mode") }
}

message! { Weights = pb::Weights { passing, warning } }

impl ToPb<pb::Check> for Check {
    fn to_pb(&self) -> pb::Check {
        pb::Check {
            name: self.name.clone(),
            kind: Some(self.kind.to_pb()),
            interval: Some(to_span(self.interval)),
            timeout: Some(to_span(self.timeout)),
            port_label: self.port_label.clone(),
            initial: self.initial.map_or(pb::Health::Unspecified, |health| health.to_pb()).into(),
            successes_before_passing: self.successes_before_passing,
            failures_before_critical: self.failures_before_critical,
            on_update: match self.on_update {
                OnUpdate::RequireHealthy => pb::OnUpdate::Unspecified.into(),
                other => other.to_pb().into(),
            },
            restart: self.restart.as_ref().map(ToPb::to_pb),
            task: self.task.clone(),
            failures_before_warning: self.failures_before_warning,
            address_mode: to_address_mode(self.address_mode),
            expose: self.expose,
        }
    }
}

impl ToModel<Check> for pb::Check {
    fn to_model(self) -> Result<Check> {
        Ok(Check {
            name: self.name,
            kind: present(self.kind, "kind")?.to_model().at("kind")?,
            interval: span(self.interval, "interval")?,
            timeout: span(self.timeout, "timeout")?,
            port_label: self.port_label,
            initial: match self.initial {
                0 => None,
                number => Some(enumeration::<pb::Health, _>(number, "initial")?),
            },
            successes_before_passing: self.successes_before_passing,
            failures_before_critical: self.failures_before_critical,
            on_update: match self.on_update {
                0 => OnUpdate::RequireHealthy,
                number => enumeration::<pb::OnUpdate, _>(number, "on_update")?,
            },
            restart: optional(self.restart, "restart")?,
            task: self.task,
            failures_before_warning: self.failures_before_warning,
            address_mode: address_mode(self.address_mode)?,
            expose: self.expose,
        })
    }
}

impl ToPb<pb::check::Kind> for CheckKind {
    fn to_pb(&self) -> pb::check::Kind {
        match self {
            CheckKind::Http { method, path, headers, body, tls } => pb::check::Kind::Http(pb::HttpCheck {
                method: method.clone(),
                path: path.clone(),
                headers: headers
                    .iter()
                    .map(|(name, values)| (name.clone(), pb::TextList { items: values.clone() }))
                    .collect_map(),
                body: body.clone(),
                tls: tls.as_ref().map(ToPb::to_pb),
            }),
            CheckKind::Tcp => pb::check::Kind::Tcp(pb::TcpCheck {}),
            CheckKind::Grpc { service, tls } => {
                pb::check::Kind::Grpc(pb::GrpcCheck { service: service.clone(), tls: tls.as_ref().map(ToPb::to_pb) })
            }
            CheckKind::Script { command, args } => {
                pb::check::Kind::Script(pb::ScriptCheck { command: command.clone(), args: args.clone() })
            }
            CheckKind::Ttl => pb::check::Kind::Ttl(pb::TtlCheck {}),
        }
    }
}

impl ToModel<CheckKind> for pb::check::Kind {
    fn to_model(self) -> Result<CheckKind> {
        Ok(match self {
            pb::check::Kind::Http(http) => CheckKind::Http {
                method: http.method,
                path: http.path,
                headers: http.headers.into_iter().map(|(name, values)| (name, values.items)).collect_map(),
                body: http.body,
                tls: optional(http.tls, "tls")?,
            },
            pb::check::Kind::Tcp(_) => CheckKind::Tcp,
            pb::check::Kind::Grpc(grpc) => CheckKind::Grpc { service: grpc.service, tls: optional(grpc.tls, "tls")? },
            pb::check::Kind::Script(script) => CheckKind::Script { command: script.command, args: script.args },
            pb::check::Kind::Ttl(_) => CheckKind::Ttl,
        })
    }
}

message! { CheckTls = pb::CheckTls { server_name, skip_verify } }

message! { CheckRestart = pb::CheckRestart { limit, grace, ignore_warnings } }

impl ToPb<pb::Instance> for Instance {
    fn to_pb(&self) -> pb::Instance {
        pb::Instance {
            service: self.service.clone(),
            job_id: self.job_id.to_text(),
            alloc_id: to_uuid(self.alloc_id.0),
            node_id: to_uuid(self.node_id.0),
            node_name: self.node_name.clone(),
            datacenter: self.datacenter.clone(),
            address: to_ip(self.address),
            port: u32::from(self.port),
            vip_port: self.vip_port.map(u32::from),
            tags: self.tags.clone(),
            meta: self.meta.clone(),
            weight: u32::from(self.weight),
            network: self.network.to_pb().into(),
            health: self.health.to_pb().into(),
            draining: self.draining,
            modified_at_index: self.modified_at_index.0,
            balancing: (self.balancing != Balancing::default()).then(|| self.balancing.to_pb()),
            advertised_address: match &self.advertised_addr {
                Some(Advertised::Address(at)) => to_ip(at.ip()),
                Some(Advertised::Host { .. }) | None => Default::default(),
            },
            advertised_host: self.advertised_host().map(str::to_owned),
            advertised_port: self.advertised_addr.as_ref().map_or(0, |_| u32::from(self.advertised_addr().port())),
            connect_port: self.connect_port.map(u32::from),
        }
    }
}

impl ToModel<Instance> for pb::Instance {
    fn to_model(self) -> Result<Instance> {
        Ok(Instance {
            service: self.service,
            job_id: JobId::from_text(self.job_id),
            alloc_id: uuid(&self.alloc_id, "alloc_id")?,
            node_id: uuid(&self.node_id, "node_id")?,
            node_name: self.node_name,
            datacenter: self.datacenter,
            address: ip(&self.address, "address")?,
            port: port(self.port, "port")?,
            vip_port: self.vip_port.map(|value| port(value, "vip_port")).transpose()?,
            tags: self.tags,
            meta: self.meta,
            weight: number(self.weight, "weight")?,
            network: enumeration::<pb::InstanceNetwork, _>(self.network, "network")?,
            health: enumeration::<pb::Health, _>(self.health, "health")?,
            draining: self.draining,
            modified_at_index: Index(self.modified_at_index),
            balancing: optional(self.balancing, "balancing")?.unwrap_or_default(),
            advertised_addr: match (self.advertised_host, port(self.advertised_port, "advertised_port")?) {
                (Some(name), port) => Some(Advertised::Host { name: name.into(), port }),
                (None, _) if self.advertised_address.is_empty() => None,
                (None, port) => Some(Advertised::Address(SocketAddr::new(
                    ip(&self.advertised_address, "advertised_address")?,
                    port,
                ))),
            },
            connect_port: self.connect_port.map(|value| port(value, "connect_port")).transpose()?,
        })
    }
}

impl ToPb<pb::ExternalService> for ExternalService {
    fn to_pb(&self) -> pb::ExternalService {
        let Weights { passing, warning } = self.weights;
        pb::ExternalService {
            service: self.service.clone(),
            address: to_ip(self.address),
            port: u32::from(self.port),
            vip_port: u32::from(self.vip_port),
            tags: self.tags.clone(),
            weight: u32::from(passing),
            datacenter: self.datacenter.clone(),
            catalog_entry: self.catalog_entry.as_ref().map(ToPb::to_pb),
            warning_weight: (warning != passing).then(|| u32::from(warning)),
        }
    }
}

message! { CatalogEntry = pb::CatalogEntry { node, id, meta, tagged_addresses, verbatim } }

impl ToPb<pb::Verbatim> for Verbatim {
    fn to_pb(&self) -> pb::Verbatim {
        pb::Verbatim {
            address: self.address.clone(),
            enable_tag_override: self.enable_tag_override,
            has_overridden_tags: self.overridden_tags.is_some(),
            overridden_tags: self.overridden_tags.clone().unwrap_or_default(),
            extras: self.extras.clone(),
        }
    }
}

impl ToModel<Verbatim> for pb::Verbatim {
    fn to_model(self) -> Result<Verbatim> {
        let Self { address, enable_tag_override, has_overridden_tags, overridden_tags, extras } = self;
        let overridden_tags = has_overridden_tags.then_some(overridden_tags);
        Ok(Verbatim { address, enable_tag_override, overridden_tags, extras })
    }
}

message! { TaggedAddress = pb::TaggedAddress { address, port } }

message! {
    ExternalCheck = pb::ExternalCheck { node, service_id, check, definition, created_at_index, modified_at_index }
}

message! {
    ExternalNode = pb::ExternalNode {
        id, name, address, datacenter, meta, tagged_addresses, created_at_index, modified_at_index,
    }
}

impl ToModel<ExternalService> for pb::ExternalService {
    fn to_model(self) -> Result<ExternalService> {
        let passing = number(self.weight, "weight")?;
        let warning = self.warning_weight.map(|weight| number(weight, "warning_weight")).transpose()?;
        Ok(ExternalService {
            service: self.service,
            address: ip(&self.address, "address")?,
            port: port(self.port, "port")?,
            vip_port: port(self.vip_port, "vip_port")?,
            tags: self.tags,
            weights: Weights { passing, warning: warning.unwrap_or(passing) },
            datacenter: self.datacenter,
            catalog_entry: optional(self.catalog_entry, "catalog_entry")?,
        })
    }
}

message! {
    NodeService = pb::NodeService {
        node_id, id, service, tags, meta, address, port, weights with omit_default, checks, tagged_addresses, verbatim,
    }
}

message! { NodeCheck = pb::NodeCheck { id, name, kind, notes, health, output } }

impl ToPb<pb::ExternalChange> for ExternalChange {
    fn to_pb(&self) -> pb::ExternalChange {
        use pb::external_change::Change;
        pb::ExternalChange {
            change: Some(match self {
                ExternalChange::Register(external) => Change::Register(external.to_pb()),
                ExternalChange::Deregister { id } => Change::Deregister(to_uuid(id.0)),
                ExternalChange::SetNode(node) => Change::SetNode(node.to_pb()),
                ExternalChange::RemoveNode { name } => Change::RemoveNode(name.clone()),
                ExternalChange::SetCheck(check) => Change::SetCheck(check.to_pb()),
                ExternalChange::RemoveCheck { node, id } => {
                    Change::RemoveCheck(pb::ExternalCheckId { node: node.clone(), id: id.clone() })
                }
            }),
        }
    }
}

impl ToModel<ExternalChange> for pb::ExternalChange {
    fn to_model(self) -> Result<ExternalChange> {
        use pb::external_change::Change;
        Ok(match present(self.change, "change")? {
            Change::Register(external) => ExternalChange::Register(external.to_model()?),
            Change::Deregister(id) => ExternalChange::Deregister { id: uuid(&id, "id")? },
            Change::SetNode(node) => ExternalChange::SetNode(node.to_model()?),
            Change::RemoveNode(name) => ExternalChange::RemoveNode { name },
            Change::SetCheck(check) => ExternalChange::SetCheck(check.to_model()?),
            Change::RemoveCheck(pb::ExternalCheckId { node, id }) => ExternalChange::RemoveCheck { node, id },
        })
    }
}

impl ToPb<pb::Balancing> for Balancing {
    fn to_pb(&self) -> pb::Balancing {
        pb::Balancing {
            zone_spill: self.zone_spill.map(u32::from),
            slow_start_ms: millis(self.slow_start),
            families: match self.families {
                Families::Both => pb::Families::Unspecified,
                Families::Ipv4 => pb::Families::Ipv4,
                Families::Ipv6 => pb::Families::Ipv6,
            }
            .into(),
            direct: self.direct,
            affinity_ms: millis(self.affinity),
            allow: all(&self.allow),
            packets: self.per_packet,
            is_starting: self.is_starting,
            is_canary: self.is_canary,
            has_static_port: self.has_static_port,
            is_unbound: self.is_unbound,
            has_udp_socket: self.has_udp_socket,
            keeps_idle_connections: self.keeps_idle_connections,
            hidden_host_port: self.hidden_host_port.map(u32::from),
            connect: connect::to_mode(self.connect).into(),
            protocol: self.protocol.map(|protocol| protocol.as_str().to_owned()),
        }
    }
}

impl ToModel<Balancing> for pb::Balancing {
    fn to_model(self) -> Result<Balancing> {
        let zone_spill = self.zone_spill.map(|percent| number(percent, "zone_spill")).transpose()?;
        // A value from a newer server that this version does not know restricts nothing.
        let families = match pb::Families::try_from(self.families) {
            Ok(pb::Families::Ipv4) => Families::Ipv4,
            Ok(pb::Families::Ipv6) => Families::Ipv6,
            _ => Families::Both,
        };
        Ok(Balancing {
            zone_spill,
            slow_start: Duration::from_millis(self.slow_start_ms),
            families,
            direct: self.direct,
            affinity: Duration::from_millis(self.affinity_ms),
            allow: list(self.allow, "allow")?,
            per_packet: self.packets,
            is_starting: self.is_starting,
            is_canary: self.is_canary,
            has_static_port: self.has_static_port,
            is_unbound: self.is_unbound,
            has_udp_socket: self.has_udp_socket,
            keeps_idle_connections: self.keeps_idle_connections,
            hidden_host_port: self.hidden_host_port.map(|port| number(port, "hidden_host_port")).transpose()?,
            connect: connect::mode(self.connect),
            protocol: self.protocol.and_then(|text| text.parse().ok()),
        })
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

enum_pairs!(AddressMode, pb::AddressMode, Auto, Alloc, Driver, Host);
enum_pairs!(OnUpdate, pb::OnUpdate, RequireHealthy, IgnoreWarnings, Ignore);
enum_pairs!(InstanceNetwork, pb::InstanceNetwork, Bridge, Host, External);
enum_pairs!(Health, pb::Health, Passing, Warning, Critical);
