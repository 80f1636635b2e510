//! What the ingress gets from the cluster besides its routes: certificates, ACME challenges and the no-route page.

use ingress::{CertificateUpdate, ClusterCertificate, Pages, Update};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use agent_core::node::data_dir::write_private;
use ordered::CollectMap;

pub type CertificatesById = BTreeMap<String, ClusterCertificate>;

/// A part that is `None` is not known yet, so a running ingress keeps what it has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Assets {
    pub certificates: Option<Arc<CertificatesById>>,
    pub pages: Option<Arc<Pages>>,
    /// Why the servers do not send the no-route page.
    pub problem: Option<String>,
}

/// The file for an agent that starts while no server answers: a CRC-32 followed by this as JSON. It has private keys,
/// and so is protected like the node's own.
#[derive(Serialize, Deserialize)]
struct Saved<C, P> {
    certificates: Option<C>,
    no_route: Option<P>,
}

pub fn cache_path(data: &Path) -> PathBuf {
    data.join("ingress.cache")
}

impl Assets {
    /// Adds to the update whatever an ingress that has `sent` lacks. Returns whether there is anything.
    pub fn add_changes(&self, sent: &Assets, update: &mut Update) -> bool {
        if self.pages != sent.pages {
            update.pages = self.pages.as_deref().cloned();
        }
        if self.certificates != sent.certificates {
            update.certificates = self.certificates.as_deref().map(|new| difference(sent.certificates.as_deref(), new));
        }
        update.pages.is_some() || update.certificates.is_some()
    }

    pub fn no_route(&self) -> Option<&str> {
        self.pages.as_ref()?.no_route.as_deref()
    }

    /// After a failure there is no file, so that an old one never replaces what a running ingress has.
    pub fn save(&self, path: &Path) -> io::Result<()> {
        let json =
            serde_json::to_vec(&Saved { certificates: self.certificates.as_deref(), no_route: self.no_route() })?;
        let written = write_private(path, &[&crc32fast::hash(&json).to_le_bytes()[..], &json].concat());
        written.inspect_err(|_| drop(fs::remove_file(path)))
    }

    /// Challenges are not saved: they last for seconds.
    pub fn load(path: &Path) -> io::Result<Self> {
        let bytes = fs::read(path)?;
        let checked =
            bytes.split_first_chunk().filter(|(crc, json)| u32::from_le_bytes(**crc) == crc32fast::hash(json));
        let (_, json) = checked.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "the file is corrupt"))?;
        let Saved::<CertificatesById, String> { certificates, no_route } = serde_json::from_slice(json)?;
        let pages = no_route.map(|page| Arc::new(Pages { no_route: Some(page), ..Pages::default() }));
        Ok(Self { certificates: certificates.map(Arc::new), pages, problem: None })
    }
}

fn difference(old: Option<&CertificatesById>, new: &CertificatesById) -> CertificateUpdate {
    let is_changed = |(id, certificate): &(&String, _)| old.and_then(|old| old.get(*id)) != Some(*certificate);
    let changed = new.iter().filter(is_changed).map(|(id, certificate)| (id.clone(), Some(certificate.clone())));
    let gone =
        old.into_iter().flat_map(BTreeMap::keys).filter(|id| !new.contains_key(*id)).map(|id| (id.clone(), None));
    CertificateUpdate { is_full: old.is_none(), changed: changed.chain(gone).collect_map() }
}
