//! Tests of certificate authority rotation.

use super::fixtures::*;
use crate::Catalog;
use cluster_state::{CaChange, CertificateAuthority, Command, RotationStage};
use model::{Index, Timestamp};

fn authority(number: u8) -> CertificateAuthority {
    CertificateAuthority { certificate_der: vec![number], sealed_key: vec![number, number] }
}

fn announce(number: u8) -> Command {
    let next = authority(number);
    let cross_certificate_der = vec![number, 0];
    Command::ChangeCa(CaChange::Announce { next, cross_certificate_der })
}

fn advance(announced_at: Index, stage: RotationStage) -> Command {
    Command::ChangeCa(CaChange::Advance { announced_at, stage })
}

/// The numbers of the trusted authorities, with the one that signs first, and of the one that join
/// tokens refer to.
fn trusted(catalog: &Catalog) -> (Vec<u8>, u8) {
    let known = catalog.cluster().authorities().map(|known| known.certificate_der[0]).collect();
    (known, catalog.cluster().established_authority().unwrap().certificate_der[0])
}

#[test]
fn a_ca_rotation_advances_stage_by_stage() {
    let mut log = Log::ready();
    let first = trusted(&log.state).1;
    for (before, next) in [(first, 7), (7, 8)] {
        let announced_at = log.must(announce(next)).index;
        log.refused(announce(9));
        assert_eq!(trusted(&log.state), (vec![before, next], before));
        assert_eq!(log.state.cluster().cross_certificate_der(), None);

        let settled = RotationStage::Settled { old_until: Timestamp(5) };
        log.refused(advance(announced_at, settled));
        log.refused(advance(Index(1), RotationStage::Issuing));
        log.must(advance(announced_at, RotationStage::Issuing));
        assert_eq!(trusted(&log.state), (vec![next, before], before));
        assert_eq!(log.state.cluster().cross_certificate_der(), Some([next, 0].as_slice()));

        let retire = Command::ChangeCa(CaChange::Retire { announced_at });
        log.refused(retire.clone());
        log.must(advance(announced_at, settled));
        log.refused(advance(announced_at, RotationStage::Issuing));
        assert_eq!(trusted(&log.state), (vec![next, before], next));
        assert_eq!(Catalog::from_image(log.state.image()).cluster().ca_state(), log.state.cluster().ca_state());

        log.must(retire);
        assert_eq!(trusted(&log.state), (vec![next], next));
        assert_eq!(log.state.cluster().cross_certificate_der(), None);
    }
    // The cluster is still identified by the first authority, because addresses are derived from it.
    assert_eq!(log.state.cluster().bootstrap_record().unwrap().authority.certificate_der, [first]);
}
