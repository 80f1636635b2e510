//! Conversions of the service mesh's settings and intentions.

use crate::convert::scalar::{ip, to_ip};
use crate::convert::{Result, ToModel, ToPb, all, list, port, present};
use crate::pb;
use model::{Connect, Index, Intention, IntentionChange, Upstream};

impl ToPb<pb::Connect> for Connect {
    fn to_pb(&self) -> pb::Connect {
        pb::Connect {
            port_label: self.port_label.clone(),
            local_address: self.local_address.map(to_ip),
            local_port: self.local_port.map(u32::from),
            upstreams: all(&self.upstreams),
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
        })
    }
}

impl ToPb<pb::Intention> for Intention {
    fn to_pb(&self) -> pb::Intention {
        pb::Intention {
            source: self.source.clone(),
            destination: self.destination.clone(),
            allow: self.allow,
            description: self.description.clone(),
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
            created_at_index: Index(self.created_at_index),
            modified_at_index: Index(self.modified_at_index),
        })
    }
}

impl ToPb<pb::IntentionChange> for IntentionChange {
    fn to_pb(&self) -> pb::IntentionChange {
        use pb::intention_change::Change;
        pb::IntentionChange {
            change: Some(match self {
                IntentionChange::Set(intention) => Change::Set(intention.to_pb()),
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
            Change::Delete(pb::IntentionKey { source, destination }) => IntentionChange::Delete { source, destination },
        })
    }
}
