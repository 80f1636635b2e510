//! Conversions of the service mesh's settings and intentions.

use crate::convert::scalar::{ip, time, to_ip};
use crate::convert::{
    Result, ToModel, ToPb, all, all_by_name, list, map, optional, port, present, required, to_uuid, uuid,
};
use crate::pb;
use cluster_state::mesh::intention::IntentionDetails;
use cluster_state::{Intention, IntentionChange};
use model::{Connect, ConnectMode, ExposePath, Gateway, GatewayKind, Index, ProxyConfig, Upstream};

impl ToPb<pb::Connect> for Connect {
    fn to_pb(&self) -> pb::Connect {
        pb::Connect {
            port_label: self.port_label.clone(),
            local_address: self.local_address.map(to_ip),
            local_port: self.local_port.map(u32::from),
            upstreams: all(&self.upstreams),
            config: all_by_name(&self.config.0),
            expose: all(&self.expose),
            transparent: self.transparent.as_ref().map(|fields| pb::ConfigMap { fields: all_by_name(fields) }),
        }
    }
}

impl ToModel<Connect> for pb::Connect {
    fn to_model(self) -> Result<Connect> {
        Ok(Connect {
            port_label: self.port_label,
            local_address: self.local_address.map(|bytes| ip(&bytes, "local_address")).transpose()?,
            local_port: self.local_port.map(|number| port(number, "local_port")).transpose()?,
            upstreams: list(self.upstreams, "upstreams")?,
            config: ProxyConfig(map(self.config, "config")?),
            expose: list(self.expose, "expose")?,
            transparent: self.transparent.map(|block| map(block.fields, "transparent")).transpose()?,
        })
    }
}

impl ToPb<pb::Upstream> for Upstream {
    fn to_pb(&self) -> pb::Upstream {
        pb::Upstream {
            destination: self.destination.clone(),
            namespace: self.namespace.clone(),
            datacenter: self.datacenter.clone(),
            bind_address: self.bind_address.map(to_ip),
            bind_port: u32::from(self.bind_port),
            config: all_by_name(&self.config.0),
        }
    }
}

impl ToModel<Upstream> for pb::Upstream {
    fn to_model(self) -> Result<Upstream> {
        Ok(Upstream {
            destination: self.destination,
            namespace: self.namespace,
            datacenter: self.datacenter,
            bind_address: self.bind_address.map(|bytes| ip(&bytes, "bind_address")).transpose()?,
            bind_port: port(self.bind_port, "bind_port")?,
            config: ProxyConfig(map(self.config, "config")?),
        })
    }
}

impl ToPb<pb::ExposePath> for ExposePath {
    fn to_pb(&self) -> pb::ExposePath {
        let Self { path, protocol, local_port, listener_port } = self.clone();
        pb::ExposePath { path, protocol, local_port: local_port.into(), listener_port }
    }
}

impl ToModel<ExposePath> for pb::ExposePath {
    fn to_model(self) -> Result<ExposePath> {
        let Self { path, protocol, local_port, listener_port } = self;
        Ok(ExposePath { path, protocol, local_port: port(local_port, "local_port")?, listener_port })
    }
}

impl ToPb<pb::Gateway> for Gateway {
    fn to_pb(&self) -> pb::Gateway {
        let fields = pb::ConfigMap { fields: all_by_name(&self.entry) };
        let entry = match self.kind {
            GatewayKind::Ingress => pb::gateway::Entry::Ingress(fields),
            GatewayKind::Terminating => pb::gateway::Entry::Terminating(fields),
        };
        pb::Gateway { entry: Some(entry), proxy: all_by_name(&self.proxy) }
    }
}

impl ToModel<Gateway> for pb::Gateway {
    fn to_model(self) -> Result<Gateway> {
        let (kind, entry) = match present(self.entry, "entry")? {
            pb::gateway::Entry::Ingress(entry) => (GatewayKind::Ingress, entry),
            pb::gateway::Entry::Terminating(entry) => (GatewayKind::Terminating, entry),
        };
        Ok(Gateway { kind, entry: map(entry.fields, "entry")?, proxy: map(self.proxy, "proxy")? })
    }
}

