//! The certificates for HTTPS: those of the cluster, which the agent sends, and those in the node's directory.
//!
//! ```text
//! agent ─────┐
//! directory ─┴─> CertificateStore ── Index ──> Resolver ──> handshakes
//!                        └─> CertificateReport
//! ```

mod report;
mod resolver;
#[cfg(test)]
mod tests;

pub use report::{CertificateReport, CertificateStatus};

use parking_lot::Mutex;
use pki::external::leaf::{Leaf, LeafError};
use resolver::{Candidate, DEFAULT_NAMESPACE, Index, Resolver};
use route_tags::Table;
use rustls::ServerConfig;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::watch;

/// The sources that users fill, in the order of their precedence. Those of CAs come after them.
const SUPPLIED_SOURCES: [&str; 2] = ["variable", "vault-kv"];

/// A certificate as the servers send it.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterCertificate {
    pub version: u64,
    /// See [`CertificateStatus`] for this and the next two.
    pub source: String,
    pub namespace: String,
    pub name: String,
    /// Empty while there is no certificate.
    pub chain_pem: String,
    pub key_pem: String,
    pub problem: Option<String>,
}

/// A change of the cluster's certificates.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CertificateUpdate {
    /// Whether all others are removed.
    pub is_full: bool,
    /// By id. `None`: the certificate is gone.
    pub changed: BTreeMap<String, Option<ClusterCertificate>>,
}

pub struct CertificateStore {
    contents: Mutex<Contents>,
    resolver: Arc<Resolver>,
}

#[derive(Default)]
struct Contents {
    directory: Vec<(PathBuf, Leaf)>,
    directory_problem: Option<String>,
    cluster: BTreeMap<String, Loaded>,
    /// The directory comes after the cluster instead of before it.
    prefers_cluster: bool,
}

struct Loaded {
    sent: ClusterCertificate,
    leaf: Result<Leaf, LeafError>,
}

impl CertificateStore {
    /// The table tells to which namespace a host belongs.
    pub fn new(table: watch::Receiver<Table>) -> Self {
        Self { contents: Mutex::default(), resolver: Arc::new(Resolver::new(table)) }
    }

    /// Lets the cluster's certificates take precedence over those in the directory.
    pub fn prefer_cluster(&self) {
        let mut contents = self.contents.lock();
        contents.prefers_cluster = true;
        self.resolver.replace(contents.index());
    }

    /// The configuration of the TLS listener. Its handshakes see every later change of the store.
    pub fn server_config(&self) -> Result<ServerConfig, rustls::Error> {
        resolver::server_config(Arc::clone(&self.resolver))
    }

    pub fn apply(&self, update: CertificateUpdate) {
        let mut contents = self.contents.lock();
        if update.is_full {
            contents.cluster.retain(|id, _| update.changed.contains_key(id));
        }
        for (id, sent) in update.changed {
            match sent {
                Some(sent) if contents.cluster.get(&id).is_some_and(|loaded| loaded.sent == sent) => {}
                Some(sent) => {
                    let leaf = Leaf::from_pem(&sent.chain_pem, &sent.key_pem);
                    contents.cluster.insert(id, Loaded { sent, leaf });
                }
                None => drop(contents.cluster.remove(&id)),
            }
        }
        self.resolver.replace(contents.index());
    }

    /// Takes the directory's certificates as they were last read, and why some could not be.
    pub fn set_directory(&self, leaves: Vec<(PathBuf, Leaf)>, problem: Option<String>) {
        let mut contents = self.contents.lock();
        contents.directory_problem = problem;
        let is_same =
            |(old, new): (&(PathBuf, Leaf), &(PathBuf, Leaf))| old.0 == new.0 && old.1.key.cert == new.1.key.cert;
        if contents.directory.len() != leaves.len() || !contents.directory.iter().zip(&leaves).all(is_same) {
            contents.directory = leaves;
            self.resolver.replace(contents.index());
        }
    }

    /// The cluster's certificates, for a successor.
    pub fn full_update(&self) -> CertificateUpdate {
        let contents = self.contents.lock();
        let changed = contents.cluster.iter().map(|(id, loaded)| (id.clone(), Some(loaded.sent.clone())));
        CertificateUpdate { is_full: true, changed: changed.collect() }
    }

    pub fn report(&self) -> CertificateReport {
        report::of(&self.contents.lock(), &self.resolver, resolver::now())
    }
}

impl Contents {
    fn index(&self) -> Index {
        let mut cluster: Vec<_> =
            self.cluster.values().filter_map(|loaded| Some((&loaded.sent, loaded.leaf.as_ref().ok()?))).collect();
        // Clients without a known name get the first by name, as with fabio. That is never a tenant's, nor one that was
        // issued for a single host.
        cluster.sort_by_key(|(sent, _)| sent.rank());
        let defaults =
            cluster.iter().filter(|(sent, _)| sent.tenant().is_none() && sent.rank() < SUPPLIED_SOURCES.len());
        let (first, last) = self.directory.split_at(if self.prefers_cluster { 0 } else { self.directory.len() });
        let before = first.iter().map(|(_, leaf)| (None, leaf));
        let after = last.iter().map(|(_, leaf)| (None, leaf));
        let fallbacks = before.clone().chain(defaults.map(|(_, leaf)| (None, *leaf))).chain(after.clone());
        let mut index = Index::with_fallbacks(fallbacks.map(|(tenant, leaf)| Candidate::new(tenant, leaf)).collect());

        cluster.sort_by_key(|(sent, leaf)| (sent.rank(), Reverse(leaf.expires_at())));
        for (tenant, leaf) in before.chain(cluster.iter().map(|(sent, leaf)| (sent.tenant(), *leaf))).chain(after) {
            index.add(&leaf.names, &Candidate::new(tenant, leaf));
        }
        index
    }
}

impl ClusterCertificate {
    /// The namespace to whose hosts the certificate is limited.
    fn tenant(&self) -> Option<&str> {
        Some(self.namespace.as_str()).filter(|namespace| *namespace != DEFAULT_NAMESPACE)
    }

    fn rank(&self) -> usize {
        SUPPLIED_SOURCES.iter().position(|source| *source == self.source).unwrap_or(SUPPLIED_SOURCES.len())
    }
}

/// Leaves out the key.
impl fmt::Debug for ClusterCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ClusterCertificate({} {}/{}, version {})", self.source, self.namespace, self.name, self.version)
    }
}
