//! Conversions of certificate authorities and their rotation.

use crate::convert::{Result, ToModel, ToPb, all, list, optional, present, required};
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

impl ToPb<pb::CaState> for CaState {
    fn to_pb(&self) -> pb::CaState {
        pb::CaState {
            successor: self.successor.as_ref().map(ToPb::to_pb),
            rotation: self.rotation.as_ref().map(ToPb::to_pb),
            predecessor: self.predecessor.as_ref().map(ToPb::to_pb),
        }
    }
}

impl ToModel<CaState> for pb::CaState {
    fn to_model(self) -> Result<CaState> {
        Ok(CaState {
            successor: optional(self.successor, "successor")?,
            rotation: optional(self.rotation, "rotation")?,
            predecessor: optional(self.predecessor, "predecessor")?,
        })
    }
}

impl ToPb<pb::CaRotation> for CaRotation {
    fn to_pb(&self) -> pb::CaRotation {
        pb::CaRotation {
            next: Some(self.next.to_pb()),
            cross_certificate_der: self.cross_certificate_der.clone(),
            stage: Some(self.stage.to_pb()),
            announced_at: self.announced_at.0,
        }
    }
}

impl ToModel<CaRotation> for pb::CaRotation {
    fn to_model(self) -> Result<CaRotation> {
        Ok(CaRotation {
            next: required(self.next, "next")?,
            cross_certificate_der: self.cross_certificate_der,
            stage: required(self.stage, "stage")?,
            announced_at: Index(self.announced_at),
        })
    }
}

impl ToPb<pb::Predecessor> for Predecessor {
    fn to_pb(&self) -> pb::Predecessor {
        pb::Predecessor {
            first_certificate_der: self.first_certificate_der.clone(),
            authorities: all(&self.authorities),
            trusted_until: self.trusted_until.0,
            snapshot_index: self.snapshot_index.0,
            restored_at: self.restored_at.0,
        }
    }
}

impl ToModel<Predecessor> for pb::Predecessor {
    fn to_model(self) -> Result<Predecessor> {
        Ok(Predecessor {
            first_certificate_der: self.first_certificate_der,
            authorities: list(self.authorities, "authorities")?,
            trusted_until: Timestamp(self.trusted_until),
            snapshot_index: Index(self.snapshot_index),
            restored_at: Index(self.restored_at),
        })
    }
}
