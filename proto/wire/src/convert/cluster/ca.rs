//! Conversions of certificate authorities and their rotation.

use crate::convert::{Result, ToModel, ToPb, message, present, required};
use crate::pb;
use crate::pb::ca_change::Change;
use cluster_state::{CaChange, CaRotation, CaState, Predecessor, RotationStage};
use model::{Index, Timestamp};

impl ToPb<pb::CaChange> for CaChange {
    fn to_pb(&self) -> pb::CaChange {
        let change = match self {
            CaChange::Announce { next, cross_certificate_der } => Change::Announce(pb::AnnounceCa {
                next: Some(next.to_pb()),
                cross_certificate_der: cross_certificate_der.clone(),
            }),
            CaChange::Advance { announced_at, stage } => {
                Change::Advance(pb::AdvanceRotation { announced_at: announced_at.0, stage: Some(stage.to_pb()) })
            }
            CaChange::Retire { announced_at } => Change::Retire(announced_at.0),
            CaChange::RetirePredecessor => Change::RetirePredecessor(pb::RetirePredecessor {}),
        };
        pb::CaChange { change: Some(change) }
    }
}

impl ToModel<CaChange> for pb::CaChange {
    fn to_model(self) -> Result<CaChange> {
        Ok(match present(self.change, "change")? {
            Change::Announce(announce) => CaChange::Announce {
                next: required(announce.next, "next")?,
                cross_certificate_der: announce.cross_certificate_der,
            },
            Change::Advance(advance) => CaChange::Advance {
                announced_at: Index(advance.announced_at),
                stage: required(advance.stage, "stage")?,
            },
            Change::Retire(announced_at) => CaChange::Retire { announced_at: Index(announced_at) },
            Change::RetirePredecessor(_) => CaChange::RetirePredecessor,
        })
    }
}

impl ToPb<pb::RotationStage> for RotationStage {
    fn to_pb(&self) -> pb::RotationStage {
        let (issuing, old_until) = match self {
            RotationStage::Announced => (false, None),
            RotationStage::Issuing => (true, None),
            RotationStage::Settled { old_until } => (true, Some(old_until.0)),
        };
        pb::RotationStage { issuing, old_until }
    }
}

impl ToModel<RotationStage> for pb::RotationStage {
    fn to_model(self) -> Result<RotationStage> {
        Ok(match (self.issuing, self.old_until) {
            (false, _) => RotationStage::Announced,
            (true, None) => RotationStage::Issuing,
            (true, Some(old_until)) => RotationStage::Settled { old_until: Timestamp(old_until) },
        })
    }
}

message! { CaState = pb::CaState { successor, rotation, predecessor } }

message! { CaRotation = pb::CaRotation { next, cross_certificate_der, stage, announced_at } }

message! {
    Predecessor = pb::Predecessor {
        first_certificate_der, authorities, trusted_until, snapshot_index, restored_at, is_own_log,
    }
}
