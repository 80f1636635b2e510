//! Certificate renewal without interruption: new handshakes present the newest certificate, and existing
//! connections go on.

use crate::cluster::ca::CLOCK_SKEW;
use crate::cluster::credentials::{
    Credentials, CredentialsError, MtlsConfigs, client_builder_with, client_verifier, finish_client, finish_server,
    server_builder, server_verifier,
};
use crate::cluster::peer::{PeerError, is_valid_at, validity};
use crate::external::provider;
use crate::handshake_signatures::verify_handshake_signatures;
use parking_lot::RwLock;
use rustls::client::ResolvesClientCert;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{DistinguishedName, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// Longest sleep between two checks of the wall clock, because clocks jump and machines suspend.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// A machine's credentials, which can be replaced while they are in use. Clones share them.
#[derive(Clone, Debug)]
pub struct LiveCredentials {
    shared: Arc<RwLock<Prepared>>,
}

/// The current credentials, prepared for handshakes. `client_key` presents the certificate alone; `server_key` adds the
/// CAs, which a joining machine looks for.
#[derive(Clone, Debug)]
struct Prepared {
    credentials: Arc<Credentials>,
    client_key: Arc<CertifiedKey>,
    server_key: Arc<CertifiedKey>,
    client_verifier: Arc<dyn ClientCertVerifier>,
    server_verifier: Arc<dyn ServerCertVerifier>,
}

#[derive(Debug, thiserror::Error)]
pub enum ReplaceError {
    #[error("the new certificate was issued to {new}, but this machine is {own}")]
    OtherIdentity { own: String, new: String },
    #[error("the new certificate was issued by an untrusted CA")]
    UntrustedCa,
    #[error("the new certificate is not valid yet: the clock of this machine or of the server that signed it is wrong")]
    NotYetValid,
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    #[error(transparent)]
    Identity(#[from] PeerError),
}

impl LiveCredentials {
    pub fn new(credentials: Credentials) -> Result<Self, CredentialsError> {
        Ok(Self { shared: Arc::new(RwLock::new(Prepared::new(credentials)?)) })
    }

    /// Replaces the certificate that handshakes present. It must belong to the same machine and to a trusted CA.
    /// The trusted CAs stay: [`LiveCredentials::trust`] changes those.
    pub fn replace(&self, credentials: Credentials) -> Result<(), ReplaceError> {
        let mut prepared = self.shared.write();
        let old = &prepared.credentials;
        let (role, own) = old.identity()?;
        let (new_role, new) = credentials.identity()?;
        if (role, &own) != (new_role, &new) {
            let name = |role: model::Role, id: &str| format!("{} {id}", role.as_str());
            return Err(ReplaceError::OtherIdentity { own: name(role, &own), new: name(new_role, &new) });
        }
        if validity(&credentials.leaf)?.0 > SystemTime::now() {
            return Err(ReplaceError::NotYetValid);
        }
        let credentials = credentials.with_roots(old.roots.clone());
        if !credentials.is_issued_by_trusted_ca() {
            return Err(ReplaceError::UntrustedCa);
        }
        *prepared = Prepared::new(credentials)?;
        Ok(())
    }

    /// Restores the previous certificate, for example if the new one could not be stored.
    pub fn restore(&self, before: &Credentials) -> Result<(), CredentialsError> {
        let mut prepared = self.shared.write();
        *prepared = Prepared::new(before.with_roots(prepared.credentials.roots.clone()))?;
        Ok(())
    }

    /// Sets the CAs that handshakes accept from now on (DER), the signing one first. The machine's own
    /// certificate stays.
    pub fn trust(&self, roots_der: Vec<Vec<u8>>) -> Result<(), CredentialsError> {
        let roots = roots_der.into_iter().map(CertificateDer::from).collect();
        let mut prepared = self.shared.write();
        *prepared = Prepared::new(prepared.credentials.with_roots(roots))?;
        Ok(())
    }

    pub fn current(&self) -> Arc<Credentials> {
        Arc::clone(&self.read().credentials)
    }

    /// TLS configurations for both sides of mutual TLS. They follow every replacement, so make them once.
    pub fn mtls(&self) -> Result<MtlsConfigs, CredentialsError> {
        let own = Arc::new(self.clone());
        let verifier = Arc::new(self.clone());
        let client = client_builder_with(verifier.clone()).with_client_cert_resolver(own.clone());
        let server = server_builder(verifier).with_cert_resolver(own);
        Ok(MtlsConfigs { server: finish_server(server), client: finish_client(client) })
    }

    fn read(&self) -> parking_lot::RwLockReadGuard<'_, Prepared> {
        self.shared.read()
    }
}

impl Prepared {
    fn new(credentials: Credentials) -> Result<Self, CredentialsError> {
        let certified = |chain| {
            CertifiedKey::from_der(chain, credentials.key(), &provider())
                .map(Arc::new)
                .map_err(CredentialsError::KeyPair)
        };
        let client_key = certified(credentials.client_chain())?;
        let server_key = certified(credentials.server_chain())?;
        let clients = client_verifier(&credentials.roots)?;
        let servers = server_verifier(&credentials.roots)?;
        Ok(Self {
            credentials: Arc::new(credentials),
            client_key,
            server_key,
            client_verifier: clients,
            server_verifier: servers,
        })
    }
}

impl ResolvesServerCert for LiveCredentials {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.read().server_key))
    }
}

