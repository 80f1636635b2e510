//! The checkpoints of the servers' audit logs. They belong to no table, so a new one wakes no blocking query.

use crate::Catalog;
use model::cluster::audit::AuditCheckpoint;
use model::{Refusal, ServerId};

impl Catalog {
    pub fn audit_checkpoint(&self, server: ServerId) -> Option<AuditCheckpoint> {
        self.audit_checkpoints.get(&server).copied()
    }

    pub(crate) fn set_audit_checkpoint(&mut self, checkpoint: AuditCheckpoint) -> Result<(), Refusal> {
        if !self.servers.contains_key(&checkpoint.server) {
            return Err(Refusal::ServerUnknown { id: checkpoint.server });
        }
        self.audit_checkpoints.insert(checkpoint.server, checkpoint);
        Ok(())
    }
}
