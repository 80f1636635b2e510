//! The servers of the cluster, and the checkpoints of their audit logs.

use super::Cluster;
use crate::ApplyContext;
use crate::refusals::check_name;
use crate::watch::modify_indexes::ModifyIndexes;
use cluster_state::cluster::audit::AuditCheckpoint;
use cluster_state::{Refusal, ServerRecord, Table};
use imbl::OrdMap;
use model::ServerId;

impl Cluster {
    pub fn server(&self, id: ServerId) -> Option<&ServerRecord> {
        self.servers.get(&id)
    }

    pub fn servers(&self) -> impl Iterator<Item = &ServerRecord> {
        self.servers.values()
    }

    pub fn audit_checkpoint(&self, server: ServerId) -> Option<AuditCheckpoint> {
        self.audit_checkpoints.get(&server).copied()
    }

    pub(crate) fn server_table(&self) -> &OrdMap<ServerId, ServerRecord> {
        &self.servers
    }

    pub(crate) fn audit_checkpoints(&self) -> impl Iterator<Item = AuditCheckpoint> {
        self.audit_checkpoints.values().copied()
    }

    pub(crate) fn upsert_server(
        &mut self,
        at: ApplyContext,
        indexes: &mut ModifyIndexes,
        server: &ServerRecord,
    ) -> Result<(), Refusal> {
        check_name(&server.name)?;
        if self.servers.values().any(|other| other.name == server.name && other.id != server.id) {
            return Err(Refusal::NameTaken { name: server.name.clone() });
        }
        self.servers.insert(server.id, server.clone());
        indexes.touch(Table::Servers, at);
        Ok(())
    }

    pub(crate) fn remove_server(
        &mut self,
        at: ApplyContext,
        indexes: &mut ModifyIndexes,
        id: ServerId,
    ) -> Result<(), Refusal> {
        self.servers.remove(&id).ok_or(Refusal::ServerUnknown { id })?;
        self.audit_checkpoints.remove(&id);
        indexes.touch(Table::Servers, at);
        Ok(())
    }

    /// Stores the checkpoint. Checkpoints belong to no [`Table`], so a new one wakes no blocking query.
    pub(crate) fn set_audit_checkpoint(&mut self, checkpoint: AuditCheckpoint) -> Result<(), Refusal> {
        if !self.servers.contains_key(&checkpoint.server) {
            return Err(Refusal::ServerUnknown { id: checkpoint.server });
        }
        self.audit_checkpoints.insert(checkpoint.server, checkpoint);
        Ok(())
    }
}
