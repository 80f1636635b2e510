//! The certificate authorities: the one that signs and, during a rotation, also the previous or the next one.

use super::Cluster;
use crate::ApplyContext;
use crate::watch::modify_indexes::ModifyIndexes;
use cluster_state::{CaChange, CaRotation, CaState, CertificateAuthority, Refusal, RotationStage, Table};
use model::Index;
use std::sync::Arc;

impl Cluster {
    /// The authority that signs certificates; `None` before the cluster is bootstrapped.
    pub fn authority(&self) -> Option<&CertificateAuthority> {
        self.authorities().next()
    }

    /// All trusted authorities, with the one that signs first.
    pub fn authorities(&self) -> impl Iterator<Item = &CertificateAuthority> {
        let CaState { successor, rotation, .. } = &*self.ca;
        let current = successor.as_ref().or(self.bootstrap_record().map(|bootstrap| &bootstrap.authority));
        let next = rotation.as_ref().map(|rotation| &rotation.next);
        let [first, second] = match self.ca.stage() {
            None | Some(RotationStage::Announced) => [current, next],
            Some(RotationStage::Issuing | RotationStage::Settled { .. }) => [next, current],
        };
        first.into_iter().chain(second)
    }

    /// The authority from which every server has a valid certificate chain, even during a rotation.
    /// Join tokens refer to this one.
    pub fn established_authority(&self) -> Option<&CertificateAuthority> {
        match self.ca.stage() {
            Some(RotationStage::Issuing) => self.authorities().nth(1),
            _ => self.authority(),
        }
    }

    /// The cross-signed certificate that links new certificates to the previous authority.
    pub fn cross_certificate_der(&self) -> Option<&[u8]> {
        let rotation = self.ca.rotation.as_ref()?;
        (rotation.stage != RotationStage::Announced).then_some(&rotation.cross_certificate_der)
    }

    pub fn ca_state(&self) -> &Arc<CaState> {
        &self.ca
    }

    pub(crate) fn change_ca(
        &mut self,
        at: ApplyContext,
        indexes: &mut ModifyIndexes,
        change: &CaChange,
    ) -> Result<(), Refusal> {
        let state = match change {
            CaChange::Announce { next, cross_certificate_der } => {
                self.announce_rotation(at, next, cross_certificate_der)?
            }
            CaChange::Advance { announced_at, stage } => self.advance_rotation(*announced_at, *stage)?,
            CaChange::RetirePredecessor => {
                let mut state = CaState::clone(&self.ca);
                if let Some(predecessor) = &mut state.predecessor {
                    predecessor.authorities.clear();
                    predecessor.is_own_log = false;
                }
                state
            }
            CaChange::Retire { announced_at } => {
                let successor = self.rotation(*announced_at)?.next.clone();
                let is_settled = matches!(self.ca.stage(), Some(RotationStage::Settled { .. }));
                if !is_settled {
                    return Err(refusal("cannot be retired yet: not every server has a certificate from the new CA"));
                }
                CaState { successor: Some(successor), rotation: None, ..CaState::clone(&self.ca) }
            }
        };
        self.ca = Arc::new(state);
        indexes.touch(Table::Cluster, at);
        Ok(())
    }

    fn announce_rotation(
        &self,
        at: ApplyContext,
        next: &CertificateAuthority,
        cross_certificate_der: &[u8],
    ) -> Result<CaState, Refusal> {
        if self.ca.rotation.is_some() {
            return Err(refusal("a rotation is already in progress; see `meshctl operator ca status`"));
        }
        let rotation = CaRotation {
            next: next.clone(),
            cross_certificate_der: cross_certificate_der.to_vec(),
            stage: RotationStage::Announced,
            announced_at: at.index,
        };
        Ok(CaState { rotation: Some(rotation), ..CaState::clone(&self.ca) })
    }

    fn advance_rotation(&self, announced_at: Index, stage: RotationStage) -> Result<CaState, Refusal> {
        let rotation = self.rotation(announced_at)?;
        match (rotation.stage, stage) {
            (RotationStage::Announced, RotationStage::Issuing)
            | (RotationStage::Issuing, RotationStage::Settled { .. }) => {
                let rotation = Some(CaRotation { stage, ..rotation.clone() });
                Ok(CaState { rotation, ..CaState::clone(&self.ca) })
            }
            _ => Err(refusal("the rotation is at a different stage")),
        }
    }

    fn rotation(&self, announced_at: Index) -> Result<&CaRotation, Refusal> {
        let known = self.ca.rotation.as_ref().filter(|rotation| rotation.announced_at == announced_at);
        known.ok_or_else(|| refusal("this rotation is not in progress"))
    }
}

fn refusal(reason: &str) -> Refusal {
    Refusal::StoreInvalid { name: "CA".to_owned(), reason: reason.to_owned() }
}
