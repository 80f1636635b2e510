//! The part of the state file that moves with a node to another data directory: everything but allocations and what
//! describes the machine's boot.

use super::{ALLOCS, META, REGISTRATIONS, REPORTS, RESTARTS, RUN_STATES, Store, StoreError, with_checksum};
use model::NodeId;
use redb::{ReadableDatabase, ReadableTable};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use uuid::Uuid;

const BOOT_ID: &str = "boot_id";

/// Records by key, without checksums.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortableState {
    meta: BTreeMap<String, Vec<u8>>,
    registrations: BTreeMap<String, Vec<u8>>,
}

impl PortableState {
    pub fn node_id(&self) -> Option<NodeId> {
        Uuid::from_slice(self.meta.get("node_id")?).ok().map(NodeId)
    }

    /// The first record that would make the state file unusable.
    pub fn invalid_record(&self) -> Option<&str> {
        let is_valid = |key: &str, value: &[u8]| match key {
            "epoch" => value.try_into().is_ok_and(|bytes| u64::from_le_bytes(bytes) < u64::MAX / 2),
            "servers" => serde_json::from_slice::<Vec<SocketAddr>>(value).is_ok(),
            "acl_tokens" => serde_json::from_slice::<BTreeMap<String, String>>(value).is_ok(),
            "meta_changes" => serde_json::from_slice::<super::MetaChanges>(value).is_ok(),
            other => other != BOOT_ID,
        };
        self.meta.iter().find(|(key, value)| !is_valid(key, value)).map(|(key, _)| key.as_str())
    }

    fn epoch(&self) -> u64 {
        self.meta.get("epoch").and_then(|bytes| bytes.as_slice().try_into().ok()).map_or(0, u64::from_le_bytes)
    }
}

impl Store {
    pub fn export(&self) -> Result<PortableState, StoreError> {
        let rows = self.with(|database| {
            let table = database.begin_read()?.open_table(META)?;
            let rows =
                table.iter()?.map(|row| row.map(|(key, value)| (key.value().to_owned(), value.value().to_vec())));
            Ok(rows.collect::<Result<Vec<_>, _>>()?)
        })?;
        let rows = rows.into_iter().filter(|(key, _)| key != BOOT_ID);
        let meta = rows.map(|(key, value)| Ok((key, self.verify_checksum(&value)?)));
        Ok(PortableState { meta: meta.collect::<Result<_, StoreError>>()?, registrations: self.registrations()? })
    }

    /// Replaces the portable state in one transaction. The records of another node's allocations are removed. The
    /// epoch of the same node never goes back: servers would refuse its sessions.
    pub fn import(&self, state: &PortableState) -> Result<(), StoreError> {
        let before = self.export()?;
        let is_same_node = before.node_id() == state.node_id();
        let epoch = if is_same_node { before.epoch().max(state.epoch()) } else { state.epoch() };
        self.write(|tables| {
            let emptied = if is_same_node { &[][..] } else { &[ALLOCS, REPORTS, RESTARTS, RUN_STATES] };
            for table in emptied.iter().chain([&REGISTRATIONS]) {
                tables.open_table(*table)?.retain(|_, _| false)?;
            }
            let mut meta = tables.open_table(META)?;
            let mut registrations = tables.open_table(REGISTRATIONS)?;
            meta.retain(|key, _| key == BOOT_ID)?;
            for (key, value) in &state.meta {
                meta.insert(key.as_str(), &with_checksum(value)[..])?;
            }
            meta.insert("epoch", &with_checksum(&epoch.to_le_bytes())[..])?;
            for (key, value) in &state.registrations {
                registrations.insert(key.as_bytes(), &with_checksum(value)[..])?;
            }
            Ok(())
        })
    }
}