pub(super) fn to_mode(mode: ConnectMode) -> pb::ConnectMode {
    match mode {
        ConnectMode::Proxy => pb::ConnectMode::Unspecified,
        ConnectMode::Native => pb::ConnectMode::Native,
        ConnectMode::Transparent => pb::ConnectMode::Transparent,
    }
}

/// A mode of a newer server counts as the default, as it does for agents that lack the field.
pub(super) fn mode(value: i32) -> ConnectMode {
    match pb::ConnectMode::try_from(value) {
        Ok(pb::ConnectMode::Native) => ConnectMode::Native,
        Ok(pb::ConnectMode::Transparent) => ConnectMode::Transparent,
        _ => ConnectMode::Proxy,
    }
}

impl ToPb<pb::Intention> for Intention {
    fn to_pb(&self) -> pb::Intention {
        pb::Intention {
            source: self.source.clone(),
            destination: self.destination.clone(),
            allow: self.allow,
            description: self.description.clone(),
            details: self.details.as_ref().map(ToPb::to_pb),
            created_at_index: self.created_at_index.0,
            modified_at_index: self.modified_at_index.0,
        }
    }
}

impl ToModel<Intention> for pb::Intention {
    fn to_model(self) -> Result<Intention> {
        Ok(Intention {
            source: self.source,
            destination: self.destination,
            allow: self.allow,
            description: self.description,
            details: optional(self.details, "details")?,
            created_at_index: Index(self.created_at_index),
            modified_at_index: Index(self.modified_at_index),
        })
    }
}

impl ToPb<pb::IntentionDetails> for IntentionDetails {
    fn to_pb(&self) -> pb::IntentionDetails {
        pb::IntentionDetails {
            id: to_uuid(self.id.0),
            meta: self.meta.clone(),
            permissions: self.permissions.clone(),
            created_at: self.created_at.0,
            updated_at: self.updated_at.0,
        }
    }
}

impl ToModel<IntentionDetails> for pb::IntentionDetails {
    fn to_model(self) -> Result<IntentionDetails> {
        Ok(IntentionDetails {
            id: uuid(&self.id, "id")?,
            meta: self.meta,
            permissions: self.permissions,
            created_at: time(self.created_at),
            updated_at: time(self.updated_at),
        })
    }
}

impl ToPb<pb::IntentionChange> for IntentionChange {
    fn to_pb(&self) -> pb::IntentionChange {
        use pb::intention_change::Change;
        pb::IntentionChange {
            change: Some(match self {
                IntentionChange::Set(intention) => Change::Set(intention.to_pb()),
                IntentionChange::Replace { source, destination, intention } => Change::Replace(pb::ReplaceIntention {
                    old: Some(pb::IntentionKey { source: source.clone(), destination: destination.clone() }),
                    intention: Some(intention.to_pb()),
                }),
                IntentionChange::Delete { source, destination } => {
                    Change::Delete(pb::IntentionKey { source: source.clone(), destination: destination.clone() })
                }
            }),
        }
    }
}

impl ToModel<IntentionChange> for pb::IntentionChange {
    fn to_model(self) -> Result<IntentionChange> {
        use pb::intention_change::Change;
        Ok(match present(self.change, "change")? {
            Change::Set(intention) => IntentionChange::Set(intention.to_model()?),
            Change::Replace(replace) => {
                let pb::IntentionKey { source, destination } = present(replace.old, "replace.old")?;
                let intention = required(replace.intention, "replace.intention")?;
                IntentionChange::Replace { source, destination, intention }
            }
            Change::Delete(pb::IntentionKey { source, destination }) => IntentionChange::Delete { source, destination },
        })
    }
}
