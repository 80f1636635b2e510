//! The keys and certificates of this node's services.

use crate::protocol::Status;
use pki::{
    Credentials, CredentialsError, KeyAndRequest, MtlsConfigs, PeerError, is_valid_at, renew_at, service_of, sha256,
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::SystemTime;

/// Why a signed certificate cannot be installed.
#[derive(Debug, thiserror::Error)]
pub enum InstallError {
    #[error("the service is no longer on this node")]
    UnknownService,
    #[error("there is no pending signing request")]
    NotRequested,
    #[error("the certificate is for `{0}`")]
    WrongService(String),
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    #[error(transparent)]
    Identity(#[from] PeerError),
}

#[derive(Default)]
pub struct KeyStore {
    /// The trusted CAs in PEM.
    authorities: String,
    services: BTreeMap<String, ServiceKey>,
}

#[derive(Default)]
struct ServiceKey {
    current: Option<Leaf>,
    /// The key of a certificate that was requested.
    pending: Option<KeyAndRequest>,
}

struct Leaf {
    stored: StoredKey,
    credentials: Credentials,
    identity: Arc<Identity>,
    is_trusted: bool,
    /// After half of its lifetime plus jitter, or at once after a CA rotation.
    renew_at: SystemTime,
}

/// A certificate with the CAs that peers are checked against. It is replaced when either changes, and tunnels that were
/// made with the previous one then carry no further connection.
pub struct Identity {
    pub name: Arc<str>,
    pub tls: MtlsConfigs,
}

/// A key with its certificate, in PEM.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredKey {
    key: String,
    certificate: String,
}

impl std::fmt::Debug for StoredKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("StoredKey(..)")
    }
}

impl KeyStore {
    /// Takes the keys of an earlier process for the services that have none. Like any other, a key is used only while
    /// its certificate is valid and its CA is trusted.
    pub fn restore(&mut self, keys: BTreeMap<String, StoredKey>) {
        for (service, stored) in keys {
            let key = self.services.entry(service).or_default();
            if key.current.is_none() {
                key.current = Leaf::new(&self.authorities, stored).ok();
            }
        }
    }

    pub fn authorities(&self) -> &str {
        &self.authorities
    }

    pub fn export(&self) -> BTreeMap<String, StoredKey> {
        let leaf =
            self.services.iter().filter_map(|(name, key)| Some((name.clone(), key.current.as_ref()?.stored.clone())));
        leaf.collect()
    }

    /// Keeps the keys of exactly these services.
    pub fn retain(&mut self, services: &BTreeSet<String>) {
        self.services.retain(|name, _| services.contains(name));
        for name in services {
            self.services.entry(name.clone()).or_default();
        }
    }

    pub fn set_authorities(&mut self, authorities: &str) {
        if self.authorities == authorities {
            return;
        }
        authorities.clone_into(&mut self.authorities);
        for key in self.services.values_mut() {
            key.current = key.current.take().and_then(|leaf| Leaf::new(authorities, leaf.stored).ok());
        }
    }

    /// Installs the certificate for a pending signing request.
    pub fn install_certificate(&mut self, service: &str, certificate: String) -> Result<(), InstallError> {
        let key = self.services.get_mut(service).ok_or(InstallError::UnknownService)?;
        let pending = key.pending.take().ok_or(InstallError::NotRequested)?;
        let leaf = Leaf::new(&self.authorities, StoredKey { key: pending.key_pem, certificate })?;
        if *leaf.identity.name != *service {
            return Err(InstallError::WrongService(leaf.identity.name.to_string()));
        }
        key.current = Some(leaf);
        Ok(())
    }

    pub fn identities(&self) -> impl Iterator<Item = &Arc<Identity>> {
        self.services.values().filter_map(|key| Some(&key.current.as_ref()?.identity))
    }

    /// A gateway's certificate for its connections to another region with these CAs, or else to another network.
    pub fn gateway_identity(&self, name: &str, foreign_authorities: Option<&str>) -> Result<Identity, InstallError> {
        let leaf = self.services.get(name).and_then(|key| key.current.as_ref()).ok_or(InstallError::UnknownService)?;
        let tls = leaf.credentials.gateway_mtls(foreign_authorities.unwrap_or(&self.authorities))?;
        Ok(Identity { name: Arc::clone(&leaf.identity.name), tls })
    }

    /// Adds the services without a valid certificate to the status, and signing requests for those that need a new one.
    pub fn add_signing_requests(&mut self, now: SystemTime, status: &mut Status) {
        for (name, key) in &mut self.services {
            match key.current.as_ref().filter(|leaf| leaf.is_valid(now)) {
                Some(leaf) if now < leaf.renew_at => continue,
                Some(_) => {}
                None => status.uncertified.push(name.clone()),
            }
            if key.pending.is_none() {
                match KeyAndRequest::generate() {
                    Ok(pending) => key.pending = Some(pending),
                    Err(error) => daemon::log_warning!("{name}: failed to generate a key: {error}"),
                }
            }
            status.requests.extend(key.pending.as_ref().map(|pending| (name.clone(), pending.request_pem.clone())));
        }
    }
}

impl Leaf {
    fn new(authorities: &str, stored: StoredKey) -> Result<Self, InstallError> {
        let credentials = Credentials::from_pem(authorities, &stored.certificate, &stored.key)?;
        let name = service_of(&credentials.leaf)?.service_key().into();
        let identity = Arc::new(Identity { name, tls: credentials.service_mtls()? });
        let jitter = f64::from(sha256(&credentials.leaf)[0]) / 256.0;
        let due = renew_at(&credentials.leaf, jitter).ok().filter(|_| credentials.is_issued_by_active_ca());
        let is_trusted = credentials.is_issued_by_trusted_ca();
        Ok(Self { stored, credentials, identity, is_trusted, renew_at: due.unwrap_or(SystemTime::UNIX_EPOCH) })
    }

    fn is_valid(&self, now: SystemTime) -> bool {
        self.is_trusted && is_valid_at(&self.credentials.leaf, now).unwrap_or(false)
    }
}
