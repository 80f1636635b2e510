//! The cluster's certificate authority, and this server's own certificate.

use crate::data_dir::DataDir;
use crate::raft::{ReadUnavailable, Replica};
use crate::util::ErrorChain;
use cluster_state::Refusal;
use model::ServiceIdentity;
use parking_lot::Mutex;
use pki::{CertificateAuthority, LiveCredentials, SealKey};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tonic::Status;

/// Issues certificates and holds this server's credentials.
pub struct Pki {
    pub(super) replica: Arc<Replica>,
    pub(super) credentials: LiveCredentials,
    pub(super) data_dir: DataDir,
    /// Held while this server's own certificate is renewed.
    pub(super) renewing: tokio::sync::Mutex<()>,
    /// Notified when it has been renewed.
    pub(super) renewed: tokio::sync::Notify,
    seal: SealKey,
    certificate_validity: Duration,
    /// The most recently used authority, with its key decrypted.
    cached: Mutex<Option<Arc<CertificateAuthority>>>,
}

/// Why the certificate authority cannot sign on this server.
#[derive(Debug, thiserror::Error)]
pub enum CaError {
    #[error(transparent)]
    Read(#[from] ReadUnavailable),
    #[error("{}", Refusal::NotBootstrapped)]
    NotBootstrapped,
    #[error(transparent)]
    Seal(#[from] pki::SealError),
    #[error(transparent)]
    Sign(#[from] pki::SignError),
}

impl Pki {
    pub fn new(
        replica: Arc<Replica>,
        credentials: LiveCredentials,
        seal: SealKey,
        data_dir: DataDir,
        certificate_validity: Duration,
    ) -> Self {
        let (renewing, renewed, cached) = Default::default();
        Self { replica, credentials, data_dir, renewing, renewed, seal, certificate_validity, cached }
    }

    /// The authority that signs. It is decrypted on first use. A server that has just joined first has to catch up with
    /// the log.
    pub async fn authority(&self) -> Result<Arc<CertificateAuthority>, CaError> {
        if self.replica.catalog().borrow().cluster().authority().is_none() {
            self.replica.read_barrier().await?;
        }
        let catalog = self.replica.snapshot();
        let sealed = catalog.cluster().authority().ok_or(CaError::NotBootstrapped)?;
        let cross = catalog.cluster().cross_certificate_der();
        let mut cached = self.cached.lock();
        let is_same = |known: &&Arc<CertificateAuthority>| {
            **known.certificate_der() == *sealed.certificate_der
                && known.cross_certificate_der().map(|der| &**der) == cross
        };
        if let Some(known) = cached.as_ref().filter(is_same) {
            return Ok(Arc::clone(known));
        }
        let key = self.seal.open(&sealed.sealed_key)?;
        let authority = CertificateAuthority::load(&sealed.certificate_der, &key)?.with_cross_certificate(cross);
        Ok(Arc::clone(cached.insert(Arc::new(authority))))
    }

    /// The authority for this server's own certificate. After a restart the log may not count a rotation's last step as
    /// committed yet, although this server has taken it, and the others may have retired the previous CA since.
    pub(super) async fn own_authority(&self) -> Result<Arc<CertificateAuthority>, CaError> {
        let catalog = self.replica.snapshot();
        let own = self.credentials.current();
        match &catalog.cluster().ca_state().rotation {
            Some(rotation) if *own.roots[0] == *rotation.next.certificate_der => {
                let key = self.seal.open(&rotation.next.sealed_key)?;
                let next = CertificateAuthority::load(&rotation.next.certificate_der, &key)?;
                Ok(Arc::new(next.with_cross_certificate(Some(&rotation.cross_certificate_der))))
            }
            _ => self.authority().await,
        }
    }

    /// Signs a service's certificate. After the loss of a cluster it comes with a cross-certificate by that cluster's CA,
    /// for the nodes that have not joined this one yet.
    pub async fn sign_service(&self, request_pem: &str, service: &ServiceIdentity) -> Result<String, CaError> {
        let authority = self.authority().await?;
        let mut chain = authority.sign_service(request_pem, service, self.leaf_validity())?;
        if let Some(lost) = self.replica.snapshot().cluster().inherited_authorities().first() {
            match self.seal.open(&lost.sealed_key) {
                Ok(key) => {
                    let cross = CertificateAuthority::load(&lost.certificate_der, &key)?.cross_sign(&authority)?;
                    chain += &pki::certificate_pem(&cross);
                }
                Err(error) => tracing::warn!(
                    %error,
                    "failed to decrypt the lost cluster's CA; its nodes accept this certificate only after they have joined"
                ),
            }
        }
        Ok(chain)
    }

    pub fn credentials(&self) -> &LiveCredentials {
        &self.credentials
    }

    pub fn seal(&self) -> &SealKey {
        &self.seal
    }

    /// Validity of the certificates that this server issues.
    pub fn certificate_validity(&self) -> Duration {
        self.certificate_validity
    }
}

impl From<CaError> for Status {
    fn from(error: CaError) -> Self {
        Self::unavailable(ErrorChain(&error).to_string())
    }
}

/// SHA-256 of the certificate, by which join tokens refer to an authority.
pub fn digest(authority: &cluster_state::CertificateAuthority) -> [u8; 32] {
    pki::sha256(&authority.certificate_der)
}

/// Attribute of a node: when the certificate expires with which its agent opened the last session, in seconds since
/// 1970.
pub const CERTIFICATE_UNTIL: &str = "unique.meshctl.certificate_until";

/// A certificate's time as [`CERTIFICATE_UNTIL`] has it.
pub fn unix_seconds(at: SystemTime) -> u64 {
    at.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}
