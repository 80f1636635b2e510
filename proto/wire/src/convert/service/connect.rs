//! Conversions of the service mesh's settings and intentions.

use crate::convert::{Result, ToModel, ToPb, all_by_name, map, message, present, required};
use crate::pb;
use cluster_state::mesh::intention::IntentionDetails;
use cluster_state::{Intention, IntentionChange};
use model::{Connect, ConnectMode, ExposePath, Gateway, GatewayKind, ProxyConfig, Upstream};

message! {
    Connect = pb::Connect { port_label, local_address, local_port, upstreams, expose }
    to_pb(connect) {
        config: all_by_name(&connect.config.0),
        transparent: connect.transparent.as_ref().map(|fields| pb::ConfigMap { fields: all_by_name(fields) }),
    }
    to_model(stored) {
        config: ProxyConfig(map(stored.config, "config")?),
        transparent: stored.transparent.map(|block| map(block.fields, "transparent")).transpose()?,
    }
}

message! {
    Upstream = pb::Upstream { destination, namespace, datacenter, bind_address, bind_port }
    to_pb(upstream) { config: all_by_name(&upstream.config.0) }
    to_model(stored) { config: ProxyConfig(map(stored.config, "config")?) }
}

message! { ExposePath = pb::ExposePath { path, protocol, local_port, listener_port } }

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

message! {
    Intention = pb::Intention { source, destination, allow, description, details, created_at_index, modified_at_index }
}

message! { IntentionDetails = pb::IntentionDetails { id, meta, permissions, created_at, updated_at } }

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
