//! Conversions of prepared queries and user events.

use crate::convert::{Result, ToModel, ToPb, message, present, to_uuid, uuid};
use crate::pb;
use crate::pb::query_change::Change;
use cluster_state::{QueryChange, UserEvent};
use model::{Failover, Index, NameTemplate, PreparedQuery, QueryDetails};
use std::time::Duration;

impl ToPb<pb::PreparedQuery> for PreparedQuery {
    fn to_pb(&self) -> pb::PreparedQuery {
        let template = self.template.clone();
        pb::PreparedQuery {
            id: to_uuid(self.id.0),
            name: self.name.clone(),
            template: template
                .map(|NameTemplate { pattern, remove_empty_tags }| pb::NameTemplate { pattern, remove_empty_tags }),
            session: self.session.map(|id| to_uuid(id.0)),
            service: self.service.clone(),
            tags: self.tags.clone(),
            node_meta: self.node_meta.clone(),
            service_meta: self.service_meta.clone(),
            near: self.near.clone(),
            nearest: self.failover.nearest,
            datacenters: self.failover.datacenters.clone(),
            only_passing: self.only_passing,
            ttl_seconds: u32::try_from(self.ttl.as_secs()).unwrap_or(u32::MAX),
            created_at_index: self.created_at_index.0,
            modified_at_index: self.modified_at_index.0,
            ignored_checks: self.details.ignored_checks.clone(),
            ttl_text: self.details.ttl.clone(),
            remove_empty_tags: self.details.remove_empty_tags,
        }
    }
}

impl ToModel<PreparedQuery> for pb::PreparedQuery {
    fn to_model(self) -> Result<PreparedQuery> {
        Ok(PreparedQuery {
            id: uuid(&self.id, "id")?,
            name: self.name,
            template: self
                .template
                .map(|pb::NameTemplate { pattern, remove_empty_tags }| NameTemplate { pattern, remove_empty_tags }),
            session: self.session.map(|id| uuid(&id, "session")).transpose()?,
            service: self.service,
            tags: self.tags,
            node_meta: self.node_meta,
            service_meta: self.service_meta,
            near: self.near,
            failover: Failover { nearest: self.nearest, datacenters: self.datacenters },
            only_passing: self.only_passing,
            ttl: Duration::from_secs(self.ttl_seconds.into()),
            created_at_index: Index(self.created_at_index),
            modified_at_index: Index(self.modified_at_index),
            details: QueryDetails {
                ignored_checks: self.ignored_checks,
                ttl: self.ttl_text,
                remove_empty_tags: self.remove_empty_tags,
            },
        })
    }
}

impl ToPb<pb::QueryChange> for QueryChange {
    fn to_pb(&self) -> pb::QueryChange {
        pb::QueryChange {
            change: Some(match self {
                QueryChange::Set(query) => Change::Set(query.to_pb()),
                QueryChange::Delete { id } => Change::Delete(to_uuid(id.0)),
            }),
        }
    }
}

impl ToModel<QueryChange> for pb::QueryChange {
    fn to_model(self) -> Result<QueryChange> {
        Ok(match present(self.change, "change")? {
            Change::Set(query) => QueryChange::Set(Box::new(query.to_model()?)),
            Change::Delete(id) => QueryChange::Delete { id: uuid(&id, "delete")? },
        })
    }
}

message! { UserEvent = pb::UserEvent { id, name, payload, node, service, tag, fired_at_index } }
