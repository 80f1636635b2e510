//! Chooses the certificate for a handshake, and configures TLS for the listener.

use parking_lot::RwLock;
use pki::external::leaf::Leaf;
use route_tags::Table;
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::{Ticketer, cipher_suite};
use rustls::pki_types::UnixTime;
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{ServerConfig, SupportedCipherSuite};
use std::cell::LazyCell;
use std::collections::HashMap;
use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::watch;

pub(super) const DEFAULT_NAMESPACE: &str = "default";

/// The fastest on processors with AES instructions come first.
const CIPHER_SUITES: [SupportedCipherSuite; 9] = [
    cipher_suite::TLS13_AES_128_GCM_SHA256,
    cipher_suite::TLS13_AES_256_GCM_SHA384,
    cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
    cipher_suite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
    cipher_suite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
    cipher_suite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,
    cipher_suite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384,
    cipher_suite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
    cipher_suite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
];

pub(super) struct Resolver {
    index: RwLock<Index>,
    table: watch::Receiver<Table>,
    /// Handshakes that got a certificate outside its validity, for lack of a better one.
    pub expired: AtomicU64,
    /// Handshakes that were refused for lack of any certificate.
    pub missing: AtomicU64,
}

/// Certificates by name. Each list is in the order of precedence.
#[derive(Default)]
pub(super) struct Index {
    exact: HashMap<String, Vec<Candidate>>,
    /// By the name after `*.`.
    wildcards: HashMap<String, Vec<Candidate>>,
    /// For clients that ask for no name, or for an unknown one.
    fallbacks: Vec<Candidate>,
}

#[derive(Clone)]
pub(super) struct Candidate {
    /// If set, the certificate is only for the hosts that belong to this namespace.
    tenant: Option<Arc<str>>,
    validity: RangeInclusive<u64>,
    key: Arc<CertifiedKey>,
}

/// Unix time.
pub(super) fn now() -> u64 {
    UnixTime::now().as_secs()
}

pub(super) fn server_config(resolver: Arc<Resolver>) -> Result<ServerConfig, rustls::Error> {
    let provider =
        CryptoProvider { cipher_suites: CIPHER_SUITES.into(), ..CryptoProvider::clone(&pki::external::provider()) };
    let builder = ServerConfig::builder_with_provider(Arc::new(provider)).with_safe_default_protocol_versions()?;
    let mut config = builder.with_no_client_auth().with_cert_resolver(resolver);
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    config.ignore_client_order = true;
    // Sessions are kept by the clients, encrypted with a key that changes every six hours. So workers share no cache,
    // and any number of clients can resume. Each resumption brings the ticket for the next one.
    config.ticketer = Ticketer::new()?;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 1;
    Ok(config)
}

impl Resolver {
    pub fn new(table: watch::Receiver<Table>) -> Self {
        Self { index: RwLock::default(), table, expired: AtomicU64::new(0), missing: AtomicU64::new(0) }
    }

    pub fn replace(&self, index: Index) {
        // The old index is freed after the lock is released.
        let _old = std::mem::replace(&mut *self.index.write(), index);
    }

    /// The namespace to which a host belongs, if it has a route.
    pub fn owner(&self, host: &str) -> Option<String> {
        self.table.borrow().host_owner(host).map(str::to_owned)
    }

    /// A valid certificate for the name wins, an exact one before a wildcard. Without one, an expired certificate for
    /// the name tells the client more than a valid one for another.
    pub fn choose(&self, name: &str, now: u64) -> Option<Arc<CertifiedKey>> {
        let index = self.index.read();
        let owner = LazyCell::new(|| self.owner(name));
        let may_serve =
            |candidate: &&Candidate| candidate.tenant.as_deref().is_none_or(|own| owner.as_deref() == Some(own));
        let wildcards = name.split_once('.').and_then(|(_, parent)| index.wildcards.get(parent));
        let named = index.exact.get(name).into_iter().chain(wildcards).flatten().filter(may_serve);
        let Some(chosen) = best(named, now).or_else(|| best(index.fallbacks.iter(), now)) else {
            self.missing.fetch_add(1, Ordering::Relaxed);
            return None;
        };
        if !chosen.validity.contains(&now) {
            self.expired.fetch_add(1, Ordering::Relaxed);
        }
        Some(Arc::clone(&chosen.key))
    }
}

/// The first valid certificate, or else the first.
fn best<'a>(mut candidates: impl Iterator<Item = &'a Candidate> + Clone, now: u64) -> Option<&'a Candidate> {
    candidates.clone().find(|candidate| candidate.validity.contains(&now)).or_else(|| candidates.next())
}

impl ResolvesServerCert for Resolver {
    /// rustls passes the name in lower case.
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.choose(hello.server_name().unwrap_or_default(), now())
    }
}

impl fmt::Debug for Resolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Resolver").finish_non_exhaustive()
    }
}

impl Index {
    pub fn with_fallbacks(fallbacks: Vec<Candidate>) -> Self {
        Self { fallbacks, ..Self::default() }
    }

    /// Adds a certificate after those that have the same names already.
    pub fn add(&mut self, names: &[String], candidate: &Candidate) {
        for name in names {
            let (map, name) = match name.strip_prefix("*.") {
                Some(parent) => (&mut self.wildcards, parent),
                None => (&mut self.exact, name.as_str()),
            };
            map.entry(name.to_owned()).or_default().push(candidate.clone());
        }
    }
}

impl Candidate {
    pub fn new(tenant: Option<&str>, leaf: &Leaf) -> Self {
        Self { tenant: tenant.map(Arc::from), validity: leaf.validity.clone(), key: Arc::clone(&leaf.key) }
    }
}
