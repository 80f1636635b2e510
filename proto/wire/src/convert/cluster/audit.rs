//! Conversions of the audit logs' checkpoints.

use crate::convert::{Result, ToModel, ToPb};
use crate::pb;
use cluster_state::cluster::audit::AuditCheckpoint;
use model::{ServerId, Timestamp};

impl ToPb<pb::AuditCheckpoint> for AuditCheckpoint {
    fn to_pb(&self) -> pb::AuditCheckpoint {
        let mac = u128::from_be_bytes(self.mac);
        pb::AuditCheckpoint {
            server: self.server.0,
            seq: self.seq,
            mac_high: (mac >> 64) as u64,
            mac_low: mac as u64,
            time: self.time.0,
        }
    }
}

impl ToModel<AuditCheckpoint> for pb::AuditCheckpoint {
    fn to_model(self) -> Result<AuditCheckpoint> {
        let mac = ((u128::from(self.mac_high) << 64) | u128::from(self.mac_low)).to_be_bytes();
        Ok(AuditCheckpoint { server: ServerId(self.server), seq: self.seq, mac, time: Timestamp(self.time) })
    }
}