impl ResolvesClientCert for LiveCredentials {
    fn resolve(&self, _roots: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.read().client_key))
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Verifies with the CAs that are trusted at the time of the handshake.
impl ClientCertVerifier for LiveCredentials {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    /// A machine has one certificate, so it needs no hint which one to present.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let verifier = Arc::clone(&self.read().client_verifier);
        verifier.verify_client_cert(end_entity, intermediates, now)
    }

    verify_handshake_signatures!();
}

impl ServerCertVerifier for LiveCredentials {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let verifier = Arc::clone(&self.read().server_verifier);
        verifier.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
    }

    verify_handshake_signatures!();
}

/// When to renew a certificate: after half of its lifetime, plus up to a tenth of it by `jitter` (0 to 1), so
/// that machines that joined together do not renew together.
pub fn renew_at(certificate_der: &[u8], jitter: f64) -> Result<SystemTime, PeerError> {
    let (not_before, not_after) = validity(certificate_der)?;
    // The signer dates certificates back to allow for lagging clocks.
    let issued = not_before + CLOCK_SKEW;
    let life = not_after.duration_since(issued).unwrap_or_default();
    Ok(issued + life.mul_f64(0.5 + jitter.clamp(0.0, 1.0) / 10.0))
}

/// Waits until the certificate is to be renewed ([`renew_at`]) or is not valid.
pub async fn wait_until_due(certificate_der: &[u8], jitter: f64) {
    let due = renew_at(certificate_der, jitter).unwrap_or(SystemTime::UNIX_EPOCH);
    loop {
        let now = SystemTime::now();
        let is_valid = is_valid_at(certificate_der, now).unwrap_or(false);
        let Some(wait) = due.duration_since(now).ok().filter(|_| is_valid) else { return };
        tokio::time::sleep(wait.clamp(Duration::from_millis(1), CLOCK_CHECK_INTERVAL)).await;
    }
}

/// How long to wait after a failed renewal: a fifth of the remaining lifetime, so that neither a short nor a
/// long outage causes many requests. Once the certificate has expired, the machine can do nothing without a new one
/// and retries more often.
pub fn retry_renewal_in(certificate_der: &[u8], now: SystemTime) -> Duration {
    let left = validity(certificate_der).ok().and_then(|(_, end)| end.duration_since(now).ok()).unwrap_or_default();
    match left {
        Duration::ZERO => Duration::from_secs(10),
        left => (left / 5).clamp(Duration::from_millis(200), Duration::from_secs(600)),
    }
}
