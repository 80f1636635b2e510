//! Conversions of links to other clusters.

use crate::convert::scalar::{socket_addr, to_endpoint, to_uuid, uuid};
use crate::convert::{Result, ToModel, ToPb, present};
use crate::pb;
use crate::pb::link_change::Change;
use cluster_state::{Introduction, LinkChange, RegionLink};
use model::Index;

impl ToPb<pb::RegionLink> for RegionLink {
    fn to_pb(&self) -> pb::RegionLink {
        pb::RegionLink {
            id: to_uuid(self.id.0),
            region: self.region.clone(),
            authorities_der: self.authorities_der.clone(),
            servers: self.servers.iter().map(to_endpoint).collect(),
            certificate_pem: self.certificate_pem.clone(),
            sealed_key: self.sealed_key.clone(),
            introduction: self
                .introduction
                .clone()
                .map(|Introduction { by, is_confirmed }| pb::LinkIntroduction { by, is_confirmed }),
            created_at_index: self.created_at_index.0,
            modified_at_index: self.modified_at_index.0,
        }
    }
}

impl ToModel<RegionLink> for pb::RegionLink {
    fn to_model(self) -> Result<RegionLink> {
        let servers: Result<Vec<_>> =
            self.servers.into_iter().map(|server| socket_addr(Some(server), "servers")).collect();
        Ok(RegionLink {
            id: uuid(&self.id, "id")?,
            region: self.region,
            authorities_der: self.authorities_der,
            servers: servers?,
            certificate_pem: self.certificate_pem,
            sealed_key: self.sealed_key,
            introduction: self
                .introduction
                .map(|pb::LinkIntroduction { by, is_confirmed }| Introduction { by, is_confirmed }),
            created_at_index: Index(self.created_at_index),
            modified_at_index: Index(self.modified_at_index),
        })
    }
}

impl ToPb<pb::LinkChange> for LinkChange {
    fn to_pb(&self) -> pb::LinkChange {
        pb::LinkChange {
            change: Some(match self {
                LinkChange::Add(link) => Change::Add(link.to_pb()),
                LinkChange::Update(link) => Change::Update(link.to_pb()),
                LinkChange::Remove(id) => Change::Remove(to_uuid(id.0)),
                LinkChange::Revoke(region) => Change::Revoke(region.clone()),
                LinkChange::Forget(region) => Change::Forget(region.clone()),
            }),
        }
    }
}

impl ToModel<LinkChange> for pb::LinkChange {
    fn to_model(self) -> Result<LinkChange> {
        Ok(match present(self.change, "change")? {
            Change::Add(link) => LinkChange::Add(link.to_model()?),
            Change::Update(link) => LinkChange::Update(link.to_model()?),
            Change::Remove(id) => LinkChange::Remove(uuid(&id, "remove")?),
            Change::Revoke(region) => LinkChange::Revoke(region),
            Change::Forget(region) => LinkChange::Forget(region),
        })
    }
}
